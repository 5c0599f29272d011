"""Injects the faults of `--inject`, and records the runs of `resilient check`.
Begin to read at __init__.py.
"""
