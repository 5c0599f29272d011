"""Each cell of the table computes under `resilient-run` what its row computes under torchrun.

To run the sample of one row, call `pytest tests/jobs/equivalence -m 'not nightly' -k ROW`.
"""

from pathlib import Path
from typing import Any

import pytest
import torch

from tests.jobs.equivalence.columns import Cell, cells_of, sample_of
from tests.jobs.equivalence.runs import (
    TOLERANCE,
    Runs,
    assert_same_course,
    assert_same_global_batches,
    assert_same_result,
    assert_same_states,
    read_result,
)
from tests.jobs.equivalence.table import all_rows, rows_of
from tests.jobs.recovery.frameworks.runs import HAS_FRAMEWORKS, NEEDS_FRAMEWORKS
from tests.support.references import References
from tests.support.warm import WarmServer

# The first test waits for the originals of all rows.
pytestmark = pytest.mark.timeout(600)
OF_FRAMEWORKS = rows_of("framework_scripts")
ROWS = list(all_rows().values())
CELLS = [cell for row in ROWS for cell in cells_of(row)]
SAMPLE = set(sample_of(ROWS))


def case_of(cell: Cell, *, is_quick: bool, is_by_day: bool = True) -> Any:
    marks = [] if is_quick else [pytest.mark.slow if is_by_day else pytest.mark.nightly]
    if cell.row.name in OF_FRAMEWORKS:
        marks += NEEDS_FRAMEWORKS
    if cell.layout == "gpu":
        marks += [pytest.mark.gpu, pytest.mark.skipif("torch.cuda.device_count() < 2")]
    return pytest.param(cell, id=cell.name, marks=marks)


def for_cells_with(*faults: str) -> pytest.MarkDecorator:
    cells = [cell for cell in CELLS if cell.fault in faults]
    cases = [case_of(cell, is_quick=cell.is_quick, is_by_day=cell in SAMPLE) for cell in cells]
    return pytest.mark.parametrize("cell", cases)


@pytest.fixture
def runs(
    warm: WarmServer, references: References, tmp_path: Path, request: pytest.FixtureRequest
) -> Runs:
    """Each process of pytest has the items of all processes, so they agree on the selected rows."""
    items = [item for item in request.session.items if item.path == request.path]
    cells = [item.callspec.params["cell"] for item in items]
    selected = [cell for cell in cells if HAS_FRAMEWORKS or cell.row.name not in OF_FRAMEWORKS]
    return Runs(warm, references, tmp_path, selected)


@for_cells_with("none")
def test_without_a_fault(runs: Runs, cell: Cell) -> None:
    original, unbroken = runs.original(cell), runs.unbroken(cell)
    assert_same_course(unbroken, original)
    if cell.reference is None:
        assert_same_result(cell, unbroken, original)
    else:
        assert_same_states(unbroken, runs.unbroken(cell.reference))
        if not (cell.layout == "exact" and cell.row.differs_on_fewer):
            assert_same_states(unbroken, original, TOLERANCE)
    assert not cell.row.is_silent or "resilient:" not in unbroken.stderr


@for_cells_with("kill", "error")
def test_with_the_same_ranks(runs: Runs, cell: Cell) -> None:
    original, broken = runs.original(cell), runs.broken(cell)
    assert_same_course(broken, original)
    assert_same_result(cell, broken, runs.unbroken(cell.reference) if cell.reference else original)
    assert "to verify the recovery" not in broken.stderr, broken.stderr
    assert not (cell.row.is_silent and "these values" in broken.stderr.lower()), broken.stderr


@for_cells_with("fewer")
def test_on_fewer_ranks(runs: Runs, cell: Cell) -> None:
    original, shrunk = runs.original(cell), runs.broken(cell)
    if cell.row.keeps_size:
        assert cell.row.keeps_size in shrunk.stderr, shrunk.stderr
        assert_same_result(cell, shrunk, original)
        return
    assert "to verify the recovery" not in shrunk.stderr, shrunk.stderr
    assert len(shrunk.states) == len(original.states) - 1
    assert_same_global_batches(shrunk, original)
    assert shrunk.rates == original.rates, "the learning rates differ"
    if cell.layout == "exact":
        assert_same_states(shrunk, runs.unbroken(cell.reference))
    elif not cell.row.differs_on_fewer:
        assert_same_states(shrunk, original, TOLERANCE)


@for_cells_with("stop", "resize")
def test_with_stops(runs: Runs, cell: Cell) -> None:
    result = runs.stopped(cell)
    if cell.fault == "resize":
        assert_same_states(result, runs.original(cell), TOLERANCE)
    else:
        assert_same_result(cell, result, runs.original(cell))
    if ".best" in result.states[0]:  # only rank 0 has this object
        assert torch.equal(runs.exported("best")["weights"], result.states[0][".best"])


REFUSED = [Cell(row, "none", row.layouts[-1], "usual") for row in ROWS if row.refusal]


@pytest.mark.parametrize("cell", [case_of(cell, is_quick=cell.row.is_quick) for cell in REFUSED])
def test_a_refusal_comes_in_the_first_steps(runs: Runs, cell: Cell) -> None:
    runs.original(cell)  # torch accepts the script
    run = runs.launch(cell)
    assert run.status == 2 and cell.row.refusal in run.stderr, run.stderr
    assert len(read_result(run.directory).steps) <= 2 and len(run.effects("PublishPlan")) == 1
