"""The end of a job and its start from disk, each under the fault that the decision is made for.

The faults are given, so each case also shows which outcome the job must have.
"""

import dataclasses
import re
from typing import Any

import pytest
from msgspec.structs import replace

from resilient.core.protocol.model import Outcome
from tests.simulation.faults.kinds import FOR_EVER_S, MESHES, InjectedFault
from tests.simulation.run import run
from tests.simulation.test_cluster import describe
from tests.simulation.test_node_decisions import CONFIG, SETTINGS

WITH_DISK = replace(
    CONFIG, max_nodes=2, is_durable=True, makes_copies=True, last_write_timeout_s=150
)
DRAIN = InjectedFault("drain", 30.0)


def trace(outcome: Outcome, *faults: InjectedFault, **changes: Any) -> str:
    """Return the trace of a job of 20 steps on two nodes, which must end in this way."""
    job = dataclasses.replace(SETTINGS, config=WITH_DISK, slots=(1, 1), length=20, **changes)
    result = run(0, num_nodes=2, faults=faults, chosen=job)
    assert result.violation is None, describe(result, 2)
    assert result.outcome is outcome
    return "\n".join(result.trace)


@pytest.mark.parametrize("mesh", [None, MESHES[0]], ids=["whole", "sharded"])
@pytest.mark.parametrize(
    ("full_s", "outcome"), [(100.0, Outcome.DONE), (FOR_EVER_S, Outcome.NOT_SAVED)]
)
def test_a_job_is_done_only_if_the_disk_gets_room_in_time(
    full_s: float, outcome: Outcome, mesh: Any
) -> None:
    told = trace(outcome, InjectedFault("full", 1.0, duration_s=full_s), parallel=mesh)
    assert told.count("note=disk full") > 5


def test_a_stop_writes_the_memory_checkpoint_if_all_ranks_die() -> None:
    told = trace(Outcome.DRAINED, InjectedFault("wipe", 29.99), DRAIN, memory_steps=4)
    assert re.search(r"Persist\b.* copies=\(\S+ memory\)", told) and "is on disk" in told


@pytest.mark.parametrize("reaction", ["returns", "raises", "ignores"])
def test_the_notice_of_a_stop_ends_with_a_checkpoint(reaction: str) -> None:
    every = int(reaction == "raises")  # after an error, only a memory checkpoint is left
    told = trace(
        Outcome.DRAINED, InjectedFault("drain", 15.0), reaction=reaction, memory_steps=every
    )
    assert "s to return" in told and "is on disk" in told


def test_a_start_takes_the_checkpoint_before_a_damaged_one() -> None:
    told = trace(Outcome.DONE, InjectedFault("damage", 0.0, arg=1), steps_on_disk=(5, 10))
    assert "disk 5 damaged (10)" in told


def test_a_start_without_a_usable_checkpoint_makes_no_step() -> None:
    told = trace(Outcome.MISCONFIGURED, InjectedFault("damage", 0.0, arg=2), steps_on_disk=(5, 10))
    assert "tried: step 5, 10" in told and "takes step" not in told


@pytest.mark.parametrize(("num_errors", "outcome"), [(1, Outcome.DONE), (9, Outcome.UNREADABLE)])
def test_an_error_of_the_storage_skips_no_checkpoint(num_errors: int, outcome: Outcome) -> None:
    told = trace(outcome, InjectedFault("ioerror", 0.0, arg=num_errors), steps_on_disk=(5, 10))
    assert "cannot be read" in told and "] disk 5" not in told
