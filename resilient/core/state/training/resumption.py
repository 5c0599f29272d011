"""Finds what this rank has of the resume point, in memory or on disk.

`Protected.protect` calls these functions in their order. moving/restore.py moves the state to the
ranks that need it.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from resilient.core import on_demand
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.ranks import describe, from_spans
from resilient.core.state.manifest import Placement
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.objects.shard import wrongly_derived
from resilient.core.state.owners import Owners, find_owners
from resilient.core.state.parts import Part
from resilient.core.state.small_state.rank_state import RecordsLost
from resilient.core.state.small_state.record import outline_of
from resilient.core.state.small_state.record_log import RecordLog
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.state.training.changes import ScriptChanges
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.sources import Copies, copies_in
from resilient.errors import CheckpointCorrupt, CheckpointError, CheckpointMissing, ConfigError

if TYPE_CHECKING:
    from resilient.core.state.disk import checkpoint_catalog, checkpoint_reader
    from resilient.core.state.moving import format_5
else:
    checkpoint_catalog = on_demand.module("resilient.core.state.disk.checkpoint_catalog")
    checkpoint_reader = on_demand.module("resilient.core.state.disk.checkpoint_reader")
    format_5 = on_demand.module("resilient.core.state.moving.format_5")


def stored_placement(context: RankContext) -> Placement | None:
    """Return the placement of the resume point, if this is a checkpoint on disk."""
    if context.resume_point.kind is not ResumeKind.DURABLE:
        return None
    if not (directory := context.checkpoint_directory):
        raise CheckpointMissing("resuming from disk needs a checkpoint directory")
    return checkpoint_reader.load_manifest(directory, context.resume_point.step).placement


def with_owners(
    context: RankContext, registry: ProtectedObjects, stored: Placement | None
) -> tuple[ProtectedObjects, Owners]:
    """Return a registry that knows which objects only some ranks have, and these ranks. Collective.

    On a mesh, the layouts say which ranks have a module, and its optimizer follows it.
    """
    objects, is_sharded = registry.objects, registry.is_sharded
    names = registry.of_rank if is_sharded or registry.shards else objects
    owners = find_owners(names, context.peers())
    if of_some := {*owners, *(stored.owners if stored else ())}:
        registry = ProtectedObjects(objects, sharded=is_sharded, of_some=of_some)
    return registry, owners


def read_shards(context: RankContext, shards: Iterable[int]) -> Copies:
    """Read these shards of the resume point from disk."""
    directory, step = context.checkpoint_directory, context.resume_point.step
    parts = [checkpoint_reader.load(directory, step, shard, context.progress) for shard in shards]
    return copies_in(parts, "disk")


def fitted(copies: Copies, registry: ProtectedObjects, changes: ScriptChanges) -> Copies:
    """Return the copies of another script with the objects that this script protects."""

    def fit(read: Callable[[], Part]) -> Part:
        if not (part := read()).manifest.placement.is_main:
            return part
        part, found = registry.fit_objects(format_5.part(part, registry))
        changes.note(found)
        return part

    return {label: read if label.is_live else partial(fit, read) for label, read in copies.items()}


def own_record(context: RankContext, records: RecordLog) -> bytes | None:
    """Return this rank's `RankRecord` of the resume point, or None; see `RecordLog.find`.

    The record on disk is also needed if a fault has interrupted this rank while it loaded the
    checkpoint. The other ranks then send it the state, but they do not have its record.
    """
    point, directory = context.resume_point, context.checkpoint_directory
    if point.kind is ResumeKind.INITIAL:
        return None
    if point.kind is ResumeKind.DURABLE:
        return checkpoint_reader.load_record(directory, point.step, context.rank)
    if (data := records.find(point.version)) and _is_in(point, data):
        return data
    with suppress(CheckpointError):
        if directory:
            return checkpoint_reader.load_record(directory, point.step, context.rank)
    return None


def other_records(
    context: RankContext, records: RecordLog, origins: Mapping[int, int]
) -> list[bytes]:
    """Return the further records of the resume point, which this rank or another one may need."""
    point, rank = context.resume_point, context.rank
    if point.kind is ResumeKind.MEMORY:
        return [data for data in records.offer(point.step) if _is_in(point, data)]
    if origins.get(rank, rank) == rank:
        return []
    data = checkpoint_reader.load_record(context.checkpoint_directory, point.step, origins[rank])
    return [data] if data else []


def _is_in(point: ResumePoint, record: bytes) -> bool:
    """Return whether a record of the step is not from a branch that the job has given up. A node
    that has had no rank for a while may still have such records."""
    return outline_of(record).generation >= point.first_generation


def derive(
    registry: ProtectedObjects,
    snapshot: StateSnapshot,
    confirm: Callable[[], None],
    handled: Collection[str],
) -> None:
    """Compute what follows from the restored state, and refuse what differs. Collective."""
    for shard in registry.shards.values():
        shard.restored()
        confirm()
    for path in wrongly_derived(registry.objects, snapshot.others):
        if not is_within(path, handled):
            raise ConfigError(
                f"the script has changed {path}, but its framework has gathered it again from "
                "the shares of all ranks. Make such a change on all ranks, and in the way that "
                f'the framework provides, or accept its loss with job.mark_handled("{path}")'
            )


def error_of_checkpoint(directory: str, lost: RecordsLost) -> Exception:
    """Return the error for a last checkpoint that was written after the loss of some nodes."""
    step, ranks = lost.request.step, describe(from_spans(lost.request.ranks))
    problem = f"the checkpoint of step {step} lacks the state of {ranks}"
    names = ", ".join(f'"{name}"' for name in lost.names)
    hint = (
        f"To continue with new values there, write job.mark_handled({names}) before job.protect()"
    )
    if any(older < step for older in checkpoint_catalog.steps_in(directory)):
        error = CheckpointCorrupt(f"{problem}. {hint}", step=step)
        error.is_on_disk = True
        return error
    return ConfigError(f"{problem}, and there is no older one. {hint}")
