"""Carries out the node test on this node. Begin to read at runner.py."""
