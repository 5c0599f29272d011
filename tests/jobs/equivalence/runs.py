"""Runs the rows of the table, and compares each converted script with its original."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import tempfile
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from tests.jobs.equivalence.table import Row
from tests.jobs.launcher.harness import Launcher, Run
from tests.jobs.recovery.harness import flatten
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

HERE = Path(__file__).parent
TOLERANCE = 1e-9
"""How much another order of the sums may change a number of 64 bits during a whole script."""


@dataclass(frozen=True)
class Result:
    """What a run has computed, without the steps that it has repeated after a fault.

    Attributes:
        states: the final values of each rank, by name.
        batches: the numbers of the samples in each batch, by rank.
        steps: the sorted numbers of the samples of all ranks, for each step of the job.
        rates: for each optimizer step, the different learning rates that the ranks have used.
    """

    states: list[dict[str, Any]]
    batches: dict[int, list[list[int]]]
    steps: list[list[int]]
    rates: list[set[tuple[float, ...]]]


def read_result(out: Path) -> Result:
    lines = [line for path in out.glob("notes-*") for line in path.read_text().splitlines()]
    notes = sorted(map(json.loads, lines), key=lambda note: note[:3])
    first_steps = {generation: step for generation, step, *_ in reversed(notes)}
    batches, steps, rates, counts = (defaultdict(kind) for kind in (list, list, set, int))
    for generation, step, rank, kind, values in notes:
        if any(later > generation and first <= step for later, first in first_steps.items()):
            continue
        if kind == "samples":
            batches[rank].append(values)
            steps[step] += values
        else:  # a rank that is interrupted may get the result of an optimizer step from another
            rates[step, counts[step, rank]].add(tuple(values))
            counts[step, rank] += 1
    states = [flatten(torch.load(path)) for path in sorted(out.glob("final-*.pt"))]
    return Result(states, dict(batches), [*map(sorted, steps.values())], [*rates.values()])


def _result_of(run: Run, *, has_fault: bool) -> Result:
    assert run.status == 0, run.stderr
    assert (len(run.effects("PublishPlan")) > 1) == has_fault, run.stderr
    return read_result(run.directory)


def is_installed(row: Row) -> bool:
    return all(importlib.util.find_spec(module.partition(".")[0]) for module in row.needs)


class Runs:
    """Starts the runs, and keeps the results that several tests need.

    Args:
        selected: the rows that the tests will ask for, each with its number of ranks.
    """

    def __init__(self, warm: WarmServer, base: Path, selected: Iterable[tuple[Row, int]]) -> None:
        self._warm, self._base, self._selected = warm, base, list(dict.fromkeys(selected))
        self._torchruns: dict[int, int] = {}  # the pid, by the number of ranks
        self._unbroken: dict[tuple[Row, int], Result] = {}

    def original(self, row: Row, num_ranks: int) -> Result:
        """Return the result under torchrun. One launch runs all rows with this number of ranks."""
        out = self._base / f"originals-on-{num_ranks}"
        if num_ranks not in self._torchruns:
            self._torchruns[num_ranks] = self._start_torchrun(out, num_ranks)
        pid, output = self._torchruns[num_ranks], (out / "output.txt").read_text

        def has_ended() -> bool:
            return self._warm.status_of(pid) is not None

        while not has_ended():  # the timeout applies to each row
            before = len(os.listdir(out))
            wait_until(
                lambda: has_ended() or len(os.listdir(out)) > before,  # noqa: B023
                "the next original",
                output,
                90,
            )
        assert self._warm.status_of(pid) == 0, output()
        errors = [path.read_text() for path in (out / row.name).glob("error-*")]
        assert not errors, "the original has failed:\n" + "\n".join(errors)
        result = read_result(out / row.name)
        assert len(result.states) == len(result.batches) == num_ranks and result.rates
        return result

    def _start_torchrun(self, out: Path, num_ranks: int) -> int:
        """Fork only the agent of torchrun from the warm server. Its ranks are new interpreters."""
        out.mkdir()
        names = [row.name for row, its in self._selected if its == num_ranks and is_installed(row)]
        command = ["--standalone", f"--nproc-per-node={num_ranks}", str(HERE / "original.py")]
        with open(out / "output.txt", "w") as output:
            arguments, fds = [[*command, str(out), *names]], [output.fileno()] * 2
            return self._warm.fork("torch.distributed.run:main", arguments, fds, out)

    def unbroken(self, row: Row, num_ranks: int) -> Result:
        if (row, num_ranks) not in self._unbroken:
            self._unbroken[row, num_ranks] = _result_of(
                self.launch(row, num_ranks), has_fault=False
            )
        return self._unbroken[row, num_ranks]

    def killed(self, row: Row, num_ranks: int, *options: str) -> Result:
        place = dict(item.split("=") for item in row.kill.split(","))
        if place.get("at") == "second-batch":
            run = self.launch(row, num_ranks, *options, dies_in=(place["rank"], place["step"]))
        else:
            run = self.launch(row, num_ranks, *options, f"--inject=kill:{row.kill}")
        return _result_of(run, has_fault=True)

    def launch(self, row: Row, num_ranks: int, *options: str, dies_in: Iterable[str] = ()) -> Run:
        """Run the converted script to its end. It writes to the directory of the run."""
        # A launcher remembers pids. One for the whole table would outlive their reuse.
        launcher = Launcher(self._warm, Path(tempfile.mkdtemp(prefix=row.name, dir=self._base)))
        out = launcher.base / "run0"
        launch = ("--standalone", f"--nproc-per-node={num_ranks}", *options)
        run = launcher(*launch, HERE / "converted.py", out, row.name, *dies_in)
        try:
            run.wait(out)
        finally:
            left = launcher.clean_up()
        assert left == {}
        return run

    def close(self) -> None:
        """End the launches of torchrun that a failed test has left."""
        for pid in self._torchruns.values():
            if self._warm.status_of(pid) is None:
                os.kill(pid, signal.SIGTERM)


def assert_same_states(got: Result, expected: Result, tolerance: float = 0.0) -> None:
    """Compare the final state of each rank. Without a tolerance, all bits must be equal."""
    for rank, state in enumerate(got.states):
        assert state.keys() == expected.states[rank].keys()
        for name, value in expected.states[rank].items():
            torch.testing.assert_close(
                state[name],
                value,
                rtol=tolerance,
                atol=tolerance,
                msg=lambda text: f"{name} differs on rank {rank}: {text}",  # noqa: B023
            )


def assert_same_course(got: Result, original: Result) -> None:
    """Check that each rank has the samples and the learning rates of the original in each step."""
    assert len(got.states) == len(original.states)
    assert got.batches == original.batches, "the samples differ"
    assert got.rates == original.rates, "the learning rates differ"


def assert_same_global_batches(got: Result, original: Result) -> None:
    """Check that each step has the samples of the next batches of all ranks of the original."""
    rounds = zip(*original.batches.values(), strict=True)
    for step, samples in enumerate(got.steps):
        expected: list[int] = []
        while len(expected) < len(samples) and (batches := next(rounds, None)):
            expected += [index for batch in batches for index in batch]
        assert samples == sorted(expected), f"the samples of step {step} differ"
    assert next(rounds, None) is None, "the last batches are missing"
