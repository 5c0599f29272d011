"""The handlers that the table of coordinator.py names. Begin to read at progress.py."""
