"""Detects silent data corruption by comparing replicas and repeating steps.
Begin to read at __init__.py.
"""
