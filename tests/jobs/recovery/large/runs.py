"""Runs the scripts of this folder, and compares their notes with those under plain torchrun."""

import json
from pathlib import Path

import pytest
import torch

from resilient_run.commands.export import export
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run
from tests.jobs.recovery.nodes import Nodes
from tests.support.references import References
from tests.support.step_gate import LINK
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

LIMIT_S = 900
MARKS = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_S)]
ON_CPU = {"CUDA_VISIBLE_DEVICES": "", "DS_ACCELERATOR": "cpu"}
FAULTS = (
    "--memory-checkpoint-every=2 --inject=kill:rank=1,step=3 "
    "--inject=kill:rank=0,step=5,at=after-step --inject=raise:rank=1,step=7"
)


def nightly(*values: object):
    return pytest.param(*values, marks=pytest.mark.nightly)


def lines_in(*outs: Path) -> list[list]:
    paths = (path for out in outs for path in out.glob("notes-*"))
    return [json.loads(line) for path in paths for line in path.read_text().split("\n")[:-1]]


def notes_in(*outs: Path) -> dict[str, set]:
    """Return all values of each key. A repeated step must not add another one."""
    found: dict[str, set] = {}
    for key, value, _ in lines_in(*outs):
        found.setdefault(key, set()).add(value)
    return found


def first_steps(run: Run) -> list[int]:
    return [its.resume_point.step for its in sorted(run.plans(), key=lambda its: its.generation)]


class Case:
    """A script with its arguments, on a number of ranks."""

    def __init__(self, script: str | Path, arguments: str, num_ranks: int = 2, env=None) -> None:
        self._script, self._arguments = Path(__file__).parent / script, tuple(arguments.split())
        self._place = {"num_ranks": num_ranks, "env": env}

    def plain(self, references: References) -> Path:
        def make(out: Path) -> None:
            torchrun(self._script, "--plain", "--out", out, *self._arguments, **self._place)

        return references((self._script, self._arguments, self._place), make)

    def run(self, launcher: Launcher, options: str = "", more: str = "") -> Run:
        keywords = {"script": self._script, "arguments": (*self._arguments, *more.split())}
        return Launch(launcher, *options.split(), **keywords, **self._place).wait(LIMIT_S)

    def lose_node(self, launcher: Launcher, etcd, options: str, step: int, more: str = "") -> Run:
        """Run on two nodes. Kill the one that leads before this step, and start another one
        unless the options allow fewer nodes."""
        out, size = launcher.base / "out", self._place["num_ranks"]
        keywords = {"script": self._script, "options": ("--nnodes=2", *options.split())}
        nodes = Nodes(
            launcher,
            etcd.endpoint,
            out,
            *self._arguments,
            *more.split(),
            num_slots=size // 2,
            **keywords,
        )
        (out / LINK).symlink_to(str(step))
        first, _ = nodes.start(), nodes.start()
        there = {f"{rank}:{step - 1}" for rank in range(size)}
        wait_until(
            lambda: nodes.ended() or there <= notes_in(out).keys(), "steps", nodes.seen, LIMIT_S
        )
        nodes.kill(first)
        (out / LINK).unlink()
        if "--nnodes" not in options:
            nodes.start()
        wait_until(lambda: not nodes.alive, "the job ends", nodes.seen, LIMIT_S)
        return Run.of_agents(nodes.agents, out)

    def assert_exported(
        self, references: References, saved: Path, *, allow_incomplete: bool = False
    ) -> dict[str, torch.Tensor]:
        """Check the export of a checkpoint directory against `end.pt` of the plain run, in which
        the framework has joined the model. Return the tensors."""
        export(
            str(saved), str(out := saved.with_name("model.pt")), allow_incomplete=allow_incomplete
        )
        found, expected = torch.load(out), torch.load(self.plain(references) / "end.pt")
        assert expected
        torch.testing.assert_close(found, expected, rtol=0, atol=0, check_dtype=False)
        return found

    def assert_as_plain(self, references: References, *runs: Run) -> None:
        """Check the bits of all notes of these starts, and their peak memory."""
        assert runs[-1].code == 0 and not runs[-1].missed, runs[-1].text()
        for words in (
            "has gathered it again",
            "part of the framework",
            "/internals.",
            "_original_param",
        ):
            assert words not in runs[-1].stderr, runs[-1].text()
        outs, plain = [its.out for its in runs], self.plain(references)
        assert "0:tensors" in notes_in(plain)
        assert notes_in(*outs) == notes_in(plain), "\n".join(its.text() for its in runs)
        own, usual = (max(peak for *_, peak in lines_in(*its)) for its in (outs, [plain]))
        print(f"peak memory: {own} bytes, and {usual} under torchrun")
        assert own <= 1.1 * usual
