"""The part that the tests on all schedulers share: what the training script tells, and its result.

The script is scheduled_script.py. It runs as train.py, and writes its files to one directory that
all nodes share.
"""

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch

from multinode_tests.processes import environment
from tests.support import commands
from tests.support.step_gate import StepGate
from tests.support.warm import ROOT

SCRIPT = Path(__file__).with_name("scheduled_script.py")
WAIT_S = 180.0
"""Schedulers notice some changes only every 30 s, and each start imports torch on every node."""
LAST_STEP = 199
FIRST_FAULT_STEP = 16
"""Before its first memory checkpoint, a job that loses a node may rightly begin again."""
LONGEST_PAUSE_S = 8.0
"""Between the strides of the gate. Even waits of several minutes then leave steps to train."""


def documented(page: str, pattern: str) -> str:
    """Return the block of code that begins with this pattern, on a page such as "slurm"."""
    path = ROOT / f"docs/operate/{page}.md"
    found = re.search(rf"```\w*\n({pattern}.*?)```", path.read_text(), re.S)
    assert found is not None, f"{path} has no block that begins with {pattern}"
    return found[1]


def train_alone(out: Path) -> None:
    """Run the script under plain `python`."""
    env = {**os.environ, **environment(), "OUT": str(out), "TMPDIR": str(out)}
    commands.run([sys.executable, SCRIPT], env=env, check=True)


class Step(NamedTuple):
    """A line in the file `steps` of the training script."""

    step: int
    rank: int
    world_size: int
    host: str
    pid: int


class Scheduler:
    """The base class of a cluster on which the training script runs.

    The script trains only while the test waits for something, and to its end after `hurry`.

    Args:
        work: a new directory, which the script knows as OUT.
    """

    def __init__(self, work: Path) -> None:
        self.work = work
        work.mkdir(parents=True)
        self._gate = StepGate(work, self._next_step, LAST_STEP, LONGEST_PAUSE_S)

    def _next_step(self) -> int:
        return 1 + max((line.step for line in self.steps()), default=-1)

    def seen(self) -> str:
        """Return the output of the jobs and of the scheduler, for the message of a failure."""
        raise NotImplementedError

    def wait_until[T](self, condition: Callable[[], T], what: str) -> T:
        return self._gate.wait_until(condition, what, self.seen, WAIT_S)

    def steps(self) -> list[Step]:
        path = self.work / "steps"
        rows = map(str.split, path.read_text().split("\n")[:-1] if path.exists() else ())
        return [Step(int(a), int(b), int(c), host, int(pid)) for a, b, c, host, pid in rows]

    def wait_training(self, world_size: int) -> list[Step]:
        """Wait for five further steps on this number of ranks, and return their lines."""
        first = len(self.steps())

        def new() -> list[Step]:
            found = [line for line in self.steps()[first:] if line.world_size == world_size]
            if found:
                self._gate.allow(1)
            is_done = len(found) >= 5 * world_size and found[-1].step >= FIRST_FAULT_STEP
            return found if is_done else []

        return self.wait_until(new, f"the job trains on {world_size} ranks")

    def hurry(self) -> None:
        """Let the script run to its end."""
        self._gate.open()

    def assert_parameters(self, expected: list[torch.Tensor], *, is_sharded: bool = False) -> None:
        """Compare every bit, except with FSDP2, whose sums depend on the number of ranks."""
        final = torch.load(self.work / "final.pt", weights_only=True)
        torch.testing.assert_close(final, expected, rtol=0, atol=1e-5 if is_sharded else 0)
        firsts = [line for line in self.steps() if (line.step, line.rank) == (0, 0)]
        assert len(firsts) == 1, f"the training began again\n{self.seen()}"

    def assert_saved_the_newest_step(self) -> None:
        """Check the newest checkpoint in `work`/checkpoints.

        The script writes its line before the commit, so the last line may not count.
        """
        (newest, *_) = sorted((self.work / "checkpoints").glob("step-*"), reverse=True)
        assert int(newest.name.removeprefix("step-")) >= self.steps()[-1].step, self.seen()
