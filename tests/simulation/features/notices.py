"""Preemptions with a notice, and the state that the workers of such nodes give to others."""

from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient_run.core.decisions.cluster import log as ch

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.processes import Process

POLL_S = 0.1


class Notices:
    """The transfers between two generations, after process/idle_rank_transfer.py."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._given: dict[tuple[int, int, int], tuple[Process, ev.HandOver]] = {}
        self.has_come = False

    def give(self, donor: Process, order: ev.GiveState) -> None:
        self._given[order.hand_over.generation, order.hand_over.number, donor.worker.number] = (
            donor,
            order.hand_over,
        )

    def keep(self, receiver: Process, order: ev.KeepState) -> None:
        cluster, generation = self._cluster, order.hand_over.generation
        missing, until_s = set(order.donors), cluster.timeline.now_s + order.hand_over.timeout_s

        def receive() -> None:
            is_waiting = receiver.requested_generation <= generation
            for number in sorted(missing) if is_waiting else ():
                if (key := (generation, order.hand_over.number, number)) in self._given:
                    donor, hand_over = self._given[key]
                    if donor.acts and cluster.network.can_train(
                        donor.worker.node, receiver.worker.node
                    ):
                        self._transfer(donor, receiver, hand_over)
                        missing.remove(number)
            if missing and is_waiting and cluster.timeline.now_s < until_s:
                receiver.later(POLL_S, receive)
            elif not receiver.inside:
                receiver.say(ev.StateKept(receiver.worker, generation, receiver.state_copies()))

        receiver.later(cluster.rng.choice([0.1, 0.1, 3.0]), receive)

    def _transfer(self, donor: Process, receiver: Process, hand_over: ev.HandOver) -> None:
        for label, copy in donor.readable().items() if hand_over.has_shards else ():
            if hand_over.resume_point.is_in(label):
                receiver.inherited.append(copy)

    def on_change(self, change: ch.Change) -> None:
        cluster = self._cluster
        if self.has_come and cluster.settings.is_calm and isinstance(change, ch.Published):
            plan, step = change.plan, max(cluster.lineage.steps)
            text = f"plan {plan.generation} resumes from {plan.resume_point.step}, not from {step}"
            cluster.checks.ensure(plan.resume_point.step == step, "a notice loses no step", text)
