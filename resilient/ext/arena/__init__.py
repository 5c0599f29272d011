"""Keeps the state in memory that outlives its process, and skips its initialization.
Begin to read at __init__.py.
"""
