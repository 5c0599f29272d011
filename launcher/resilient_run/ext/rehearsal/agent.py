"""Tells the workers without a rank when to rehearse, and as which rank (`--rehearse`).

A rehearsal begins only while the job trains, so that
it takes no processor from a recovery. Only a worker of a standby node may use a GPU for it.
"""

from dataclasses import dataclass, field

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import (
    Member,
    Slot,
    Worker,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.rehearsal.messages import (
    Rehearsal,
    RehearsalExit,
    RehearsalOrder,
    RehearsalSettings,
)
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.parts import NodePlan, NodeRanks
from resilient_run.core.workers import environment
from resilient_run.core.workers.hooks import LastReport
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.options import Options


@dataclass
class _ToldWorkers:
    """The living workers that have got their order. A worker may outlive its job."""

    workers: set[Worker] = field(default_factory=set)


class RehearsalService(AgentService):
    """The rehearsals of one node. A worker gets at most one order in its life."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self._told = agent.host.keep(_ToldWorkers, _ToldWorkers)
        self._has_lent_devices = self._trains_on_devices = False
        self._generation = self._deadly_generation = self._stepped_generation = -1

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        return RehearsalSettings.update(settings, is_on=True)

    def claims_devices(self) -> bool:
        """A worker that has rehearsed on its device keeps it."""
        return self._has_lent_devices

    def on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        if isinstance(message, ev.WorkerJoined) and message.has_device:
            if not self._trains_on_devices:
                self._agent.say(
                    "--rehearse serves only standby nodes, because the ranks need their GPUs"
                )
            self._trains_on_devices = True
        elif isinstance(message, ev.WorkerStepped):
            self._stepped_generation = message.generation
            self._let_spares_rehearse()
        elif isinstance(message, ev.WorkerReady):
            self._let_spares_rehearse()

    def _let_spares_rehearse(self) -> None:
        """Let the spares rehearse if the recovery is over, and torch's caches are filled."""
        pool, plan = self._agent.pool, self._agent.pool.plan
        if plan is not None and plan.generation == self._stepped_generation and pool.trains(plan):
            self._order(plan)

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        """Let the workers of a standby node rehearse, when its checks have left the GPUs."""
        agent, plan = self._agent, self._agent.state.plans.published
        if plan is not None and not agent.has_ranks and not agent.are_devices_claimed(self):
            self._order(plan)

    def add_to_report[Report: LastReport](self, process: WorkerProcess, report: Report) -> Report:
        if isinstance(report, ev.WorkerExited) and _rehearses(process):
            return RehearsalExit.update(report, in_rehearsal=True)
        return report

    def on_exit(self, process: WorkerProcess, status: int) -> None:
        self._told.workers.discard(process.worker)
        if _rehearses(process):  # pause, because the rehearsal would kill the next worker too
            self._deadly_generation = self._generation

    def _order(self, plan: NodePlan) -> None:
        """Let those of the workers rehearse that wait for a rank while this plan trains."""
        options, is_standby = self._options, plan.own is None
        if plan.generation <= self._deadly_generation:
            return
        self._generation = plan.generation
        for process in self._agent.processes.values():
            slot = process.slot if is_standby else None
            has_place = slot is not None if is_standby else not self._trains_on_devices
            is_waiting = process.ready and plan.rank_of(process.worker) is None
            if not has_place or not is_waiting or process.worker in self._told.workers:
                continue
            ranks, member = _member_to_play(plan, slot)
            values = environment.of_member(options, plan, ranks, member, 0)
            del values["MASTER_PORT"]  # a rehearsal must not reach the store of the ranks
            rehearsal = Rehearsal(
                generation=plan.generation + 1,
                rank=member.rank,
                local_rank=member.slot.local_rank,
                world_size=plan.world_size,
                first_world_size=plan.first_world_size or plan.world_size,
                environment=values,
                mesh=plan.mesh,
                may_use_device=is_standby,
            )
            if process.send(RehearsalOrder(rehearsal).into(wire.Import(()))):
                self._told.workers.add(process.worker)
            self._has_lent_devices |= is_standby


def _member_to_play(plan: NodePlan, slot: Slot | None) -> tuple[NodeRanks, Member]:
    """Return the ranks of a node, and the one whose place a worker of this node is likely to get.
    That is not rank 0 if there is another one, because scripts let rank 0 write their files.

    Args:
        slot: the slot of a worker on a standby node, whose device the member gets.
    """
    ranks = plan.own or plan.last
    assert ranks is not None
    like = ranks.members[-1 if slot is None else slot.local_rank % len(ranks.members)]
    if like.rank == 0 and plan.last is not None:
        ranks, like = plan.last, plan.last.members[-1]
    local_rank = like.slot.local_rank if slot is None else slot.local_rank
    return ranks, Member(like.rank, Slot(like.slot.node, local_rank), like.worker)


def _rehearses(process: WorkerProcess) -> bool:
    return process.page.read().activity == Activity.REHEARSING
