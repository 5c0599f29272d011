"""Fixtures of the worker tests."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from multiprocessing import process

import pytest
from torch.utils.data import _utils
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from resilient_run.zygote import scratch


@pytest.fixture
def torch_never_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let torch look after its data workers so rarely that a test which needs that never ends."""
    monkeypatch.setattr(_utils, "MP_STATUS_CHECK_INTERVAL", 1000.0)
    of_torch = inspect.unwrap(_MultiProcessingDataLoaderIter._try_get_data)
    monkeypatch.setattr(of_torch, "__defaults__", (1000.0,))


@pytest.fixture(scope="session", autouse=True)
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
