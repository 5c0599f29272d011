"""Texts for the trace of a simulated job: events, effects and changes as short lines."""

from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from typing import Any

from msgspec import Struct, structs

from resilient.core.protocol.model import (
    ErrorInfo,
    Plan,
    Precautions,
    Slot,
    StateCopy,
    Worker,
    WorkerReport,
)
from resilient.core.protocol.storage import StoragePoint
from resilient.ext.nan.messages import NanInfo
from resilient.ext.verify.messages import VerifyInfo
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.state import Durable
from tests.simulation.faults.kinds import Settings


def show(value: object) -> str:
    """Return a short text. Equal values have the same text in every process."""
    match value:
        case str():
            return value
        case float():
            return f"{value:.3f}"
        case Worker():
            return f"{value.node}/{value.number}"
        case Slot():
            return f"{value.node}:{value.local_rank}"
        case Enum():
            return str(value.value)
        case StateCopy():
            part = f"/{value.shard}of{value.num_shards}" if value.num_shards > 1 else ""
            sections = f"+{value.num_sections}" if value.num_sections else ""
            place = "" if value.source == "live" else f" {value.source}"
            return f"{value.step}{sections}{part}@{value.generation}{place}"
        case Plan():
            return _show_plan(value)
        case ErrorInfo():
            finding = NanInfo.of(value).anomaly or VerifyInfo.of(value).first_result
            return show(finding) if finding else f"{value.type_name} {value.frame}"
        case WorkerReport():
            return _show_report(value)
        case ch.Published():
            return f"Published {show(value.plan)}"
        case Durable():
            return "..."
    return _show_parts(value)


def _show_plan(plan: Plan) -> str:
    ranks = " ".join(f"{show(m.worker)}:{m.slot.local_rank}" for m in plan.members)
    point = plan.resume_point
    text = f"{plan.generation}[{ranks}] {point.kind.value} {point.step}"
    text += f"+{point.num_sections}" if point.num_sections else ""
    text += f" from {','.join(map(str, point.source_ranks))}" if point.source_ranks else ""
    text += (
        f" damaged {show(StoragePoint.of(point).damaged_steps)}"
        if StoragePoint.of(point).damaged_steps
        else ""
    )
    text += f" {show(point.precautions)}" if point.precautions != Precautions() else ""
    text += f" mesh {show(plan.mesh)}" if plan.mesh else ""
    return text + (f" donors {show(plan.donors)}" if plan.donors else "")


def _show_report(report: WorkerReport) -> str:
    held = ",".join(map(show, report.state_copies))
    where = f"{show(report.worker)}:{report.slot.local_rank if report.slot else '-'}"
    return f"{where} {report.status.value} g{report.generation} s{report.step} ({held})"


def _show_parts(value: object) -> str:
    """Return the text of a collection, or of the fields that differ from their defaults."""
    match value:
        case tuple():
            return f"({', '.join(map(show, value))})"
        case frozenset():
            return f"({', '.join(sorted(map(show, value)))})"
        case dict():
            return ", ".join(f"{key}: {show(item)}" for key, item in sorted(value.items()))
    kind: Any = type(value)
    if issubclass(kind, Struct) or is_dataclass(kind):
        return f"{kind.__name__}({', '.join(_shown_fields(value))})"
    return str(value)


def _shown_fields(value: Any) -> list[str]:
    """Return the fields that differ from their defaults. Those of extensions come last."""
    own = [
        f"{shown}={show(item)}"
        for name, shown, default in _defaults(type(value))
        if name != "extras" and (item := getattr(value, name)) != default
    ]
    return own + [text for extra in getattr(value, "extras", ()) for text in _shown_fields(extra)]


@cache
def _defaults(cls: Any) -> list[tuple[str, str, object]]:
    """Return the name of each field, its name in the journal, and its default. A missing default
    equals no value."""
    found = structs.fields(cls) if issubclass(cls, Struct) else fields(cls)
    return [(one.name, getattr(one, "encode_name", one.name), one.default) for one in found]


def settings_lines(chosen: Settings) -> list[str]:
    """Return lines about the simulated cluster and its job. They explain much of what happens in a
    trace."""
    config = chosen.config
    slots = chosen.slots[:1] if len(set(chosen.slots)) == 1 else chosen.slots
    on_disk = f"every {chosen.checkpoint_steps} steps" if config.is_durable else "none"
    on_disk += f", at the start {show(chosen.steps_on_disk)}" * bool(chosen.steps_on_disk)
    in_memory = f"every {chosen.memory_steps} steps" if chosen.memory_steps else "none"
    return [
        f"nodes {len(chosen.slots)}, slots of each {','.join(map(str, slots))}, "
        f"with ranks {config.min_nodes} to {config.max_nodes} nodes, "
        f"ranks at least {chosen.min_world_size}, spares of each {config.num_spares}, "
        f"replace {'yes' if config.replace else 'no'}, checkpoints {on_disk}, "
        f"memory checkpoints {in_memory}, mesh {show(chosen.parallel or 'none')}, "
        f"steps {chosen.length or 'until some after the heal'}, of {chosen.step_s:g} s"
        + f", the script {chosen.reaction} at a notice" * bool(chosen.reaction)
        + f", racks {' '.join(chosen.racks)}" * bool(chosen.racks),
        f"lease {chosen.ttl_s:g} s, renewed every {chosen.renew_s:g} s; timeouts in s: "
        f"interrupt {config.interrupt_timeout_s:g}, kill {config.kill_timeout_s:g}, "
        f"start {config.start_timeout_s:g}, rendezvous {config.rendezvous_timeout_s:g}, "
        f"last holder {config.last_source_timeout_s:g}, quorum {config.min_nodes_timeout_s:g}, "
        f"orphans {config.orphan_timeout_s:g}, last call {config.last_call_s:g}, "
        f"scale-up {config.grow_delay_s:g}, hang {chosen.hang_timeout_s:g}, "
        f"last write {config.last_write_timeout_s:g}, "
        f"collective {f'{chosen.group_timeout_s:g}' if chosen.group_timeout_s else 'never'}",
    ]
