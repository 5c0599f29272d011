"""The order of an epoch, as a built loader keeps it. Begin to read at draws.py."""
