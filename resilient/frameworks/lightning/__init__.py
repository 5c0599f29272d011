"""The adapter of Lightning Fabric, and of the `Trainer` that builds on it. Begin to read at
support.py."""
