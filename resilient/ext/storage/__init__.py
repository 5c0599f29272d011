"""Writes checkpoints to a disk or a bucket, and resumes from them.
Begin to read at __init__.py.
"""
