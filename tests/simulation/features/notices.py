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
        self._given: dict[tuple[int, int, int], tuple[Process, ev.Bequest]] = {}
        self.has_come = False

    def give(self, donor: Process, order: ev.GiveState) -> None:
        self._given[order.bequest.generation, order.bequest.number, donor.worker.number] = (
            donor,
            order.bequest,
        )

    def keep(self, heir: Process, order: ev.KeepState) -> None:
        cluster, generation = self._cluster, order.bequest.generation
        missing, until_s = set(order.donors), cluster.timeline.now_s + order.bequest.timeout_s

        def receive() -> None:
            is_waiting = heir.requested_generation <= generation
            for number in sorted(missing) if is_waiting else ():
                if (key := (generation, order.bequest.number, number)) in self._given:
                    donor, bequest = self._given[key]
                    if donor.acts and cluster.network.can_train(
                        donor.worker.node, heir.worker.node
                    ):
                        self._transfer(donor, heir, bequest)
                        missing.remove(number)
            if missing and is_waiting and cluster.timeline.now_s < until_s:
                heir.later(POLL_S, receive)
            elif not heir.inside:
                heir.say(ev.StateKept(heir.worker, generation, heir.state_copies()))

        heir.later(cluster.rng.choice([0.1, 0.1, 3.0]), receive)

    def _transfer(self, donor: Process, heir: Process, bequest: ev.Bequest) -> None:
        for label, copy in donor.readable().items() if bequest.has_shards else ():
            if bequest.resume_point.is_in(label):
                heir.inherited.append(copy)

    def on_change(self, change: ch.Change) -> None:
        cluster = self._cluster
        if self.has_come and cluster.settings.is_calm and isinstance(change, ch.Published):
            plan, step = change.plan, max(cluster.lineage.steps)
            text = f"plan {plan.generation} resumes from {plan.resume_point.step}, not from {step}"
            cluster.checks.ensure(plan.resume_point.step == step, "a notice loses no step", text)
