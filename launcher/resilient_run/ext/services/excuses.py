"""Keeps the hang detectors of all nodes from taking a wait for a service for a hang.

A wait for a service (`job.wait`) counts as progress of all ranks that no signal has stopped,
because any of them may wait for this one. A node sees the waits of its own ranks. If such a step
takes long, the node asks the leader to *excuse* the ranks of all nodes. The nodes ask one after the
other, so the answer to the first one usually makes the other requests unnecessary.
"""

from collections.abc import Mapping
from math import inf

from resilient.core.protocol.model import Worker
from resilient.ext.services.messages import ServiceAwaited
from resilient_run.core.decisions.cluster.hang_detector import Detector, Pulse

EXCUSE_AFTER = 0.2  # the part of the shortest limit after which the first node asks for an excuse


class Excuses:
    """The excuses of one node in one generation. All times are the observed ones of the detector.

    Args:
        turn: the place of this node among all, from 0 to 1. None: there is no other node.
    """

    def __init__(self, detector: Detector, generation: int, turn: float | None) -> None:
        self._detector, self._generation, self._turn = detector, generation, turn
        self._last: dict[Worker, tuple[float, float]] = {}  # the last commit, and the time waited
        self._awaited_step: int | None = None  # of the newest wait that has no excuse yet
        self._quiet_since_s = detector.observed_s  # the last commit or excuse

    def excuse(self, generation: int) -> None:
        """Carry out `ExcuseRanks`."""
        if generation == self._generation:
            self._detector.count_as_progress()
            self._awaited_step, self._quiet_since_s = None, self._detector.observed_s

    def observe(self, waited_s: Mapping[Worker, float]) -> ServiceAwaited | None:
        """Note the waits since the last call, and return the request for an excuse if one is due.

        Args:
            waited_s: all time that each living rank has waited for services.
        """
        pulses = [pulse for pulse in self._detector.pulses if pulse.worker in waited_s]
        for pulse in pulses:
            now = pulse.commit_s, waited_s[pulse.worker]
            commit_s, waited_before_s = self._last.get(pulse.worker, now)
            self._last[pulse.worker] = now
            if pulse.commit_s != commit_s:
                self._quiet_since_s = self._detector.observed_s
            if waited_s[pulse.worker] != waited_before_s:
                self._detector.count_as_progress()
                self._awaited_step = pulse.step
        return self._request(pulses)

    def _request(self, pulses: list[Pulse]) -> ServiceAwaited | None:
        if self._awaited_step is None or self._turn is None or not pulses:
            return None
        if min(pulse.step for pulse in pulses) > self._awaited_step + 1:
            return None  # every rank of the job has made progress since that wait
        of_sections_s = (pulse.section_timeout_s or inf for pulse in pulses)
        first_s = EXCUSE_AFTER * min(self._detector.shortest_limit_s, *of_sections_s)
        # The first node gets a lead, in which the answer can arrive.
        after_s = first_s * (1.5 + self._turn / 2) if self._turn else first_s
        now_s = self._detector.observed_s
        if now_s < self._quiet_since_s + after_s:
            return None
        self._quiet_since_s = now_s - after_s + first_s  # the request may be lost
        return ServiceAwaited(self._generation)
