"""A fixture that several folders turn on. It is defined here, because it must run only once."""

from __future__ import annotations

import os
from collections.abc import Iterator
from multiprocessing import process

import pytest

from resilient_run.zygote import scratch


@pytest.fixture(scope="session")
def nothing_left_of_data_workers() -> Iterator[None]:
    """Some are killed with a temporary directory, or with a file in /dev/shm: as in a job, both are
    found by their numbers."""
    directory = scratch.new_path()
    scratch.make(directory)
    scratch.use_in_this_process(scratch.of_worker(directory, 0))
    os.register_at_fork(after_in_child=scratch.note_this_process)
    yield
    # Without the mark of this process, the end of the process is not waited for.
    os.unlink(f"{scratch._of_this_worker}/{scratch._MARK}{os.getpid()}")
    scratch._of_this_worker = ""
    process.current_process()._config.pop("tempdir", None)  # type: ignore[attr-defined]
    scratch.remove(directory)
    assert not os.path.exists(directory)
