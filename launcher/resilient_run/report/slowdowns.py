"""Counts the time that the slowdowns of a training have cost."""

import copy
from dataclasses import replace

from resilient_run.report import features
from resilient_run.report.summary import Site, SlowPeriod


class SlowdownLog:
    """The part of `Summarizer` that knows the slowdowns.

    Attributes:
        periods: the slowdowns so far. The newest one is counted only up to the last `count`.
        lost_share: the share of the time that the newest one costs at present.
    """

    def __init__(self) -> None:
        self.periods: list[SlowPeriod] = []
        self.lost_share = 0.0

    def note_pace(self, event: features.machines.PaceChanged, since_s: float) -> None:
        """Begin, change or end a slowdown at this time."""
        self.count(since_s)
        if event.cause:
            self.periods.append(
                SlowPeriod(
                    event.step, event.cause, event.step_s, event.expected_s, since_s, since_s
                )
            )
        if self.periods and event.step_s > event.expected_s:
            self.periods[-1] = self.periods[-1].continued(since_s, 0.0)
            self.lost_share = 1 - event.expected_s / event.step_s

    def count(self, until_s: float) -> None:
        """Count the newest slowdown until its pace has ended."""
        if self.lost_share:
            self.periods[-1] = self.periods[-1].continued(until_s, self.lost_share)
        self.lost_share = 0.0

    def blame(self, sites: tuple[Site, ...]) -> None:
        """Add machines to the newest slowdown."""
        newest = self.periods[-1]
        self.periods[-1] = replace(newest, sites=tuple(sorted({*newest.sites, *sites})))

    def lasts_until(self, now_s: float) -> bool:
        return bool(self.periods) and self.periods[-1].until_s >= now_s

    def until(self, now_s: float) -> tuple[SlowPeriod, ...]:
        """Return the slowdowns as they would be if the training ended now."""
        ended = copy.copy(self)
        ended.periods = list(self.periods)
        ended.count(now_s)
        return tuple(ended.periods)
