"""Memory for tensors that outlives its process. Begin to read at storages.py."""
