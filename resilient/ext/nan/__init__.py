"""Handles values that are not finite, skipped steps and rollbacks.
Begin to read at __init__.py.
"""
