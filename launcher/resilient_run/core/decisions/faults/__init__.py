"""Finds the root cause of a fault, and its rank or node. Begin to read at verdict.py."""
