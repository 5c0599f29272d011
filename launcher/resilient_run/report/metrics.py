"""Reads the values that the train function has logged with `job.log`.

If a step was repeated after a fault, the values of the newest generation count.
"""

import itertools
import json
import os
from collections.abc import Mapping

from resilient_run.core.journal.lines import (
    FILE_NAME,
    MAX_LINE_BYTES,
    METRICS_FOLDER,
    GrowingFile,
)
from resilient_run.report.history import History
from resilient_run.report.journal import UNREADABLE, find_journal

MAX_POINTS = 1000
MAX_CURVES = 64
"""Further names get no curve, because a script may put the step into each name."""
_GENERATIONS_PER_START = 1 << 32  # each start counts its generations from 0


class Curve:
    """The curve of one logged value over the steps. It has at most MAX_POINTS points.

    The steps are divided into intervals of equal length. Of each interval, the first logged step is
    kept. When there are too many intervals, they become twice as long.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._interval = 1
        self._kept: dict[int, tuple[int, int, list[float]]] = {}  # step, generation, values

    def add(self, step: int, generation: int, values: Mapping[str, float]) -> None:
        """Take in what one rank has logged at a step. The order of the calls does not matter."""
        if self.name not in values:
            return
        value = values[self.name]
        kept = self._kept.get(step // self._interval)
        if kept is None or (step, -generation) < (kept[0], -kept[1]):
            self._kept[step // self._interval] = step, generation, [value]
        elif (step, generation) == kept[:2]:
            kept[2].append(value)
        if len(self._kept) > MAX_POINTS:
            self._interval *= 2
            before, self._kept = self._kept, {}
            for kept in sorted(before.values(), key=lambda one: one[0]):
                self._kept.setdefault(kept[0] // self._interval, kept)

    def points(self) -> list[tuple[int, float]]:
        """Return (step, mean over the ranks), in the order of the steps.

        If a start has gone back, the later steps of the starts before it are left out.
        """
        points, newest = [], 0
        for step, generation, values in sorted(self._kept.values(), key=lambda one: one[0]):
            if (start := generation // _GENERATIONS_PER_START) >= newest:
                # The sum of a diverging value may overflow, and JSON has no infinity.
                mean = min(max(sum(values) / len(values), min(values)), max(values))
                points.append((step, mean))
                newest = start
        return points


class TrainingCurves:
    """Reads the values that all starts of a training have logged. The job may still run.

    For a job on several nodes, only the values in this log directory are read.

    Args:
        first: the name of the value that comes first.
        max_nodes: read only so many other nodes of each start, because there may be thousands.
    """

    def __init__(self, journal: str, first: str = "loss", max_nodes: int | None = None) -> None:
        self._journal, self._first, self._max_nodes = journal, first, max_nodes
        self._history = History(journal)
        self._starts: list[list[str]] | None = None
        self._folders: dict[str, int] = {}  # with the number of their start
        self._files: dict[str, GrowingFile] = {}
        self._curves: dict[str, Curve] = {}

    def read(self) -> list[Curve]:
        """Take in what is new since the last call, and return the curves."""
        self._history.read()
        if self._history.starts != self._starts:
            self._begin(self._history.starts)
        for folder, number in self._folders.items():
            for name in _listed(folder):
                path = os.path.join(folder, name)
                self._read_file(self._files.setdefault(path, GrowingFile(path)), number)
        return sorted(self._curves.values(), key=lambda one: (one.name != self._first, one.name))

    def _begin(self, starts: list[list[str]]) -> None:
        self._starts, self._folders, self._files, self._curves = starts, {}, {}, {}
        for number, journals in enumerate(starts or [[self._journal]]):
            runs = dict.fromkeys(run for journal in journals for run in _directories_of(journal))
            folders = filter(_listed, (os.path.join(run, METRICS_FOLDER) for run in runs))
            self._folders |= dict.fromkeys(itertools.islice(folders, self._max_nodes), number)
        own = os.path.join(os.path.dirname(os.path.realpath(self._journal)), METRICS_FOLDER)
        self._folders[own] = max(len(starts) - 1, 0)  # its ranks may not have logged yet

    def _read_file(self, file: GrowingFile, start: int) -> None:
        curves = self._curves
        while lines := file.new_lines():
            for step, generation, values in filter(None, map(parse_logged, lines)):
                for name in values:
                    if name not in curves and (len(curves) < MAX_CURVES or name == self._first):
                        curves[name] = Curve(name)
                    if name in curves:
                        curves[name].add(step, start * _GENERATIONS_PER_START + generation, values)


def curve_of(logdir: str, name: str) -> Curve:
    """Return the curve of one value. It has no points if the value was not logged."""
    curves = TrainingCurves(find_journal(logdir), name).read()
    return next((curve for curve in curves if curve.name == name), Curve(name))


def parse_logged(line: bytes) -> tuple[int, int, dict[str, float]] | None:
    """Return the step, the generation and the values of a line; None if a kill has torn it."""
    try:
        as_json = json.loads(line)
        values = {
            str(k): float(value) for k, value in as_json["values"].items() if value is not None
        }
        return int(as_json["step"]), int(as_json["generation"]), values
    except UNREADABLE:
        return None


def _directories_of(journal: str) -> list[str]:
    """Return the run directories of all agents of the same job in this log directory.

    They have the same job id, and were in use at the same time as that of this journal.
    """
    own = os.path.dirname(os.path.realpath(journal))
    parent, name = os.path.split(own)
    job_id = _job_of(name)
    if not job_id:
        return [own]
    began_s, ended_s = _began_s(own), _touched_s(own)
    found = [own]
    for other in sorted(_listed(parent)):
        path = os.path.join(parent, other)
        if _job_of(other) == job_id and _touched_s(path) >= began_s and _began_s(path) <= ended_s:
            found.append(path)
    return found


def _job_of(name: str) -> str:
    """Return the job id. The name of a run directory is the id, "_" and eight random characters."""
    return name[:-9] if name[-9:-8] == "_" else ""


def _touched_s(directory: str) -> float:
    """Return the time of the last change of the journal or of a logged value, since the epoch.

    An agent that does not lead writes only the header of its journal.
    """
    logged = os.path.join(directory, METRICS_FOLDER)
    paths = [os.path.join(directory, FILE_NAME)]
    paths += [os.path.join(logged, name) for name in _listed(logged)]
    return max((os.stat(path).st_mtime for path in paths if os.path.isfile(path)), default=0.0)


def _began_s(directory: str) -> float:
    try:
        with open(os.path.join(directory, FILE_NAME), "rb") as file:
            return float(json.loads(file.readline(MAX_LINE_BYTES))["start_unix_s"])
    except (OSError, *UNREADABLE):
        return 0.0


def _listed(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []
