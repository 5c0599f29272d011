"""Many random faults in one run: no step lost or repeated, and nothing grows.

`RESILIENT_SEED=N` repeats the choices, but the moments depend on the machine. test_signals.py has
the other signals and targets.
"""

import os
import random
import re
import signal
import time
from collections import Counter
from collections.abc import Callable

import psutil
import pytest

from tests.jobs.launcher.harness import event_of, is_alive
from tests.jobs.recovery.harness import (
    Launch,
    assert_same_samples,
    assert_same_state,
    samples_by_step,
)
from tests.support.forms import nightly
from tests.support.seeds import SEED
from tests.support.waiting import wait_until

pytestmark = pytest.mark.any_device


class Usage:
    """What one process holds, in descriptors, threads and bytes of its own."""

    def __init__(self, pid: int) -> None:
        process = psutil.Process(pid)
        self.fds = Counter(
            re.sub(r"[0-9]+", "N", target) for target in map(_target_of, _descriptors_of(pid))
        )
        self.num_fds = self.fds.total()
        self.num_threads = process.num_threads()
        self.unique_bytes = process.memory_full_info().uss

    def __repr__(self) -> str:
        text = f"{self.num_threads} threads, {self.unique_bytes >> 20} MiB"
        return f"{self.num_fds} fds ({dict(self.fds)}), {text}"


def _descriptors_of(pid: int) -> list[str]:
    return [f"/proc/{pid}/fd/{name}" for name in os.listdir(f"/proc/{pid}/fd")]


def _target_of(descriptor: str) -> str:
    try:
        return os.readlink(descriptor)
    except FileNotFoundError:
        return "closed since"


def steps_committed(job: Launch) -> int:
    return max(job.process.ask_status()["steps"].values(), default=0)


def is_at_rest(job: Launch) -> bool:
    """Every rank trains, and both spares are ready and were launched."""
    seen = job.process.ask_status()
    return seen["phase"] == "running" and len(seen["pids"]) == 4 and seen["spares"] == 2


def kill_one(job: Launch, choose: Callable[[list[int]], int]) -> None:
    """SIGKILL to a rank that lives; the agent may not have noticed the last death yet."""

    def killed() -> bool:
        pids = job.process.pids()
        pid = pids.get(choose(sorted(pids)), 0) if pids else 0
        if pid <= 1 or not is_alive(pid):  # 1: not forked yet
            return False
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            return False
        wait_until(lambda: not is_alive(pid), "it is gone", job.output)
        return True

    wait_until(killed, "a rank that lives", job.output)


def wait_step(job: Launch, beyond: int = 0) -> None:
    """Wait for a step of a whole world. A survivor may still commit one after a rank has died.

    Args:
        beyond: also wait until the job has committed more steps than this.
    """

    def is_whole() -> bool:
        seen = job.process.ask_status()
        return seen["phase"] == "running" and all(map(is_alive, seen["pids"].values()))

    wait_until(is_whole, "the job has recovered", job.output)
    before = steps_committed(job)
    for step in range(before, max(before, beyond) + 1):
        wait_until(lambda step=step: steps_committed(job) > step, "a step", job.output)


def steps_reached(job: Launch) -> int:
    """Return the most steps that a rank had committed when it left a generation or died."""
    return max((event_of(line).get("step") or 0 for line in job.journal()), default=0)


def usage_at_rest(job: Launch) -> Usage:
    """Of the agent. Processes that end and begin hold a few descriptors each."""
    wait_until(lambda: is_at_rest(job), "the ranks train, the spares wait", job.output)
    return Usage(job.process.pid)


def kill_each_rank(job: Launch) -> None:
    for rank in range(4):
        wait_step(job)
        kill_one(job, lambda ranks, rank=rank: rank)
    wait_step(job)


def kill_at_random(job: Launch, draw: random.Random, num_kills: int) -> None:
    """Kills random ranks at random moments, some of them inside the recovery from the last kill."""
    for number in range(1, num_kills + 1):
        # A tenth of them at once, in the middle of the recovery; but never three in a row, which
        # would end the job as one that does not get anywhere. The same holds for a job that returns
        # to a memory checkpoint again and again, so a step that is only repeated is not enough.
        if number % 10:
            wait_step(job)
            if steps_committed(job) <= (reached := steps_reached(job)):
                wait_step(job, beyond=reached)
        time.sleep(draw.uniform(0, 0.03))
        kill_one(job, draw.choice)


@pytest.mark.slow
@pytest.mark.parametrize("num_kills", [10, nightly(100, timeout_s=600)])
def test_random_kills(launch, unbroken, num_kills):
    job = launch("--spares=2", arguments=("--steps", "0"))
    job.wait_until(lambda: (job.out / "logs").exists() and job.journal(), "a journal")
    job.wait_until(lambda: steps_committed(job) >= 3, "three steps")
    kill_each_rank(job)
    first = usage_at_rest(job)
    kill_at_random(job, random.Random(SEED), num_kills)
    last = usage_at_rest(job)
    (job.out / "hurry").touch()
    run = job.wait_steps_to_the_end()
    assert run.code == 0, run.text()
    num_steps = len(samples_by_step(run.out))
    expected = unbroken("--steps", str(num_steps))
    assert_same_state(run, expected)
    assert_same_samples(run, expected)
    assert sorted(samples_by_step(run.out)) == list(range(num_steps))
    assert len([e for e in run.events("WorkerExited") if e["status"] == -9]) >= num_kills
    assert last.num_fds <= first.num_fds + 4, f"{first}, then {last}"
    assert last.num_threads <= first.num_threads + 2, f"{first}, then {last}"
    assert last.unique_bytes <= first.unique_bytes + (32 << 20), f"{first}, then {last}"


@pytest.mark.slow
def test_a_survivor_of_many_generations_does_not_grow(launch, unbroken):
    """Rank 0 is entered again and again in one process; its peer is killed each time."""
    arguments = ("--steps", "50")
    injections = [f"--inject=kill:rank=1,step={6 + 2 * n}" for n in range(20)]
    job = launch(*injections, arguments=(*arguments, "--gate", "47"), num_ranks=2)
    job.wait_until(lambda: (job.out / "logs").exists() and job.journal(), "a journal")

    def trains_in(generation: int) -> bool:
        status = job.process.ask_status()
        return status["generation"] >= generation and status["phase"] == "running"

    job.wait_until(lambda: trains_in(4), "four recoveries")
    pid = job.process.pids()[0]
    early = Usage(pid)
    job.wait_until(lambda: trains_in(20), "twenty recoveries")
    assert job.process.pids()[0] == pid

    def has_not_grown() -> bool:
        late = Usage(pid)
        return (
            late.num_fds <= early.num_fds + 6
            and late.num_threads <= early.num_threads + 4
            and late.unique_bytes <= early.unique_bytes + (24 << 20)
        )

    # What was severed of the last generation may still be closing.
    wait_until(has_not_grown, f"no more than {early}", lambda: Usage(pid))
    (job.out / "go").touch()
    run = job.wait()
    assert run.code == 0, run.text()
    expected = unbroken(*arguments, num_ranks=2)
    assert_same_state(run, expected)
    assert_same_samples(run, expected)
