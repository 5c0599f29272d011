"""A store process for test_stores.py. It has a module of its own, so that it imports no pytest."""

import resource

from resilient_run.core.zygote import store_process


def serve(max_bytes: int, max_files: int, channel_fd: int, listening_fd: int) -> None:
    """Run a store process that may have only a few files."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    store_process.main(channel_fd, listening_fd, max_bytes)


def serve_from_low_limit(
    max_bytes: int, max_files: int, channel_fd: int, listening_fd: int
) -> None:
    """Run a store process that begins with a few files, and whose hard limit is 4,000."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, 4000))
    store_process.MAX_FILES = max_files
    store_process.main(channel_fd, listening_fd, max_bytes)
