"""Who can be in the next generation, and at which place. Begin to read at next_members.py."""
