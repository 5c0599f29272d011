"""A simulated cluster in one thread: hosts, agents, workers, a network, a store, and one timeline.

Everything that happens is an action on the timeline, and all random numbers come from the seed. So
a seed always gives the same run. The decisions are those of the production code, which agent.py
calls. faults/kinds.py contains the faults, faults/injector.py causes them, and checks/checkers.py
checks the promises.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import ErrorInfo, Outcome, Phase, Plan, Slot, Worker
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.state import Decision
from tests.simulation.checks.checkers import Checks
from tests.simulation.faults.injector import FaultInjector
from tests.simulation.faults.kinds import HURT_S, InjectedFault, Settings
from tests.simulation.features.drains import Drains
from tests.simulation.features.notices import Notices
from tests.simulation.features.records import Records
from tests.simulation.features.roll_backs import SimulatedRollBacks
from tests.simulation.features.updates import Updates
from tests.simulation.show import settings_lines, show
from tests.simulation.world.agent import SimulatedAgent
from tests.simulation.world.disk import SimulatedDisk
from tests.simulation.world.generation_model import GenerationModel
from tests.simulation.world.machines import Machines
from tests.simulation.world.network import Network
from tests.simulation.world.numbers import Numbers
from tests.simulation.world.outages import SimulatedOutage
from tests.simulation.world.peers import PING_S
from tests.simulation.world.processes import Process, SimulatedCopy
from tests.simulation.world.state_lineage import StateLineage
from tests.simulation.world.store import SimulatedStore
from tests.simulation.world.timeline import Timeline

MAX_AT_ONCE = 100_000
EXPIRE_EVERY_S = 0.25
RESTART_S = 15.0
"""After this time, the scheduler restarts an agent that has ended while the job continues."""
STEPS_AFTER_HEAL = 10
SETTLE_S = 20.0
"""If a run has no fixed training length, the length is set this long after all faults were
repaired."""


class SimulatedHost:
    """A machine. It may freeze, or lose its agent and start another one. Its clock has its own
    origin and its own drift."""

    def __init__(self, cluster: Cluster, index: int, name: str, num_slots: int) -> None:
        self.cluster = cluster
        self.index = index
        self.name = name
        self.num_slots = num_slots
        self.rack = cluster.settings.racks[index] if cluster.settings.racks else ""
        cluster.checks.rack_checks.rack_of[name] = self.rack
        self.agent: SimulatedAgent | None = None
        self.frozen_until_s = -1.0
        self.thawed_s = 0.0
        self.num_ailments = 0  # while there is one, the machine fails its health checks
        self._origin_s = cluster.rng.uniform(-1e5, 1e6)
        self._rate = 1.0 + cluster.rng.uniform(-1e-4, 1e-4)

    @property
    def is_up(self) -> bool:
        return self.agent is not None and not self.agent.is_dead

    @property
    def is_frozen(self) -> bool:
        return self.cluster.timeline.now_s < self.frozen_until_s

    @property
    def clock_s(self) -> float:
        return self.to_clock(self.cluster.timeline.now_s)

    def to_clock(self, time_s: float) -> float:
        return self._origin_s + time_s * self._rate

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Do something after this delay. If the host is frozen at that time, it happens when the
        host continues, in the right order."""
        self._at(self.cluster.timeline.now_s + delay_s, action)

    def at_clock(self, clock_s: float, action: Callable[[], None]) -> None:
        """Do something when the clock of this host has passed that time, however it is rounded."""
        self._at((clock_s - self._origin_s) / self._rate + 1e-9, action)

    def _at(self, time_s: float, action: Callable[[], None]) -> None:
        timeline = self.cluster.timeline

        def act() -> None:
            if timeline.now_s < self.frozen_until_s:
                timeline.at(self.frozen_until_s, act)
            else:
                action()

        timeline.at(time_s, act)

    def freeze(self, duration_s: float) -> None:
        now_s = self.cluster.timeline.now_s
        self.frozen_until_s = self.thawed_s = max(self.frozen_until_s, now_s + duration_s)

        def thawed() -> None:
            if not self.is_frozen:
                self.cluster.poke()

        # A moment later, because the timers of the agent run before the next collective completes.
        self.cluster.timeline.at(self.frozen_until_s + 0.01, thawed)


class Cluster:
    """One simulated run.

    Attributes:
        processes: all processes that have ever been started.
        agents: the agent of each incarnation.
        length: number of committed steps after which the train function returns; None: not known
            yet.
        bug: (step, rank) at which the train function always raises.
        asked_to_drain: a node was asked to stop, which may end the job.
        is_cancelled: the scheduler has asked all nodes to stop, and restarts none.
        enters_once: a process raises an error if it calls the train function a second time.
        num_writers_to_stop: this many workers will be stopped when they write a checkpoint.
    """

    def __init__(self, seed: int, settings: Settings, faults: tuple[InjectedFault, ...]) -> None:
        self.seed = seed
        self.settings = settings
        self.rng = Random(f"{seed}/life")
        self.timeline = Timeline()
        self.network = Network(self.rng)
        self.lineage = StateLineage()
        self.trace: list[str] = []
        self.processes: dict[Worker, Process] = {}
        self.agents: dict[int, SimulatedAgent] = {}
        self.length = settings.length
        self.bug: tuple[int, int] | None = None
        self.asked_to_drain = False
        self.is_cancelled = False
        self.enters_once = False
        self.num_writers_to_stop = 0
        self.copied: set[SimulatedCopy] = set()  # all shards that memory checkpoints have had
        self.has_slow_ranks = False
        self.slow_slots: set[Slot] = set()
        self.bad_start_s = -1.0  # when a fault has last spoiled the start of a process
        self.excluded: frozenset[Slot] = frozenset()
        self.slowness = 1.0
        self.bad_starts: Counter[tuple[str, int]] = Counter()
        self._models: dict[int, GenerationModel] = {}
        self.disk = SimulatedDisk(self)
        self.records = Records(self)
        self.drains = Drains(self)
        self.notices = Notices(self)
        self.updates = Updates(self)
        self.roll_backs = SimulatedRollBacks(self)
        self.machines = Machines(self)
        self.outage = SimulatedOutage(self, faults)
        self.numbers = Numbers(self)
        self.checks = Checks(self)
        self.store = SimulatedStore(settings.ttl_s, self._on_change)
        self.hosts = [
            SimulatedHost(self, index, f"n{index}", slots)
            for index, slots in enumerate(settings.slots)
        ]
        self.fault_injector = FaultInjector(self, faults)
        self.is_healed = False

    # ------------------------------------------------------------ a run

    def run(self, bound_s: float) -> None:
        """Run until the end of the job.

        Args:
            bound_s: how long the job may take after all faults were repaired.

        Raises:
            CheckFailed: a promise was broken.
        """
        for line in settings_lines(self.settings):
            self.note("cluster", line)
        late_s = self.settings.late_boots_s
        boots_s = [self.rng.uniform(0.0, 3.0) for _ in self.hosts[len(late_s) :]]
        for host, at_s in zip(self.hosts, [*boots_s, *late_s], strict=True):
            self.timeline.at(at_s, partial(self.boot, host))
        self.timeline.after(EXPIRE_EVERY_S, self._expire)
        self.timeline.after(PING_S, self._ping)
        self.fault_injector.begin()
        self.timeline.at(HURT_S, self._heal)
        while not self.is_over():
            if not self.timeline.run_next():
                self.checks.too_late("the job has not ended, and no further action is planned")
            if self.timeline.num_at_once > MAX_AT_ONCE:
                self.checks.too_late("the time stands still, because actions cause each other")
            if self.timeline.now_s > HURT_S + bound_s:
                self.checks.too_late(f"not ended {bound_s:.0f} s after all faults were repaired")
        self.checks.at_end()

    def is_over(self) -> bool:
        if self.outcome is None:
            return False
        return all(not host.is_up or _has_ended(host.agent) for host in self.hosts)

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the job; None if it has not ended."""
        if self.store.closed is not None:
            return self.store.closed.outcome
        # A node that cannot reach the rendezvous stops when it is asked to, and records no outcome.
        if self.is_cancelled and not any(host.is_up for host in self.hosts):
            ends = {host.agent.outcome for host in self.hosts if host.agent is not None}
            return Outcome.NOT_SAVED if Outcome.NOT_SAVED in ends else Outcome.DRAINED
        return None

    def boot(self, host: SimulatedHost) -> None:
        if host.is_up or self.hosts[host.index] is not host or self.is_cancelled:
            return
        self.note(host.name, "boots")
        host.agent = SimulatedAgent(self, host)
        host.agent.boot()

    def on_ended_alone(self, host: SimulatedHost) -> None:
        self.timeline.after(RESTART_S, lambda: self.boot(host))

    def _heal(self) -> None:
        self.is_healed = True
        self.note("cluster", "heals")
        self.fault_injector.heal()
        self._end_stuck_scripts()
        self.poke()

    def _end_stuck_scripts(self) -> None:
        """End processes that hang before any of them has reached the train function.

        The job cannot distinguish them from a script that takes its time, so a real user would have
        to end them.
        """
        if not self.checks.plans:
            for _, process in self.living():
                if process.stage == "starting" and process.stuck:
                    process.exit_later(-15, 0.001)

    def _expire(self) -> None:
        if not self.network.store_down:
            self.store.expire(self.timeline.now_s)
        self.timeline.after(EXPIRE_EVERY_S, self._expire)

    def _ping(self) -> None:
        self._let_agents_ping(PING_S)
        self.timeline.after(PING_S, self._ping)

    def on_connections_closed(self) -> None:
        self.timeline.after(0.01, lambda: self._let_agents_ping(0.0))

    def _let_agents_ping(self, waited_s: float) -> None:
        for host in self.hosts:
            if host.agent is not None and host.agent.runs and not host.is_frozen:
                host.agent.peers.ping(waited_s)

    def poke(self) -> None:
        """Let everything continue that has waited for a connection, a host or the store."""
        for host in self.hosts:
            if host.agent is not None and host.agent.runs:
                for watch in host.agent.watches():
                    watch.behind()
        for generation in sorted(self._models):
            if self._models[generation].is_over():
                del self._models[generation]
        for model in list(self._models.values()):
            model.poke()

    # ------------------------------------------------------------ looking things up

    def host_of(self, name: str) -> SimulatedHost | None:
        return next((host for host in self.hosts if host.name == name), None)

    def leading(self) -> SimulatedAgent | None:
        """Return the agent that leads, according to the store."""
        host = self.host_of(self.store.leader.node) if self.store.leader is not None else None
        return host.agent if host is not None else None

    def living(self) -> list[tuple[Worker, Process]]:
        return [(w, p) for w, p in sorted(self.processes.items()) if p.stage != "gone"]

    def model(self, plan: Plan) -> GenerationModel:
        """Return the model of the generation of this plan."""
        if plan.generation not in self._models:
            self._models[plan.generation] = GenerationModel(self, plan)
        return self._models[plan.generation]

    # ------------------------------------------------------------ what happens

    def note(self, who: str, what: str) -> None:
        self.trace.append(f"{self.timeline.now_s:.3f} {who} {what}")

    def show(self, value: object) -> str:
        return show(value)

    def _on_change(self, change: ch.Change) -> None:
        if not isinstance(change, ch.Reported):
            self.note("store", show(change))
        for host in self.hosts:
            if host.agent is not None and host.agent.runs:
                for watch in host.agent.watches():
                    watch.behind()
        self.updates.on_change(change)
        self.checks.on_change(change)
        self.drains.on_change(change)
        self.notices.on_change(change)

    def starts(self, process: Process) -> None:
        """Decide how a new process starts."""
        rng, node = self.rng, process.worker.node
        delay_s = rng.choice([0.05, 0.5, 2.0]) + rng.uniform(0.0, 0.5)
        if self.bad_starts["stuckstart", self._index(node)] and rng.random() < 0.5:
            process.stuck = True
        elif self.bad_starts["badstart", self._index(node)] and rng.random() < 0.7:
            process.exit_later(rng.choice([1, -9]), delay_s)
        elif self.bad_starts["slowstart", self._index(node)]:
            process.start(rng.uniform(10.0, 60.0))
        else:
            process.start(delay_s)
            return
        self.bad_start_s = self.timeline.now_s

    def _index(self, node: str) -> int:
        host = self.host_of(node)
        return host.index if host is not None else -1

    def bug_at(self, process: Process, rank: int, world_size: int) -> ErrorInfo | None:
        if self.bug is None or process.step != self.bug[0] or rank != self.bug[1] % world_size:
            return None
        return ErrorInfo("builtins.ZeroDivisionError", "train.py:13 in main")

    def stepped(self, model: GenerationModel) -> None:
        """Note that all ranks have made a step together."""
        step = next(iter(model.ranks.values())).step
        if model.num_steps == 1:
            self.note("world", f"generation {model.generation} takes step {step}")
        settled = self.is_healed and self.timeline.now_s > HURT_S + SETTLE_S
        if self.length is None and settled:
            if self.settings.has_one_fault:  # a suspect is judged only after the step of its fault
                step = max(*self.lineage.steps, self.machines.telling_step())
            self.length = step + STEPS_AFTER_HEAL
            self.note("cluster", f"the training length is {self.length}")

    def decided(self, agent: SimulatedAgent, event: ev.Event, decision: Decision) -> None:
        if not decision.state.excluded <= self.excluded:
            self.excluded = self.excluded | decision.state.excluded
            self.checks.outcome_checks.count_nodes()
        self.outage.on_decision(decision)
        self.checks.machine_checks.on_decision(decision.state)
        if decision.state.outcome is Outcome.NODE_LOST:
            self.checks.outcome_checks.on_giving_up()
        if decision.reason == "noted" and not decision.effects:
            return
        effects = ", ".join(type(effect).__name__ for effect in decision.effects)
        phase = decision.state.phase.value
        self.note(
            f"leader {agent.name}", f"{show(event)} -> {phase}: {decision.reason} [{effects}]"
        )

    def in_phase(self, agent: SimulatedAgent, phase: Phase) -> None:
        self.fault_injector.trigger(phase.value)

    def on_failover(self, agent: SimulatedAgent) -> None:
        self.fault_injector.trigger("failover")

    def on_publishing(self, agent: SimulatedAgent) -> None:
        self.fault_injector.trigger("publishing")


def _has_ended(agent: SimulatedAgent | None) -> bool:
    return agent is not None and agent.has_ended
