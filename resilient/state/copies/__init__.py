"""The copies of the state outside of the process. Begin to read at memory_checkpoint.py."""
