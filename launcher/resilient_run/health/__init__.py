"""The public types for the health checks that users write. Begin to read at checks.py."""
