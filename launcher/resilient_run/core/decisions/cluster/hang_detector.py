"""Detects hangs: finds the workers whose shared-memory page shows no more progress.

**Work is never ended sooner than torch would end it, unless it is certainly stuck.** A rank hangs
in these cases, whether it is in the set-up, in a step or in a section:

* A signal has stopped its process, or a data worker for which it waits, for the *learned time*.
* Every rank has been in one wait for the learned time (process/watcher.py). A node knows only its
  own ranks, so it reports them, and the leader draws the conclusion (faults/stalls.py).
* Another rank has waited for it as long as the process groups of the script allow.
* It has made no progress for a time that the user has set.

If a rank has returned without `job.protect`, those that wait in their set-up would wait for ever.
Each node reports them after `DESERTED_S`, in which a last collective with that rank can end.

Nothing hangs while a rank is in a debugger. Where only the runtime makes a rank wait, it may wait
at least for the default of torch. The leader decides about the preamble (job/late_workers.py), so a
node only reports which of its workers are stopped or debugged there.

Only time that the agent has *observed* counts against a worker. Between two observations, at most
`QUANTUM_S` is added to the time without progress of each worker, however long the pause was. So if
the agent itself was suspended or got no CPU time, all deadlines move by this time, and a pause of
the whole machine is not taken for a hang. The price is that an agent which rarely runs notices a
hang late. The idea of an observer that extends its own timeouts comes from Lifeguard (Dadgar,
Phillips, Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2018).
Lifeguard multiplies its timeouts by a health score, while this module subtracts the lost time
itself.

The learned time is a multiple of the usual step time and of the longest step of the last hours,
between a minimum and a maximum. It says nothing about the first step of a generation, which begins
when the workers are told to enter it, and ends with the first commit. So neither this time nor the
hang timeout of the user is below `FIRST_STEP_S` there, unless the user has set that limit, too.

After a hang, this first step is the one that has hung. So the ranks with which the hang began are
*suspects*. They get only a few of the user's hang timeouts for the step, and the time that earlier
generations needed until their first commit, because a new process compiles the model again.

For an unmodified script, progress means that it makes optimizer steps, which are counted as
*ticks*. It is watched from its first tick on, because a long import looks like a hang. Torch
enforces its timeouts itself, so without one of the user it only hangs if all ranks stand still.

A worker that waits in a collective for another rank makes no progress either. So it is not reported
while another rank, which is not ahead of it, does something with a longer limit and is still within
this limit. For example, rank 0 saves a checkpoint in a section, and the others wait for it in the
next step.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from operator import attrgetter
from statistics import median
from typing import NamedTuple

from resilient.core.protocol.activity import QUANTUM_S, Activity, Sight
from resilient.core.protocol.events import PaceMeasured, WorkersHung, WorkersStill
from resilient.core.protocol.model import START_S, TORCH_TIMEOUT_S, Worker

USUAL_STEPS = 20.0  # the learned timeout is this many times the usual step time
LONGEST_STEPS = 3.0  # or this many times the longest recent step, if that is more
FLOOR_S, CEILING_S = 30.0, 1800.0  # the minimum and the maximum of the learned timeout
LATELY_S = 3600.0  # a recent step is one of the current or the previous period of this length
SUSPECT_TIMEOUTS = 3.0  # a suspect may stand still for this many hang timeouts
NUM_RECENT = 64  # number of steps from which the usual step time (the median) is computed
PACE_FACTOR = 2.0  # report the step time if it has changed by more than this factor
FIRST_STEP_S = 300.0
DESERTED_S = 5.0
REPEAT_S = FLOOR_S / 3  # the time between two reports of the same WorkersStill
STALE_S = 5.0  # a sight of this age says nothing about a wait, because the GIL was held since
EPSILON_S = 1e-9
SHORTEST_PAUSE_S = 0.1  # between two observations
PAUSE_PER_AGE = 0.05  # a young generation is watched closely, because faults often come in a row
STEPS_PER_PAUSE = 20  # the page of a worker keeps the times of a few more steps


_OF_THE_RUNTIME = (Activity.JOINING, Activity.RESTORING)
_ENTERING = (Activity.WAITING, Activity.BUILDING, *_OF_THE_RUNTIME)


@dataclass(frozen=True)
class Limits:
    """How long a worker may make no progress, in seconds.

    Attributes:
        hang_timeout_s: the option of the user, which holds whatever the ranks do.
        first_step_timeout_s: the same for creating process groups, building the model, restoring
            and the first step.
        is_off: only the timeout of the script's process groups holds, as with torchrun.
        link_retry_s: for how long the network repeats a lost packet. The learned timeout is longer
            by this time, so that a link that comes back costs no recovery.
    """

    hang_timeout_s: float | None = None
    first_step_timeout_s: float | None = None
    is_off: bool = False
    link_retry_s: float = 0.0


_UNSEEN = Sight()


@dataclass(frozen=True)
class Pulse:
    """Reading of the progress page of a worker. Times are seconds of the monotonic clock of the
    agent.

    Attributes:
        generation: the generation that the worker has entered; -1 before the first one.
        step: number of committed steps.
        progress_s: time of the last progress.
        commit_s: time of the newest commit; 0 before the first one.
        section, section_timeout_s: the current section, and its own limit; 0 if there is none.
        ticks: number of optimizer steps of an unmodified script.
        is_stopped: a signal has stopped the process, or a data worker for which it waits.
    """

    worker: Worker
    generation: int
    step: int
    activity: Activity
    progress_s: float
    commit_s: float = 0.0
    section: str = ""
    section_timeout_s: float = 0.0
    ticks: int = 0
    is_stopped: bool = False
    sight: Sight = _UNSEEN


class LongWork(NamedTuple):
    """Workers that run code of the script for longer than the learned time. The other attributes
    are those of the first one."""

    workers: tuple[Worker, ...]
    step: int
    stall_s: float
    sight: Sight


class Findings(NamedTuple):
    """Events for the coordinator, and news for the user; None if there is nothing to report."""

    hung: WorkersHung | None = None
    pace: PaceMeasured | None = None
    still: WorkersStill | None = None
    long_work: LongWork | None = None


@dataclass
class _Watched:
    """The record that the detector keeps of one worker.

    Attributes:
        moved_at_s: when the worker last made progress, in observed time.
        is_unusual: since the last commit, the worker was in a section, or the agent did not observe
            it for a while. So the time of this step does not count for the usual step time.
    """

    pulse: Pulse
    moved_at_s: float
    is_unusual: bool = False


class _Case(NamedTuple):
    """The time that one worker has made no progress, and its limit.

    Attributes:
        has_own_limit: the worker does something that may take longer than a usual step.
        is_suspect: the worker repeats the step in which its rank began a hang.
        waited_s: the part of this time that it has spent in its current wait.
        learned_s: the learned time, if no limit of the user takes its place.
    """

    pulse: Pulse
    stall_s: float
    limit_s: float
    has_own_limit: bool
    is_suspect: bool = False
    waited_s: float = 0.0
    learned_s: float = inf


def learned_timeout_s(usual_step_s: float, longest_step_s: float) -> float:
    """Return the hang timeout for these step times: clamp(max(20 usual, 3 longest), floor,
    ceiling)."""
    wanted = max(USUAL_STEPS * usual_step_s, LONGEST_STEPS * longest_step_s)
    return min(max(wanted, FLOOR_S), CEILING_S)


class Detector:
    """Watches the workers of one generation at a time. The learned step time is kept for the next
    generation.

    The findings depend only on the arguments of the calls, and not on a clock.

    Attributes:
        generation: the one that is watched, or -1.
        observed_s: the observed time so far.
        shortest_limit_s: the shortest limit that a rank may have, outside of sections.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self._first_step_s = limits.first_step_timeout_s or FIRST_STEP_S
        # At most a quarter of the shortest timeout, so that a single pause cannot exceed the
        # timeout alone.
        shortest = min(limits.hang_timeout_s or FLOOR_S, self._first_step_s)
        self._quantum_s = min(QUANTUM_S, shortest / 4)
        self._members: frozenset[Worker] = frozenset()
        self._suspects: frozenset[Worker] = frozenset()
        self._longest_start_s = 0.0  # from the start of a generation to its first commit
        self.generation = -1
        self._managed = True
        self._closing = False
        self._started_s = 0.0
        self._deserted_at_s = inf  # in observed time; see `note_return`
        self._watched: dict[Worker, _Watched] = {}
        self.observed_s = 0.0
        self._last_s: float | None = None
        self._recent: deque[float] = deque(maxlen=NUM_RECENT)
        self._longest = [0.0, 0.0]  # the longest step of the current period, and of the last one
        self._period_began_s: float | None = None
        self._reported_pace_s: float | None = None
        self._suspected = False  # the last generation ended because of a suspected hang
        self._stopped_at_s: dict[Worker, float] = {}  # in the preamble, in observed time
        self._reported_still: tuple[object, float] = None, 0.0  # which workers, and when
        self._longest_work_s = 0.0  # the longest work that was reported to the user
        self.shortest_limit_s = min(shortest, FLOOR_S)

    # ------------------------------------------------------------ what is watched

    def watch(
        self,
        generation: int,
        workers: Iterable[Worker],
        now_s: float,
        *,
        managed: bool = True,
        suspects: Iterable[Worker] = (),
    ) -> None:
        """Watch these workers from now on. They were told to enter this generation, or to start an
        unmodified script.

        Args:
            managed: the script is a managed script.
            suspects: the workers whose ranks began a hang in the last generation.
        """
        self.generation = generation
        self._members, self._suspects = frozenset(workers), frozenset(suspects)
        self._managed = managed
        self._closing, self._deserted_at_s = False, inf
        self._started_s = now_s
        self._watched = {}

    def note_return(self, generation: int) -> None:
        """Note that a rank of any node has returned without `job.protect`."""
        if generation == self.generation:
            self._deserted_at_s = min(self._deserted_at_s, self.observed_s)

    def close(self, now_s: float) -> None:
        """Watch the workers while they return from main(), because the training is over.

        Only workers whose page still shows FINISHED or PERSISTING are watched, with the limit of a
        first step. After a worker has returned from main(), its page shows another activity, and
        the worker may take as long as it likes.
        """
        self._closing = True
        self._started_s = now_s
        self._watched = {}

    def stop(self) -> None:
        """Stop watching, because the generation was aborted or is over. The coordinator has its own
        time limits for what follows."""
        self._members = frozenset()
        self._watched = {}

    def count_as_progress(self) -> None:
        """Begin the time without progress anew for all workers that no signal has stopped, because
        they may wait for something that works."""
        for known in self._watched.values():
            if not known.pulse.is_stopped:
                known.moved_at_s = self.observed_s

    # ------------------------------------------------------------ what is known

    @property
    def pulses(self) -> list[Pulse]:
        """The newest reading of each watched worker."""
        return [known.pulse for known in self._watched.values()]

    @property
    def usual_step_s(self) -> float | None:
        """The median of the recent step times; None before the first step was measured."""
        return median(self._recent) if self._recent else None

    @property
    def step_timeout_s(self) -> float:
        """The learned time for a step after the first one, or the hang timeout of the user."""
        if self.limits.hang_timeout_s is not None:
            return self.limits.hang_timeout_s
        if not self._recent:  # no step has been measured yet
            return max(FLOOR_S, self._first_step_s)
        learned_s = learned_timeout_s(median(self._recent), max(self._longest))
        return min(learned_s + self.limits.link_retry_s, CEILING_S)

    # ------------------------------------------------------------ observing

    def pause_s(self, now_s: float) -> float:
        """Return the time until the next observation. It stays well within a quantum."""
        if not self._members or self._closing or (usual_s := self.usual_step_s) is None:
            return SHORTEST_PAUSE_S
        by_age_s = PAUSE_PER_AGE * (now_s - self._started_s)
        longest_s = min(by_age_s, STEPS_PER_PAUSE * usual_s, 0.8 * self._quantum_s)
        return max(longest_s, SHORTEST_PAUSE_S)

    def observe(self, pulses: Iterable[Pulse], now_s: float) -> Findings:
        """Take one reading of every living worker. Call this again after `pause_s`.

        Returns:
            hung: all workers that make no progress, ascending. `step` is their lowest step. The
                same hang is reported again only when the limit has passed once more.
            pace: the usual step time, when it is first known or has changed by more than a factor
                of two.
            still: the workers that stand still. They are reported again every `REPEAT_S`.
            long_work: work that takes twice as long as any that was reported before.
        """
        gap_s = 0.0 if self._last_s is None else max(0.0, now_s - self._last_s)
        counted_s = min(gap_s, self._quantum_s)
        self.observed_s += counted_s
        self._last_s = now_s
        self._turn_period(now_s)
        if gap_s > counted_s:
            for known in self._watched.values():
                known.is_unusual = True
        pulses = sorted(pulses, key=attrgetter("worker"))
        # This also matters after an abort, because such a rank does not leave its generation.
        debugged = tuple(pulse.worker for pulse in pulses if pulse.sight.is_debugged)
        members = [pulse for pulse in pulses if pulse.worker in self._members]
        for pulse in members:
            self._take(pulse, now_s, counted_s)
        if not self._members.isdisjoint(debugged):
            for known in self._watched.values():
                known.moved_at_s, known.is_unusual = self.observed_s, True
        cases = [case for pulse in members if (case := self._case(pulse, now_s))]
        still = self._still(cases, debugged, self._stopped_in_preamble(pulses), now_s)
        hung = self._verdict(cases, now_s)
        return Findings(
            hung, self._pace(), still, self._long_work(cases) if self._managed else None
        )

    def _stopped_in_preamble(self, pulses: list[Pulse]) -> tuple[Worker, ...]:
        """Return the workers that have been stopped in their preamble for the learned time."""
        self._stopped_at_s = {
            pulse.worker: self._stopped_at_s.get(pulse.worker, self.observed_s)
            for pulse in pulses
            if pulse.is_stopped and pulse.activity is Activity.STARTING and not pulse.ticks
        }
        if not self._stopped_at_s or self.limits.is_off:
            return ()
        latest_s = self.observed_s - self.step_timeout_s
        return tuple(worker for worker, at_s in self._stopped_at_s.items() if at_s <= latest_s)

    def _take(self, pulse: Pulse, now_s: float, counted_s: float) -> None:
        """Note whether the worker has made progress since the last reading, and how long its step
        took."""
        known = self._watched.get(pulse.worker)
        if known is None:
            self._watched[pulse.worker] = _Watched(pulse, self.observed_s)
            return
        before = known.pulse
        if _moved(before, pulse):
            # Convert the time of this progress to observed time. It was after the last observation.
            known.moved_at_s = self.observed_s - min(counted_s, max(0.0, now_s - pulse.progress_s))
        if pulse.commit_s != before.commit_s or pulse.ticks != before.ticks:
            self._measure(known, pulse)
            known.is_unusual = False
        known.is_unusual |= pulse.activity is Activity.SECTION
        known.pulse = pulse

    def _measure(self, known: _Watched, pulse: Pulse) -> None:
        """Measure a step: the time between two commits of one generation, or between two ticks."""
        before = known.pulse
        if not self._managed:
            if pulse.ticks > before.ticks > 0 and not known.is_unusual:
                took_s = pulse.progress_s - before.progress_s
                self._learn(took_s / (pulse.ticks - before.ticks), took_s)
            return
        if pulse.generation != self.generation or pulse.commit_s <= before.commit_s:
            return
        if before.generation == self.generation and self._has_stepped(before):
            if not known.is_unusual:
                took_s = pulse.commit_s - before.commit_s
                self._learn(took_s / max(1, pulse.step - before.step), took_s)
            return
        self._longest_start_s = max(self._longest_start_s, pulse.commit_s - self._started_s)
        if self._suspected and before.activity is Activity.TRAINING and not known.is_unusual:
            # The last generation ended because of a suspected hang. But now the same step completes
            # as the first one of a generation, so it was only slow. Remember its time, or it would
            # be taken for a hang each time.
            self._longest[0] = max(self._longest[0], pulse.commit_s - before.progress_s)
            self._suspected = False

    def _learn(self, usual_s: float, longest_s: float) -> None:
        """Add a measured step time."""
        self._suspected = False
        # Otherwise a long evaluation in the loop would delay the reaction to each real hang.
        if longest_s <= self.step_timeout_s:
            self._longest[0] = max(self._longest[0], longest_s)
        self._recent.append(usual_s)

    def _turn_period(self, now_s: float) -> None:
        """Begin a new period when the current one is over, and keep only the previous one."""
        if self._period_began_s is None:
            self._period_began_s = now_s
        elif now_s - self._period_began_s > LATELY_S:
            self._period_began_s = now_s
            self._longest = [0.0, self._longest[0]]

    def _has_stepped(self, pulse: Pulse) -> bool:
        """Return whether the worker has committed a step in this generation."""
        return pulse.generation == self.generation and pulse.commit_s >= self._started_s

    def _case(self, pulse: Pulse, now_s: float) -> _Case | None:
        """Return the time that this worker has made no progress, and its limit. Return None if the
        worker is not watched."""
        stall_s = self.observed_s - self._watched[pulse.worker].moved_at_s
        if not self._managed:
            return self._of_unmodified_script(pulse, stall_s, now_s)
        if (case := self._with_set_limit(pulse, stall_s)) is None:
            return None
        if self.limits.is_off:
            case = _Case(pulse, stall_s, inf, False)
        elif pulse.is_stopped and not self._closing:
            return case._replace(limit_s=min(case.limit_s, self.step_timeout_s))
        return case if case.limit_s < inf else self._with_timeout_of_script(pulse, stall_s, now_s)

    def _of_unmodified_script(self, pulse: Pulse, stall_s: float, now_s: float) -> _Case | None:
        if not pulse.ticks or self.limits.is_off:
            return None
        if self.limits.hang_timeout_s:
            return _Case(pulse, stall_s, self.limits.hang_timeout_s, False)
        is_seen = now_s - pulse.sight.sampled_s < STALE_S
        waited_s = stall_s if pulse.is_stopped else min(stall_s, pulse.sight.waited_s) * is_seen
        return _Case(pulse, stall_s, inf, False, waited_s=waited_s, learned_s=self.step_timeout_s)

    def _with_timeout_of_script(self, pulse: Pulse, stall_s: float, now_s: float) -> _Case:
        """Return the case of a worker for which the user has set no limit."""
        sight = pulse.sight
        allowed_s = _allowed_wait_s(pulse)
        learned_s, timeout_s = self.step_timeout_s, max(allowed_s, self.step_timeout_s)
        if not self._has_stepped(pulse):
            # After a fault, the survivors also wait for a new process to start and to compile.
            learned_s = max(learned_s, self._first_step_s)
            start_s = START_S if pulse.activity is Activity.JOINING else self._longest_start_s
            timeout_s = max(allowed_s, FLOOR_S) + start_s
        timeout_s = max(timeout_s, pulse.section_timeout_s)
        unseen_s = min(stall_s, now_s - sight.sampled_s) if sight.sampled_s else 0.0
        waited_s = min(stall_s, sight.waited_s) if unseen_s < STALE_S else 0.0
        # A wait that holds the GIL cannot be seen, and must not last for ever. Neither must the
        # code of the runtime, which may block on the checkpoint directory.
        blocked_s = stall_s if pulse.activity in _OF_THE_RUNTIME else unseen_s
        is_over = waited_s >= timeout_s or blocked_s >= max(timeout_s, TORCH_TIMEOUT_S)
        learned_s = inf if self.limits.is_off else learned_s
        return _Case(
            pulse, stall_s, timeout_s if is_over else inf, False, False, waited_s, learned_s
        )

    def _with_set_limit(self, pulse: Pulse, stall_s: float) -> _Case | None:
        """Return the case with the limit that holds whatever the worker does. It is infinite if the
        worker may run code of the script, and the user has set none."""
        hang_s = self.limits.hang_timeout_s
        is_done = pulse.activity in (Activity.FINISHED, Activity.PERSISTING)
        if self._closing:
            return _Case(pulse, stall_s, self._first_step_s, False) if is_done else None
        entered = pulse.generation == self.generation
        if entered and is_done:
            return None
        if entered and pulse.activity is Activity.SECTION and pulse.section_timeout_s:
            return _Case(pulse, stall_s, pulse.section_timeout_s, True)
        if self._has_stepped(pulse):
            return _Case(pulse, stall_s, hang_s or inf, False)
        return self._with_first_limit(pulse, stall_s)

    def _with_first_limit(self, pulse: Pulse, stall_s: float) -> _Case:
        """Return the case of a worker that has not committed a step in this generation."""
        hang_s, entered = self.limits.hang_timeout_s, pulse.generation == self.generation
        limit_s = max(self._first_step_s, self.step_timeout_s)
        if not entered and pulse.activity is not Activity.STARTING:
            return _Case(pulse, stall_s, limit_s, True)  # it only has to read its order
        if not hang_s and not self.limits.first_step_timeout_s:
            return _Case(pulse, stall_s, inf, False)
        if not entered:  # the script starts again in a new process, which may have the only state
            return _Case(pulse, stall_s, max(limit_s, START_S), True)
        repeats = pulse.worker in self._suspects and pulse.activity not in _ENTERING
        if hang_s and repeats and (self._longest_start_s or self._recent):
            limit_s = min(limit_s, SUSPECT_TIMEOUTS * hang_s + self._longest_start_s)
            return _Case(pulse, stall_s, limit_s, True, True)
        return _Case(pulse, stall_s, limit_s, True)

    # ------------------------------------------------------------ findings

    def _verdict(self, cases: list[_Case], now_s: float) -> WorkersHung | None:
        """Return the workers that hang, or None."""
        late = [c for c in cases if _is_late(c) and not _is_excused(c, cases)]
        if not late:
            return None
        # Ranks that wait for a hung rank have also made no progress, for a slightly shorter time.
        # Report all of them together, so that the coordinator sees the whole hang at once.
        hung = [c for c in cases if c.stall_s >= min(c.limit_s, min(x.limit_s for x in late)) / 2]
        for case in hung:
            self._watched[case.pulse.worker].moved_at_s = self.observed_s
        self._suspected = True
        # The last progress of a spare may be hours before the generation that needs it.
        began_s = max(self._started_s, min(c.pulse.progress_s for c in hung))
        return WorkersHung(
            generation=self.generation,
            workers=tuple(c.pulse.worker for c in hung),
            step=min(c.pulse.step for c in hung),
            age_s=now_s - began_s,
            note="; ".join(_describe(c, self.generation) for c in hung),
        )

    def _still(
        self,
        cases: list[_Case],
        debugged: tuple[Worker, ...],
        stopped: tuple[Worker, ...],
        now_s: float,
    ) -> WorkersStill | None:
        """Return the workers that stand still, if they have changed or a report is due."""
        waiting = [case for case in cases if case.waited_s >= case.learned_s - EPSILON_S]
        if len(waiting) < len(cases):  # then the leader could draw no conclusion
            waiting = []
        waiting = waiting or self._deserted(cases)
        workers = tuple(case.pulse.worker for case in waiting)
        if not self._managed:
            stopped += tuple(case.pulse.worker for case in waiting if case.pulse.is_stopped)
        before, reported_s = self._reported_still
        if (workers, debugged, stopped) == before and now_s < reported_s + REPEAT_S:
            return None
        self._reported_still = (workers, debugged, stopped), now_s
        if not (workers or debugged or stopped):
            return None
        self._suspected |= bool(workers)
        step = min((case.pulse.step for case in waiting), default=0)
        age_s = min((case.waited_s for case in waiting), default=0.0)
        return WorkersStill(self.generation, workers, step, age_s, debugged, stopped)

    def _deserted(self, cases: list[_Case]) -> list[_Case]:
        """Return the workers that wait in their set-up, although another one has returned."""
        has_returned = self.observed_s - self._deserted_at_s >= DESERTED_S
        return list(filter(_waits_in_set_up, cases)) if has_returned and not self._closing else []

    def _long_work(self, cases: list[_Case]) -> LongWork | None:
        working = [case for case in cases if case.waited_s < case.learned_s / 2 <= case.stall_s]
        for case in working:
            if case.stall_s >= max(case.learned_s, 2 * self._longest_work_s):
                self._longest_work_s, sight = case.stall_s, case.pulse.sight
                there = (
                    other.pulse.worker
                    for other in working
                    if other.pulse.sight.place == sight.place
                )
                return LongWork(tuple(there), case.pulse.step, case.stall_s, sight)
        return None

    def _pace(self) -> PaceMeasured | None:
        """Return the usual step time if it is new or has changed much."""
        usual_s = self.usual_step_s
        if usual_s is None or usual_s <= 0:
            return None
        known_s = self._reported_pace_s
        if known_s is not None and known_s / PACE_FACTOR <= usual_s <= known_s * PACE_FACTOR:
            return None
        self._reported_pace_s = usual_s
        return PaceMeasured(usual_s)


def _allowed_wait_s(pulse: Pulse) -> float:
    """Return how long the worker may wait for other ranks. Under torchrun, nobody waits for a
    restore or for the end of a section, so the script has not chosen its timeout for these."""
    is_after_section = pulse.activity is Activity.SECTION and pulse.sight.is_in_vote
    is_own = is_after_section or pulse.activity is Activity.RESTORING
    return max(pulse.sight.timeout_s, TORCH_TIMEOUT_S if is_own else 0.0)


def _moved(before: Pulse, after: Pulse) -> bool:
    """Return whether the worker has made progress between these readings."""
    return (
        after.progress_s != before.progress_s
        or after.step != before.step
        or after.ticks != before.ticks
        or after.generation != before.generation
        or after.is_stopped != before.is_stopped
    )


def _waits_in_set_up(case: _Case) -> bool:
    activity, waited_s = case.pulse.activity, min(case.stall_s, case.pulse.sight.waited_s)
    is_waiting = activity is Activity.BUILDING and waited_s >= DESERTED_S
    return is_waiting or activity is Activity.RESTORING  # `job.protect` needs all ranks


def _is_late(case: _Case) -> bool:
    return case.stall_s >= case.limit_s - EPSILON_S


def _is_excused(late: _Case, cases: list[_Case]) -> bool:
    """Return whether the worker may only be waiting for another rank. This other rank is not ahead
    of it, and does something that may take longer. A process that a signal has stopped does not
    wait for other ranks, and a suspect did not wait for them the last time."""
    return not (late.pulse.is_stopped or late.is_suspect) and any(
        case.has_own_limit
        and not _is_late(case)
        and case.limit_s > late.limit_s
        and case.pulse.step <= late.pulse.step
        for case in cases
        if case is not late
    )


def _describe(case: _Case, generation: int) -> str:
    pulse = case.pulse
    what = pulse.activity.name.lower()
    if pulse.activity is Activity.SECTION:
        what = f"section {pulse.section!r}"
    elif pulse.activity is Activity.STARTING:
        what = f"tick {pulse.ticks}"
    elif pulse.generation != generation:
        what = "has not entered the train function yet"
    return (
        f"worker {pulse.worker.node}/{pulse.worker.number}: step {pulse.step}, {what}, "
        f"no progress for {case.stall_s:.1f} s"
    ) + (f" (limit {case.limit_s:g} s)" if case.limit_s < inf else "")
