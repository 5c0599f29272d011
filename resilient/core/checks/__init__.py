"""What the kernel knows about the loops of a script. Begin to read at liveness.py."""
