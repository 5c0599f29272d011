"""Refuses a script that a recovery could not repeat, and verifies doubtful recoveries.
Begin to read at __init__.py.
"""
