"""The workers of a node, as its agent sees them. Begin to read at pool.py."""
