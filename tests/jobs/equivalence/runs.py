"""Runs the rows of the table, and compares each converted script with its original."""

import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

from resilient_run.commands.export import export
from tests.jobs.equivalence.columns import MODES, Cell
from tests.jobs.launcher.harness import Launcher, Run, without_state
from tests.jobs.recovery.harness import flatten
from tests.support.references import References
from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer

HERE = Path(__file__).parent
TOLERANCE = 1e-9
"""How much noise, or another order of the sums, may change a 64-bit number in a whole script."""


@dataclass(frozen=True)
class Result:
    """What a run has computed, without the steps that it has repeated after a fault.

    Attributes:
        states: the final values of each rank, by name.
        batches: the numbers of the samples in each batch, by rank.
        steps: the sorted numbers of the samples of all ranks, for each step of the job.
        rates: for each optimizer step, the different learning rates that the ranks have used.
        stderr: what the launcher and the ranks have said.
    """

    states: list[dict[str, Any]]
    batches: dict[int, list[list[int]]]
    steps: list[list[int]]
    rates: list[set[tuple[float, ...]]]
    stderr: str


def _notes_in(out: Path) -> list[list]:
    lines = [line for path in out.glob("notes-*") for line in path.read_text().splitlines()]
    return sorted(map(json.loads, lines), key=lambda note: note[:3])


def read_result(out: Path) -> Result:
    notes = _notes_in(out)
    first_steps = {generation: step for generation, step, *_ in reversed(notes)}
    batches, steps, rates, counts = (defaultdict(kind) for kind in (list, list, set, int))
    left_out = _left_out_at_epoch_ends(notes, first_steps)
    for note in notes:
        generation, step, rank, kind, values = note
        is_old = any(later > generation and first <= step for later, first in first_steps.items())
        if is_old and note not in left_out:
            continue
        if kind == "samples":
            batches[rank].append(values)
            steps[step] += values
        else:  # a rank that is interrupted may get the result of an optimizer step from another
            rates[step, counts[step, rank]].add(tuple(values))
            counts[step, rank] += 1
    states = [flatten(torch.load(path)) for path in sorted(out.glob("final-*.pt"))]
    stderr = without_state("".join(path.read_text() for path in out.glob("err.txt")))
    return Result(states, dict(batches), [*map(sorted, steps.values())], [*rates.values()], stderr)


def _left_out_at_epoch_ends(notes: list[list], first_steps: dict[int, int]) -> list[list]:
    """Return the notes of batches that made no step, and that the next generation does not repeat.

    The copy at the end of an epoch has passed them, but they have the number of its next step.
    """
    batches = [note for note in notes if note[3] == "samples"]
    found = []
    for note, after in pairwise(batches):
        generation, step, _, _, samples = note
        if after[:3] == note[:3] and first_steps.get(generation + 1) == step:
            again = [later[4] for later in batches if later[:2] == [generation + 1, step]]
            found += [] if any(samples[0] in batch for batch in again) else [note]
    return found


def _faults_of(cell: Cell) -> list[str]:
    """Return the faults of a cell in the form of `--inject`."""
    places = cell.row.kill.replace("rank=-1", f"rank={cell.row.num_ranks(cell.layout) - 1}").split()
    if cell.fault == "kill":
        return [f"kill:{place}" for place in dict.fromkeys(places)]
    return [f"{'raise' if cell.fault == 'error' else 'kill'}:{places[0]}"]


def _original_of(cell: Cell) -> str:
    return f"{cell.row.name}-{'two' if cell.layout == 'exact' else cell.layout}"


def _run_originals(out: Path, cases: list[str]) -> None:
    """Start a new interpreter, because the warm server has imported `resilient`."""
    command, env = [sys.executable, HERE / "original.py", out, *cases], dict(os.environ)
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), env.get("PYTHONPATH")]))
    env["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # otherwise no fork could use a GPU
    output = out / "output.txt"
    with output.open("w") as file:
        process = subprocess.Popen(
            command, stdout=file, stderr=file, cwd=out, env=env, start_new_session=True
        )
    try:
        while process.poll() is None:  # the timeout applies to each row
            before = len(os.listdir(out))
            wait_until(
                lambda: process.poll() is not None or len(os.listdir(out)) > before,  # noqa: B023
                "the next original",
                output.read_text,
                90,
            )
        assert process.returncode == 0, output.read_text()
    except BaseException:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        raise


class Runs:
    """Starts the runs of one test in the directory `base`.

    Args:
        selected: the cells that any test will ask for.
    """

    def __init__(
        self, warm: WarmServer, references: References, base: Path, selected: Iterable[Cell]
    ) -> None:
        self._warm, self._references, self._base = warm, references, base
        self._cases = sorted(set(map(_original_of, selected)))

    def original(self, cell: Cell) -> Result:
        """Return the result under torchrun. The first test that asks runs all selected rows."""
        key = (HERE / "original.py", self._cases)
        out = self._references(key, lambda out: _run_originals(out, self._cases))
        out /= _original_of(cell)
        errors = [path.read_text() for path in out.glob("error-*")]
        assert not errors, "the original has failed:\n" + "\n".join(errors)
        result = read_result(out)
        assert len(result.states) == len(result.batches) == cell.row.num_ranks(cell.layout)
        assert result.rates
        return result

    def unbroken(self, cell: Cell) -> Result:
        def make(out: Path) -> None:
            run = self.launch(cell, "--spares=0", base=out)
            assert run.status == 0 and len(run.effects("PublishPlan")) == 1, run.stderr

        return read_result(self._references((HERE / "converted.py", cell.name), make) / "run0")

    def broken(self, cell: Cell, *words: str) -> Result:
        """Run a cell with kills or with an error, and check that each of its faults happens.

        Args:
            words: further arguments of converted.py.
        """
        faults = _faults_of(cell)
        own = [fault for fault in faults if "step=" not in fault or "second-batch" in fault]
        options = [f"--inject={fault}" for fault in faults if fault not in own]
        if cell.fault != "kill":
            options += ["--spares=0", *["--replace=no"] * (cell.fault == "fewer")]
        run = self.launch(cell, *options, faults=[*own, *words])
        assert run.status == 0 and len(run.effects("PublishPlan")) > 1, run.stderr
        assert "did not happen" not in run.stderr, run.stderr
        assert all((run.directory / fault).exists() for fault in own), run.stderr
        return read_result(run.directory)

    def stopped(self, cell: Cell) -> Result:
        """Start the script two or three times. Each start but the last makes 15 steps.

        No start may repeat a step of the one before.
        """
        sizes = (2, 1, 2) if cell.fault == "resize" else (2, 2)
        options = f"--checkpoint-dir={self._base}/saved", "--spares=0"
        last_step = -1
        for number, num_ranks in enumerate(sizes, 1):
            (base := self._base / f"start-{number}").mkdir()
            stop = [f"stop:{15 * number}"] if number < len(sizes) else []
            run = self.launch(
                cell, *options, f"--nproc-per-node={num_ranks}", faults=stop, base=base
            )
            assert run.status == (os.EX_TEMPFAIL if stop else 0), run.stderr
            steps = [step for _, step, _, kind, _ in _notes_in(run.directory) if kind == "rates"]
            assert all(step > last_step for step in steps), "a stop has lost steps"
            last_step = max(steps, default=last_step)
        return read_result(run.directory)

    def exported(self, name: str) -> Any:
        """Return an object in the last checkpoint of `stopped`."""
        export(f"{self._base}/saved", f"{self._base}/exported.pt", name)
        return torch.load(self._base / "exported.pt")

    def launch(
        self, cell: Cell, *options: str, faults: Iterable[str] = (), base: Path | None = None
    ) -> Run:
        """Run the converted script to its end. It writes to the directory of the run.

        The options take the place of those that follow from the cell.
        """
        launcher = Launcher(self._warm, base or self._base)
        out = launcher.base / "run0"
        size = f"--nproc-per-node={cell.row.num_ranks(cell.layout)}"
        script = HERE / "converted.py", out, cell.row.name, cell.layout, *faults
        script += ("noise",) * (cell.mode == "noise")
        run = launcher("--standalone", size, *MODES[cell.mode], *options, *script)
        try:
            run.wait(out)
        finally:
            left = launcher.clean_up()
        assert left == {}
        return run


def assert_same_states(got: Result, expected: Result, tolerance: float = 0.0) -> None:
    """Compare the final state of each rank. Without a tolerance, all bits must be equal.

    A value that has the same bits on all expected ranks is replicated. No tolerance applies between
    its replicas.
    """
    assert got.states and all(got.states)
    for rank, state in enumerate(got.states):
        assert state.keys() == expected.states[rank].keys()
        for name, value in expected.states[rank].items():
            if isinstance(value, str):
                assert state[name] == value, f"{name} differs on rank {rank}"
                continue
            torch.testing.assert_close(
                state[name],
                value,
                rtol=tolerance,
                atol=tolerance,
                msg=lambda text: f"{name} differs on rank {rank}: {text}",  # noqa: B023
            )
    for name, value in expected.states[0].items():
        if all(_is_identical(state.get(name), value) for state in expected.states):
            first = got.states[0][name]
            assert all(_is_identical(its[name], first) for its in got.states), (
                f"{name} has diverged"
            )


def _is_identical(one: Any, other: Any) -> bool:
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return torch.equal(one.to_dense(), other.to_dense())
    return one is not None and one == other


def assert_same_result(cell: Cell, got: Result, expected: Result) -> None:
    """Compare the final states of runs with the same ranks, as strictly as the cell allows."""
    if cell.mode != "noise":
        assert_same_states(got, expected)
        return
    assert_same_states(got, expected, TOLERANCE)
    is_same = [_is_identical(got.states[0][name], its) for name, its in expected.states[0].items()]
    assert not all(is_same), "the noise has had no effect"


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
