"""Runs `resilient-run` with real faults, and compares the result with a run without faults."""

import json
import os
import re
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed
from resilient.core.protocol.model import Copies, Plan
from resilient.core.protocol.ranks import from_spans, iterate
from resilient.core.protocol.resume_point import copies_of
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
        lines = (msgspec.json.encode(effect["plan"]) for effect in self.effects("PublishPlan"))
        return [msgspec.json.decode(flat_json.nested(line, Plan), type=Plan) for line in lines]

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


def assert_same_state(run: Run, unbroken: Run, *, tolerance: float | None = None) -> None:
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
            if name == ".rank":
                continue
            if not isinstance(value, torch.Tensor):
                assert got[name] == value, (rank, name, got[name], value)
            elif tolerance is None:
                assert torch.equal(got[name], value), f"rank {rank}: {name} differs"
            else:
                torch.testing.assert_close(got[name], value, rtol=tolerance, atol=tolerance)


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
