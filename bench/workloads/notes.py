"""What the ranks of real_models.py have done. A reader needs neither torch nor transformers."""

import json
from pathlib import Path
from typing import NamedTuple


class Note(NamedTuple):
    """A point that a rank has passed.

    Attributes:
        point: "joined", "built", "restored", "step", "saving", "dying" or "ended".
        step: the step that the GPU has just finished.
        time_s: the time of CLOCK_MONOTONIC, which all processes of a machine share.
        gpu_bytes: the memory that all processes use on the GPU of this rank.
        digest: that of the final parameters.
    """

    point: str
    step: int
    rank: int
    pid: int
    time_s: float
    gpu_bytes: int
    digest: str

    def append_to(self, out: Path) -> None:
        with open(out / "notes.jsonl", "a") as file:
            file.write(json.dumps(self) + "\n")


def read_notes(out: Path) -> list[Note]:
    path = out / "notes.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []  # the last may be incomplete
    return [Note(*json.loads(line)) for line in lines]
