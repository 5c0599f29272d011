"""Finds slow ranks, links and jobs, and remedies them. Begin to read at slowness.py."""
