"""Fixtures for the tests of resilient/core/setup."""

import pytest


@pytest.fixture(scope="session", autouse=True)
def nothing_left_of_data_workers(nothing_left_of_data_workers: None) -> None:
    """Turn on the fixture of tests/conftest.py."""
