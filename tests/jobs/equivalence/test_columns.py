"""The table has a cell for each row and for each value, and so has its sample."""

from tests.jobs.equivalence.columns import FAULTS, LAYOUTS, MODES, cells_of, sample_of
from tests.jobs.equivalence.table import all_rows

ROWS = list(all_rows().values())


def test_each_row_and_each_value_has_a_cell() -> None:
    cells = [cell for row in ROWS for cell in cells_of(row)]
    for some, faults in (cells, FAULTS), (sample_of(ROWS), ("kill", "error", "stop")):
        assert {cell.row for cell in some} == {row for row in ROWS if not row.refusal}
        assert {value for cell in some for value in cell[1:]} == {*faults, *LAYOUTS, *MODES}
    assert all({*row.also_in, *row.without} <= {*FAULTS, *LAYOUTS, *MODES} for row in ROWS)
