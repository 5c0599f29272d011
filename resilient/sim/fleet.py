"""A simulated month of a large cluster: thousands of nodes around the real coordinator.

cluster.py simulates every process and message of a few nodes. This module runs only the real
`coordinator.step`, and computes everything around it. What 80,000 ranks do is a set of ranks,
stored as an integer. The training between two faults is one division. Equal events of many ranks
are merged into a few `Alike` events, with some that come late. So the cost of an event does not
depend on the number of nodes, and thirty days of 10,000 nodes take less than a minute.

fleet_oracle.py checks every plan against what has really happened. All faults are drawn from the
seed before the run begins (`draw`). So they do not depend on the decisions of the coordinator.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import NoReturn

from resilient.core import coordinator
from resilient.core import events as ev
from resilient.core.model import (
    Config,
    ErrorInfo,
    JobState,
    Member,
    Phase,
    ResumeKind,
    StateCopy,
    Worker,
)
from resilient.core.ranks import Ranks, bit, from_ranks, full, has, iterate, spans
from resilient.sim.checkers import CheckFailed
from resilient.sim.fleet_oracle import ActualGeneration, FleetOracle
from resilient.sim.timeline import Timeline

DAY_S = 86_400.0
HOUR_S = 3_600.0
QUIET_S = HOUR_S  # no faults at the end of a run, when the job must train well
HANG_TIMEOUT_S = 120.0
HANG_SHARE = 0.1  # the part of the faults of single ranks that are hangs
BURST_OF_NODES = 0.01, 0.05
STALL_S = 900.0  # the longest time from the last change to training again
REFUSED = ErrorInfo("torch.distributed.DistBackendError", "allreduce")

Decide = Callable[[JobState, ev.Event, float], ev.Decision]


@dataclass(frozen=True)
class FleetSettings:
    """The cluster, the job and its faults.

    Attributes:
        node_days_a_failure: mean time between the failures of one node, in days.
        burst_share: the part of the node failures that stop 1 to 5 % of the nodes at once, as a
            broken switch does.
        rank_faults_a_failure: number of ranks that die or hang for each node that fails.
        step_s: time of a training step.
    """

    num_nodes: int = 10_000
    num_slots: int = 8
    days: float = 30.0
    node_days_a_failure: float = 1_000.0
    burst_share: float = 0.001
    rank_faults_a_failure: float = 1.0
    step_s: float = 5.0
    config: Config = field(default_factory=lambda: Config(min_nodes=9_000, max_nodes=9_950))


@dataclass(frozen=True)
class FleetFault:
    """One fault.

    Attributes:
        kind: "death" or "hang" of a rank, or "node" for one or more nodes.
        place: the affected rank or node, as a position between 0 and 1.
        num_nodes: number of neighbouring nodes that stop at once.
        repair_s: time until they return. Each needs up to two minutes more.
    """

    at_s: float
    kind: str
    place: float
    num_nodes: int = 0
    repair_s: float = 0.0


def draw(seed: int, settings: FleetSettings) -> list[FleetFault]:
    """Return all faults of a run. They are a Poisson process, without faults in the first and the
    last hour."""
    rng = Random(f"{seed} strikes")
    node_share = 1 / (1 + settings.rank_faults_a_failure)
    mean_s = settings.node_days_a_failure * DAY_S / settings.num_nodes * node_share
    faults = []
    at_s = QUIET_S + rng.expovariate(1 / mean_s)
    while at_s < settings.days * DAY_S - QUIET_S:
        place = rng.random()
        if rng.random() >= node_share:
            faults.append(FleetFault(at_s, "hang" if rng.random() < HANG_SHARE else "death", place))
        elif rng.random() < settings.burst_share:
            num_nodes = math.ceil(rng.uniform(*BURST_OF_NODES) * settings.num_nodes)
            faults.append(FleetFault(at_s, "node", place, num_nodes, rng.uniform(0.5, 4) * HOUR_S))
        else:
            faults.append(FleetFault(at_s, "node", place, 1, rng.uniform(1, 12) * HOUR_S))
        at_s += rng.expovariate(1 / mean_s)
    return faults


@dataclass
class Counts:
    """The results of a run.

    Attributes:
        num_faults: failures of nodes and of single ranks. A failure of several nodes counts once.
        num_recoveries: plans after the first one, without those that only added nodes.
        goodput: the part of the time that went into steps which count at the end.
    """

    num_faults: int = 0
    num_bursts: int = 0
    num_nodes_lost: int = 0
    num_rank_faults: int = 0
    num_decisions: int = 0
    num_decisions_to_start: int = 0
    num_recoveries: int = 0
    num_scale_ups: int = 0
    committed_step: int = 0
    world_size: int = 0
    goodput: float = 0.0
    trace_hash: str = ""


class Fleet:
    """One run."""

    def __init__(self, seed: int, settings: FleetSettings, decide: Decide) -> None:
        self.settings = settings
        self.counts = Counts()
        self._seed = seed
        self._rng = Random(seed)
        self._decide = decide
        self._timeline = Timeline()
        self._state = coordinator.initial(settings.config)
        self._oracle = FleetOracle(settings.config)
        self._generation: ActualGeneration | None = None
        self._names = [f"n{index:05d}" for index in range(settings.num_nodes)]
        self._nodes: dict[str, set[Worker]] = {}
        self._incarnations: dict[str, int] = {}
        self._up_since_s: dict[str, float] = {}
        self._gone: set[Worker] = set()  # processes that have really ended
        self._number = -1  # the number of the newest worker
        self._incarnation = 0
        self._wake_s: float | None = None
        self._changed_s = 0.0
        self._trace = hashlib.sha256()
        self._carry_out: dict[type[ev.Effect], Callable[..., None]] = {
            ev.OpenStore: self._open_store,
            ev.PublishPlan: self._publish,
            ev.StartGeneration: self._enter,
            ev.AbortGeneration: self._abort,
            ev.KillWorker: self._kill,
            ev.TerminateWorker: self._kill,
            ev.ExcludeSlot: lambda effect: self._oracle.excluded.add(effect.slot),
            ev.DumpStacks: lambda effect: None,
            ev.Finish: self._finish,
            ev.Close: self._finish,
            ev.Stop: self._finish,
        }

    @property
    def now_s(self) -> float:
        return self._timeline.now_s

    def run(self) -> Counts:
        """Run to the end.

        Raises:
            CheckFailed: a plan is wrong, the job has ended, or it does not continue.
        """
        end_s = self.settings.days * DAY_S
        for name in self._names:
            self._timeline.at(self._rng.uniform(0, 10), partial(self._boot, name))
        self._timeline.at(QUIET_S / 2, self._started)
        for fault in draw(self._seed, self.settings):
            self._timeline.at(fault.at_s, partial(self._inject, fault))
        self._timeline.at(end_s, lambda: None)
        while self.now_s < end_s:
            self._timeline.run_next()
        self._check_end()
        counts = self.counts
        counts.trace_hash = self._trace.hexdigest()
        counts.world_size = len(self._oracle.members)
        counts.committed_step = self._step()
        counts.goodput = counts.committed_step * self.settings.step_s / end_s
        return counts

    def _started(self) -> None:
        self.counts.num_decisions_to_start = self.counts.num_decisions
        self._check_goes_on()

    # ------------------------------------------------------------ the coordinator

    def _tell(self, event: ev.Event, subject: object = "") -> None:
        decision = self._decide(self._state, event, self.now_s)
        self._state = decision.state
        self.counts.num_decisions += 1
        line = f"{self.now_s:.3f} {type(event).__name__} {subject} {decision.state.phase.value} "
        self._trace.update(f"{line}{len(decision.effects)} {decision.reason}\n".encode())
        starting: dict[str, list[Worker]] = {}
        for effect in decision.effects:
            if type(effect) is ev.StartWorker:
                if effect.worker.number <= self._number:
                    self._fail("names of workers", f"{effect.worker} is not new")
                self._number = effect.worker.number
                starting.setdefault(effect.worker.node, []).append(effect.worker)
            else:
                self._carry_out[type(effect)](effect)
        for node, workers in starting.items():
            self._start(node, workers)
        wake_s = decision.wake_s
        if wake_s is not None and wake_s != self._wake_s:
            self._timeline.at(wake_s, partial(self._wake, wake_s))
        self._wake_s = wake_s

    def _wake(self, wake_s: float) -> None:
        if self._wake_s == wake_s:
            self._wake_s = None  # the coordinator may ask for the same time again
            self._tell(ev.TimePassed())

    def _tell_alike(self, event: ev.MemberEvent, ranks: Ranks) -> None:
        """Give the event of many ranks to the coordinator.

        Args:
            event: the event of the lowest of these ranks.
        """
        rank_spans = spans(ranks)
        one = rank_spans[0][0] == rank_spans[-1][1]
        name = type(event).__name__
        self._tell(
            event if one else ev.Alike(event, rank_spans), f"{name} {event.generation} {rank_spans}"
        )

    def _open_store(self, effect: ev.OpenStore) -> None:
        opened = ev.StoreOpened(effect.generation, "host", 1024 + effect.generation % 60_000)
        self._timeline.after(0.01, partial(self._tell, opened))

    def _finish(self, effect: ev.Finish | ev.Close | ev.Stop) -> None:
        self._fail("the job goes on", f"{effect!r:.400}")

    # ------------------------------------------------------------ nodes and processes

    def _boot(self, name: str) -> None:
        self._incarnation += 1
        self._nodes[name] = set()
        self._incarnations[name] = self._incarnation
        self._up_since_s[name] = self._changed_s = self.now_s
        self._oracle.unreachable.discard(name)
        joined = ev.NodeJoined(name, self.settings.num_slots, incarnation=self._incarnation)
        self._tell(joined, name)

    def _start(self, node: str, workers: Sequence[Worker]) -> None:
        if node in self._nodes:
            self._nodes[node].update(workers)
            self._timeline.after(self._rng.uniform(5, 30), partial(self._ready, workers))

    def _ready(self, workers: Sequence[Worker]) -> None:
        for worker in workers:
            if worker in self._nodes.get(worker.node, ()):
                self._changed_s = self.now_s
                self._tell(ev.WorkerReady(worker), worker)

    def _kill(self, effect: ev.KillWorker | ev.TerminateWorker) -> None:
        self._timeline.after(0.05, partial(self._exit, effect.worker))

    def _exit(self, worker: Worker) -> None:
        """End a process. The agent notices it at once."""
        if worker not in self._nodes.get(worker.node, ()):
            return
        step = self._step() if worker in self._oracle.rank_of else 0
        self._nodes[worker.node].remove(worker)
        self._oracle.dead.add(worker)
        self._end([worker])
        self._tell(ev.WorkerExited(worker, -9, step), worker)

    def _end(self, workers: Iterable[Worker]) -> None:
        """Note that processes have really ended, whether the coordinator knows it or not."""
        self._changed_s = self.now_s
        workers = list(workers)
        self._gone.update(workers)
        ranks = [self._oracle.rank_of[w] for w in workers if w in self._oracle.rank_of]
        if ranks and self._generation is not None:
            self._generation.gone |= from_ranks(ranks)
            self._stop()

    # ------------------------------------------------------------ a generation

    def _publish(self, effect: ev.PublishPlan) -> None:
        plan, last = effect.plan, self._generation
        try:
            source_ranks, state_of = self._oracle.enter(plan, last)
        except ValueError as error:
            self._fail("plan", f"generation {plan.generation}: {error}")
        gone = from_ranks(
            [self._oracle.rank_of[w] for w in self._gone if w in self._oracle.rank_of]
        )
        self._generation = ActualGeneration(plan, state_of, source_ranks, gone)
        self._changed_s = self.now_s
        if last is not None:
            grown = plan.world_size > last.plan.world_size and not last.gone
            self.counts.num_scale_ups += grown
            self.counts.num_recoveries += not grown
        line = (
            f"plan {plan.generation} {plan.world_size} "
            f"{plan.resume_point.step} {len(plan.resume_point.source_ranks)}"
        )
        self._trace.update(f"{line}\n".encode())

    def _enter(self, effect: ev.StartGeneration) -> None:
        generation = self._generation
        if generation is None or generation.plan is not effect.plan:
            self._fail(
                "plan", f"generation {effect.plan.generation} starts before it was published"
            )
        self._timeline.after(self._rng.uniform(1, 4), partial(self._join, generation))

    def _join(self, generation: ActualGeneration) -> None:
        """Create the process groups, and later restore the state. All ranks do this together, or
        none of them."""
        if generation.well:
            plan = generation.plan
            for delay_s, ranks in self._portions(full(plan.world_size)):
                report = partial(self._joined, generation, ranks)
                self._timeline.after(delay_s, report)
            self._timeline.after(self._rng.uniform(10, 40), partial(self._restore, generation))

    def _joined(self, generation: ActualGeneration, ranks: Ranks) -> None:
        ranks &= ~(generation.gone | generation.left)
        if ranks:
            worker, number = _first(generation, ranks), generation.plan.generation
            self._tell_alike(ev.WorkerJoined(worker, number), ranks)

    def _restore(self, generation: ActualGeneration) -> None:
        if generation.well:
            everybody = full(generation.plan.world_size)
            generation.source_ranks, generation.state_of = everybody, generation.plan.generation
            generation.began_s = self.now_s
            for delay_s, ranks in self._portions(everybody):
                self._timeline.after(delay_s, partial(self._restored, generation, ranks))
            delay_s = self.settings.step_s + 0.05
            self._timeline.after(delay_s, partial(self._stepped, generation))

    def _restored(self, generation: ActualGeneration, ranks: Ranks) -> None:
        ranks &= ~(generation.gone | generation.left)
        if ranks:
            worker, number = _first(generation, ranks), generation.plan.generation
            self._tell_alike(ev.WorkerRestored(worker, number), ranks)

    def _stepped(self, generation: ActualGeneration) -> None:
        if generation.well:
            number, step = generation.plan.generation, self._step()
            self._tell(ev.WorkerStepped(generation.plan.members[0].worker, number, step), step)
            if generation.plan.resume_point.kind is ResumeKind.INITIAL:
                self._tell(ev.PaceMeasured(self.settings.step_s))

    def _step(self) -> int:
        generation = self._generation
        return generation.step(self.now_s, self.settings.step_s) if generation else 0

    def _stop(self) -> None:
        """Note that no further step completes, because a rank is missing or has left."""
        generation = self._generation
        if generation is not None and generation.stopped_s is None:
            generation.stopped_s = self.now_s

    def _abort(self, effect: ev.AbortGeneration) -> None:
        generation = self._generation
        if generation is None or generation.plan.generation != effect.generation:
            self._fail("abort", f"generation {effect.generation} is not the current one")
        self._stop()
        rank_of = self._oracle.rank_of
        untold = rank_of.keys() - effect.workers
        if len(untold) + len(effect.workers) != len(rank_of):
            self._fail("abort", "names workers that have no rank, or names one twice")
        inside = full(generation.plan.world_size) & ~(generation.gone | generation.left)
        if inside & from_ranks([rank_of[worker] for worker in untold]):
            self._fail("abort", "does not name all ranks that are in the generation")
        leaving = inside & ~generation.stuck
        if leaving and self._rng.random() < 0.01:
            stuck = bit(self._pick(leaving))
            generation.stuck |= stuck
            leaving &= ~stuck
        generation.left |= leaving
        for part, step, state_copies in self._held(generation, leaving):
            for delay_s, portion in self._portions(part):
                report = partial(self._interrupted, generation, portion, step, state_copies)
                self._timeline.after(delay_s, report)

    def _interrupted(
        self,
        generation: ActualGeneration,
        ranks: Ranks,
        step: int,
        state_copies: tuple[StateCopy, ...],
    ) -> None:
        ranks &= ~generation.gone
        if ranks:
            generation.reported += [(ranks, held.step, held.generation) for held in state_copies]
            worker, number = _first(generation, ranks), generation.plan.generation
            self._tell_alike(ev.WorkerInterrupted(worker, number, step, state_copies), ranks)

    def _held(
        self, generation: ActualGeneration, ranks: Ranks
    ) -> Iterator[tuple[Ranks, int, tuple[StateCopy, ...]]]:
        """Return the copies of these ranks. Most ranks have the same copy. Some are one step ahead,
        or were interrupted in the middle of a step."""
        rng, step = self._rng, self._step()
        if generation.began_s is not None:
            ahead = ranks & self._some(0.5) if rng.random() < 0.2 else 0
            dirty = ranks & self._some(0.05) & ~ahead if rng.random() < 0.3 else 0
            number = generation.plan.generation
            yield ahead, step + 1, (StateCopy(step + 1, "live", number),)
            yield dirty, step, ()
            ranks &= ~(ahead | dirty)
        yield ranks & generation.source_ranks, step, (StateCopy(step, "live", generation.state_of),)
        yield ranks & ~generation.source_ranks, step, ()

    # ------------------------------------------------------------ draws

    def _some(self, share: float) -> Ranks:
        """Return neighbouring ranks, which are at most this part of all ranks."""
        size = len(self._oracle.members)
        num = self._rng.randint(1, max(1, int(share * size)))
        return full(num) << self._rng.randrange(size)

    def _pick(self, ranks: Ranks) -> int:
        """Return one of these ranks: the first one at or after a random position."""
        ranks = ranks >> (place := self._rng.randrange(ranks.bit_length())) << place
        return (ranks & -ranks).bit_length() - 1

    def _portions(self, ranks: Ranks) -> list[tuple[float, Ranks]]:
        """Return when the events of these ranks arrive. Most arrive together, in up to three
        messages, and a few ranks are late."""
        if not ranks:
            return []
        rng, found = self._rng, []
        for _ in range(rng.choice((0, 0, 1, 2))):
            late = bit(self._pick(ranks))
            if ranks & ~late:
                ranks &= ~late
                found.append((rng.uniform(0.5, 4), late))
        for _ in range(rng.randrange(3)):
            part = ranks & full(rng.randrange(1, ranks.bit_length() + 1))
            if part:
                found.append((rng.uniform(0.05, 0.4), part))
            ranks &= ~part
            if not ranks:
                return found
        return [*found, (rng.uniform(0.05, 0.4), ranks)]

    # ------------------------------------------------------------ faults

    def _inject(self, fault: FleetFault) -> None:
        self._check_goes_on()
        if fault.kind == "node":
            first = int(fault.place * len(self._names))
            names = (self._names * 2)[first : first + fault.num_nodes]
            # Nodes that are being repaired cannot fail.
            self._lose([name for name in names if name in self._nodes], fault.repair_s)
        elif self._generation is not None:
            members = self._generation.plan.members
            self._inject_into_rank(members[int(fault.place * len(members))], fault.kind)

    def _lose(self, names: Sequence[str], repair_s: float) -> None:
        """Stop these nodes now. The coordinator hears of it only later."""
        rng = self._rng
        if not names:
            return
        self.counts.num_faults += 1
        self.counts.num_bursts += len(names) > 1
        self.counts.num_nodes_lost += len(names)
        certain = rng.random() < 0.3
        for name in names:
            workers = self._nodes.pop(name)
            self._end(workers)
            # When its lease ends.
            seen_s = rng.uniform(0.01, 0.1) if certain else rng.uniform(9, 10)
            self._timeline.after(seen_s, partial(self._left, name, workers, certain))
            self._timeline.after(repair_s + rng.uniform(0, 120), partial(self._boot, name))
        if not certain and rng.random() < 0.5 and self._generation is not None:
            seen_s = rng.uniform(0.02, 4)
            self._timeline.after(seen_s, partial(self._collateral, self._generation))

    def _left(self, name: str, workers: set[Worker], certain: bool) -> None:
        self._changed_s = self.now_s
        self._oracle.dead |= workers
        self._oracle.unreachable.add(name)
        left = ev.NodeLeft(name, incarnation=self._incarnations[name], certain=certain)
        self._tell(left, name)

    def _collateral(self, generation: ActualGeneration) -> None:
        """Let a collective fail on some other ranks before the lease of the lost node ends."""
        ranks, raised = full(generation.plan.world_size), 0
        ranks &= ~(generation.gone | generation.stuck | generation.left)
        if generation is not self._generation or generation.began_s is None or not ranks:
            return
        for _ in range(self._rng.randint(1, 3)):
            raised |= bit(self._pick(ranks))
        generation.left |= raised
        number, step = generation.plan.generation, self._step()
        for rank in iterate(raised):
            held = StateCopy(step, "live", number)
            worker = generation.plan.members[rank].worker
            generation.reported.append((bit(rank), step, number))
            self._tell(ev.WorkerFailed(worker, number, step, REFUSED, True, (held,)), worker)

    def _inject_into_rank(self, member: Member, kind: str) -> None:
        generation = self._generation
        assert generation is not None
        trains = generation.well and generation.began_s is not None
        outside = has(generation.gone | generation.left | generation.stuck, member.rank)
        if outside or (kind == "hang" and not trains):
            return
        self.counts.num_faults += 1
        self.counts.num_rank_faults += 1
        if kind == "death":
            self._exit(member.worker)
        else:
            generation.stuck |= bit(member.rank)
            self._stop()
            self._changed_s = self.now_s
            self._timeline.after(HANG_TIMEOUT_S, partial(self._hung, generation, member))

    def _hung(self, generation: ActualGeneration, member: Member) -> None:
        out = has(generation.gone | generation.left, member.rank)
        if generation is self._generation and not out:
            number, began_s = generation.plan.generation, generation.stopped_s or 0.0
            self._changed_s = self.now_s
            hung = ev.WorkersHung(number, (member.worker,), self._step(), began_s)
            self._tell(hung, member.worker)

    # ------------------------------------------------------------ what must hold

    def _check_goes_on(self) -> None:
        generation = self._generation
        trains = generation is not None and generation.began_s is not None and generation.well
        trains = trains and self._state.phase is Phase.RUNNING
        waits = len(self._nodes) < self.settings.config.min_nodes
        if not trains and not waits and self.now_s - self._changed_s > STALL_S:
            phase = self._state.phase.value
            self._fail(
                "goes on", f"{phase}, and nothing has happened since {self._changed_s:.3f} s"
            )

    def _check_end(self) -> None:
        """Check that the job trains after an hour without faults, and on as many nodes as
        possible."""
        self._check_goes_on()
        if self._state.phase is not Phase.RUNNING:
            return  # a node has just joined, so the job is about to use it
        steady = [n for n in self._nodes if self.now_s - self._up_since_s[n] > STALL_S]
        config = self.settings.config
        due = min(config.max_nodes, len(steady)) if config.replace else config.min_nodes
        num = len(self._oracle.num_on)
        if num < due:
            self._fail("grows", f"{num} nodes have ranks, but {due} could")

    def _fail(self, checker: str, text: str) -> NoReturn:
        raise CheckFailed(checker, text, self.now_s)


def _first(generation: ActualGeneration, ranks: Ranks) -> Worker:
    return generation.plan.members[(ranks & -ranks).bit_length() - 1].worker


def run(
    seed: int, settings: FleetSettings | None = None, decide: Decide = coordinator.step
) -> Counts:
    """Simulate one month of a cluster, or as long as the settings say.

    Args:
        decide: another coordinator, to measure it or to test the checks.

    Raises:
        CheckFailed: a promise was broken. The error says which one, and when.
    """
    return Fleet(seed, settings or FleetSettings(), decide).run()
