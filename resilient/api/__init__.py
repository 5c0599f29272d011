"""The facade: `train` and `Job`, which may name any feature. Begin to read at job.py."""
