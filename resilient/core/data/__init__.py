"""Which sample is used in which step, and on which rank. Begin to read at loader.py."""
