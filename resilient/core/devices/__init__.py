"""The device of a rank and its process groups, which a fault must be able to abort. Begin to read
at groups.py."""
