"""Protected loaders that repeat beside another one. Begin to read at passes.py."""
