"""Chooses the members of the next generation and their ranks. Begin to read at next_members.py."""
