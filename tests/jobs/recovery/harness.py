"""Runs `resilient-run` with real faults, and compares the result with a run without faults."""

import json
import os
import re
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed
from resilient.core.protocol.model import Copies, Plan
from resilient.core.protocol.ranks import from_spans, iterate
from resilient.core.protocol.resume_point import alone, copies_of, newest_step
from resilient_run.core.journal import flat_json
from tests.jobs.launcher.harness import Launcher, event_of, wait_while_written
from tests.jobs.launcher.harness import Run as Agent
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("train_script.py")
_TAKE_OUT = {SCRIPT.parent, SCRIPT.parents[2] / "ext"}
"""The scripts in these folders take the option --out."""
EXACT = Path(__file__).with_name("exact_script.py")


def read_journal(directory: Path) -> list[dict]:
    """Return the complete lines of the journals of the agent that has this directory. It has one
    for each training."""
    paths = sorted(directory.glob("logs/*/journal.jsonl"), key=os.path.getmtime)
    return [json.loads(line) for path in paths for line in path.read_bytes().split(b"\n")[:-1]]


def _plan_of(effect: dict) -> Plan:
    line = msgspec.json.encode(effect["plan"])
    return msgspec.json.decode(flat_json.nested(line, Plan), type=Plan)


@dataclass
class Run:
    """A finished run.

    Attributes:
        journal: its events as JSON values, in order.
    """

    code: int
    stdout: str
    stderr: str
    out: Path
    journal: list[dict]

    @classmethod
    def of_agents(cls, agents: Sequence[Agent], out: Path) -> Run:
        """Return the run of a job on several nodes, whose agents have all ended."""
        codes = [agent.wait() for agent in agents]
        stdout, stderr = "".join(a.stdout for a in agents), "".join(a.stderr for a in agents)
        journal = [line for agent in agents for line in read_journal(agent.directory)]
        return cls(max(codes), stdout, stderr, out, journal)

    def events(self, kind: str) -> list[dict]:
        return [event for event in map(event_of, self.journal) if event["type"] == kind]

    def reported_copies(self, kind: str) -> list[Copies]:
        """Return the copies of each rank that has sent such an event, also in a merged one."""
        found = []
        for record in (record for record in self.journal if event_of(record)["type"] == kind):
            event = msgspec.convert(record["event"], installed.Event)
            if isinstance(event, ev.Alike):
                groups = event.groups or [(span, event.event.state_copies) for span in event.ranks]
                ranks = iterate(from_spans(event.ranks))
                found += [copies_of(groups, (rank, rank)) for rank in ranks]
            else:
                found.append(event.state_copies)
        return found

    def effects(self, kind: str) -> list[dict]:
        return [e for line in self.journal for e in line.get("effects", ()) if e["type"] == kind]

    def plans(self) -> list[Plan]:
        return [_plan_of(effect) for effect in self.effects("PublishPlan")]

    @property
    def generations(self) -> int:
        return len(self.effects("PublishPlan"))

    @property
    def world_size(self) -> int:
        """The number of ranks in the last generation."""
        return max(self.plans(), key=lambda plan: plan.generation).world_size

    @property
    def missed(self) -> list[str]:
        """The faults of `--inject` that have not happened in a successful job on one node."""
        return re.findall(r"--inject (\S+) did not happen", self.stderr)

    @property
    def warnings(self) -> list[str]:
        return [event["text"] for event in self.events("Warned")]

    def text(self) -> str:
        return f"exit code {self.code}\n--- stdout\n{self.stdout}\n--- stderr\n{self.stderr}"


class Launch:
    """A running job. The constructor starts `resilient-run`, and `wait` returns the result."""

    def __init__(
        self,
        launcher: Launcher,
        *options: str,
        script: Path | str = SCRIPT,
        arguments: tuple[str, ...] = (),
        num_ranks: int = 4,
        env: dict[str, str] | None = None,
    ) -> None:
        self._launcher = launcher
        self.out = launcher.base / f"run{len(launcher.runs)}"
        self.process = launcher(
            "--standalone",
            f"--nproc-per-node={num_ranks}",
            *options,
            script,
            *(("--out", self.out) if _TAKE_OUT & {*Path(script).parents} else ()),
            *arguments,
            env=env,
        )

    def ended(self) -> bool:
        return self.process.status is not None

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Wait until the condition holds. Fail if the job ends first."""
        wait_until(lambda: condition() or self.ended(), what, self.output)
        assert condition() or not self.ended(), f"ended before {what}\n{self.output()}"

    def output(self) -> str:
        return self.process.stdout + self.process.stderr

    def journal(self) -> list[dict]:
        return read_journal(self.out)

    def wait(self, timeout_s: float = 90) -> Run:
        wait_until(self.ended, "the job ends", self.output, timeout_s, self.process.warm)
        return Run(
            self.process.status,
            self.process.stdout,
            self.process.stderr,
            self.out,
            self.journal(),
        )

    def wait_steps_to_the_end(self) -> Run:
        wait_while_written(self.ended, [self.out], self.output, self.process.warm)
        return self.wait()

    def signal(self, signum: int) -> None:
        os.kill(self.process.pid, signum)

    def assert_nothing_left(self) -> None:
        """Check that all descendants of the agents of this test have ended."""
        wait_until(lambda: not self._launcher.left(), "nothing is left", self._launcher.left)


GATE = 10


def at_gate(
    launch: Callable[..., Launch],
    *options: str,
    arguments: tuple[str, ...] = (),
    num_ranks: int = 4,
    step: int = GATE,
) -> Launch:
    """Start a job, and wait until every rank is in this step and waits for `open_gate`."""
    job = launch(*options, arguments=("--gate", str(step), *arguments), num_ranks=num_ranks)

    def ranks_there() -> int:
        lines = [path.read_text() for path in job.out.glob("samples-*.txt")]
        return sum(text.startswith(f"{step} ") or f"\n{step} " in text for text in lines)

    job.wait_until(lambda: ranks_there() == num_ranks, f"{num_ranks} ranks in step {step}")
    return job


def open_gate(job: Launch, timeout_s: float = 90) -> Run:
    """Let the ranks go on, and return the finished run."""
    (job.out / "go").touch()
    return job.wait(timeout_s)


def kill_at_once(job, *ranks: int) -> None:
    """Kill these ranks at the same moment, by stopping all of them before the first kill."""
    pids = job.process.pids()
    for rank in ranks:
        os.kill(pids[rank], signal.SIGSTOP)
    for rank in ranks:
        with suppress(ProcessLookupError):  # the agent kills stopped ranks after the first death
            os.kill(pids[rank], signal.SIGKILL)


def launched(
    launch: Callable[..., Launch],
    *options: str,
    arguments: tuple[str, ...] = (),
    num_ranks: int = 4,
) -> Run:
    """Run exact_script.py, check that it succeeds in spite of its faults, and return the run."""
    job = launch(*options, script=EXACT, arguments=arguments, num_ranks=num_ranks)
    run = job.wait()
    assert run.code == 0 and not run.missed, run.text()
    return run


class Recovery(NamedTuple):
    """The beginning of a generation after the first one.

    Attributes:
        step: the step from which it continues.
        in_memory: the newest step of which its nodes had reported a whole checkpoint, or -1.
    """

    step: int
    in_memory: int


def recoveries_of(run: Run) -> list[Recovery]:
    found: dict[int, Recovery] = {}
    in_memory: dict[str, Copies] = {}  # by node
    for line in run.journal:
        event = event_of(line)
        if key := {"CheckpointsInMemory": "state_copies", "NodeJoined": "in_memory"}.get(
            event["type"]
        ):
            in_memory[event["node"]] = msgspec.convert(event.get(key, ()), Copies)
        for plan in (_plan_of(e) for e in line.get("effects", ()) if e["type"] == "PublishPlan"):
            newest = newest_step(alone(0, in_memory.get(node, ())) for node in plan.nodes)
            recovery = Recovery(plan.resume_point.step, newest)
            found.setdefault(plan.generation, recovery)
    return [found[generation] for generation in sorted(found) if generation]


def assert_few_steps_repeated(
    run: Run, *fault_steps: int | None, at_most: int | None = None
) -> None:
    """Check that no recovery has gone back behind the newest memory checkpoint.

    Measured times decide how often a job takes a checkpoint. So a test cannot know from which step
    the job continues after a fault.

    Args:
        fault_steps: for each recovery, the steps that the job had made before its fault. None: a
            test cannot know them.
        at_most: the number of steps that each of these faults may repeat, if the test has passed
            `--memory-checkpoint-every`.
    """
    recoveries = recoveries_of(run)
    seen = f"{recoveries}\n{run.text()}"
    assert recoveries and all(one.step >= one.in_memory for one in recoveries), seen
    if fault_steps or at_most is not None:
        assert len(recoveries) == len(fault_steps), seen
    for one, step in zip(recoveries, fault_steps, strict=False):
        if step is not None:
            assert one.step <= step, seen
            assert at_most is None or step - one.step <= at_most, seen


def final_state(out: Path, rank: int = 0) -> dict:
    return torch.load(out / f"final-{rank}.pt", map_location="cpu", weights_only=True)


def entries_of(run: Run, rank: int) -> list[dict]:
    """Return what train_script.py has noted about this rank in each generation."""
    return list(map(json.loads, (run.out / f"entries-{rank}.jsonl").read_text().splitlines()))


def flatten(state: object, name: str = "") -> dict[str, object]:
    if isinstance(state, dict):
        items = list(state.items())
    elif isinstance(state, (list, tuple)):
        items = list(enumerate(state))
    else:
        return {name: state}
    return {k: v for key, value in items for k, v in flatten(value, f"{name}.{key}").items()}


def assert_same_state(
    run: Run, unbroken: Run, *, tolerance: float | None = None, ignored: Sequence[str] = ()
) -> None:
    """Check that both runs end with the same parameters, buffers and optimizer state.

    Each rank of the last generation must have written its state. A state that a rank of an earlier
    generation has written is compared as well. Without a tolerance, the tensors must be bitwise
    equal.
    """
    assert run.out != unbroken.out
    written = {int(path.stem.split("-")[1]) for path in run.out.glob("final-*.pt")}
    for rank in sorted({*range(run.world_size), *written}):
        assert (run.out / f"final-{rank}.pt").exists(), f"rank {rank} has no state\n{run.text()}"
        same_rank = rank if rank < unbroken.world_size else 0
        got = flatten(final_state(run.out, rank))
        expected = flatten(final_state(unbroken.out, same_rank))
        assert got.keys() == expected.keys()
        assert any(isinstance(value, torch.Tensor) for value in expected.values())
        for name, value in expected.items():
            if name in (".rank", *ignored):
                continue
            if not isinstance(value, torch.Tensor):
                assert got[name] == value, (rank, name, got[name], value)
            elif tolerance is None:
                assert torch.equal(got[name], value), f"rank {rank}: {name} differs"
            else:
                torch.testing.assert_close(got[name], value, rtol=tolerance, atol=tolerance)


NOISE = "--noise"
"""With this argument of train_script.py, no two backward passes give the same bits, as on a GPU."""
NOISE_TOLERANCE = 1e-5
"""A step that is lost or made twice moves a weight by about the learning rate of 3e-3."""
_FOLLOW_THE_NOISE = ".net.0.bias", ".net.1.running_mean"
"""BatchNorm cancels this bias. So its gradient is only rounding, which AdamW scales up."""


def assert_same_but_for_noise(run: Run, unbroken: Run) -> None:
    """Compare a run of train_script.py that has NOISE with an unbroken run that has none.

    The samples, the learning rate and the counters must be equal, and the replicas bitwise equal to
    each other. The job must not take the noise for a mistake.
    """
    assert run.code == 0 and not run.warnings, run.text()
    assert_same_samples(run, unbroken)
    assert_same_state(run, unbroken, tolerance=NOISE_TOLERANCE, ignored=_FOLLOW_THE_NOISE)

    def replicated(out: Path, rank: int) -> dict[str, torch.Tensor]:
        items = flatten(final_state(out, rank)).items()  # each rank has its own running statistics
        return {k: v for k, v in items if isinstance(v, torch.Tensor) and ".running_" not in k}

    first, quiet = replicated(run.out, 0), replicated(unbroken.out, 0)
    for rank in range(1, run.world_size):
        torch.testing.assert_close(replicated(run.out, rank), first, rtol=0, atol=0)
    assert not all(torch.equal(first[name], quiet[name]) for name in first), "there was no noise"


def samples_by_step(out: Path) -> dict[int, list[int]]:
    """Return the sorted sample indexes of each step, from the last generation that ran the step."""
    seen: dict[int, dict[int, list[int]]] = {}
    for path in out.glob("samples-*.txt"):
        for line in path.read_text().split("\n")[:-1]:
            step, generation, _, *indexes = map(int, line.split())
            seen.setdefault(step, {}).setdefault(generation, []).extend(indexes)
    return {step: sorted(by[max(by)]) for step, by in seen.items()}


def assert_same_samples(run: Run, unbroken: Run) -> None:
    expected = samples_by_step(unbroken.out)
    assert expected and all(expected.values()), "the unbroken run has noted no samples"
    assert samples_by_step(run.out) == expected
