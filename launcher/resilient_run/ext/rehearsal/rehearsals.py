"""Tells the workers without a rank when to rehearse, and as which rank (`--rehearse`).

resilient/ext/rehearsal/rehearsal.py describes a rehearsal. It begins only while the job trains, so that
it takes no processor from a recovery. Only a worker of a standby node may use a GPU for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from resilient.protocol import wire
from resilient.protocol.model import Member, Slot
from resilient_run.decisions.cluster.parts import NodePlan, NodeRanks
from resilient_run.options import Options
from resilient_run.workers import environment
from resilient_run.workers.process import WorkerProcess


class Rehearsals:
    """The rehearsals of one node. A worker gets at most one order in its life.

    Attributes:
        has_lent_devices: a worker was told to rehearse on its device, which it then keeps.
    """

    def __init__(self, options: Options, say: Callable[[str], None]) -> None:
        self._options, self._say = options, say
        self.has_lent_devices = self._trains_on_devices = False
        self._generation = self._deadly_generation = -1

    def note_devices(self) -> None:
        """Note that the ranks of this node train on devices, which its spares must leave alone."""
        if self._options.rehearse and not self._trains_on_devices:
            self._say("--rehearse serves only standby nodes, because the ranks need their GPUs")
        self._trains_on_devices = True

    def note_death(self) -> None:
        """Pause until the next generation, because the rehearsal would kill the next worker too."""
        self._deadly_generation = self._generation

    def order(self, plan: NodePlan, processes: Iterable[WorkerProcess]) -> None:
        """Let those of the workers rehearse that wait for a rank while this plan trains."""
        options, is_standby = self._options, plan.own is None
        if not options.rehearse or plan.generation <= self._deadly_generation:
            return
        self._generation = plan.generation
        for process in processes:
            slot = process.slot if is_standby else None
            has_place = slot is not None if is_standby else not self._trains_on_devices
            is_waiting = process.ready and plan.rank_of(process.worker) is None
            if not has_place or not is_waiting or process.was_told_to_rehearse:
                continue
            ranks, member = _member_to_play(plan, slot)
            values = environment.of_member(options, plan, ranks, member, 0)
            del values["MASTER_PORT"]  # a rehearsal must not reach the store of the ranks
            rehearsal = wire.Rehearsal(
                generation=plan.generation + 1,
                rank=member.rank,
                local_rank=member.slot.local_rank,
                world_size=plan.world_size,
                first_world_size=plan.first_world_size or plan.world_size,
                environment=values,
                mesh=plan.mesh,
                may_use_device=is_standby,
            )
            process.was_told_to_rehearse = process.send(wire.Import((), rehearsal))
            self.has_lent_devices |= is_standby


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
