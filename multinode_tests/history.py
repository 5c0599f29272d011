"""What the processes of a job have done, from their diaries (see train_script.py)."""

import os
import socket
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple


class Line(NamedTuple):
    """One line of a diary. step: committed steps at "enter" and "left", else the step's index.

    Attributes:
        process: the diary's name; one for each process, whatever its rank.
        loss: as written; "": not of that kind.
        world_size: of an "enter"; else 0.
        num_kept: of a "commit": the steps that no fault may take back; else 0.
    """

    ns: int
    what: str
    process: str
    generation: int
    rank: int
    step: int
    loss: str = ""
    indexes: tuple[int, ...] = ()
    world_size: int = 0
    num_kept: int = 0


class Diary:
    """The file to which one process of a script appends its lines."""

    def __init__(self, out: Path) -> None:
        name = f"diary-{socket.gethostname()}-{os.getpid()}-{time.time_ns()}.txt"
        self._fd = os.open(out / name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, what: str, *numbers: object) -> None:
        line = " ".join([what, str(time.time_ns()), *map(str, numbers)])
        os.write(self._fd, f"{line}\n".encode())

    def write_commit(self, job: Any, step: int) -> None:
        """Write that the step with this index is made, and how far a fault may set the job back.

        That is the oldest checkpoint in the memory of this node, because a newer one may not have
        reached the other nodes yet.
        """
        labels = job._call.context.protected.memory_checkpoints.memory.labels()
        num_kept = min((label.step for label in labels), default=0)
        self.write("commit", job.generation, job.rank, step, num_kept)


class Reader:
    """Reads the diaries of a job while they are written. Tests ask every few milliseconds, so each
    line is parsed only once."""

    def __init__(self, out: Path) -> None:
        self.out = out
        self._num_bytes: dict[Path, int] = {}  # that were parsed
        self._history = History(())

    def read(self) -> History:
        """All lines that are complete by now."""
        lines: list[Line] = []
        for path in self.out.glob("diary-*.txt"):
            start = self._num_bytes.get(path, 0)
            with path.open("rb") as file:
                file.seek(start)
                added, newline, _ = file.read().rpartition(b"\n")
            if newline:
                lines += parse(f"{added.decode()}\n", path.stem)
                self._num_bytes[path] = start + len(added) + 1
        if lines:
            self._history = History(tuple(sorted([*self._history.lines, *lines])))
        return self._history


def parse(text: str, process: str) -> list[Line]:
    """A last line that was not written whole is left out."""
    lines = []
    for row in text.split("\n")[:-1]:
        what, *rest = row.split()
        ns, generation, rank, step = map(int, rest[:4])
        line = Line(ns, what, process, generation, rank, step)
        if what == "used":
            line = line._replace(loss=rest[4], indexes=tuple(map(int, rest[5:])))
        elif what == "enter":
            line = line._replace(world_size=int(rest[4]))
        elif what == "commit":
            line = line._replace(num_kept=int(rest[4]))
        lines.append(line)
    return lines


@dataclass(frozen=True)
class History:
    """All lines of all processes, in the order of time."""

    lines: tuple[Line, ...]

    @classmethod
    def read(cls, out: Path) -> History:
        return Reader(out).read()

    def of(self, *whats: str) -> Iterable[Line]:
        return (line for line in self.lines if line.what in whats)

    @cached_property
    def num_committed(self) -> int:
        """Steps that count, as far as any line says so."""
        return max((line.step + 1 for line in self.of("commit")), default=0)

    @property
    def num_kept(self) -> int:
        """Steps that no fault may take back, by the last line of each rank that trains."""
        newest = max(line.generation for line in self.of("commit"))
        last = {line.rank: line for line in self.of("commit") if line.generation == newest}
        return min(line.num_kept for line in last.values())

    @cached_property
    def num_started(self) -> int:
        """Steps that a rank has begun."""
        return max((line.step + 1 for line in self.of("used")), default=0)

    @cached_property
    def generations(self) -> list[int]:
        return sorted({line.generation for line in self.of("enter")})

    @cached_property
    def world_sizes(self) -> dict[int, int]:
        """Of each generation that was entered."""
        return {line.generation: line.world_size for line in self.of("enter")}

    @property
    def world_size(self) -> int:
        """Of the newest generation that was entered, or 0."""
        return self.world_sizes[self.generations[-1]] if self.generations else 0

    @property
    def final_world_size(self) -> int:
        """The size of the newest generation in which the function has returned, or 0.

        A node may still join after that. Its ranks do not run the end of the function.
        """
        newest = max((line.generation for line in self.of("left")), default=-1)
        return self.world_sizes.get(newest, 0)

    def ranks_of(self, host: str) -> dict[int, set[int]]:
        """Generation -> the ranks that a host had in it."""
        found: dict[int, set[int]] = {}
        for line in self.of("enter"):
            if line.process.startswith(f"diary-{host}-"):
                found.setdefault(line.generation, set()).add(line.rank)
        return found

    def counted(self) -> dict[int, int]:
        """Step -> the generation in which it counts: the newest that computed it."""
        newest: dict[int, int] = {}
        for line in self.of("used"):
            newest[line.step] = max(line.generation, newest.get(line.step, -1))
        return newest

    def microbatches(self) -> dict[int, dict[tuple[int, ...], str]]:
        """Step -> part (indexes of samples) -> loss, of the generation in which it counts.

        Raises AssertionError: a part was computed by two ranks of that generation.
        """
        counted = self.counted()
        found: dict[int, dict[tuple[int, ...], str]] = {}
        for line in self.of("used"):
            if counted[line.step] == line.generation:
                microbatches = found.setdefault(line.step, {})
                assert line.indexes not in microbatches, f"twice in one generation: {line}"
                microbatches[line.indexes] = line.loss
        return found
