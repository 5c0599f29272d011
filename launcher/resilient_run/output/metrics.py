"""The numbers of the job in the text format of Prometheus. Needs the package prometheus-client."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from resilient.core.protocol.model import FaultKind
from resilient_run.core.workers.heartbeats import RANK_STATES
from resilient_run.report.summary import Summary


class Metrics:
    """The metrics that one agent serves. Each has the labels job and node."""

    def __init__(self, job: str, node: str) -> None:
        self._labels = {"job": job, "node": node}
        self._highest: dict[tuple[str, str], float] = {}  # the highest value of each counter so far
        self._summary: Summary | None = None
        self._now: Mapping[str, Any] = {}

    def render(self, summary: Summary | None, now: Mapping[str, Any]) -> tuple[str, bytes]:
        """Return the type of the content, and the content.

        Args:
            summary: of the journal; None if it has not been read yet.
            now: the status of this node.
        """
        self._summary, self._now = summary, now
        return CONTENT_TYPE_LATEST, generate_latest(self)

    def collect(self) -> Iterator[Any]:
        """Yield all metrics. `generate_latest` calls this method."""
        now, past = self._now, self._summary
        yield self._gauge("generation", "Grows with every recovery or resize.", now["generation"])
        counts = Counter(now["states"].values())
        states = {state: counts[state] for state in RANK_STATES}
        yield self._gauge("ranks", "Ranks of this node by their state.", states, "state")
        steps = [*now["steps"].values(), past.num_steps if past is not None else 0]
        yield self._counter("steps", "Completed steps of the job.", max(steps))
        ages_s = [age_s for age_s in now["last_step_s"].values() if age_s is not None]
        if ages_s:
            text = "Unix time of the latest step of this node."
            yield self._gauge("last_step_timestamp_seconds", text, time.time() - min(ages_s))
        if now["work"]:
            yield self._rank_steps(now["work"])
        if now["services"]:
            yield from self._services(now["services"])
        if past is None:
            return
        faults = [fault for recovery in past.recoveries for fault in recovery.causes]
        faults += [past.root_cause] if past.root_cause is not None else []
        kinds = Counter(fault.kind for fault in faults)
        causes = {kind.value: kinds[kind] for kind in FaultKind}
        yield self._counter("failures", "Faults by their root cause.", causes, "cause")
        lost = {phase: s for phase, s in past.lost_by_phase.items() if phase != "not ended"}
        text = "Time lost to slowdowns, and to recoveries and scale-ups that have ended."
        yield self._counter("lost_seconds", text, lost, "phase")
        if past.effective_ratio is not None:
            text = "Share of the training time that was not lost."
            yield self._gauge("goodput_ratio", text, past.effective_ratio)

    def _services(self, uses: Mapping[str, Mapping[str, float]]) -> Iterator[Any]:
        for metric, key, text in (
            ("service_waits", "num_waits", "Calls of job.wait on this node."),
            ("service_errors", "num_errors", "Errors of job.wait on this node."),
            ("service_seconds", "waited_s", "Longest time of a rank of this node in job.wait."),
            ("service_restarts", "num_restarts", "Lost instances of a service of this node."),
        ):
            values = {name: use[key] for name, use in uses.items()}
            yield self._counter(metric, text, values, "service")

    def _rank_steps(self, work: Mapping[int, Mapping[str, float]]) -> Any:
        labels = [*self._labels, "rank", "phase"]
        text = "How a rank of this node spends its steps (medians of the latest ones)."
        family = GaugeMetricFamily("resilient_rank_step_seconds", text, labels=labels)
        for rank, phases in work.items():
            for phase, seconds in phases.items():
                family.add_metric([*self._labels.values(), str(rank), phase], seconds)
        return family

    def _gauge(
        self, name: str, text: str, values: float | Mapping[str, float], label: str = ""
    ) -> Any:
        return self._fill(GaugeMetricFamily, name, text, values, label)

    def _counter(
        self, name: str, text: str, values: float | Mapping[str, float], label: str = ""
    ) -> Any:
        """A counter must never fall, but training may resume from an older step, for example."""
        values = dict(values) if isinstance(values, Mapping) else {"": values}
        for key, value in values.items():
            values[key] = self._highest[name, key] = max(value, self._highest.get((name, key), 0))
        return self._fill(CounterMetricFamily, name, text, values, label)

    def _fill(
        self, kind: Any, name: str, text: str, values: float | Mapping[str, float], label: str
    ) -> Any:
        family = kind(
            f"resilient_{name}", text, labels=[*self._labels, *([label] if label else [])]
        )
        for key, value in (values if isinstance(values, Mapping) else {"": values}).items():
            family.add_metric([*self._labels.values(), *([key] if label else [])], value)
        return family
