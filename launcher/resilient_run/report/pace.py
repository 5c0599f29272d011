"""The pace of a training over time, in a bounded number of points."""

import itertools
from bisect import bisect_right
from dataclasses import dataclass

MAX_MARKS = 2000


@dataclass(frozen=True)
class PaceCurve:
    """The steps that a training has made over time. A repeated step counts again.

    marks: (time in seconds, steps made so far), in the order of their times.
    """

    marks: tuple[tuple[float, int], ...] = ()

    def steps_per_s(self, num_intervals: int) -> list[float]:
        """Return the mean pace in so many equal intervals from the first mark to the last one."""
        if len(self.marks) < 2:
            return []
        first_s = self.marks[0][0]
        interval_s = (self.marks[-1][0] - first_s) / num_intervals
        made = (self._made(first_s + index * interval_s) for index in range(num_intervals + 1))
        return [(after - before) / interval_s for before, after in itertools.pairwise(made)]

    def _made(self, at_s: float) -> float:
        index = min(bisect_right(self.marks, at_s, key=lambda mark: mark[0]), len(self.marks) - 1)
        (before_s, before), (after_s, after) = self.marks[index - 1 : index + 1]
        return before + (after - before) * (at_s - before_s) / (after_s - before_s)


class PaceMarks:
    """Collects at most MAX_MARKS marks. When there are too many, their distance doubles."""

    def __init__(self) -> None:
        self._marks: list[tuple[float, int]] = []
        self._distance_s = 0.01
        self._step = 0

    def reach(self, at_s: float, step: int) -> None:
        """Note that the job has had this many committed steps at this time."""
        if self._marks and step > self._step and at_s > self._marks[-1][0]:
            self._add(at_s, self._marks[-1][1] + step - self._step)
            self._step = step

    def resume(self, at_s: float, step: int) -> None:
        """Note that the job has made no step since the last mark, and continues from this one."""
        self._step = step
        if not self._marks or at_s > self._marks[-1][0]:
            self._add(at_s, self._marks[-1][1] if self._marks else 0)

    def _add(self, at_s: float, num_made: int) -> None:
        marks = self._marks
        if len(marks) > 1 and marks[-1][0] - marks[-2][0] < self._distance_s:
            marks.pop()
        marks.append((at_s, num_made))
        if len(marks) > MAX_MARKS:
            self._marks, self._distance_s = marks[:1], 2 * self._distance_s
            for mark in marks[1:]:
                self._add(*mark)

    def curve(self, still_until_s: float | None = None) -> PaceCurve:
        """Return the marks so far. still_until_s: the job has made no step since the last one."""
        marks = tuple(self._marks)
        if marks and still_until_s is not None and still_until_s > marks[-1][0]:
            marks += ((still_until_s, marks[-1][1]),)
        return PaceCurve(marks)
