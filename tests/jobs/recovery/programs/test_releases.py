"""Training programs from their releases have the bits of their plain runs after faults."""

import json
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.gpu import IS_EMULATED, emulator
from tests.jobs.launcher.harness import Launcher, Run, descendants_of
from tests.jobs.recovery import harness
from tests.jobs.recovery.large.runs import LIMIT_S, MARKS, first_steps, nightly
from tests.jobs.recovery.programs.commands import (
    NUM_RANKS,
    NUM_STEPS,
    LlamaFactory,
    Node,
    Program,
    Swift,
    Trl,
)
from tests.support import commands
from tests.support.step_gate import LINK
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

pytestmark = MARKS
HERE = Path(__file__).parent
KILLED, LOST, STOPPED = 3, 6, 9


@pytest.fixture
def inputs(references) -> Path:
    script = HERE / "inputs.py"
    return references(script, lambda out: commands.run([sys.executable, script, out], check=True))


class Training:
    """All starts of one training. They share a directory."""

    def __init__(self, launcher: Launcher, program: Program, inputs: Path, name: str) -> None:
        self._launcher, self._program, self._inputs = launcher, program, inputs
        self.directory = launcher.base / name
        (self.directory / "gpus").mkdir(parents=True)

    def start(self, node: Node, options: list[str] | None = None) -> Run:
        """Start the command. Without options, it runs without `resilient adapt`."""
        command = self._program.command(self._inputs, self.directory, node)
        gpus = range(NUM_RANKS) if node.count == 1 else [node.rank]
        env = command.variables | {
            "PATH": f"{command.programs}:{os.environ['PATH']}",
            "PYTHONPATH": f"{HERE / 'startup'}:{ROOT}:{sys.prefix}/{command.packages}",
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, gpus)),
            "GATE": str(self.directory),
            "RESILIENT_RDZV_SECRET": "a secret that has enough characters",
            "HF_HUB_OFFLINE": "1",
            "USE_HUB_KERNELS": "NO",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HOME": str(self.directory),  # for all caches
        }
        if IS_EMULATED:
            env["EMULATOR_DIR"] = str(self.directory / "gpus")
        if options is None:
            return self._launcher.execute(command.words, env=env, cwd=self.directory)
        return self._launcher.adapt(options, command.words, env=env, cwd=self.directory)

    def close_gate(self, step: int) -> None:
        (self.directory / "next").symlink_to(str(step))
        (self.directory / "next").replace(self.directory / LINK)

    def wait_at(self, step: int, *runs: Run) -> None:
        def is_there() -> bool:
            return len(list(self.directory.glob(f"*-at-{step}"))) == NUM_RANKS

        def seen() -> str:
            return "\n".join(run.stderr[-6000:] for run in runs)

        wait_until(
            lambda: is_there() or any(r.status is not None for r in runs), "a step", seen, LIMIT_S
        )
        assert is_there(), seen()

    def num_contexts(self) -> int:
        """Return the most emulated GPUs that one process has opened. With FSDP2, `trl dpo` opens
        two by itself, which the fixture for all tests would refuse."""
        usages = emulator.usages(str(self.directory / "gpus")) if IS_EMULATED else ()
        return max((sum(map(bool, usage.has_context)) for _, usage in usages), default=0)

    def output(self) -> Path:
        """Return the directory of the run. ms-swift makes one with the time in its name."""
        runs = list(self.directory.glob("output/v*")) or [self.directory / "output"]
        assert len(runs) == 1, runs
        return runs[0]

    def files(self) -> set[str]:
        output = self.output()
        return {str(path.relative_to(output)) for path in output.rglob("*")}

    def weights(self) -> dict[str, bytes]:
        """Return the saved weights: the final ones, and those in the program's checkpoints."""
        names = (name for name in self.files() if name.endswith(".safetensors"))
        return {name: (self.output() / name).read_bytes() for name in names}

    def history(self) -> list[tuple]:
        state = json.loads(
            (self.output() / f"checkpoint-{NUM_STEPS}/trainer_state.json").read_text()
        )
        keys = "step", "loss", "grad_norm", "learning_rate"
        return [tuple(map(entry.get, keys)) for entry in state["log_history"] if "loss" in entry]

    def logged_losses(self) -> list[float]:
        """Return the losses in the program's own log. A repeated step has a second line."""
        lines = (self.output() / self._program.log).read_text().splitlines()
        entries = [entry for entry in map(json.loads, lines) if "loss" in entry]
        return list({entry["epoch"]: entry["loss"] for entry in entries}.values())


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def kill_node(run: Run) -> None:
    for pid in (run.pid, *descendants_of(run.pid)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("kind", [LlamaFactory, Swift])
def test_a_kill_changes_no_bit(launcher, inputs, kind):
    """This is the short form of the next test. It has two starts instead of five."""
    program = kind(is_sharded=False)
    plain, faulty = (Training(launcher, program, inputs, name) for name in ("plain", "faulty"))
    run = plain.start(Node(port=free_port()))
    assert run.wait(timeout_s=LIMIT_S) == 0, run.stderr
    kill = f"--inject=kill:rank=0,step={KILLED},generation=0"
    run = faulty.start(Node(port=free_port()), [kill, "--spares=0"])
    assert run.wait(timeout_s=LIMIT_S) == 0, run.stderr
    first, resumed = first_steps(harness.Run.of_agents([run], faulty.directory))
    assert first == 0 < resumed <= KILLED, run.stderr
    assert faulty.history() == plain.history() and len(plain.history()) == NUM_STEPS
    assert faulty.weights() == plain.weights() != {}


@pytest.mark.parametrize(
    "program",
    [
        LlamaFactory(is_sharded=False),
        nightly(LlamaFactory(is_sharded=True)),
        nightly(Swift(is_sharded=False)),
        nightly(Swift(is_sharded=True)),
        *(nightly(Trl(its, task)) for task in ("sft", "dpo") for its in (False, True)),
    ],
    ids=lambda its: "-".join(
        [type(its).__name__, getattr(its, "task", "sft"), "sharded" if its.is_sharded else "lora"]
    ),
)
def test_a_kill_a_lost_node_and_a_stop_change_no_bit(launcher, inputs, program):
    plain = Training(launcher, program, inputs, "plain")
    run = plain.start(Node(port=free_port()))
    assert run.wait(timeout_s=LIMIT_S) == 0, run.stderr

    faulty, port = Training(launcher, program, inputs, "faulty"), free_port()
    options = ["--checkpoint-dir=state", "--memory-checkpoint-every=2", "--spares=0"]
    options.append("--hang-timeout=off")  # all ranks wait at the gate while a node starts
    with_kill = [*options, f"--inject=kill:rank=0,step={KILLED},generation=0"]
    faulty.close_gate(LOST)
    first, lost = (faulty.start(Node(rank, 2, port), with_kill) for rank in range(2))
    faulty.wait_at(LOST, first, lost)
    kill_node(lost)
    faulty.close_gate(STOPPED)
    new = faulty.start(Node(1, 2, port), with_kill)
    faulty.wait_at(STOPPED, first, new)
    first.signal(signal.SIGTERM)
    wait_until(lambda: "to pause" in first.stderr + new.stderr, "the stop", lambda: first.stderr)
    faulty.close_gate(STOPPED + 2)
    assert [its.wait(timeout_s=LIMIT_S) for its in (first, new)] == [75, 75], first.stderr
    steps = first_steps(harness.Run.of_agents([first], faulty.directory))
    assert steps[0] == 0 and 0 < steps[1] <= KILLED < steps[-1] <= LOST, steps

    (faulty.directory / LINK).unlink()
    last = faulty.start(Node(port=free_port()), options)
    assert last.wait(timeout_s=LIMIT_S) == 0, last.stderr
    assert first_steps(harness.Run.of_agents([last], faulty.directory))[0] >= STOPPED
    assert faulty.history() == plain.history() and len(plain.history()) == NUM_STEPS
    assert faulty.files() == plain.files()
    assert faulty.weights() == plain.weights() and len(set(plain.weights().values())) >= 3
    assert faulty.num_contexts() <= plain.num_contexts()
    if program.log:
        assert faulty.logged_losses() == plain.logged_losses() != []
    said = "".join(its.stderr for its in (first, lost, new, last)).splitlines()
    assert not [line for line in said if "RNG file" in line or "job.build" in line]
    assert [line for line in said if "resilient: " in line] == []
