"""Reads and writes the objects that a script protects. Begin to read at registry.py."""
