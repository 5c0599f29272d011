"""The life of a training process, which follows its agent's orders. Begin to read at worker.py."""
