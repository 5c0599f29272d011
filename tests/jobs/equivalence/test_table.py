"""Each script of the table computes under `resilient-run` what it computes under torchrun.

`make test` runs the quick rows. `make test-frameworks` runs the rows with the marker `frameworks`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.jobs.equivalence.runs import (
    TOLERANCE,
    Runs,
    assert_same_course,
    assert_same_global_batches,
    assert_same_states,
    read_result,
)
from tests.jobs.equivalence.table import Row, all_rows, rows_of
from tests.jobs.recovery.frameworks.runs import HAS_FRAMEWORKS, NEEDS_FRAMEWORKS
from tests.support.references import References
from tests.support.warm import WarmServer

# The first test waits for the originals of all rows.
pytestmark = pytest.mark.timeout(600)
OF_FRAMEWORKS = rows_of("framework_scripts")


def cases(rows: list[Row]) -> Iterator[Any]:
    for row in rows:
        for num_ranks in filter(None, (2, row.also_on)):
            marks = []
            if not (row.is_quick and num_ranks == 2):
                marks.append(pytest.mark.slow)
            if row.name in OF_FRAMEWORKS:
                marks += NEEDS_FRAMEWORKS
            yield pytest.param(row, num_ranks, id=f"{row.name}-{num_ranks}", marks=marks)


def for_each(rows: list[Row]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("row", "num_ranks"), list(cases(rows)))


ROWS = [row for row in all_rows().values() if not row.refusal]


@pytest.fixture
def runs(
    warm: WarmServer, references: References, tmp_path: Path, request: pytest.FixtureRequest
) -> Runs:
    """Each process of pytest has the items of all processes, so they agree on the selected rows."""
    chosen = [item.callspec.params for item in request.session.items if item.path == request.path]
    selected = [
        (its["row"], its["num_ranks"])
        for its in chosen
        if HAS_FRAMEWORKS or its["row"].name not in OF_FRAMEWORKS
    ]
    return Runs(warm, references, tmp_path, selected)


@for_each(ROWS)
def test_without_a_fault(runs: Runs, row: Row, num_ranks: int) -> None:
    """A sum of two terms has only one result. On more ranks, the order of a sum may differ."""
    original, unbroken = runs.original(row, num_ranks), runs.unbroken(row, num_ranks)
    assert_same_course(unbroken, original)
    assert_same_states(unbroken, original, 0.0 if num_ranks == 2 else TOLERANCE)


@for_each(ROWS)
def test_with_a_kill(runs: Runs, row: Row, num_ranks: int) -> None:
    original, killed = runs.original(row, num_ranks), runs.killed(row, num_ranks)
    assert_same_course(killed, original)
    assert_same_states(killed, original if num_ranks == 2 else runs.unbroken(row, num_ranks))


@for_each(ROWS)
def test_on_fewer_ranks(runs: Runs, row: Row, num_ranks: int) -> None:
    original, shrunk = runs.original(row, num_ranks), runs.killed(row, num_ranks, "--replace=no")
    assert len(shrunk.states) == num_ranks - 1
    assert_same_global_batches(shrunk, original)
    assert shrunk.rates == original.rates, "the learning rates differ"
    if not row.differs_on_fewer:
        assert_same_states(shrunk, original, TOLERANCE)


@pytest.mark.slow
@for_each([replace(row, also_on=None) for row in ROWS if row.is_stopped])
@pytest.mark.parametrize(("sizes", "tolerance"), [((2, 2), 0.0), ((2, 1, 2), TOLERANCE)], ids=str)
def test_with_stops(runs: Runs, row: Row, num_ranks: int, sizes: tuple, tolerance: float) -> None:
    result = runs.stopped(row, sizes)
    assert_same_states(result, runs.original(row, num_ranks), tolerance)
    if ".best" in result.states[0]:  # only rank 0 has this object
        assert torch.equal(runs.exported("best")["weights"], result.states[0][".best"])


@for_each([row for row in all_rows().values() if row.refusal])
def test_a_refusal_comes_in_the_first_steps(runs: Runs, row: Row, num_ranks: int) -> None:
    runs.original(row, num_ranks)  # torch accepts the script
    run = runs.launch(row, num_ranks)
    assert run.status == 2 and row.refusal in run.stderr, run.stderr
    assert len(read_result(run.directory).steps) <= 2
