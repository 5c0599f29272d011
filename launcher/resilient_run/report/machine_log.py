"""Follows the machines of a training: which ones the job has, and what is known against them."""

from collections.abc import Collection, Iterable

from resilient.core.protocol import events as ev
from resilient_run.report import features
from resilient_run.report.summary import Site


class MachineLog:
    """The part of `Summarizer` that knows the machines.

    Attributes:
        present: the nodes that the leader has.
        asked: the reason why each of these nodes should leave.
        health: the findings for people, in their order.
    """

    def __init__(self) -> None:
        self.present: set[str] = set()
        self.asked: dict[str, str] = {}
        self.health: dict[str, None] = {}
        self._sites: dict[str, Site] = {}  # by node
        self._barred: set[Site] = set()
        self._judged: set[str] = set()  # the nodes that this start has excluded

    def begin_start(self, ranked: Collection[str]) -> None:
        """Keep only the exclusions for the next start. ranked: the nodes that have had ranks."""
        self._barred -= self._repaired(ranked)
        self.present, self.asked, self._judged = set(), {}, set()

    def join(self, joined: ev.NodeJoined) -> None:
        machine = features.machines.JoinedMachine.of(joined).machine
        self._sites[joined.node] = Site(joined.node, machine.name if machine else "")
        self.present.add(joined.node)
        if not joined.workers:  # a new agent
            self.asked.pop(joined.node, None)

    def judge(self, verdict: features.machines.JudgeNode) -> None:
        if verdict.standing is features.machines.NodeStanding.READMITTED:
            self._barred.difference_update(self.sites_of([verdict.node]))
        elif verdict.standing is features.machines.NodeStanding.EXCLUDED:
            self._barred.update(self.sites_of([verdict.node]))
            self._judged.add(verdict.node)
        if verdict.standing is not features.machines.NodeStanding.SUSPECT:
            self.health.pop(verdict.text, None)  # the newest verdict comes last
            self.health[verdict.text] = None

    def note_health(self, event: features.machines.HealthNoted) -> None:
        slot = "" if event.slot is None else f", local rank {event.slot}"
        found = event.text.removeprefix(f"{event.name}: ")
        text = f"node {event.node}{slot} ({event.name}): {found}"
        self.health.pop(f"no rank may run on {text}", None)  # it may be distrusted now
        what = "warning for" if event.verdict == "warn" else "no rank may run on"
        self.health[f"{what} {text}"] = None

    def sites_of(self, nodes: Iterable[str]) -> tuple[Site, ...]:
        return tuple(sorted({self._sites.get(node, Site(node)) for node in nodes}))

    def states(self, ranked: Collection[str]) -> dict[Site, str]:
        """Return `Summary.machines`. ranked: the nodes that have ranks."""
        states = {
            self._sites[node]: "active" if node in ranked else "standby" for node in self.present
        }
        return states | dict.fromkeys(self._barred - self._repaired(ranked), "excluded")

    def _repaired(self, ranked: Collection[str]) -> set[Site]:
        """Return the machines on which this start trains, and which it has not excluded."""
        return {self._sites[node] for node in self.present.intersection(ranked) - self._judged}
