"""The columns of the table, its cells, and the sample of them that runs by day.

A *cell* is one job: a row with one value of each column. `make test-nightly` runs all cells. Most
defects need only two things to meet, such as a habit and a new process. So `make test-all` runs a
*pairwise sample*, which has each pair of values that any cell has. The row counts as a column.
"""

import itertools
import zlib
from collections.abc import Iterable
from typing import NamedTuple

from tests.jobs.equivalence.table import Row

FAULTS = {
    "none": "nothing happens",
    "kill": "a rank dies at each place of the row, and is replaced",
    "error": "a rank raises an exception at the first place, so all processes call the row again",
    "fewer": "a rank dies at the first place, and the others continue without it",
    "stop": "the job is stopped, and a new job continues from its checkpoint",
    "resize": "the job is stopped twice, and has one rank between the stops",
}
LAYOUTS = {
    "two": "two ranks run the script as it is written",
    "more": "`Row.also_on` ranks do so",
    "fsdp": "`parts.parallel` uses FSDP2, and not DDP",
    "gpu": "`parts.net` is on a GPU",
    "exact": "the train function has `exact=True`",
}
MODES = {
    "usual": (),
    "new_processes": ("--new-processes",),
    "no_arena": ("--arena=no", "--memory-checkpoint-every=4"),
    "checkpoints": ("--checkpoint-dir=saved", "--checkpoint-every=10"),
    "sparse": ("--commits=sparse",),
}
"""The options of `resilient-run` for each mode."""

Pair = tuple[str, ...]


class Cell(NamedTuple):
    row: Row
    fault: str
    layout: str
    mode: str

    @property
    def name(self) -> str:
        return "-".join((self.row.name, self.fault, self.layout, self.mode))

    @property
    def is_allowed(self) -> bool:
        row, fault, layout, mode = self
        if {fault, layout, mode} & set(row.without) or layout not in row.layouts:
            return False
        if fault in ("stop", "resize") and not (row.is_stopped and layout in ("two", "fsdp")):
            return False
        if mode == "new_processes":
            return fault in ("kill", "error", "fewer")
        return (layout, mode) != ("gpu", "no_arena")  # a GPU has none in any case

    @property
    def is_quick(self) -> bool:
        """Whether `make test` runs this cell."""
        is_main = self.fault in ("none", "kill", "fewer") and self[2:] == ("two", "usual")
        return self.row.is_quick and is_main

    @property
    def reference(self) -> Cell | None:
        """The cell whose bits a recovery must have. None: it must have those of the original.

        With `exact=True`, the order of the sums and the random numbers differ from torchrun's.
        """
        has_own_bits = self.layout == "exact"
        return Cell(self.row, "none", self.layout, "usual") if has_own_bits else None

    @property
    def pairs(self) -> set[Pair]:
        """The pairs of values that meet in this cell.

        One triple counts, too, so that each layout of each row gets a recovery with the same bits.
        """
        name = f"row {self.row.name}"  # a row may have the name of a layout
        pairs: set[Pair] = set(itertools.combinations((name, *self[1:]), 2))
        if self.fault in ("kill", "error"):
            pairs.add((name, self.layout, "same bits"))
        return pairs


def cells_of(row: Row) -> list[Cell]:
    cells = (Cell(row, *values) for values in itertools.product(FAULTS, LAYOUTS, MODES))
    return [cell for cell in cells if cell.is_allowed and not row.refusal]


def sample_of(rows: Iterable[Row]) -> list[Cell]:
    """Return the pairwise sample.

    Each row chooses its cells by itself, so a new row does not change those of the others. At the
    end, rows without further packages add the few pairs of columns that may still be missing.
    """
    sample, everything = [], []
    for row in rows:
        cells = cells_of(row)
        given = [cell for cell in cells if cell.is_quick or cell == cell.reference]
        own_pairs = {pair for cell in cells for pair in cell.pairs if pair[0].startswith("row ")}
        sample += _extended(given, cells, own_pairs)
        everything += cells
    all_pairs = {pair for cell in everything for pair in cell.pairs}
    return _extended(sample, everything, all_pairs)


def _extended(chosen: list[Cell], cells: list[Cell], wanted: set[Pair]) -> list[Cell]:
    """Add the cell with the most missing pairs, until no pair is missing.

    A hash decides between equal cells. So different rows combine the columns in different ways.
    """
    missing = wanted.difference(*(cell.pairs for cell in chosen))

    def merit(cell: Cell) -> tuple[int, bool, int]:
        return len(cell.pairs & missing), not cell.row.needs, zlib.crc32(cell.name.encode())

    while missing:
        chosen = [*chosen, max(cells, key=merit)]
        missing -= chosen[-1].pairs
    return chosen
