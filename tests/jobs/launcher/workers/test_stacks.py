"""What the output of faulthandler says about a hang. The files are from real jobs."""

import sysconfig
from pathlib import Path

import pytest
from msgspec.structs import replace

from resilient.core.protocol.model import Fault, FaultKind, RankStack, Worker
from resilient_run.core.decisions.faults import hangs
from resilient_run.core.workers import stacks

OUTPUTS = Path(__file__).parent / "testdata" / "stacks"
WORKERS = [Worker("n0", rank) for rank in range(16)]


def read(name: str, rank: int = 0) -> RankStack | None:
    text = (OUTPUTS / f"{name}.txt").read_text()
    for word, directory in (
        ("{resilient}", stacks.OWN_DIRECTORY),
        ("{torch}", stacks.TORCH_DIRECTORY),
        ("{launcher}", f"{Path(stacks.__file__).parents[1]}/"),
        ("{python}", f"{sysconfig.get_path('stdlib')}/"),
    ):
        text = text.replace(word, directory)
    return stacks.parse(text, rank)


@pytest.mark.parametrize(
    ("name", "function", "place", "waits"),
    [
        ("user_code", "slow_storage", "data.py:4", False),
        ("holds_the_gil", "main", "train.py:19", False),
        ("data_process", "the data loader", "loaded.py:17", False),
        ("all_reduce", "all_reduce", "mismatch.py:17", True),
        ("backward", "backward", "train.py:22", True),
        ("backward_of_ddp", "backward", "plain.py:13", True),  # without @resilient.train
    ],
)
def test_where_a_rank_is(name: str, function: str, place: str, waits: bool) -> None:
    assert read(name) == RankStack(0, function, place, waits)


STOPPED = RankStack(0, state="stopped (SIGSTOP)")


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (
            ("backward", "backward", "user_code", "backward"),
            "rank 2 has been in slow_storage (data.py:4) for 3 s; "
            "ranks 0, 1 and 3 wait for it in backward (train.py:22)",
        ),
        (
            ("all_reduce", "all_reduce", "broadcast"),
            "the ranks wait for each other at different places: "
            "rank 2 in broadcast (mismatch.py:15), "
            "ranks 0 and 1 in all_reduce (mismatch.py:17)",
        ),
        (
            ("backward", "stopped", "all_reduce", "backward", "backward", "backward"),
            "rank 1 is stopped (SIGSTOP); rank 2 waits for it in all_reduce (mismatch.py:17), "
            "ranks 0 and 3 to 5 in backward (train.py:22)",
        ),
        (  # most ranks wait in a way that a stack does not show
            ("holds_the_gil", "user_code", "holds_the_gil"),
            "rank 1 has been in slow_storage (data.py:4) for 3 s; "
            "ranks 0 and 2 have been in main (train.py:19) for 3 s",
        ),
        (
            ("backward", "finished", "backward"),
            "the ranks wait for each other at different places: "
            "rank 1 at the end of the train function, ranks 0 and 2 in backward (train.py:22)",
        ),
        (("backward", "backward"), "ranks 0 and 1 have been in backward (train.py:22) for 3 s"),
        ((), ""),
    ],
)
def test_who_began_a_hang(names: tuple[str, ...], expected: str) -> None:
    found = [STOPPED if name == "stopped" else read(name) for name in names]
    known = [replace(stack, rank=rank, stall_s=3.1) for rank, stack in enumerate(found) if stack]
    hang = hangs.explain(Fault(FaultKind.HUNG, WORKERS[0], 0, 0, 40, 1.0), known, WORKERS)
    assert hang.hang == expected


def test_a_rank_that_still_makes_progress_did_not_begin_it() -> None:
    busy, stuck = RankStack(0, "f", "a.py:1", stall_s=0.1), RankStack(1, "g", "a.py:2", stall_s=3.0)
    hang = hangs.explain(Fault(FaultKind.HUNG, WORKERS[0], 0, 0, 40, 1.0), [busy, stuck], WORKERS)
    assert (hang.hang, hang.rank) == ("rank 1 has been in g (a.py:2) for 3 s", 1)


def test_an_output_without_a_stack() -> None:
    assert stacks.parse("", 0) is None
