"""What a job does while a storage, a connection or a service fails. Begin to read at pauses.py."""
