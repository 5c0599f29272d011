"""The decisions of the leader about the job. Begin to read at coordinator.py."""
