"""Finds the changes of values that no commit saves. Begin to read at unrestored.py."""
