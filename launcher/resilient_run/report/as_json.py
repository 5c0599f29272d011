"""The numbers of a job as JSON: for `resilient report --json`, and for the page of a job."""

from dataclasses import asdict
from typing import Any

from resilient.core.protocol.model import Fault
from resilient_run.report import features
from resilient_run.report.incidents import Incident, MachineHistory, incidents_of, machines_of
from resilient_run.report.summary import Recovery, Standstill, Summary
from resilient_run.report.text import incident_text, words

PACE_POINTS = 240


def summary_to_json(summary: Summary, max_rows: int | None = None) -> dict[str, Any]:
    """Return the numbers for other tools. Durations and times since the start are in seconds.

    max_rows: keep only so many of the newest incidents and findings, and of the costliest machines.
    """
    incidents, newest = incidents_of(summary), slice(-max_rows if max_rows else None, None)
    machines = machines_of(summary, incidents)
    return {
        "outcome": summary.outcome.value if summary.outcome else None,
        "phase": summary.phase,
        "reason": summary.reason,
        "root_cause": _fault_to_json(summary.root_cause),
        "num_steps": summary.num_steps,
        "num_generations": summary.num_generations,
        "world_size": summary.world_size,
        "meshes": [asdict(use) for use in summary.meshes[newest]],
        "startup_s": summary.startup_s,
        "training_s": summary.training_s,
        "lost_s": summary.lost_s,
        "effective_training_time_ratio": summary.effective_ratio,
        "lost_by_phase_s": summary.lost_by_phase,
        "paused_s": summary.paused_s,
        "pauses": [
            {"unix_s": summary.unix_s(began_s), "total_s": ended_s - began_s}
            for began_s, ended_s in summary.pauses[newest]
        ],
        "start_unix_s": summary.unix_s(summary.began_s),
        "elapsed_s": summary.elapsed_s,
        "generations": [
            {
                "number": generation.number,
                "world_size": generation.world_size,
                "began_s": generation.began_s - summary.began_s,
            }
            for generation in summary.generations[newest]
        ],
        "num_incidents": len(incidents),
        "incidents": [
            {"number": number, **_incident_to_json(incident, summary)}
            for number, incident in list(enumerate(incidents, start=1))[newest]
        ],
        "num_machines": len(machines),
        "machines": [_machine_to_json(machine) for machine in machines[:max_rows]],
        "pace": _pace_to_json(summary),
        "verification_s": sum(
            stop.lost_s(summary.until_s) for stop in summary.scale_ups if stop.is_repetition
        ),
        "missing": list(summary.missing),
        "copies": {"disk": summary.durable_step, "bucket": summary.bucket_step},
        "services": {name: use._asdict() for name, use in summary.services.items()},
        "health": list(summary.health[newest]),
        "warnings": [{"kind": kind, "text": its} for kind, its in summary.warnings.items()],
        "skips": [
            {"steps": [*map(list, skip.steps)], "reason": skip.reason} for skip in summary.skips
        ],
        "updates": [_update_to_json(update) for update in summary.updates],
    }


def _incident_to_json(incident: Incident, summary: Summary) -> dict[str, Any]:
    slowdown = None
    if (slow := incident.slowdown) is not None:
        slowdown = {"step_s": slow.step_s, "expected_s": slow.expected_s, "lost_s": slow.lost_s}
        slowdown["total_s"] = slow.until_s - slow.began_s
    return {
        "unix_s": summary.unix_s(incident.began_s),
        "step": incident_text.step_of(incident),
        "machine": incident_text.machine_text(incident),
        "sites": [site._asdict() for site in incident.sites],
        "cause": incident_text.cause_text(incident),
        "remedy": incident_text.remedy_text(incident, summary),
        "cost_s": incident.cost_s,
        "has_ended": incident.has_ended,
        "details": incident_text.details(incident),
        "slowdown": slowdown,
        "standstills": [_standstill_to_json(stop, summary) for stop in incident.standstills],
    }


def _machine_to_json(machine: MachineHistory) -> dict[str, Any]:
    return {
        "name": str(machine.site),
        **machine.site._asdict(),
        "state": machine.state,
        "incidents": list(machine.numbers),
        "cost_s": machine.cost_s,
    }


def _pace_to_json(summary: Summary) -> dict[str, Any] | None:
    paces, marks = summary.pace.steps_per_s(PACE_POINTS), summary.pace.marks
    if not paces:
        return None
    return {
        "unix_s": summary.unix_s(marks[0][0]),
        "interval_s": (marks[-1][0] - marks[0][0]) / PACE_POINTS,
        "steps_per_s": [float(f"{pace:.4g}") for pace in paces],
    }


def _update_to_json(update: features.updates.Update) -> dict[str, Any]:
    return {
        "code": update.code,
        "stage": update.stage.value,
        "step": update.step or None,
        "problem": update.problem,
        "cause": update.cause and _fault_to_json(update.cause),
    }


def _standstill_to_json(stop: Standstill, summary: Summary) -> dict[str, Any]:
    recovery = stop if isinstance(stop, Recovery) else None
    return {
        "causes": [_fault_to_json(fault) for fault in recovery.causes] if recovery else [],
        "num_collateral": len(recovery.collateral) if recovery else 0,
        "restart": stop.restart,
        "resume_step": stop.resume_step,
        "step": stop.step,
        "generation": stop.generation,
        "old_world_size": stop.old_world_size,
        "world_size": stop.world_size,
        "began_s": stop.began_s - summary.began_s,
        "total_s": stop.total_s,
        "phases_s": {name.removesuffix("_s"): span for name, span in asdict(stop.phases).items()},
    }


def _fault_to_json(fault: Fault | None) -> dict[str, Any] | None:
    if fault is None:
        return None
    return {
        "kind": fault.kind.value,
        "rank": fault.rank,
        "node": fault.worker.node,
        "step": fault.step,
        "status": fault.status,
        "text": words.fault_text(fault),
    }
