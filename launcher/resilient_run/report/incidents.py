"""Groups the standstills and slowdowns of a training into incidents, and these by machine.

An *incident* is everything that one cause has cost. So each second of the time lost belongs to one
incident, except for the repetitions of `--verify-every`. A standstill continues an incident if

* the job has not got beyond the step of the last standstill, and the cause is of the same kind, or
* it is the remedy for a slowdown that still lasts, or the next remedy for the same slow node.

A slowdown continues the incident that has left the job with fewer ranks. The text, the JSON and the
page all show these records.
"""

from dataclasses import dataclass, replace

from resilient.core.protocol.model import Fault, FaultKind
from resilient_run.report import features
from resilient_run.report.summary import Recovery, Site, SlowPeriod, Standstill, Summary


@dataclass(frozen=True)
class Incident:
    """One cause of lost time, with everything that the job has done about it.

    Attributes:
        began_s: on the clock of the `Summary`.
        step: the number of committed steps when it was noticed.
        standstills: in their order. A slowdown may have none.
        cost_s: its part of the time lost, so far.
    """

    began_s: float
    step: int
    standstills: tuple[Standstill, ...] = ()
    slowdown: SlowPeriod | None = None
    cost_s: float = 0.0

    @property
    def causes(self) -> list[Fault]:
        """The root causes of all attempts. A planned change has none."""
        recoveries = (stop for stop in self.standstills if isinstance(stop, Recovery))
        return [cause for recovery in recoveries for cause in recovery.causes]

    @property
    def sites(self) -> list[Site]:
        """The machines at which it has begun. It is empty unless the job has evidence."""
        of_slowdown = self.slowdown.sites if self.slowdown else ()
        return sorted({*of_slowdown, *(site for stop in self.standstills for site in stop.sites)})

    @property
    def began_slowly(self) -> bool:
        """Whether its slowdown is its cause, and not a consequence."""
        return self.slowdown is not None and self.slowdown.began_s <= self.began_s

    @property
    def has_ended(self) -> bool:
        """Whether the job has made a step after its last standstill."""
        return not self.standstills or self.standstills[-1].ended_s is not None


@dataclass(frozen=True)
class MachineHistory:
    """The incidents of one machine.

    Attributes:
        state: for people, such as "excluded".
        numbers: those of its incidents, which are counted from 1.
        cost_s: their cost. An incident of several machines is divided among them.
    """

    site: Site
    state: str
    numbers: tuple[int, ...] = ()
    cost_s: float = 0.0


def incidents_of(summary: Summary) -> list[Incident]:
    """Return the incidents, the oldest first."""
    stops = [stop for stop in summary.standstills if not stop.is_repetition]
    found: list[Incident] = []
    slow = -1  # the index of the newest slowdown
    parts: list[SlowPeriod | Standstill] = [*summary.slowdowns, *stops]
    for part in sorted(parts, key=lambda part: part.began_s):
        if isinstance(part, SlowPeriod) and found and _has_shrunk_to(part, found[-1]):
            found[-1] = replace(found[-1], slowdown=part, cost_s=found[-1].cost_s + part.lost_s)
            continue
        if isinstance(part, SlowPeriod):
            slow = len(found)
            found.append(Incident(part.began_s, part.step, slowdown=part, cost_s=part.lost_s))
            continue
        index = slow if slow >= 0 and _is_remedy(part, found[slow]) else -1
        if index < 0 and not (found and _continues(part, found[-1])):
            found.append(Incident(part.began_s, part.step))
        known = found[index]
        cost_s = known.cost_s + part.lost_s(summary.until_s)
        found[index] = replace(known, standstills=(*known.standstills, part), cost_s=cost_s)
    return found


def _kind(stop: Standstill) -> FaultKind | None:
    return stop.causes[0].kind if isinstance(stop, Recovery) else None


def _has_shrunk_to(slowdown: SlowPeriod, incident: Incident) -> bool:
    """Return whether the steps are slower because this incident has cost the job ranks."""
    if slowdown.cause != features.machines.Delay.SIZE.value or incident.slowdown is not None:
        return False
    return (incident.standstills[-1].world_size or 0) < incident.standstills[0].old_world_size


def _is_remedy(stop: Standstill, incident: Incident) -> bool:
    """Return whether the job has stopped because of the slowdown of this incident."""
    assert incident.slowdown is not None
    is_for_pace = _kind(stop) is FaultKind.SLOW or stop.tests_links
    return is_for_pace and stop.began_s <= incident.slowdown.until_s


def _continues(stop: Standstill, incident: Incident) -> bool:
    """Return whether a standstill has the same cause as the last one of an incident."""
    last = incident.standstills[-1] if incident.standstills else None
    if last is None or _kind(last) is not _kind(stop) or stop.is_new_start or last.is_new_start:
        return False
    if _kind(stop) is FaultKind.SLOW:
        return stop.sites == last.sites and bool(stop.left) and not last.left
    may_be_same_place = stop.sites == last.sites or not last.sites
    is_repeated = _kind(stop) is not None or stop.reason == last.reason
    return stop.step <= last.step and may_be_same_place and is_repeated


def machines_of(summary: Summary, incidents: list[Incident]) -> list[MachineHistory]:
    """Return the machines that have had an incident or are excluded, the most costly one first."""
    excluded = (site for site, state in summary.machines.items() if state == "excluded")
    found = {site: MachineHistory(site, "excluded") for site in excluded}
    for number, incident in enumerate(incidents, start=1):
        for seen in (sites := incident.sites):
            site = _latest_site(seen, summary)
            known = found.get(site) or MachineHistory(site, summary.machines.get(site, "gone"))
            cost_s = known.cost_s + incident.cost_s / len(sites)
            found[site] = replace(known, numbers=(*known.numbers, number), cost_s=cost_s)
    return sorted(found.values(), key=lambda machine: (-machine.cost_s, machine.site))


def _latest_site(site: Site, summary: Summary) -> Site:
    """Return the same site as the newest start knows it. With `--inject`, a start does not know the
    names of its machines."""
    if site in summary.machines:
        return site
    of_node = (other for other in summary.machines if other.node == site.node)
    return next((other for other in of_node if not site.machine or str(other) == str(site)), site)
