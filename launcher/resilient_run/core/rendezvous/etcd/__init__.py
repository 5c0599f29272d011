"""The rendezvous in etcd. Begin to read at backend.py."""
