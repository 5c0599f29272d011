"""Turns on the fixtures that all tests of components have."""

import pytest

from tests.components.conftest import forked_data_workers, loops_may_carry_observations

__all__ = ["forked_data_workers", "loops_may_carry_observations"]


@pytest.fixture(scope="session", autouse=True)
def nothing_left_of_data_workers(nothing_left_of_data_workers: None) -> None:
    """Turn on the fixture of tests/conftest.py."""
