"""The checks of a script and of its state, which only read. Begin to read at script.py."""
