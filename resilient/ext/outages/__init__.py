"""Waits with a back-off while something outside of the job is down.
Begin to read at __init__.py.
"""
