"""Finds a kept loader that does not divide its data among the ranks. Begin to read at probe.py."""
