"""The table of scripts that must compute the same under `resilient-run` as under torchrun.

A comparison of two runs of our own cannot see what both get wrong. So each row also runs as the
*original*: under torchrun, with torch's own classes, in a process that never imports `resilient`.

A row is a function of `job`. It trains, and returns the objects whose final state counts. In
converted.py, it gets the real job. In original.py, it gets a stand-in that consists of plain torch.
The rows are in scripts.py and framework_scripts.py, and runs.py has the comparisons.
"""

from __future__ import annotations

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
            dies between two batches of one step.
        also_on: a larger number of ranks on which the script runs, besides two.
        is_quick: whether `make test` runs the script on two ranks.
        is_stopped: whether it is also stopped and started again, on two ranks and on one.
        needs: the modules that it imports, besides torch.
        differs_on_fewer: the reason why fewer ranks compute another model from the same samples.
        refusal: words of the line that ends the job in its first steps, because a recovery could
            not restore the state of this script. Such a row needs no `kill`.
    """

    script: Script
    kill: str
    also_on: int | None = None
    is_quick: bool = False
    is_stopped: bool = False
    needs: tuple[str, ...] = ()
    differs_on_fewer: str = ""
    refusal: str = ""

    @property
    def name(self) -> str:
        return self.script.__name__


def row(kill: str = "", **expected: Any) -> Callable[[Script], Row]:
    """Return a decorator that makes a row of a script."""
    return lambda script: Row(script, kill, **expected)


def rows_of(module: str) -> dict[str, Row]:
    """Return the rows of a module of this folder, by name."""
    values = vars(importlib.import_module(f"tests.jobs.equivalence.{module}")).values()
    return {value.name: value for value in values if isinstance(value, Row)}


def all_rows() -> dict[str, Row]:
    return rows_of("scripts") | rows_of("framework_scripts")
