"""Refuses a training loop that carries what no recovery restores. Begin to read at loops.py."""
