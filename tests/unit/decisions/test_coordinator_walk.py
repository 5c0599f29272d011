"""Thousands of decisions in plausible lives of a node, each checked; see walk.py."""

import hashlib
import os
import sys
import traceback
from pathlib import Path
from typing import Any

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Phase, ResumeKind, ResumePoint, Status, Wait, WaitKind
from resilient.core.protocol.ranks import from_spans, iterate
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import verdict as policy
from resilient_run.core.decisions.job import coordinator, transitions
from resilient_run.core.decisions.members import membership, next_members
from resilient_run.core.decisions.state import JobState
from tests.support import commands
from tests.unit.decisions import walk

NUM_SEEDS, NUM_SHORT = 1000, 100  # all; in every run of the tests, the others in the long form
BATCH = 50


@pytest.mark.slow
@pytest.mark.parametrize(
    "first",
    [
        pytest.param(first, marks=() if first < NUM_SHORT else pytest.mark.slow)
        for first in range(0, NUM_SEEDS, BATCH)
    ],
)
def test_walk(first: int) -> None:
    ends = [walk.run(seed)[-1] for seed in range(first, first + BATCH)]
    assert all("finish" in end for end in ends)
    assert sum("finish done" in end for end in ends) >= BATCH / 5, (
        "the faults are too cruel to tell"
    )


@pytest.mark.slow
def test_a_walk_does_not_depend_on_the_hash_seed() -> None:
    """Sets iterate in another order in another process; decisions must not follow them."""
    program = (
        "from tests.unit.decisions import walk\n"
        "for seed in range(40):\n"
        "    print(*walk.run(seed), sep='\\n')\n"
    )
    digests = set()
    root = Path(__file__).parents[3]
    for hash_seed in ("1", "2"):
        env = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(root)}
        done = commands.run(
            [sys.executable, "-c", program], env=env, cwd=root, capture_output=True, timeout_s=60
        )
        assert done.returncode == 0, done.stderr.decode()
        assert done.stdout.count(b"\n") > 1000
        digests.add(hashlib.sha256(done.stdout).hexdigest())
    assert len(digests) == 1


# ---------------------------------------------------------------- the walk bites


def assert_a_walk_notices() -> None:
    """Assert that a check fails. An error in the function that stands in would prove nothing."""
    for seed in range(300):
        try:
            walk.run(seed)
        except AssertionError as error:
            cause = error.__cause__
            assert cause is not None
            is_ours = traceback.extract_tb(cause.__traceback__)[-1].filename == __file__
            assert not is_ours and not isinstance(cause, (AttributeError, TypeError)), error
            return
    pytest.fail("300 seeds did not notice")


def _oldest_resume_point(held: Any, **_: Any) -> ResumePoint:
    groups = list(held)
    steps = [state_copy.step for _, state_copies in groups for state_copy in state_copies]
    if not steps:
        return ResumePoint(ResumeKind.INITIAL, 0)
    oldest = min(steps)
    source_ranks = [
        ranks for ranks, state_copies in groups if oldest in {h.step for h in state_copies}
    ]
    return ResumePoint.in_memory(oldest, iterate(from_spans(source_ranks)))


def _no_killing(draft: DecisionDraft, inside: list[Any]) -> None:
    draft.wait(WaitKind.LEAVE, "", 5.0)


def _no_deadline(draft: DecisionDraft, kind: str, text: str, timeout_s: float | None) -> None:
    draft.set(wait=Wait(kind, text, None))


def _holes(filled: Any) -> Any:
    return {}


def _hasty(draft: DecisionDraft) -> None:
    if not any(known.killed for known in draft.state.workers.values()):
        transitions._decide(draft)


_decide = transitions._decide


def _decide_aloud(draft: DecisionDraft) -> None:
    draft.why(policy.judge(draft.state).reason)
    _decide(draft)


def _all_spares_ready(extra: Any, slot: Any, *, ready: bool) -> Any:
    return next((w for w in list(extra) if extra.pop(w)), None)


def _no_check(state: JobState, generation: int) -> bool:
    return True


@pytest.mark.parametrize(
    ("where", "name", "mutant"),
    [
        (next_members, "newest_resume_point", _oldest_resume_point),
        (transitions, "_enforce", _no_killing),
        (transitions, "_decide", _decide_aloud),
        (DecisionDraft, "wait", _no_deadline),
        (membership, "_dense", _holes),
        (membership, "_take", _all_spares_ready),
        (JobState, "is_current", _no_check),
    ],
    ids=lambda value: getattr(value, "__name__", str(value)),
)
def test_a_broken_core_is_found(
    where: Any, name: str, mutant: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(where, name, mutant)
    assert_a_walk_notices()


def test_deciding_before_all_have_reported_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(transitions._ADVANCE, Phase.STOPPING, _hasty)
    assert_a_walk_notices()


def test_a_repeated_ready_that_counts_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def ready(draft: DecisionDraft, event: ev.WorkerReady) -> None:
        if draft.state.worker(event.worker):
            draft.set(managed=True)
            draft.change(event.worker, status=Status.READY)

    monkeypatch.setitem(coordinator.TABLE, ev.WorkerReady, dict.fromkeys(Phase, ready))
    assert_a_walk_notices()
