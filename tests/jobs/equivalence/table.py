"""The table of scripts that must compute the same under `resilient-run` as under torchrun.

A comparison of two runs of our own cannot see what both get wrong. So each row also runs as the
*original*: under torchrun, with torch's own classes, in a process that never imports `resilient`.

A row is a function of `job`. It trains, and returns the objects whose final state counts. In
converted.py, it gets the real job. In original.py, it gets a stand-in that consists of plain torch.
The rows are in the modules whose names end with scripts.py. columns.py has the faults, the
layouts and the modes with which each row runs, and test_table.py says what must be equal.
"""

import importlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Script = Callable[[Any], dict[str, Any]]


@dataclass(frozen=True)
class Row:
    """A script, and what is expected of it.

    Attributes:
        kill: the place of the fault, as in `--inject kill:...`. With `at=second-batch`, the rank
            dies between two batches of one step. Without a step, `at` names a call of
            `recording.reached`, and rank -1 is the last rank. Spaces separate several places.
        also_on: a larger number of ranks on which the script runs, besides two.
        also_in: further layouts of columns.py that the script allows: "fsdp", "gpu" or "exact".
        without: values of any column that make no sense for this script.
        is_quick: whether its cells on two ranks are main cases, and so are not `slow`.
        is_stopped: whether it is also stopped and started again, on two ranks and on one.
        needs: the modules that it imports, besides torch.
        differs_on_fewer: the reason why fewer ranks compute another model from the same samples.
        keeps_size: words of the reason why the job replaces a rank that it might do without.
        refusal: words of the line that ends the job in its first steps, because a recovery could
            not restore the state of this script. Such a row needs no `kill`, and runs only in its
            last layout.
        is_silent: the ranks must print no line without a fault, and no warning after a kill.
    """

    script: Script
    kill: str
    also_on: int | None = None
    also_in: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    is_quick: bool = False
    is_stopped: bool = False
    needs: tuple[str, ...] = ()
    differs_on_fewer: str = ""
    keeps_size: str = ""
    refusal: str = ""
    is_silent: bool = False

    @property
    def name(self) -> str:
        return self.script.__name__

    @property
    def layouts(self) -> tuple[str, ...]:
        return ("two", *(["more"] if self.also_on else []), *self.also_in)

    def num_ranks(self, layout: str) -> int:
        return self.also_on if layout == "more" and self.also_on else 2


def row(kill: str = "", **expected: Any) -> Callable[[Script], Row]:
    """Return a decorator that makes a row of a script."""
    return lambda script: Row(script, kill, **expected)


def rows_of(module: str) -> dict[str, Row]:
    """Return the rows of a module of this folder, by name."""
    values = vars(importlib.import_module(f"tests.jobs.equivalence.{module}")).values()
    return {value.name: value for value in values if isinstance(value, Row)}


def all_rows() -> dict[str, Row]:
    modules = (
        "scripts",
        "loop_scripts",
        "token_scripts",
        "write_scripts",
        "habit_scripts",
        "scope_scripts",
        "loader_scripts",
        "framework_scripts",
        "changing_scripts",
    )
    return {name: found for module in modules for name, found in rows_of(module).items()}
