"""The event loop of a node. Begin to read at loop.py."""
