"""What the campaign tells the ranks of a job, and the notes with which they answer."""

import json
import math
from pathlib import Path
from typing import Any, NamedTuple

MESHES = {"hsdp": (1, 4, 1), "tensor": (1, 2, 2), "pipeline": (2, 2, 1)}
"""The habits that need a mesh, with the sizes of its axes pp, dp and tp."""


class KillOrder(NamedTuple):
    """One job.

    Attributes:
        habits: words that choose what the script does; see script.py.
        num_faults: each fault kills one rank, and some kill another one during the abort.
        mutant: the name of a mistake in the runtime; see `faults.MUTANTS`.
        windows: the moment of each fault; see `faults.WINDOWS`. By default, they are random.
    """

    habits: str
    num_faults: int
    seed: int
    mutant: str = ""
    windows: tuple[str, ...] = ()

    def has(self, habit: str) -> bool:
        return habit in self.habits.split()

    @property
    def mesh(self) -> tuple[int, int, int] | None:
        return next((sizes for habit, sizes in MESHES.items() if self.has(habit)), None)

    @property
    def num_ranks(self) -> int:
        """One rank dies, the next one of the ring is aborted, and a third one gets the garbage."""
        return math.prod(self.mesh or [3])


def window_step(num_before: int) -> int:
    """Return the step of the fault that follows so many others. It gets no checkpoint, because it
    is neither near another fault nor at a power of two."""
    return 11 + 8 * num_before


def write_note(path: Path, **note: Any) -> None:
    """Append a line with one call, so that neither another rank nor a kill can divide it."""
    with open(path, "ab", buffering=0) as file:
        file.write(f"\n{json.dumps(note)}\n".encode())


def read_notes(path: Path, kind: str) -> list[dict[str, Any]]:
    lines = path.read_text().splitlines() if path.exists() else ()
    start = f'{{"kind": "{kind}"'
    return [json.loads(line) for line in lines if line.startswith(start) and line.endswith("}")]
