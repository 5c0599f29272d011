"""Fixtures for the data workers. They are defined here, because they must run only once."""

from __future__ import annotations

import os
from collections.abc import Iterator
from multiprocessing import process, set_start_method

import pytest

from resilient_run.core.zygote import scratch


@pytest.fixture(scope="session", autouse=True)
def forked_data_workers() -> None:
    """These tests give local classes to data workers, and cannot wait for imports of torch."""
    set_start_method("fork", force=True)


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
    os.unlink(f"{scratch._of_this_worker}/{scratch.PID_MARK}{os.getpid()}")
    scratch._of_this_worker = ""
    process.current_process()._config.pop("tempdir", None)  # type: ignore[attr-defined]
    scratch.remove(directory)
    assert not os.path.exists(directory)


@pytest.fixture(autouse=True)
def loops_may_carry_observations(monkeypatch) -> None:
    """The loops of these tests collect what they see in lists, which a job would refuse. A module
    that tests this refusal overrides the fixture."""
    monkeypatch.setattr("resilient.ext.script_checks.carried.CarriedVariables.look", lambda *_: [])


@pytest.fixture
def suspected(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the reasons for which the loaders suspect values from now on, by name."""
    found: dict[str, str] = {}
    of_data = "beside.passes", "indexed", "kept", "lookahead", "processes", "variables"
    for module in "ext.script_checks.script", *(f"data.{name}" for name in of_data):
        monkeypatch.setattr(
            f"resilient.{module}.suspect", lambda name, why, _: found.update({name: why})
        )
    return found


@pytest.fixture
def suspects(monkeypatch) -> list[str]:
    """The names of the values that the objects and the set-up suspect, in this order."""
    names: list[str] = []
    modules = "ext.script_checks.unsaved.unrestored", "state.objects.optimizer_attributes"
    for module in (*modules, "setup.initial_globals", "setup.first_call"):
        monkeypatch.setattr(f"resilient.{module}.suspect", lambda name, *_: names.append(name))
    return names
