"""Protected loaders that repeat beside the one that ends the epoch. Begin with passes.py."""
