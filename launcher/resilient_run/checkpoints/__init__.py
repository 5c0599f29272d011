"""The agent's care for checkpoints on disk and in object storage. Begin to read at writer.py."""
