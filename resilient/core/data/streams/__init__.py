"""The source of a built loader for iterable data. Begin to read at stream.py."""
