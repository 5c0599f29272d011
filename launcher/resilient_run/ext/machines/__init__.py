"""Finds broken and slow machines, and moves ranks away from them.
Begin to read at __init__.py.
"""
