"""Fixtures for the tests of resilient/core/data."""

import inspect

import pytest
from torch.utils.data import _utils
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter


@pytest.fixture
def torch_never_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let torch look after its data workers so rarely that a test which needs that never ends."""
    monkeypatch.setattr(_utils, "MP_STATUS_CHECK_INTERVAL", 1000.0)
    of_torch = inspect.unwrap(_MultiProcessingDataLoaderIter._try_get_data)
    monkeypatch.setattr(of_torch, "__defaults__", (1000.0,))


@pytest.fixture(scope="session", autouse=True)
def nothing_left_of_data_workers(nothing_left_of_data_workers: None) -> None:
    """Turn on the fixture of tests/conftest.py."""
