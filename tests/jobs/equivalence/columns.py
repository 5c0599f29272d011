"""The columns of the table, and its cells.

A *cell* is one job: a row with one value of each column. `make test-nightly` runs all cells. The
*sample*, which is not `nightly`, has one recovery of each row.
"""

import itertools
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
    "checkpoints": ("--checkpoint-dir=saved", "--checkpoint-every=10"),
    "all_commits": ("--commits=all",),
    "noise": (),
}
"""The options of `resilient-run` for each mode. With "noise", the last bits of the gradients differ
in each backward pass, as with the default kernels of a GPU."""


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
        return (layout, mode) != ("exact", "noise")  # it needs deterministic kernels

    @property
    def is_quick(self) -> bool:
        """Whether this cell is a main case, and so is not `slow`."""
        is_main = self.fault in ("none", "kill", "fewer") and self[2:] == ("two", "usual")
        return self.row.is_quick and is_main

    @property
    def reference(self) -> Cell | None:
        """The cell whose bits a recovery must have. None: it must have those of the original.

        With `exact=True`, the order of the sums and the random numbers differ from torchrun's.
        """
        has_own_bits = self.layout == "exact"
        return Cell(self.row, "none", self.layout, "usual") if has_own_bits else None


def cells_of(row: Row) -> list[Cell]:
    cells = (Cell(row, *values) for values in itertools.product(FAULTS, LAYOUTS, MODES))
    return [cell for cell in cells if cell.is_allowed and not row.refusal]


def sample_of(rows: Iterable[Row]) -> list[Cell]:
    """Return one recovery on CPUs for each row, and one on GPUs for each row that runs there.

    The rows take the faults, the modes and their layouts in turn, as far as they allow them.
    """
    faults, modes, sample = ("kill", "error", "stop"), (*MODES, "noise"), []
    for turn, row in enumerate(row for row in rows if not row.refusal):
        wishes = [values[turn % len(values)] for values in (faults, modes, row.layouts)]
        cells = [cell for cell in cells_of(row) if cell.fault in faults and not cell.is_quick]
        cells.sort(key=lambda cell: [wish not in cell[1:] for wish in wishes])
        sample += [cell for cell in cells if cell.layout != "gpu"][:1]
        sample += [cell for cell in cells if cell.layout == "gpu"][:1]
    return sample
