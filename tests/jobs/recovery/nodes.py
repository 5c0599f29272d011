"""One job on several nodes of this machine: agents with a rank or more each, which come and go.

The nodes differ in all but their address (network namespaces, where hosts differ in that too, need
root and are multinode_tests' affair). They meet in a real etcd.
"""

import os
import random
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import pytest
import torch

from tests.jobs.launcher.harness import (
    Launcher,
    Run,
    descendants_of,
    is_alive,
    wait_while_written,
)
from tests.jobs.recovery import harness
from tests.support.clock import SAMPLE_S
from tests.support.step_gate import STRIDE, StepGate
from tests.support.waiting import ENDLESS, wait_at_most, wait_until

SCRIPT = Path(__file__).with_name("exact_script.py")


class Nodes:
    """A job of one rank a node, or of num_slots.

    Args:
        launcher: starts the agents.
        arguments: of the script, without --out.
        environment: of the script.
        is_gated: the job makes only the steps for which the test waits, and a few more. Its script
            must call `wait_for_step`, and must not end before `finish`.
    """

    def __init__(
        self,
        launcher: Launcher,
        endpoint: str,
        out: Path,
        *arguments: str,
        max_nodes: int = 4,
        options: Sequence[str] = (),
        script: Path = SCRIPT,
        num_slots: int = 1,
        environment: Mapping[str, str] | None = None,
        is_gated: bool = False,
    ) -> None:
        self.launcher, self.endpoint, self.out = launcher, endpoint, out
        self.arguments, self.options, self.max_nodes = arguments, tuple(options), max_nodes
        self.script, self.num_slots = script, num_slots
        self.environment = dict(environment or {})
        self.agents: list[Run] = []
        self._gpus: dict[int, list[int]] = {}  # by the pid of the agent
        out.mkdir()
        self._gate = StepGate(out, lambda: self.step + 1, ENDLESS) if is_gated else None

    def _free_gpus(self) -> list[int]:
        """Return the GPUs of a new node. NCCL would notice if two nodes had the same one."""
        if os.environ.get("CUDA_VISIBLE_DEVICES") == "":
            return []
        used = {gpu for agent in self.alive for gpu in self._gpus[agent.pid]}
        free = sorted(set(range(torch.cuda.device_count())) - used)
        if len(free) < self.num_slots:
            pytest.skip("needs more GPUs")
        return free[: self.num_slots]

    def start(self) -> Run:
        gpus = self._free_gpus()
        agent = self.launcher(
            f"--nnodes=1:{self.max_nodes}", f"--nproc-per-node={self.num_slots}",
            "--rdzv-backend=etcd3",
            f"--rdzv-endpoint={self.endpoint}", "--rdzv-id=exact",
            "--rdzv-conf=last_call_timeout=20,grow_delay=0", *self.options,
            self.script, "--out", self.out, *self.arguments,
            env={**self.environment, "CUDA_VISIBLE_DEVICES": ",".join(map(str, gpus))},
        )  # fmt: skip
        self._gpus[agent.pid] = gpus
        self.agents.append(agent)
        return agent

    @property
    def alive(self) -> list[Run]:
        return [agent for agent in self.agents if agent.status is None and is_alive(agent.pid)]

    def seen(self) -> str:
        """Return how each agent has ended, and what it said last, for messages."""
        parts = [
            f"--- {agent.directory}, exit status {agent.status}\n{agent.stderr[-3000:]}"
            for agent in self.agents
        ]
        return "\n".join([f"{len(self.alive)} of {len(self.agents)} agents live", *parts])

    # ------------------------------------------------------------ how far it is

    def newest_lines(self) -> dict[Path, tuple[int, int]]:
        """Return the step and the generation of the last line of each file."""
        found = {}
        for path in self.out.glob("parts-*.txt"):
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - 4096))
                lines = file.read().split(b"\n")[:-1]
            if lines:
                step, generation, _ = lines[-1].split(b" ", 2)
                found[path] = int(step), int(generation)
        return found

    @property
    def step(self) -> int:
        return max((step for step, _ in self.newest_lines().values()), default=-1)

    def _allow(self, num_steps: int) -> None:
        if self._gate is not None:
            self._gate.allow(num_steps)

    def wait_steps(self, count: int) -> None:
        """Wait for so many more steps."""
        before = self.step
        self._allow(count + STRIDE)  # the next fault should not always find the ranks at the gate
        wait_until(lambda: self.ended() or self.step >= before + count, "steps", self.seen)

    def ended(self) -> bool:
        """Some agent has ended by itself."""
        return any(self._status(agent) is not None for agent in self.agents)

    def _status(self, agent: Run) -> int | None:
        return None if agent.status == -signal.SIGKILL else agent.status

    def wait_world(self, size: int) -> None:
        """Until the newest generation trains on so many ranks: each has written a part's line."""

        def is_so() -> bool:
            generations = [generation for _, generation in self.newest_lines().values()]
            return self.ended() or generations.count(max(generations, default=0)) == size

        self.train_until(is_so, f"a world of {size}")

    def train_until(self, condition: Callable[[], bool], what: str) -> None:
        """Give the job a few steps at a time, until the condition holds."""

        def holds() -> bool:
            self._allow(STRIDE)
            return wait_at_most(SAMPLE_S, condition)

        wait_until(lambda: condition() or holds(), what, self.seen)

    # ------------------------------------------------------------ faults

    def worker(self, agent: Run) -> int:
        """The process that trains on that node, or 0: it writes the lines."""
        below = self._below(agent)
        writing = {int(path.stem.split("-")[1]) for path in self.out.glob("parts-*.txt")}
        return next((pid for pid in below if pid in writing and is_alive(pid)), 0)

    def _below(self, agent: Run) -> dict[int, str]:
        return descendants_of(agent.pid)

    def signal_worker(self, agent: Run, signum: int) -> bool:
        """Whether there was one."""
        pid = self.worker(agent)
        if pid > 1:
            os.kill(pid, signum)
        return pid > 1

    def kill(self, agent: Run) -> None:
        """The node is gone: all of its processes at once."""
        below = descendants_of(agent.pid)
        for pid in (agent.pid, *below):
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        wait_until(lambda: not is_alive(agent.pid), "it is gone", self.seen)

    def random_fault(self, draw: random.Random, done: Iterable[str]) -> str:
        """One fault at one place, when all nodes train; returns what it was ("" if none could be).

        Never one that takes the last copy of the state. Kinds that are not yet done come first.
        """
        num_alive = len(self.alive)
        self.wait_world(num_alive)
        kinds = ["raise"]
        if num_alive > 1:
            kinds += ["kill", "kill", "freeze", "shrink"]
        if num_alive < self.max_nodes:
            kinds += ["grow", "grow"]
        kind = draw.choice([kind for kind in kinds if kind not in done] or kinds)
        assert self.alive, self.seen()
        agent = draw.choice(self.alive)
        if kind == "grow":
            self.start()
            self.wait_world(num_alive + 1)
        elif kind == "shrink":
            for victim in draw.sample(self.alive, draw.randint(1, num_alive - 1)):
                self.kill(victim)
        else:
            signums = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "raise": signal.SIGUSR1}
            if not self.signal_worker(agent, signums[kind]):
                return ""
        return kind

    def finish(self) -> list[int]:
        """Waits for the end; the exit codes of the nodes that were not killed."""
        (self.out / "hurry").touch()
        if self._gate is not None:
            self._gate.open()
        wait_while_written(self.ended, [self.out], self.seen, self.agents[0].warm)
        wait_until(lambda: not self._running(), "the job ends", self.seen)
        codes = [self._status(agent) for agent in self.agents]
        return [code for code in codes if code is not None]

    def assert_ends_like(self, unbroken: Callable[..., harness.Run], *arguments: str) -> None:
        """End an endless job with exact=True, and compare it with an unbroken run of its length.

        The result does not depend on the number of ranks, so the unbroken run needs only one.
        """
        assert not self.ended(), self.seen()
        assert set(self.finish()) == {0}, self.seen()
        expected = unbroken(*arguments, f"--steps={self.step + 1}", script=self.script, num_ranks=1)
        assert_same_training(harness.Run.of_agents(self.agents, self.out), expected)

    def _running(self) -> list[Run]:
        return [agent for agent in self.agents if agent.status is None]


def microbatches_of(out: Path) -> dict[int, list[str]]:
    """By step: the parts of the newest generation that did it, with the bits of their losses."""
    found: dict[int, dict[int, list[str]]] = {}
    for path in out.glob("parts-*.txt"):
        for line in path.read_text().split("\n")[:-1]:
            step, generation, rest = line.split(" ", 2)
            found.setdefault(int(step), {}).setdefault(int(generation), []).append(rest)
    return {step: sorted(by[max(by)]) for step, by in found.items()}


def assert_same_training(run: harness.Run, unbroken: harness.Run) -> None:
    """Check that both runs have the same microbatches, losses and final state, bit for bit."""
    assert microbatches_of(run.out) == microbatches_of(unbroken.out) != {}
    harness.assert_same_state(run, unbroken)
