"""The tables of the incidents and of the machines in a report."""

from collections.abc import Sequence

from resilient_run.report import features
from resilient_run.report.incidents import Incident, MachineHistory
from resilient_run.report.summary import (
    Recovery,
    SlowPeriod,
    Standstill,
    Summary,
    time_of_day,
)
from resilient_run.report.text.words import (
    MAX_NAMED,
    cost_text,
    counted,
    duration,
    fault_text,
    faults_text,
    first_names,
    table,
)

MAX_INCIDENT_LINES = 12


def incident_lines(summary: Summary, incidents: Sequence[Incident]) -> list[str]:
    """Return the table of incidents. The remedy and the details stand below each row."""
    rows = [("incident", "time", "step", "machine", "cost", "cause")]
    for number, incident in enumerate(incidents, start=1):
        when, step = time_of_day(summary.unix_s(incident.began_s)), step_of(incident)
        cells = machine_text(incident), cost_text(incident.cost_s), cause_text(incident)
        rows.append((str(number), when, "-" if step is None else str(step), *cells))
    head, *aligned = table(rows)
    lines = [head] if incidents else []
    for row, incident in zip(aligned, incidents, strict=True):
        below = [f"remedy: {remedy_text(incident, summary)}", *details(incident)]
        timed = (stop for stop in incident.standstills[-MAX_NAMED:] if not stop.restart)
        below += [_phases_line(stop) for stop in timed if stop is not summary.failure]
        lines += [row, *(f"    {line}" for line in below)]
    return lines


def step_of(incident: Incident) -> int | None:
    """Return the step of an incident. A restart has none if the script has shown no steps."""
    is_restart = any(stop.restart for stop in incident.standstills)
    return None if is_restart and not incident.step else incident.step


def machine_text(incident: Incident) -> str:
    """Return the machines of an incident, or "not known". A change of the whole job has "-"."""
    has_origin = bool(incident.causes) or incident.began_slowly
    return first_names([str(site) for site in incident.sites]) or (
        "not known" if has_origin else "-"
    )


def cause_text(incident: Incident) -> str:
    """Return in one line why an incident has happened."""
    if incident.slowdown is not None and incident.began_slowly:
        why = fault_text(incident.causes[0]) if incident.causes else "the job was slow"
        return f"{why}: {_slowdown_text(incident.slowdown)}"
    first = incident.standstills[0]
    if not incident.causes:
        return (
            f"{first_names(first.came)} joined" if first.came and not first.left else first.reason
        )
    cause = incident.causes[0]
    if (
        cause.is_transient
        and cause.error is not None
        and (outage := features.outages.OutageInfo.of(cause.error).outage)
    ):
        return f"{fault_text(cause)} ({outage})"
    return first.evidence or fault_text(cause)


def _slowdown_text(slowdown: SlowPeriod) -> str:
    times = f"{duration(slowdown.step_s)} instead of {duration(slowdown.expected_s)}"
    return f"a step took {times} ({slowdown.cause})"


def remedy_text(incident: Incident, summary: Summary) -> str:
    """Return in one line what the job has done about an incident."""
    stops = incident.standstills
    if not stops:
        return "none, the job trained on"
    if not incident.has_ended and (summary.outcome is not None or stops[-1].world_size is None):
        return "none, the job has ended" if summary.outcome else "none so far; not ended"
    changes = dict.fromkeys(map(_change_text, stops))
    words = [", then ".join(changes)]
    redone = [stop for stop in stops if stop.num_redone]
    if redone:
        steps = counted(sum(stop.num_redone for stop in redone), "step")
        is_named = _resume_text(redone[0]) in changes
        since = "" if is_named else f", from step {redone[0].resume_step} on"
        words.append(f"{steps} repeated{since}")
    size = stops[-1].world_size
    if size is not None and size != stops[0].old_world_size:
        words.append(f"the job continued with {counted(size, 'rank')}")
    return "; ".join(words) + "; not ended" * (not incident.has_ended)


def _change_text(stop: Standstill) -> str:
    if stop.is_new_start or stop.restart:
        moved = f", with {first_names(stop.came)} in place of {first_names(stop.left)}"
        what = "job" if stop.is_new_start else "script"
        return f"the {what} was started again{moved if stop.left and stop.came else ''}"
    if stop.left and stop.came:
        return f"{first_names(stop.came)} took over from {first_names(stop.left)}"
    if stop.left or stop.came:
        return f"{first_names(stop.left or stop.came)} {'gave up' if stop.left else 'got'} ranks"
    if isinstance(stop, Recovery) and stop.is_renewed:
        return f"rank {stop.causes[0].rank} got a new process"
    return _resume_text(stop)


def _resume_text(stop: Standstill) -> str:
    if stop.num_redone:
        return f"rolled back to step {stop.resume_step}"
    return f"continued from step {stop.step}"


def details(incident: Incident) -> list[str]:
    """Return the further faults of an incident, and what the job has tried, as lines."""
    causes = incident.causes
    is_outage = bool(causes) and causes[0].is_transient
    others = (fault for fault in causes[1:] if not (is_outage and fault.is_transient))
    is_explained = bool(causes) and bool(incident.standstills[0].evidence)
    lines = [f"the first sign: {fault_text(causes[0])}"] if is_explained else []
    lines += [f"then: {fault_text(fault)}" for fault in others]
    if num_failures := sum(fault.is_transient for fault in causes):
        lines.append(f"an outage has made {counted(num_failures, 'attempt')} fail")
    lines += [line for stop in incident.standstills for line in _notes(stop)]
    if incident.slowdown is not None and not incident.began_slowly:
        lines.append(f"then: {_slowdown_text(incident.slowdown)}")
    lines = list(dict.fromkeys(lines))
    if len(lines) > MAX_INCIDENT_LINES:
        lines[MAX_INCIDENT_LINES - 1 :] = [f"and {len(lines) - MAX_INCIDENT_LINES + 1} more lines"]
    return lines


def _notes(stop: Standstill) -> list[str]:
    lines = list(stop.notes)
    if isinstance(stop, Recovery) and stop.is_new_start:
        lines.append(stop.reason)
    if isinstance(stop, Recovery) and stop.collateral:
        lines.append(f"also affected: {faults_text(stop.collateral)}")
    return lines


def machine_lines(machines: Sequence[MachineHistory]) -> list[str]:
    rows = [("machine", "state", "cost", "incidents")]
    for machine in machines:
        newest = [str(number) for number in reversed(machine.numbers)]
        rows.append(
            (str(machine.site), machine.state, cost_text(machine.cost_s), first_names(newest))
        )
    return table(rows) if machines else []


def _phases_line(stop: Standstill) -> str:
    phases = stop.phases.items()[0 if isinstance(stop, Recovery) else 1 :]
    words = [f"{name} {span_s * 1000:.0f}" for name, span_s in phases if span_s is not None]
    return f"phases in ms: {', '.join(words) or 'unknown'}"
