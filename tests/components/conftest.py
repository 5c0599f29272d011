"""Fixtures for the tests of components, which those of the extensions use, too."""

from multiprocessing import set_start_method

import pytest


@pytest.fixture(scope="session", autouse=True)
def forked_data_workers() -> None:
    """These tests give local classes to data workers, and cannot wait for imports of torch."""
    set_start_method("fork", force=True)


@pytest.fixture(autouse=True)
def loops_may_carry_observations(monkeypatch) -> None:
    """The loops of these tests collect what they see in lists, which a job would refuse. A module
    that tests this refusal overrides the fixture."""
    monkeypatch.setattr(
        "resilient.ext.script_checks.carried.loops.CarriedVariables.look", lambda *_, **__: []
    )
