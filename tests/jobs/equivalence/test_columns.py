"""The sample that runs by day has each pair of values that the whole table has."""

import itertools
from dataclasses import replace

from tests.jobs.equivalence.columns import FAULTS, LAYOUTS, MODES, Cell, cells_of, sample_of
from tests.jobs.equivalence.table import all_rows

ROWS = list(all_rows().values())
CELLS = [cell for row in ROWS for cell in cells_of(row)]
SAMPLE = sample_of(ROWS)


def values_of(cells: list[Cell], *columns: int) -> set[tuple]:
    return {tuple(cell[column] for column in columns) for cell in cells}


def test_the_sample_has_each_allowed_pair() -> None:
    for columns in itertools.combinations(range(len(Cell._fields)), 2):
        assert values_of(SAMPLE, *columns) == values_of(CELLS, *columns)
    assert set(SAMPLE) < set(CELLS) and 3 * len(SAMPLE) < len(CELLS)


def test_one_row_gets_the_pairs_of_all_columns() -> None:
    """Among many rows, these pairs also meet by chance."""
    row = replace(ROWS[0], is_stopped=True, also_on=3, also_in=("fsdp", "gpu", "exact"))
    for columns in itertools.combinations((1, 2, 3), 2):
        assert values_of(sample_of([row]), *columns) == values_of(cells_of(row), *columns)


def test_each_row_and_each_value_has_a_cell() -> None:
    assert {cell.row for cell in CELLS} == {row for row in ROWS if not row.refusal}
    assert {value for cell in CELLS for value in cell[1:]} == {*FAULTS, *LAYOUTS, *MODES}
    assert all({*row.also_in, *row.without} <= {*FAULTS, *LAYOUTS, *MODES} for row in ROWS)


def test_each_layout_of_each_row_must_keep_its_bits_by_day() -> None:
    recoveries = [cell for cell in SAMPLE if cell.fault in ("kill", "error")]
    assert values_of(recoveries, 0, 2) == values_of(CELLS, 0, 2)


def test_the_sample_has_the_quick_cells_and_all_references() -> None:
    """So each reference is itself compared with torchrun."""
    needed = {cell for cell in CELLS if cell.is_quick} | {cell.reference for cell in SAMPLE}
    assert needed - {None} <= set(SAMPLE)
