"""Causes the faults of a simulated run: each one at its time, or when the phase that it waits for
begins.

A fault names its target by an index. If there is no such target when the fault is due, nothing
happens. Faults that last end at the latest when the cluster is healed, which means that everything
is repaired. Only a full disk and damaged checkpoints stay, because a job meets them at its end, or
whenever it reads them.
"""

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING

from resilient.core.protocol.model import Slot
from resilient.ext.machines.messages import HealthCheckFailed
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.ext.machines.node_policy import Unfit
from tests.simulation.faults.endless import FORMS, EndlessFault
from tests.simulation.faults.kinds import FOR_EVER_S, HURT_S, PHASES, InjectedFault
from tests.simulation.features import updates
from tests.simulation.features.roll_backs import RollBackCall
from tests.simulation.show import show
from tests.simulation.world.generation_model import error_of

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster, SimulatedHost
    from tests.simulation.world.processes import Process

RENAMED = "{}b{}"
"""The name of a node that returns as a new one."""


class FaultInjector:
    """The faults of one run."""

    def __init__(self, cluster: Cluster, faults: tuple[InjectedFault, ...]) -> None:
        self._cluster = cluster
        self._faults = faults
        self._armed: dict[str, list[InjectedFault]] = {phase: [] for phase in PHASES}
        self._num_names = 0
        # Functions that end the faults which still last.
        self._lasting: list[Callable[[], None]] = []

    def begin(self) -> None:
        for fault in self._faults:
            act = self._arm if fault.when else self._inject
            self._cluster.timeline.at(fault.at_s, lambda act=act, fault=fault: act(fault))  # type: ignore[misc]

    def _arm(self, fault: InjectedFault) -> None:
        self._armed[fault.when].append(fault)

    def trigger(self, phase: str) -> None:
        """Cause a fault that waits for this phase, now or in a moment."""
        waiting = self._armed.get(phase)
        if not waiting or self._cluster.is_healed:
            return
        fault = waiting.pop(0)
        delay_s = self._cluster.rng.choice([0.0, 0.001, 0.02, 0.3])
        self._cluster.timeline.after(delay_s, lambda: self._inject(fault))

    def _inject(self, fault: InjectedFault) -> None:
        cluster = self._cluster
        if cluster.is_healed or cluster.store.closed is not None:
            return
        cluster.note("fault", show(fault))
        cluster.checks.outcome_checks.on_fault()
        getattr(self, f"_{fault.kind}")(fault)
        cluster.poke()

    def heal(self) -> None:
        """End everything that lasts, and restart all nodes."""
        for end in self._lasting:
            end()
        self._lasting = []
        cluster = self._cluster
        cluster.bad_starts.clear()
        cluster.slow_slots.clear()
        cluster.num_writers_to_stop = cluster.disk.num_errors = 0
        for host in cluster.hosts:
            host.frozen_until_s = min(host.frozen_until_s, cluster.timeline.now_s)
            host.thawed_s = min(host.thawed_s, cluster.timeline.now_s)
            cluster.timeline.after(cluster.rng.uniform(0.0, 5.0), lambda h=host: cluster.boot(h))  # type: ignore[misc]

    # ------------------------------------------------------------ helpers

    def _host(self, fault: InjectedFault) -> SimulatedHost | None:
        hosts = self._cluster.hosts
        host = hosts[fault.node % len(hosts)]
        return host if host.is_up else None

    def _process(self, fault: InjectedFault) -> Process | None:
        """Return the process in the slot that the fault names. If the slot has a rank, this is the
        rank."""
        host = self._host(fault)
        if host is None or host.agent is None:
            return None
        running = [p for _, p in sorted(host.agent.processes.items()) if p.stage != "gone"]
        in_slot = [p for p in running if p.slot and p.slot.local_rank == fault.slot]
        inside = [p for p in in_slot if p.inside]
        found = inside or in_slot or running
        return found[fault.arg % len(found)] if found else None

    def _lasts(self, fault: InjectedFault, end: Callable[[], None]) -> None:
        """End a fault after its duration, or when the cluster is healed."""
        cluster, ended = self._cluster, [False]

        def once() -> None:
            if not ended[0]:
                ended[0] = True
                end()
                if not cluster.is_healed:
                    cluster.poke()

        self._lasting.append(once)
        cluster.timeline.after(fault.duration_s, once)

    def _come_back(self, host: SimulatedHost, after_s: float) -> None:
        cluster = self._cluster
        if after_s > 0 and cluster.timeline.now_s + after_s < HURT_S:
            cluster.timeline.after(after_s, lambda: cluster.boot(host))

    def _down(self, host: SimulatedHost, *, silent: bool) -> None:
        if host.agent is not None:
            host.agent.die(silent=silent)

    # ------------------------------------------------------------ workers

    def _crash(self, fault: InjectedFault) -> None:
        process = self._process(fault)
        if process is not None and not process.unkillable:
            process.exit_later(fault.arg, 0.0)

    def _spike(self, fault: InjectedFault) -> None:
        """Let one rank ask for a roll-back in the next step."""
        steps = [process.step for _, process in self._cluster.living() if process.inside]
        call = RollBackCall(max(steps, default=0) + 1, fault.node, fault.arg, fault.duration_s > 0)
        self._cluster.roll_backs.calls.append(call)

    def _wipe(self, fault: InjectedFault) -> None:
        """Kill all processes that have a copy of the state. The agents survive."""
        for _, process in self._cluster.living():
            if process.generation >= 0 and not process.unkillable:
                process.exit_later(-9, self._cluster.rng.uniform(0.0, 0.02))

    def _hang(self, fault: InjectedFault) -> None:
        process = self._process(fault)
        if process is not None:
            process.stuck = True

    def _stop(self, fault: InjectedFault) -> None:
        process = self._process(fault)
        if process is not None:
            process.stuck = process.stopped = True

    def _unkillable(self, fault: InjectedFault) -> None:
        process = self._process(fault)
        if process is not None and not process.doomed:
            process.unkillable = process.stuck = True

    def _raise(self, fault: InjectedFault) -> None:
        process = self._process(fault)
        if process is not None:
            process.error = error_of(f"{100 + fault.arg}")

    def _bug(self, fault: InjectedFault) -> None:
        newest = max((p.step for _, p in self._cluster.living()), default=0)
        self._cluster.bug = (newest + 1, fault.arg)

    def _collective(self, fault: InjectedFault) -> None:
        process = self._process(fault)
        if process is not None and process.model is not None and process.inside:
            process.model.glitch(process)

    def _slow(self, fault: InjectedFault) -> None:
        self._cluster.slowness *= 3.0

        def end() -> None:
            self._cluster.slowness /= 3.0

        self._lasts(fault, end)

    def _lag(self, fault: InjectedFault) -> None:
        """Make one process slow, or every process in its slot."""
        cluster, process = self._cluster, self._process(fault)
        if process is None or process.slot is None:
            return
        process.lags = cluster.has_slow_ranks = True
        if fault.arg % 2:
            cluster.slow_slots.add(process.slot)
        for host in cluster.hosts:
            if host.agent is not None:
                host.later(0.0, host.agent.measure_work)

    def _once(self, fault: InjectedFault) -> None:
        self._cluster.enters_once = True

    def _writer(self, fault: InjectedFault) -> None:
        self._cluster.num_writers_to_stop += 1

    # ------------------------------------------------------------ broken machines

    def _training_node(self, fault: InjectedFault) -> str:
        """Return the node of a fault: the leader if the argument is odd, or else one with ranks."""
        cluster, published = self._cluster, self._cluster.store.published
        nodes = sorted(published.plan.nodes) if published else [cluster.hosts[0].name]
        leader = cluster.leading()
        is_leader = fault.arg % 2 and leader is not None and leader.name in nodes
        name = leader.name if leader and is_leader else nodes[fault.node % len(nodes)]
        cluster.checks.machine_checks.bad_nodes.add(name)
        return name

    def _stays(self, fault: InjectedFault, end: Callable[[], None]) -> None:
        """End a fault like `_lasts`, unless the machine is never repaired."""
        if fault.duration_s < FOR_EVER_S:
            self._lasts(fault, end)

    def _mount(self, fault: InjectedFault) -> None:
        broken, key = self._cluster.machines.broken, (fault.kind, self._training_node(fault))
        broken[key] += 1
        self._stays(fault, lambda: broken.subtract([key]))

    _device = _erratic = _flaky = _mount

    def _storage(self, fault: InjectedFault) -> None:
        self._cluster.outage.begin(fault)

    _server = _stale = _service = _handles = _storage

    def _link(self, fault: InjectedFault) -> None:
        self._cut_link(fault, self._training_node(fault))

    def _standby(self, fault: InjectedFault) -> None:
        """Break the link of a node without ranks."""
        cluster, published = self._cluster, self._cluster.store.published
        names = {host.name for host in cluster.hosts} - (
            published.plan.nodes if published else set()
        )
        if names:
            cluster.checks.machine_checks.bad_nodes.add(min(names))
            self._cut_link(fault, min(names))

    def _cut_link(self, fault: InjectedFault, name: str) -> None:
        network = self._cluster.network
        network.links_down[name] += 1
        network.num_cuts += 1

        def repair() -> None:
            network.links_down[name] -= 1
            self._cluster.checks.machine_checks.bad_nodes.discard(name)
            self._cluster.checks.machine_checks.repaired_nodes.add(name)

        self._stays(fault, repair)

    def _network(self, fault: InjectedFault) -> None:
        network = self._cluster.network
        network.training_down += 1
        network.num_cuts += 1

        def end() -> None:
            network.training_down -= 1

        self._lasts(fault, end)

    def _crashbug(self, fault: InjectedFault) -> None:
        newest = max((p.step for _, p in self._cluster.living()), default=0)
        self._cluster.machines.bugs[fault.kind] = (newest + 1, fault.arg % 2)

    _leak = _deadlock = _race = _crashbug

    def _endless(self, fault: InjectedFault) -> None:
        step = max(self._cluster.lineage.steps) + 1
        self._cluster.machines.endless = EndlessFault(FORMS[fault.arg], step, fault.slot)

    def _wear(self, fault: InjectedFault) -> None:
        training = [its for _, its in self._cluster.living() if its.stage == "training"]
        for index, process in enumerate(training):  # all of them, or one
            process.is_worn |= fault.arg % 2 == 0 or index == fault.arg % len(training)

    # ------------------------------------------------------------ the disk

    def _full(self, fault: InjectedFault) -> None:
        self._cluster.disk.fill(fault.duration_s)

    def _damage(self, fault: InjectedFault) -> None:
        self._cluster.disk.damage(fault.arg)

    def _ioerror(self, fault: InjectedFault) -> None:
        self._cluster.disk.num_errors += fault.arg

    # ------------------------------------------------------------ nodes

    def _power(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is not None:
            self._down(host, silent=True)
            self._come_back(host, fault.duration_s)

    def _panic(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is not None:
            self._down(host, silent=False)
            self._come_back(host, fault.duration_s)

    def _rename(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is None:
            return
        self._down(host, silent=True)
        self._num_names += 1
        name = RENAMED.format(f"n{host.index}", self._num_names)
        cluster = self._cluster
        new = type(host)(cluster, host.index, name, host.num_slots)
        cluster.hosts[host.index] = new
        self._come_back(new, fault.duration_s)

    def _flap(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is None:
            return
        for round_number in range(4):

            def once() -> None:
                if host.is_up and not self._cluster.is_healed:
                    self._down(host, silent=False)
                    self._come_back(host, fault.duration_s)

            self._cluster.timeline.after(round_number * 3 * fault.duration_s, once)

    def _leave(self, fault: InjectedFault) -> None:
        """Let a node leave in an orderly way: its workers end first, and then its lease."""
        host = self._host(fault)
        if host is None or host.agent is None or host.is_frozen:
            return
        host.agent.leave_job()
        self._come_back(host, fault.duration_s)

    def _pause(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is not None:
            host.freeze(min(fault.duration_s, HURT_S - self._cluster.timeline.now_s))

    def _leader(self, fault: InjectedFault) -> None:
        """End the leader, whichever node it is on. If the fault has no duration, freeze it for
        longer than its lease."""
        agent = self._cluster.leading()
        if agent is None or not agent.host.is_up:
            return
        if fault.duration_s:
            self._down(agent.host, silent=fault.arg % 2 == 0)
            self._come_back(agent.host, fault.duration_s)
        else:
            agent.host.freeze(min(14.0, HURT_S - self._cluster.timeline.now_s))

    def _burst(self, fault: InjectedFault) -> None:
        """End several nodes at the same time. At least one node stays."""
        hosts = [h for h in self._cluster.hosts if fault.arg >> h.index & 1 and h.is_up]
        for host in hosts[: len(self._cluster.hosts) - 1]:
            self._down(host, silent=fault.slot % 2 == 0)
            self._come_back(host, fault.duration_s)

    def _health(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is not None and host.agent is not None and not host.is_frozen:
            slot = Slot(host.name, fault.slot % host.num_slots)
            host.agent.see(HealthCheckFailed(slot, "bad memory"))

    def _ask(self, host: SimulatedHost, event: nm.NodeEvent, after_s: float) -> None:
        """Ask the agent that runs on this host now to stop."""
        cluster, agent = self._cluster, host.agent

        def ask() -> None:
            if agent is not None and agent.runs:
                cluster.asked_to_drain = True
                agent.note(show(event))
                cluster.checks.node_checks.on_asked(agent, event)
                agent.feed(event)

        host.later(after_s, ask)

    def _drain(self, fault: InjectedFault) -> None:
        """Cancel the job as a scheduler does, with a signal to each agent. They come one after the
        other."""
        self._cluster.is_cancelled = True
        spread_s = (0.1, 0.5, 5.0)[fault.arg % 3]
        for host in self._cluster.hosts:
            self._ask(host, nm.Signalled(15), self._cluster.rng.uniform(0.0, spread_s))

    def _release(self, fault: InjectedFault) -> None:
        """Run `resilient drain` on the node that the argument names."""
        host = self._host(dataclasses.replace(fault, node=fault.arg))
        if host is not None and host.agent is not None and not host.is_frozen:
            self._cluster.drains.ask(host.agent, self._names(fault)[0], fault.duration_s)

    def _update(self, fault: InjectedFault) -> None:
        """Run `resilient update`. A duration stands for --at-next-fault."""
        host, kind = self._host(fault), updates.KINDS[fault.arg % len(updates.KINDS)]
        if host is not None and host.agent is not None and not host.is_frozen:
            self._cluster.updates.ask(host.agent, kind, at_next_fault=fault.duration_s > 0)

    def _signal(self, fault: InjectedFault) -> None:
        """Send a signal to one agent: once, with an echo, or a second time on purpose. A duration
        stands for Ctrl-C."""
        host = self._host(fault)
        if host is not None:
            for after_s in [(0.0,), (0.0, 0.1), (0.0, 1.0)][fault.arg % 3]:
                self._ask(host, nm.Signalled(2 if fault.duration_s else 15), after_s)

    def _notice(self, fault: InjectedFault) -> None:
        """Preempt up to `arg` neighbouring nodes, which lose their power after `duration_s`. At
        least one node gets no notice."""
        cluster, hosts = self._cluster, self._cluster.hosts
        cluster.notices.has_come = True
        stops = [host.agent.state.stop for host in hosts if host.agent is not None and host.is_up]
        num_staying = sum(not (stop.asked or stop.notice) for stop in stops)
        for offset in range(min(fault.arg, num_staying - 1)):
            host = hosts[(fault.node + offset) % len(hosts)]
            if host.agent is None or host.agent.state.stop.asked or host.agent.state.stop.notice:
                continue
            after_s = cluster.rng.choice([0.0, 0.0, 0.2, 2.0])
            self._ask(host, nm.Preempted(fault.duration_s), after_s)

            def cut(host: SimulatedHost = host, agent: object = host.agent) -> None:
                if host.is_up and host.agent is agent:
                    self._down(host, silent=True)
                    cluster.on_ended_alone(host)

            cluster.timeline.after(after_s + fault.duration_s, cut)

    def _unfit(self, fault: InjectedFault) -> None:
        """Let a whole node fail its health checks for a while."""
        host = self._cluster.hosts[fault.node % len(self._cluster.hosts)]
        host.num_ailments += 1
        if host.agent is not None and host.agent.watch is not None:
            self._ask(host, Unfit("it is too hot"), 0.0)

        def end() -> None:
            host.num_ailments -= 1

        self._lasts(fault, end)

    def _zygote(self, fault: InjectedFault) -> None:
        host = self._host(fault)
        if host is not None and host.agent is not None and not host.is_frozen:
            host.agent.feed(nm.Broke("the zygote has ended"))

    # ------------------------------------------------------------ the network and the store

    def _outage(self, fault: InjectedFault) -> None:
        cluster = self._cluster
        cluster.network.store_down += 1

        def end() -> None:
            cluster.network.store_down -= 1
            cluster.store.rearm(cluster.timeline.now_s)

        self._lasts(fault, end)

    def _compact(self, fault: InjectedFault) -> None:
        """Cut a node off for a while. When it returns, the changes that it has missed no longer
        exist."""
        host = self._host(fault)
        if host is not None and host.agent is not None:
            for watch in host.agent.watches():
                watch.compacted = True
            self._cut_off(fault, [host.name], requests=False)

    def _requests(self, fault: InjectedFault) -> None:
        self._cut_off(fault, self._names(fault), answers=False)

    def _answers(self, fault: InjectedFault) -> None:
        self._cut_off(fault, self._names(fault), requests=False)

    def _cutoff(self, fault: InjectedFault) -> None:
        names = self._names(fault)
        self._cut_off(fault, names)
        if fault.arg % 2:
            self._cut_apart(fault, names)

    def _split(self, fault: InjectedFault) -> None:
        """Cut a group of nodes off. Inside the group, all connections work."""
        names = [h.name for h in self._cluster.hosts if fault.arg >> h.index & 1]
        self._cut_off(fault, names)
        self._cut_apart(fault, names)

    def _orphans(self, fault: InjectedFault) -> None:
        """Cut all nodes of the current generation off from the store. The other nodes still reach
        it."""
        published = self._cluster.store.published
        if published is not None:
            names = {member.slot.node for member in published.plan.members}
            self._cut_off(fault, sorted(names))

    def _datacut(self, fault: InjectedFault) -> None:
        hosts = self._cluster.hosts
        a, b = hosts[fault.node % len(hosts)].name, hosts[fault.arg % len(hosts)].name
        network = self._cluster.network
        if a != b:
            network.cut_pair(a, b, 1)
            self._lasts(fault, lambda: network.cut_pair(a, b, -1))

    def _isolate(self, fault: InjectedFault) -> None:
        """Cut the leader off from all other nodes, but not from the store."""
        agent = self._cluster.leading()
        if agent is not None:
            self._cut_apart(fault, [agent.name])

    def _delay(self, fault: InjectedFault) -> None:
        network = self._cluster.network
        for name in self._names(fault):
            network.slow[name] += 1
            self._lasts(fault, lambda name=name: network.slow.subtract([name]))  # type: ignore[misc]

    def _names(self, fault: InjectedFault) -> list[str]:
        return [self._cluster.hosts[fault.node % len(self._cluster.hosts)].name]

    def _cut_off(
        self, fault: InjectedFault, names: list[str], *, requests: bool = True, answers: bool = True
    ) -> None:
        """Cut these nodes off from the store, in one direction or in both."""
        network = self._cluster.network
        cut = ([network.requests_lost] if requests else []) + (
            [network.answers_lost] if answers else []
        )
        for counter in cut:
            counter.update(names)

        def end() -> None:
            for counter in cut:
                counter.subtract(names)

        self._lasts(fault, end)

    def _cut_apart(self, fault: InjectedFault, names: list[str]) -> None:
        """Cut the connections between these nodes and all other nodes."""
        network = self._cluster.network
        others = [h.name for h in self._cluster.hosts if h.name not in names]
        pairs = [(a, b) for a in names for b in others]
        for a, b in pairs:
            network.cut_pair(a, b, 1)

        def end() -> None:
            for a, b in pairs:
                network.cut_pair(a, b, -1)

        self._lasts(fault, end)

    # ------------------------------------------------------------ NaN

    def _slot(self, fault: InjectedFault) -> Slot:
        host = self._cluster.hosts[fault.node % len(self._cluster.hosts)]
        return Slot(host.name, fault.slot % host.num_slots)

    def _nan(self, fault: InjectedFault) -> None:
        self._cluster.numbers.once.add(self._slot(fault))

    def _nandevice(self, fault: InjectedFault) -> None:
        devices, slot = self._cluster.numbers.devices, self._slot(fault)
        devices[slot] += 1
        if fault.duration_s < FOR_EVER_S:
            self._lasts(fault, lambda: devices.subtract([slot]))

    def _nandata(self, fault: InjectedFault) -> None:
        self._cluster.numbers.batches.setdefault(max(self._cluster.lineage.steps) + 1, fault.arg)

    # ------------------------------------------------------------ starts

    def _badstart(self, fault: InjectedFault) -> None:
        self._starts(fault)

    def _slowstart(self, fault: InjectedFault) -> None:
        self._starts(fault)

    def _stuckstart(self, fault: InjectedFault) -> None:
        self._starts(fault)

    def _starts(self, fault: InjectedFault) -> None:
        """Let new processes start badly, on half of the nodes."""
        cluster = self._cluster
        keys = [(fault.kind, h.index) for h in cluster.hosts if (h.index + fault.node) % 2]
        cluster.bad_starts.update(keys)

        def end() -> None:
            if not cluster.is_healed:
                cluster.bad_starts.subtract(keys)

        self._lasts(fault, end)
