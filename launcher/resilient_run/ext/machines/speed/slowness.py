"""Looks for slow ranks and for slowdowns of the whole job, while this node leads."""

from collections.abc import Sequence

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.ext.machines.messages import HealthCheckFailed, WorkerSlow, WorkMeasured
from resilient_run.core.decisions.cluster.analysis import Analysis, AnalysisNews
from resilient_run.core.decisions.cluster.leader import LeaderState
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.speed.slow_ranks import SlownessReport, SlowRanks, compare
from resilient_run.ext.machines.speed.slowdowns import PaceWatch, watch


class SlownessAnalysis(Analysis, frozen=True):
    """The comparison of the ranks with each other, and that of the job with its own past."""

    takes = (WorkMeasured,)

    ranks: SlowRanks = SlowRanks()
    pace: PaceWatch = PaceWatch()

    @property
    def due_s(self) -> float | None:
        times_s = self.ranks.due_s, self.pace.due_s
        return min((time_s for time_s in times_s if time_s is not None), default=None)

    def with_measurement(self, event: ev.Event) -> Analysis:
        assert isinstance(event, WorkMeasured)
        return replace(self, ranks=self.ranks.with_summary(event))

    def evaluate(
        self, job: JobState, now_s: float
    ) -> tuple[Analysis, Sequence[ev.Event | AnalysisNews]]:
        ranks = self.ranks
        has_summaries = ranks.due_s is not None and now_s >= ranks.due_s
        ranks, reports = compare(ranks, job, now_s) if has_summaries else (ranks, [])
        pace, news = watch(self.pace, ranks, job, now_s)
        results: list[ev.Event | AnalysisNews] = []
        if news.line:
            results.append(SlownessReport((), news.line))
        results += news.events  # first, because a remedy ends the generation
        for report in reports:
            results.append(report)
            if report.slowest is not None:
                results.append(
                    WorkerSlow(
                        report.slowest,
                        ranks.generation,
                        note=report.text,
                        remedy=report.remedy,
                        has_followed=report.has_followed,
                    )
                )
            if report.exclude is not None:
                note = "it is slow with a new process, too"
                results.append(HealthCheckFailed(report.exclude, note))
        return SlownessAnalysis(ranks, pace), results


def slow_ranks_of(state: LeaderState) -> SlowRanks | None:
    """Return what a leader knows about slow ranks, or None if it does not compare them."""
    found = (analysis for analysis in state.analyses if isinstance(analysis, SlownessAnalysis))
    return next((analysis.ranks for analysis in found), None)
