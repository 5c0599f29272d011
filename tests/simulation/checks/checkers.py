"""The promises that every simulated job must keep. The cluster calls these checks when something
relevant happens.

The checks use what is true in the simulation: which copies processes really have, and when leases
have really ended. They do not use what an agent or the coordinator believes, unless a check says
so. A broken promise raises `CheckFailed`, which names the check.
"""

from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING, NoReturn

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    ErrorInfo,
    FaultKind,
    Phase,
    Plan,
    ResumeKind,
    Slot,
    Status,
    WaitKind,
    Worker,
)
from resilient.core.protocol.resume_point import alone, choose_copies
from resilient.ext.machines.messages import WorkerSlow
from resilient_run.core.decisions.cluster import leader, node
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.decisions.job.orders import TOO_LATE
from resilient_run.core.decisions.records import NodeRecords
from resilient_run.core.decisions.state import Decision, JobState
from tests.simulation.checks.anomaly_checks import AnomalyChecks
from tests.simulation.checks.disk_checks import DiskChecks
from tests.simulation.checks.machine_checks import MachineChecks
from tests.simulation.checks.node_checks import NodeChecks
from tests.simulation.checks.outcome_checks import OutcomeChecks
from tests.simulation.checks.pause_checks import PauseChecks
from tests.simulation.checks.rack_checks import RackChecks
from tests.simulation.world.state_lineage import ROOT

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel
    from tests.simulation.world.processes import Process, SimulatedCopy

SETTLED_S = 20.0
"""How long a node must have been in the job before no plan may ignore its copies, even if the
leader says that it has not heard of them."""

THAWING_S = 1.0


class CheckFailed(Exception):
    """A promise was broken.

    Attributes:
        checker: the name of the check.
    """

    def __init__(self, checker: str, text: str, time_s: float) -> None:
        super().__init__(f"{checker}: {text} (at {time_s:.3f} s)")
        self.checker = checker
        self.text = text
        self.time_s = time_s


class Checks:
    """The checks of one simulated job.

    Attributes:
        plans: the published plans, by generation.
        bases: for each generation, the state from which it began.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.plans: dict[int, Plan] = {}
        self.bases: dict[int, int] = {}
        self.outcome_checks = OutcomeChecks(cluster, self)
        self.node_checks = NodeChecks(cluster, self)
        self.disk_checks = DiskChecks(cluster, self)
        self.pause_checks = PauseChecks(self)
        self.rack_checks = RackChecks(self)
        self.machine_checks = MachineChecks(cluster, self)
        self.anomaly_checks = AnomalyChecks(cluster, self)
        self._excluded: frozenset[Slot] = frozenset()
        self._records = NodeRecords()  # those of the last plan
        self.expelled: set[tuple[str, int]] = set()  # the name and the incarnation of each node
        self._workers: set[Worker] = set()
        self._arrived_s: dict[str, float] = {}
        self._states: dict[int, JobState] = {}  # the newest one of each term
        # By term and generation: the copies of which the leader had heard when it made the plan.
        self._heard: dict[tuple[int, int], dict[Worker, list[SimulatedCopy]]] = {}
        self._killed_unheard: set[Worker] = set()  # ranks that had not reported by their limit
        # Since the last step: the donors and the faults of each generation that has not got its
        # state, and the nodes with late readers.
        self._hand_overs: dict[int, tuple[set[str], set[FaultKind]]] = {}
        self._late_readers: set[str] = set()
        self.is_ending = False
        self.disk_at_end: int | None = None

    def fail(self, checker: str, text: str) -> NoReturn:
        raise CheckFailed(checker, text, self.cluster.timeline.now_s)

    def ensure(self, holds: bool, checker: str, text: str) -> None:
        if not holds:
            self.fail(checker, text)

    # ------------------------------------------------------------ the stream

    def on_change(self, change: ch.Change) -> None:
        self.outcome_checks.on_change(change)
        self.disk_checks.on_change(change)
        match change:
            case ch.NodeArrived():
                self._arrived_s[change.node] = self.cluster.timeline.now_s
            case ch.NodeGone():
                self._arrived_s.pop(change.node, None)
                self.node_checks.on_gone(change)
            case ch.Published():
                self._on_plan(change)
            case ch.Closed():
                self.outcome_checks.on_closed(change)

    def _on_plan(self, record: ch.Published) -> None:
        plan = record.plan
        generation = plan.generation
        last = max(self.plans, default=-1)
        self.ensure(generation not in self.plans, "one plan a generation", f"{generation} again")
        self.ensure(generation > last, "one plan a generation", f"{generation} after {last}")
        # An excluded node may return, because its fault may have been repaired. It gets back only
        # the slots that it had lost with this exclusion.
        if record.archive is not None:
            old, new = self._records, record.archive.records
            returned = old.without_exclusion(old.exclusions.keys() - new.exclusions.keys())
            self._excluded -= old.excluded_slots - returned.excluded_slots - new.excluded_slots
            self._records = new
        self._check_members(plan)
        if record.archive is not None:
            self._excluded = self._excluded | record.archive.records.excluded_slots
        before = self.cluster.roll_backs.checks.on_plan(plan, self.bases.get(last))
        base = self._check_resume_point(plan, before)
        self.anomaly_checks.on_plan(plan, base)
        self.pause_checks.on_plan(plan)
        self.cluster.updates.check_plan(plan, base)
        self.plans[generation] = plan
        self.bases[generation] = base

    def _check_members(self, plan: Plan) -> None:
        config, name = self.cluster.settings.config, f"plan {plan.generation}"
        workers = [member.worker for member in plan.members]
        slots = [member.slot for member in plan.members]
        nodes = {slot.node for slot in slots}
        ranks = [member.rank for member in plan.members]
        self.ensure(ranks == list(range(len(ranks))), "ranks", f"{name}: {ranks}")
        distinct = len(set(workers)) == len(set(slots)) == len(workers)
        self.ensure(distinct, "ranks", f"{name}: a worker or a slot twice")
        least = self.cluster.settings.min_world_size
        if plan.mesh is not None and config.min_world_size is None:
            # The first mesh may leave slots idle, and so may a mesh on fewer nodes.
            first = self.plans[min(self.plans)] if self.plans else plan
            least = min(least, first.world_size)
            least -= len(plan.idle) if config.min_nodes < config.max_nodes else 0
        self.ensure(len(workers) >= least, "world size", f"{name}: {len(workers)} ranks")
        with_idle = nodes | {slot.node for slot in plan.idle}  # a mesh may not need every node
        self.ensure(
            config.min_nodes <= len(with_idle) and len(nodes) <= config.max_nodes,
            "number of nodes",
            f"{name}: {len(nodes)} nodes",
        )
        barred = sorted(set(slots) & self._excluded)
        self.ensure(not barred, "excluded slots", f"{name}: {barred}")
        for worker, slot in zip(workers, slots, strict=True):
            process = self.cluster.processes.get(worker)
            if process is None:
                self.fail("members", f"{name}: {worker} was never started")
            self.ensure(worker.node == slot.node, "members", f"{name}: {worker} in {slot}")
            self.ensure(
                slot.local_rank < process.agent.host.num_slots, "members", f"{name}: {slot}"
            )
            early = process.inside and process.agent.runs
            self.ensure(
                not early,
                "verdict",
                f"{name}: {worker} is still in generation {process.generation}",
            )

    def _check_resume_point(self, plan: Plan, base: int | None) -> int:
        """Check that a plan resumes from the newest step that can be recovered, and return the
        state that its ranks must restore."""
        steps, resume_point, name = (
            self.cluster.lineage.steps,
            plan.resume_point,
            f"plan {plan.generation}",
        )
        # `surest` is the newest step that living members have. `newest` also counts dead members
        # and the disk.
        surest = newest = -1
        for member in plan.members:
            process = self.cluster.processes[member.worker]
            held = [steps[content] for content in self.valid_copies(process, base)]
            held += [s for s in [process.reported_persisted] if s and self.must_use_disk(s)]
            newest = max([newest, *held, self.cluster.disk.newest() or -1])
            if process.stage != "gone":
                surest = max([surest, *held])
        self.ensure(
            resume_point.step >= surest,
            "resume_point",
            f"{name} resumes from {resume_point.step}, but a rank has {surest}",
        )
        newest = max(newest, self._check_memory(plan, base))
        if resume_point.kind is ResumeKind.INITIAL:
            self.ensure(resume_point.step == 0, "resume_point", f"{name} must begin at step 0")
            return ROOT
        self.ensure(
            resume_point.step <= newest,
            "resume_point",
            f"{name} resumes from {resume_point.step}, but {newest} is the newest",
        )
        if resume_point.kind is ResumeKind.DURABLE:
            return self.cluster.disk.content(resume_point.step)
        if self.cluster.settings.num_sections:
            self._check_sections(plan)
        if plan.mesh is not None:
            content = self.assemble(plan, self._readers(plan)).content
            text = f"{name} resumes from a state that the job has given up"
            self.ensure(self._is_continued(content, base), "shards", text)
            return content
        given = set()
        for rank in resume_point.source_ranks:
            process = self.givers(plan, rank)[0]
            readable = self._whole(process.copies() + process.agent.memory, base)
            valid = [c for c in readable if steps[c] == resume_point.step]
            self.ensure(
                bool(valid),
                "source_ranks",
                f"{name}: rank {rank} ({process.worker}) has no copy of step {resume_point.step}",
            )
            given.update(valid)
        self.ensure(
            len(given) == 1,
            "source_ranks",
            f"{name}: ranks have different states of step {resume_point.step}",
        )
        return given.pop()

    def givers(self, plan: Plan, rank: int) -> list[Process]:
        """Return the processes whose state a source rank has: its donors, or else its own."""
        donors = [worker for worker, taker in plan.donors if taker == rank]
        return [self.cluster.processes[worker] for worker in donors or [plan.members[rank].worker]]

    def _readers(self, plan: Plan) -> list[Process]:
        """Return the ranks and the donors of the plan."""
        workers = [*(member.worker for member in plan.members), *dict(plan.donors)]
        return [self.cluster.processes[worker] for worker in workers]

    def assemble(self, plan: Plan, processes: list[Process]) -> SimulatedCopy:
        """Check that the copies which these processes would read make one state, and return one.

        They choose as real ranks do, and know only the labels.
        """
        point, readable = plan.resume_point, []
        for process in processes:
            found = process.readable().items()
            readable.append({label: its for label, its in found if point.is_in(label)})
        choice = choose_copies(alone(rank, tuple(its)) for rank, its in enumerate(readable))
        checker, name = "shards" if plan.mesh else "source_ranks", f"plan {plan.generation}"
        if choice is None:
            self.fail(checker, f"{name}: its sources lack a part of {point.version}")
        shards = range(choice.num_shards)
        givers = (pair for shard in shards for pair in choice.givers(shard).items())
        copies = [readable[rank][label] for rank, label in givers]
        is_one_state = len({(its.content, its.sections) for its in copies}) == 1
        text = f"{name}: the copies of {point.version} make no state"
        self.ensure(is_one_state and bool(self._whole(copies, None)), checker, text)
        return copies[0]

    def _check_sections(self, plan: Plan) -> None:
        """Check that a plan keeps the sections which its ranks have ended, and brings none back
        that an earlier plan has given up."""
        point, readers = plan.resume_point, self._readers(plan)
        of_ranks = [giver for rank in point.source_ranks for giver in self.givers(plan, rank)]
        sources = readers if plan.mesh else of_ranks
        given, name = self.assemble(plan, sources), f"plan {plan.generation}"
        self.ensure(not self._has_dropped_section(given), "sections", f"{name} brings one back")
        live = [its for p in readers if p.stage != "gone" for its in p.copies()]
        last = given.content, plan.generation - 1
        live = [its for its in live if (its.content, its.generation) == last]
        if self.continued(live, None):
            most = max(len(its.sections) for its in live)
            self.ensure(len(given.sections) >= most, "sections", f"{name} loses a section")

    def _check_memory(self, plan: Plan, base: int | None) -> int:
        """Check that a plan uses the newest step that its workers and their nodes have together.

        Returns:
            The newest such step, including copies of which the leader cannot know; or -1.
        """
        processes = self._readers(plan)
        known = [copy for p in processes for copy in p.agent.reported_memory]
        known += [copy for p in processes if p.stage != "gone" for copy in self.trusted(p)]
        step = self.newest(known, base)
        self.ensure(
            step <= plan.resume_point.step,
            "memory checkpoints",
            f"plan {plan.generation} resumes from {plan.resume_point.step}, but its nodes have "
            f"reported step {step}",
        )
        self._check_others(plan, base, known)
        whole = self._whole([c for p in processes for c in p.copies() + p.agent.memory], base)
        return max((self.cluster.lineage.steps[content] for content in whole), default=-1)

    def _check_others(self, plan: Plan, base: int | None, known: list[SimulatedCopy]) -> None:
        """Check that the plan does not ignore a worker that has or can read a newer copy. `known`
        has the copies on the nodes of the plan."""
        members = {member.worker for member in plan.members}
        heard = self._heard.get((self.cluster.store.term, plan.generation), {})
        for worker, process in self.cluster.living():
            if worker in members or not self._can_give(process):
                continue
            if worker in self.outcome_checks.to_be_killed:  # `on_kill` has judged this order
                continue
            is_settled = self._is_settled(process)
            known = known + (self._offer(process) if is_settled else heard.get(worker, []))
            step = self.newest(known, base)
            self.ensure(
                step <= plan.resume_point.step,
                "no step is lost",
                f"plan {plan.generation} resumes from {plan.resume_point.step}, but {worker} "
                f"completes step {step}",
            )

    def _offer(self, process: Process) -> list[SimulatedCopy]:
        return self.trusted(process) + process.agent.reported_memory

    def _can_give(self, process: Process) -> bool:
        """Return whether this process could send its state, as far as a job can find out."""
        agent = process.agent
        if process.stage not in ("ready", "finished") or process.doomed or process.stuck:
            return False
        if not agent.runs or agent.host.is_frozen or not self._has_lease(agent):
            return False
        return agent.name not in self.machine_checks.cut_nodes and not self._has_failed(agent.name)

    def _has_lease(self, agent: SimulatedAgent) -> bool:
        """Return False as soon as the node or the store takes the lease for ended."""
        is_stored = self.cluster.store.is_alive(agent.name, agent.incarnation)
        return is_stored and not agent.state.lease.is_lost

    def _has_failed(self, name: str) -> bool:
        """Return whether the ranks have waited in vain for the state of this node."""
        ends = [kinds for donors, kinds in self._hand_overs.values() if name in donors]
        return sum(map(_have_waited, ends)) >= 2 or name in self._late_readers

    def _note_hand_over(self, before: JobState, decision: Decision) -> None:
        plan = before.plan
        if plan is None or not plan.donors or before.generation.is_restored:
            return
        if before.phase in (Phase.RESTORING, Phase.STOPPING):
            kinds = {fault.kind for fault in (*before.recovery.faults, *decision.faults)}
            self._hand_overs[plan.generation] = {worker.node for worker, _ in plan.donors}, kinds

    def _is_settled(self, process: Process) -> bool:
        """Return whether the leader has had plenty of time to hear of this process."""
        name = process.worker.node
        since_s = max(self._arrived_s.get(name, inf), process.progress_s)
        is_old = self.cluster.timeline.now_s >= since_s + SETTLED_S
        return is_old and self.cluster.network.is_quiet(name)

    def _note_heard(self, term: int, before: JobState, plan: Plan) -> None:
        """Note the copies of the waiting workers whose reports have reached this leader."""
        heard = self._heard[term, plan.generation] = {}
        steps = self.cluster.lineage.steps
        for worker, known in before.workers.items():
            is_waiting = known.status in (Status.READY, Status.FINISHED) and not known.killed
            if is_waiting and worker.node not in before.records.released:
                labels = *known.state_copies, *before.in_memory.get(worker.node, ())
                each = (label.of_shard(shard) for label in labels for shard in label.shards)
                told = {replace(label, source="live") for label in each}
                offer = self._offer(self.cluster.processes[worker])
                heard[worker] = [copy for copy in offer if copy.report(steps, "live") in told]

    def _note_decision(self, term: int, decision: Decision) -> None:
        before, self._states[term] = self._states.get(term), decision.state
        if decision.state.outcome is not None and (before is None or before.outcome is None):
            self.outcome_checks.on_outcome(term)
        if before is not None:
            self._note_hand_over(before, decision)
        for effect in decision.effects if before else ():
            assert before is not None
            if isinstance(effect, ev.PublishPlan):
                self._note_heard(term, before, effect.plan)
                self.rack_checks.on_plan(before, decision.state, effect.plan)
            elif isinstance(effect, ev.KillWorker):
                known = before.worker(effect.worker)
                if known is not None and known.status in INSIDE:
                    self._killed_unheard.add(effect.worker)
                elif before.waits_for(WaitKind.READERS) and effect.reason == TOO_LATE:
                    self._late_readers.add(effect.worker.node)

    def trusted(self, process: Process) -> list[SimulatedCopy]:
        """Return the copies of a process, without those that an anomaly has put in doubt."""
        return list(filter(self.is_trusted, process.copies()))

    def is_trusted(self, copy: SimulatedCopy) -> bool:
        is_doubted = copy.generation <= self.anomaly_checks.doubted_generation
        return not is_doubted and self.cluster.updates.counts(copy)

    def must_use_disk(self, step: int) -> bool:
        """Return whether this checkpoint is intact, and no roll-back gives it up."""
        return (
            self.cluster.disk.is_intact(step) and step <= self.cluster.roll_backs.checks.last_step
        )

    def valid_copies(self, process: Process, base: int | None) -> list[int]:
        """Return the whole states of a process that belong to the history of the job."""
        return self.continued(self.trusted(process), base)

    def newest(self, copies: list[SimulatedCopy], base: int | None) -> int:
        return max(
            (self.cluster.lineage.steps[c] for c in self.continued(copies, base)), default=-1
        )

    def continued(self, copies: Iterable[SimulatedCopy], base: int | None) -> list[int]:
        """Return the states in these copies that the job must not lose: those of `_whole`, unless
        records are lost."""
        kept = [its for its in copies if not self._is_discarded(its)]
        return list(filter(self.cluster.records.is_usable, self._whole(kept, base)))

    def _is_discarded(self, copy: SimulatedCopy) -> bool:
        """Return whether a later plan has gone back behind this copy. It stays discarded, even if
        the job then reads the same state from the disk."""
        step = self.cluster.lineage.steps[copy.content]
        later = (plan for plan in self.plans.values() if plan.generation > copy.generation)
        return any(plan.resume_point.step < step for plan in later)

    def _whole(self, copies: Iterable[SimulatedCopy], base: int | None) -> list[int]:
        """Return the states that are in the history of the job, and of which these copies have all
        shards with the same sharding."""
        copies = [its for its in copies if base is None or not self._has_dropped_section(its)]
        shards = {(c.content, c.sharding_id, c.num_shards, c.shard) for c in copies}
        return sorted(
            content
            for (content, _, num_shards), found in Counter(its[:3] for its in shards).items()
            if found == num_shards and self._is_continued(content, base)
        )

    def _has_dropped_section(self, copy: SimulatedCopy) -> bool:
        """Return whether a later generation has begun without a section that this copy has."""
        return any(
            plan.resume_point.version <= (self.cluster.lineage.steps[copy.content], index)
            for index, generation in enumerate(copy.sections)
            for plan in self.plans.values()
            if plan.generation > generation
        )

    def _is_continued(self, content: int, base: int | None) -> bool:
        """Return whether a state belongs to the history of the job. This history has the state that
        the last plan restored, all states before it, and those that its generation committed."""
        lineage, last = self.cluster.lineage, max(self.plans, default=-1)
        return (
            base is None
            or lineage.is_ancestor(content, base)
            or (lineage.generations[content] == last and lineage.is_ancestor(base, content))
        )

    # ------------------------------------------------------------ agents

    def on_node_decision(
        self,
        agent: SimulatedAgent,
        event: nm.NodeEvent,
        decision: node.NodeDecision,
        now_s: float,
    ) -> None:
        self.node_checks.on_decision(agent, event, decision)
        if decision.wake_s is not None and decision.wake_s <= now_s:
            when = f"asks to be woken at {decision.wake_s}, but it is {now_s} already"
            self.fail("no spinning", f"{agent.name} {when}: {decision.reason}")

    def on_enter(self, agent: SimulatedAgent, own: NodePlan) -> Plan:
        """Check the part with which a node enters a generation, and return the whole plan."""
        plan = self.plans.get(own.generation)
        self.ensure(
            plan is not None and _is_part_of(own, plan, agent.name),
            "one plan a generation",
            f"{agent.name} enters a plan {own.generation} that was not published",
        )
        assert plan is not None
        # A node learns of its expulsion only when it has read the plans that came before it.
        if (agent.name, agent.incarnation) not in self.expelled or agent.state.lease.is_lost:
            self._ensure_lease(agent, f"enters generation {plan.generation}")
        return plan

    def on_persist(self, agent: SimulatedAgent) -> None:
        self._ensure_lease(agent, "persists")

    def _ensure_lease(self, agent: SimulatedAgent, what: str) -> None:
        alive = self.cluster.store.is_alive(agent.name, agent.incarnation)
        self.ensure(alive, "lease", f"{agent.name} {what} without a lease")

    def on_start(self, agent: SimulatedAgent, effect: ev.StartWorker) -> None:
        worker = effect.worker
        self.ensure(worker not in self._workers, "worker names", f"{worker} for the second time")
        self._workers.add(worker)

    def on_kill(self, worker: Worker, reason: str) -> None:
        """Check that the last usable copy of the state is not killed, at the time when the kill is
        decided."""
        process = self.cluster.processes.get(worker)
        if process is None:
            return
        if self.is_ending or process.stage not in ("ready", "finished") or process.doomed:
            return
        if not self.plans or process.stuck:
            return
        if process.slot in self.cluster.excluded and not self._can_give(process):
            return
        base = self.bases[max(self.plans)]
        steps = self.cluster.lineage.steps
        own = max((steps[c] for c in self.valid_copies(process, base)), default=0)
        of_others = [
            copy
            for _, other in self.cluster.living()
            if other is not process and not other.doomed and other.agent.runs
            for copy in self.trusted(other)
        ]
        others = [0, self.newest(of_others, base)]  # their shards count together
        if self.plans[max(self.plans)].rank_of(worker) is None:
            others += [steps[content] for content in self._whole(of_others, base)]
            others.append(self._passed_step())
        agents = [host.agent for host in self.cluster.hosts if host.agent and host.agent.runs]
        others.append(self.newest([its for one in agents for its in one.reported_memory], base))
        self.ensure(
            own - (worker in self._killed_unheard)
            <= max([*others, self.cluster.disk.newest() or 0]),
            "no copy is killed",
            f"{process.worker} had the last copy of step {own}: {reason}",
        )

    def _passed_step(self) -> int:
        """Return the resume point if a rank has made a step from it, and otherwise 0.

        Workers without a rank may go then, although the ranks offer no copy until their vote. They
        offer none in any later step either.
        """
        plan = self.plans[max(self.plans)]
        return plan.resume_point.step if plan.generation in self.cluster.lineage.generations else 0

    def on_leader_decision(
        self,
        agent: SimulatedAgent,
        event: leader.LeaderEvent,
        decision: leader.LeaderDecision,
        now_s: float,
    ) -> None:
        self.node_checks.on_leader_decision(decision, now_s)
        woken = isinstance(event, ev.TimePassed)
        self.ensure(
            decision.wake_s is None or decision.wake_s > now_s or not woken,
            "no spinning",
            f"leader {agent.name}: wake at {decision.wake_s}, it is {now_s}: {decision.reason}",
        )
        for index, (cause, inner) in enumerate(decision.decisions, 1):
            state = inner.state
            self._note_decision(decision.state.term, inner)
            self.anomaly_checks.on_decision(decision.state.term, cause, inner)
            self.cluster.records.on_decision(decision.state.term, cause, inner)
            self.pause_checks.on_decision(decision.state.term, cause, inner, now_s)
            self.disk_checks.on_decision(decision.state.term, cause, inner, now_s)
            if isinstance(cause, WorkerSlow):
                lags = self.cluster.processes[cause.worker].lags
                self.ensure(lags, "slow ranks", f"{cause.worker} is not slow: {cause.note}")
            # A note sets no timer if a further decision of the same step replaces its time.
            is_replaced = inner.has_more and index < len(decision.decisions)
            self.ensure(
                is_replaced or inner.wake_s is None or inner.wake_s > now_s,
                "no spinning",
                f"coordinator: wake at {inner.wake_s}, it is {now_s}: {inner.reason}",
            )
            if state.outcome is not None and not self.is_ending:
                self.is_ending = True
                self.disk_at_end = self.cluster.disk.newest()
            if state.finished:
                continue
            if inner.wake_s is None and state.phase in (Phase.STOPPING, Phase.COLLECTING):
                after = self.cluster.show(cause)
                self.fail("bounds", f"{state.phase.value} has no time limit after {after}")
            reasons = inner.reason.split("; ")
            self.ensure(
                len(set(reasons)) == len(reasons),
                "reasons",
                f"the same reason twice: {inner.reason}",
            )

    # ------------------------------------------------------------ generations

    def on_restored(self, model: GenerationModel, process: Process) -> None:
        assert process.live is not None
        content, base = process.live[0], self.bases[model.generation]
        steps = self.cluster.lineage.steps
        self.ensure(
            content == base,
            "replicas are equal",
            f"{process.worker} has restored step {steps[content]} of generation "
            f"{self.cluster.lineage.generations[content]}, its generation "
            f"{model.generation} begins with step {steps[base]} of generation "
            f"{self.cluster.lineage.generations[base]}",
        )
        self.ensure(
            steps[content] == model.plan.resume_point.step,
            "replicas are equal",
            f"{process.worker} has restored step {steps[content]}, not "
            f"{model.plan.resume_point.step}",
        )

    def on_step(self, model: GenerationModel) -> None:
        newest = max(self.plans)
        if model.generation < newest and self._has_just_thawed(model):
            return
        self.ensure(
            model.generation == newest,
            "two worlds",
            f"generation {model.generation} makes a step, but {newest} is published",
        )
        self.ensure(
            self.cluster.store.closed is None,
            "nothing after the end",
            f"generation {model.generation} makes a step, but the job has ended",
        )
        self._hand_overs.clear()
        self._late_readers.clear()
        self.outcome_checks.on_step(model)
        self.disk_checks.on_step(model)
        if model.num_steps == 1:
            self.cluster.roll_backs.checks.on_first_step(model.plan)

    def _has_just_thawed(self, model: GenerationModel) -> bool:
        """Return whether the generation is on a single machine that has just continued after it was
        frozen.

        If the machine was frozen for longer than its lease, its ranks may make a step before its
        agent has looked at the clock. Nothing outside of the workers can prevent this, and no
        generation continues from this step.
        """
        hosts = {process.agent.host for process in model.ranks.values()}
        now_s = self.cluster.timeline.now_s
        return len(hosts) == 1 and now_s - hosts.pop().thawed_s < THAWING_S

    def raised(self, step: int, error: ErrorInfo) -> None:
        self.outcome_checks.raised.append((step, error.frame))

    # ------------------------------------------------------------ the end

    def at_end(self) -> None:
        """Check that no process is left after all agents have heard that the job is over."""
        self.cluster.roll_backs.checks.at_end()
        self.cluster.updates.at_end()
        self.machine_checks.at_end()
        self.pause_checks.at_end()
        self.cluster.outage.at_end()
        self.anomaly_checks.at_end()
        for worker, process in self.cluster.living():
            self.ensure(
                process.unkillable or process.agent.is_dead,
                "nothing is left running",
                f"{worker} is {process.stage}",
            )

    def too_late(self, what: str) -> NoReturn:
        """Fail because the job has neither continued nor ended."""
        store = self.cluster.store
        leading = self.cluster.leading()
        job = leading.leader.job if leading is not None and leading.leader is not None else None
        phase = job.phase.value if job is not None else "no coordinator"
        self.fail(
            "liveness",
            f"{what}; leader {store.leader and store.leader.node} (term {store.term}), {phase}, "
            f"generation {max(self.plans, default=None)}, nodes {sorted(store.nodes)}",
        )


def _have_waited(kinds: set[FaultKind]) -> bool:
    """Return whether a donor that does not send could have caused these faults."""
    has_hung = FaultKind.HUNG in kinds and not kinds & {FaultKind.DIED, FaultKind.NODE_LOST}
    return has_hung or kinds == {FaultKind.COLLECTIVE}


def _is_part_of(own: NodePlan, plan: Plan, node: str) -> bool:
    """Return whether the part of a node agrees with the plan in all that a node takes from it."""
    shared = ["world_size", "num_nodes", "store", "resume_point", "first_world_size", "mesh"]
    shared += ["in_new_processes", "seed", "extras"]
    hand_overs = [
        (number, donor, rank)
        for number, (donor, rank) in enumerate(plan.donors)
        if node in (donor.node, plan.members[rank].slot.node)
    ]
    if node in plan.nodes:
        place = plan.position_of[node], plan.rack_of[node], plan.next_node(node)
        renewed = [worker for worker in plan.renewed if worker.node == node]
        if (own.position, own.rack, own.next_node) != place or list(own.renewed) != renewed:
            return False
    return (
        list(own.members) == plan.members_on(node)
        and list(own.hand_overs) == hand_overs
        and all(getattr(own, name) == getattr(plan, name) for name in shared)
    )
