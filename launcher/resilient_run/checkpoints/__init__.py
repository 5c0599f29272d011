"""The part of the agent that looks after the checkpoints on disk and in object storage."""
