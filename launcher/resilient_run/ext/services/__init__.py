"""Lets the ranks wait for servers outside of the job, and send them weights.
Begin to read at __init__.py.
"""
