"""The checks of whether ranks can train on a host and its GPUs. Begin to read at checks.py."""
