"""All decisions about a job, as pure functions. Begin to read at coordinator.py."""
