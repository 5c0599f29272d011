"""Measures how much CPU time the coordinator alone needs for a very large job.

The benchmark measures the slowest decision of each kind for 100,000 ranks, and the choice of a mesh
for as many slots.

The limits are CPU time on one core, so other programs do not count. The exit code is 1 if a limit
is exceeded.
"""

import argparse
import sys
import time
from collections.abc import Iterable, Iterator, Mapping

from resilient.core.protocol import events as ev
from resilient.core.protocol.mesh.choice import choose
from resilient.core.protocol.mesh.layout import MeshLayout, Refusal
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import Config, Phase, Plan, StateCopy, Worker
from resilient.core.protocol.ranks import from_ranks, full, spans
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.decisions.state import Decision, JobState

NUM_NODES, NUM_SLOTS, NUM_STANDBY = 12_500, 8, 50
DECISION_S = 0.5
NUM_PORTIONS = 20
NUM_REPEATS = 3


class Stopwatch:
    """Times `coordinator.step`. `slowest` describes the slowest decision for each `label`."""

    def __init__(self) -> None:
        self.slowest: dict[str, float] = {}
        self.label = ""

    def step(self, state: JobState, event: ev.Event, now_s: float) -> Decision:
        start_s = time.process_time()
        decision = coordinator.step(state, event, now_s)
        took_s = time.process_time() - start_s
        told = event.event if isinstance(event, ev.Alike) else event
        label = self.label or f"{type(told).__name__} in {state.phase.value}"
        self.slowest[label] = max(took_s, self.slowest.get(label, 0.0))
        return decision


class Script:
    """A job that gets a fixed sequence of events. Only effects that start workers are simulated."""

    def __init__(self, watch: Stopwatch, num_nodes: int) -> None:
        self.watch = watch
        self.names = [f"n{index:05d}" for index in range(num_nodes + NUM_STANDBY)]
        self.state = coordinator.initial(Config(min_nodes=num_nodes // 2, max_nodes=num_nodes))
        self.now_s = 0.0
        self.step = 0
        self.starting: list[Worker] = []

    @property
    def plan(self) -> Plan:
        assert self.state.plan is not None
        return self.state.plan

    def tell(self, label: str, *events: ev.Event) -> None:
        for event in events:
            self.watch.label = label
            decision = self.watch.step(self.state, event, self.now_s)
            self.state = decision.state
            for effect in decision.effects:
                if isinstance(effect, ev.StartWorker):
                    self.starting.append(effect.worker)
                elif isinstance(effect, ev.OpenStore):
                    self.tell("a store opens", ev.StoreOpened(effect.generation, "host", 1))

    def come_up(self, label: str) -> None:
        starting, self.starting = self.starting, []
        self.tell(label, *map(ev.WorkerReady, starting))

    def expect(self, phase: Phase) -> None:
        if self.state.phase is not phase:
            sys.exit(f"in {self.state.phase.value}, where it should be in {phase.value}")

    def train(self) -> None:
        """Send the events between a published plan and its first step."""
        self.expect(Phase.RESTORING)
        number, first = self.plan.generation, self.plan.members[0].worker
        everybody = ((0, self.plan.world_size - 1),)
        self.tell("all have joined", ev.Alike(ev.WorkerJoined(first, number), everybody))
        self.tell("all are restored", ev.Alike(ev.WorkerRestored(first, number), everybody))
        self.expect(Phase.RUNNING)
        self.come_up("a spare is ready")
        self.now_s += 10
        self.step += 2
        self.tell("a first step", ev.WorkerStepped(first, number, self.step))

    def leave(self, gone: Iterable[int], label: str) -> None:
        """Let the other ranks leave the generation, in several groups."""
        self.expect(Phase.RUNNING if self.state.generation.pause_reason else Phase.STOPPING)
        plan, here = self.plan, full(self.plan.world_size) & ~from_ranks(gone)
        held = (StateCopy(self.step, "live", plan.generation),)
        size = -(-plan.world_size // NUM_PORTIONS)
        for first in range(0, plan.world_size, size):
            part = spans(here & full(size) << first)
            worker = plan.members[part[0][0]].worker
            left = ev.WorkerInterrupted(worker, plan.generation, self.step, held)
            last = first + size >= plan.world_size
            self.tell(label if last else "some have left", ev.Alike(left, part))

    def lose(self, nodes: Iterable[str], certain: bool, label: str) -> list[int]:
        ranks = []
        for node in nodes:
            ranks += self.plan.ranks_on(node)
            self.tell(label, ev.NodeLeft(node, incarnation=1, certain=certain))
        return ranks


def live(script: Script) -> None:
    """Run a job in which each kind of decision occurs."""
    names = script.names
    num_nodes = len(names) - NUM_STANDBY
    script.tell("a node joins", *(ev.NodeJoined(n, NUM_SLOTS, 1) for n in names[: num_nodes - 1]))
    script.tell("the first world", ev.NodeJoined(names[num_nodes - 1], NUM_SLOTS, 1))
    last = script.starting.pop()
    script.come_up("a worker is ready")
    script.tell("the first plan", ev.WorkerReady(last))
    script.train()
    script.tell("a node stands by", *(ev.NodeJoined(n, NUM_SLOTS, 1) for n in names[num_nodes:]))
    script.come_up("a worker that stands by is ready")

    dead = script.plan.members[script.plan.world_size // 2]
    script.tell("a rank dies", ev.WorkerExited(dead.worker, -9, script.step))
    script.leave([dead.rank], "next plan: a spare")
    script.train()

    gone = script.lose(names[77:78], False, "a node is lost")
    script.leave(gone, "next plan: a node that stood by")
    script.train()

    gone = script.lose(names[1000 : 1000 + num_nodes // 20], False, "many nodes are lost")
    script.leave(gone, "next plan: many holes")
    script.train()
    back = names[1000 : 1000 + num_nodes // 20]
    script.tell("a node comes back", *(ev.NodeJoined(n, NUM_SLOTS, 2) for n in back))
    ready = script.starting
    script.starting = []
    script.tell("a worker that stands by is ready", *map(ev.WorkerReady, ready))
    script.now_s += 1000
    script.tell("growing", ev.TimePassed())
    script.leave([], "next plan: many nodes more")
    script.train()

    stuck = script.plan.members[100].worker
    hung = ev.WorkersHung(script.plan.generation, (stuck,), script.step, age_s=0.0)
    script.tell("a rank hangs", hung)
    script.now_s += 100
    script.tell("last holders get more time", ev.TimePassed())
    script.now_s += 100
    script.tell("everybody is killed", ev.TimePassed())
    for member in script.plan.members[:1000]:
        script.tell("one of the killed has ended", ev.WorkerExited(member.worker, -9, script.step))
    script.now_s += 100
    script.tell("what SIGKILL does not end", ev.TimePassed())


def shown(slowest: dict[str, float]) -> Iterator[str]:
    for label, took_s in slowest.items():
        mark = "" if took_s < DECISION_S else "  MISSED"
        yield f"{label:34s} {took_s * 1e3:8.2f} ms{mark}"


def decisions(num_nodes: int) -> bool:
    """Return whether every decision stays within its limit.

    Each run measures the slowest decision of each kind. The best of several runs counts.
    """
    best: dict[str, float] = {}
    for _ in range(NUM_REPEATS):
        watch = Stopwatch()
        live(Script(watch, num_nodes))
        best = {label: min(s, best.get(label, s)) for label, s in watch.slowest.items()}
    print(f"decisions, {num_nodes * NUM_SLOTS} ranks; limit {DECISION_S * 1e3:.0f} ms each")
    for line in shown(best):
        print(line)
    return max(best.values()) < DECISION_S


def layouts(num_nodes: int) -> bool:
    """Return whether the choice of a mesh stays within its limit, if one node in ten lacks a slot.

    Each run measures the slowest choice for each kind of change. The best of several runs counts.
    """
    names = [f"n{index:05d}" for index in range(num_nodes)]
    alive = {name: range(NUM_SLOTS - (index % 10 == 0)) for index, name in enumerate(names)}
    fewer = {name: alive[name] for index, name in enumerate(names) if index % 20}
    one_less = {**alive, names[num_nodes // 2]: range(1, NUM_SLOTS)}
    whole = Parallel()
    large = Parallel(tensor=(4, 2), pipeline=(16, 8), max_replicas=num_nodes // 4)
    best: dict[str, float] = {}
    for _ in range(NUM_REPEATS):
        slowest: dict[str, float] = {}

        def timed(
            label: str,
            parallel: Parallel,
            alive: Mapping[str, range],
            last: MeshLayout | None = None,
            slowest: dict[str, float] = slowest,
        ) -> MeshLayout:
            start_s = time.process_time()
            found = choose(parallel, alive, last)
            took_s = time.process_time() - start_s
            slowest[label] = max(took_s, slowest.get(label, 0.0))
            if isinstance(found, Refusal):
                sys.exit(found.reason)
            return found

        for parallel, other in ((whole, large), (large, whole)):
            first = timed("the first mesh", parallel, alive)
            timed("the same slots", parallel, alive, first)
            timed("a slot is lost", parallel, one_less, first)
            small = timed("one node in twenty is lost", parallel, fewer, first)
            timed("they come back", parallel, alive, small)
            timed("another mesh", other, fewer, first)
        best = {label: min(s, best.get(label, s)) for label, s in slowest.items()}
    print(f"layouts, up to {num_nodes * NUM_SLOTS} slots; limit {DECISION_S * 1e3:.0f} ms each")
    for line in shown(best):
        print(line)
    return max(best.values()) < DECISION_S


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=NUM_NODES)
    options = parser.parse_args()
    held = [decisions(options.nodes), layouts(options.nodes)]
    if not all(held):
        sys.exit(1)


if __name__ == "__main__":
    main()
