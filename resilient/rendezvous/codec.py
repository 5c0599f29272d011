"""Converts records and reports to bytes and back, for a store that several nodes share.

A plan has no entry for each rank. It has the nodes, and runs of consecutive ranks, so that a plan
with thousands of ranks stays small. An order that starts many workers contains their plan only
once.

When data is read, msgspec checks the type of every field. Other programs may write to the store, so
invalid data only raises `WireError`. Nothing is pickled.

The first byte is the format: b"1" for MessagePack, b"2" for MessagePack compressed with zlib.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, replace
from functools import cache
from itertools import chain
from math import prod
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgspec

from resilient import wire
from resilient.core import events as ev
from resilient.core import log as ch
from resilient.core.leader import Record
from resilient.core.model import (
    Fault,
    JobState,
    Member,
    Mismatch,
    Outcome,
    Plan,
    ResumeKind,
    ResumePoint,
    Roster,
    Slot,
    Worker,
)
from resilient.core.parallel import Parallel
from resilient.core.ranks import from_ranks, spans
from resilient.wire import WireError

COMPRESS_FROM_BYTES = 4096
MAX_UNPACKED_BYTES = 16 * 2**20
"""About ten times the size of a plan with 80,000 ranks that were all replaced one by one."""
MAX_REPORTS_BYTES = 8 * 2**20
"""Limit for the decompressed reports of one message. The errors of 80 ranks that fail at once fit
into it."""
MAX_RANKS = 2**20
"""Limit for the ranks of all plans in a record together, and for any set of ranks."""
_PLAIN, _COMPRESSED = b"1", b"2"

Run = tuple[int, int, int, int, int]
"""A run of consecutive ranks: the index of their node, the index of the node of their workers, the
first local rank, the number of the first worker, and the length. Local ranks and numbers increase
by one. Both indexes refer to the list of nodes of the plan."""


class _PlanRecord(msgspec.Struct, frozen=True, array_like=True):
    generation: int
    nodes: tuple[str, ...]
    runs: tuple[Run, ...]
    store: tuple[str, int]
    resume_point: tuple[ResumeKind, int, tuple[tuple[int, int], ...]]
    first_world_size: int
    shards: tuple[tuple[()], tuple[int, ...], int] = ((), (), 1)  # the first value is unused
    mesh: _MeshRecord | None = None
    mismatch: Mismatch | None = None
    in_new_processes: bool = False


class _MeshRecord(msgspec.Struct, frozen=True, array_like=True):
    sizes: tuple[int, int, int] | None
    idle: tuple[tuple[str, int], ...]
    parallel: Parallel | None
    sharding_id: int = 0
    donors: tuple[tuple[str, int, int], ...] = ()


class _Published(msgspec.Struct, frozen=True, tag="published"):
    plan: _PlanRecord
    answered: dict[str, tuple[int, int]]
    incarnations: dict[str, int]
    archive: dict[str, Any] | None


class _Ordered(msgspec.Struct, frozen=True, tag="ordered"):
    term: int
    number: int
    effects: tuple[dict[str, Any], ...]
    plans: tuple[_PlanRecord, ...]
    incarnations: dict[str, int]
    managed: bool


class _Closed(msgspec.Struct, frozen=True, tag="closed"):
    reason: str
    outcome: Outcome | None
    cause: Fault | None
    signum: int | None


class _Reports(msgspec.Struct, frozen=True, tag="reports"):
    reports: tuple[tuple[int, dict[str, Any]], ...]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Union[_Published, _Ordered, _Closed, _Reports])
_EFFECTS: dict[str, Any] = {cls.__name__: cls for cls in get_args(ev.Effect)}
_Index = Annotated[int, msgspec.Meta(ge=0)]
_INVALID_DATA = (
    msgspec.MsgspecError,
    LookupError,
    TypeError,
    ValueError,
    AttributeError,
    OverflowError,
    RecursionError,
)
"""Exceptions that invalid data may cause."""


# ---------------------------------------------------------------- bytes


def encode(record: Record) -> bytes:
    """Return a plan, an order, or the end of the job as bytes."""
    match record:
        case ch.Published():
            archive = None if record.archive is None else _encode_archive(record.archive)
            return _pack(
                _Published(
                    _encode_plan(record.plan),
                    dict(record.answered),
                    dict(record.incarnations),
                    archive,
                )
            )
        case ch.Ordered():
            plans: list[Plan] = []
            effects = tuple(_encode_effect(effect, plans) for effect in record.effects)
            return _pack(
                _Ordered(
                    record.term,
                    record.number,
                    effects,
                    tuple(map(_encode_plan, plans)),
                    dict(record.incarnations),
                    record.managed,
                )
            )
        case ch.Closed():
            return _pack(_Closed(record.reason, record.outcome, record.cause, record.signum))
    raise TypeError(f"not a record: {type(record).__name__}")


def decode(data: bytes) -> Record:
    """Return the record. Raise WireError if the data is invalid."""
    value = _unpack(data)
    try:
        match value:
            case _Published(plan, answered, incarnations, archive):
                state = None if archive is None else _decode_archive(archive)
                return ch.Published(_decode_plans([plan])[0], answered, incarnations, state)
            case _Ordered():
                plans = _decode_plans(value.plans)
                effects = tuple(_decode_effect(effect, plans) for effect in value.effects)
                return ch.Ordered(
                    value.term, value.number, effects, value.incarnations, value.managed
                )
            case _Closed(reason, outcome, cause, signum):
                return ch.Closed(reason, outcome, cause, signum)
    except _INVALID_DATA as error:
        raise WireError(f"not a record: {error}") from None
    raise WireError("a record was expected, but the data contains reports")


def encode_reports(reports: Sequence[tuple[int, ev.Event]]) -> bytes:
    """Return reports, each with its number, as bytes."""
    return _pack(_Reports(tuple((number, wire.event_to_json(event)) for number, event in reports)))


def decode_reports(data: bytes) -> tuple[tuple[int, ev.Event], ...]:
    """Return the reports. Raise WireError if the data is invalid."""
    value = _unpack(data, MAX_REPORTS_BYTES)
    if not isinstance(value, _Reports):
        raise WireError("reports were expected, but the data contains a record")
    try:
        return tuple((number, _decode_event(event)) for number, event in value.reports)
    except _INVALID_DATA as error:
        raise WireError(f"not reports: {error}") from None


def _decode_event(value: dict[str, Any]) -> ev.Event:
    event = wire.event_from_json(value)
    if isinstance(event, ev.Alike):
        _check_spans(event.ranks)
    return event


def _pack(value: msgspec.Struct) -> bytes:
    try:
        data = _encoder.encode(value)
    except UnicodeEncodeError:
        # The name of a file or the output of a process may contain bytes that are not text.
        data = _encoder.encode(_printable(msgspec.to_builtins(value)))
    if len(data) < COMPRESS_FROM_BYTES:
        return _PLAIN + data
    return _COMPRESSED + zlib.compress(data, 6)


def _unpack(data: bytes, max_bytes: int = MAX_UNPACKED_BYTES) -> Any:
    kind, body = data[:1], data[1:]
    try:
        if kind == _COMPRESSED:
            unpacker = zlib.decompressobj()
            body = unpacker.decompress(body, max_bytes)
            if unpacker.unconsumed_tail:
                raise WireError(f"the record has more than {max_bytes} bytes")
            if not unpacker.eof or unpacker.unused_data:
                raise WireError("the record is not complete, or has more than its own data")
        elif kind != _PLAIN:
            raise WireError("not a record of this release")
        return _decoder.decode(body)
    except (msgspec.DecodeError, zlib.error, RecursionError) as error:
        raise WireError(f"not a record: {error}") from None


def _printable(value: Any) -> Any:
    """Escape everything in the texts that is not a valid character, such as a lone surrogate."""
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, dict):
        return {_printable(key): _printable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_printable(item) for item in value]
    return value


# ---------------------------------------------------------------- plans


def _encode_plan(plan: Plan) -> _PlanRecord:
    nodes: dict[str, int] = {}
    runs: list[list[int]] = []
    for member in plan.members:
        slot_node = nodes.setdefault(member.slot.node, len(nodes))
        worker_node = nodes.setdefault(member.worker.node, len(nodes))
        local_rank, number = member.slot.local_rank, member.worker.number
        if runs:
            last = runs[-1]
            expected = [last[0], last[1], last[2] + last[4], last[3] + last[4]]
            if [slot_node, worker_node, local_rank, number] == expected:
                last[4] += 1
                continue
        runs.append([slot_node, worker_node, local_rank, number, 1])
    known = plan.resume_point
    resume_point = (known.kind, known.step, spans(from_ranks(known.source_ranks)))
    more = ((), known.lost, known.num_shards)
    made: tuple[Any, ...] = tuple(map(tuple, runs))
    donors = tuple((*worker, rank) for worker, rank in plan.donors)
    mesh = _MeshRecord(plan.mesh, plan.idle, plan.parallel, known.sharding_id, donors)
    bare = mesh == _MeshRecord(None, (), None)
    return _PlanRecord(
        plan.generation,
        tuple(nodes),
        made,
        plan.store,
        resume_point,
        plan.first_world_size,
        more,
        None if bare else mesh,
        known.mismatch,
        plan.in_new_processes,
    )


def _decode_plans(plans: Sequence[_PlanRecord]) -> tuple[Plan, ...]:
    counts = [run[-1] for plan in plans for run in plan.runs]
    if min(counts, default=1) < 1 or sum(counts) > MAX_RANKS:
        raise ValueError("impossible runs of ranks")
    return tuple(map(_decode_plan, plans))


def _decode_plan(plan: _PlanRecord) -> Plan:
    members: list[Member] = []
    for slot_node, worker_node, local_rank, number, count in plan.runs:
        if min(slot_node, worker_node) < 0:
            raise ValueError("an impossible index into the list of nodes")
        slots, workers = plan.nodes[slot_node], plan.nodes[worker_node]
        for offset in range(count):
            slot = Slot(slots, local_rank + offset)
            members.append(Member(len(members), slot, Worker(workers, number + offset)))
    kind, step, source_ranks = plan.resume_point
    _, lost, num_shards = plan.shards
    mesh = plan.mesh or _MeshRecord(None, (), None)
    resume_point = ResumePoint(
        kind,
        step,
        _decode_ranks(source_ranks),
        lost,
        num_shards,
        mesh.sharding_id,
        plan.mismatch,
    )
    if mesh.sizes is not None and (min(mesh.sizes) < 1 or prod(mesh.sizes) != len(members)):
        raise ValueError("the mesh does not fit the number of ranks")
    if not all(0 <= rank < len(members) for *_, rank in mesh.donors):
        raise ValueError("a donor for a rank that does not exist")
    return Plan(
        plan.generation,
        tuple(members),
        plan.store,
        resume_point,
        plan.first_world_size,
        mesh.sizes,
        tuple(Slot(*slot) for slot in mesh.idle),
        mesh.parallel,
        tuple((Worker(node, number), rank) for node, number, rank in mesh.donors),
        plan.in_new_processes,
    )


def _decode_ranks(ranks: Sequence[tuple[int, int]]) -> tuple[int, ...]:
    _check_spans(ranks)
    return tuple(chain.from_iterable(range(first, last + 1) for first, last in ranks))


def _check_spans(ranks: Sequence[tuple[int, int]]) -> None:
    """Raise ValueError if the spans are not ascending and disjoint, or have impossible ranks."""
    end = 0
    for first, last in ranks:
        if not end <= first <= last < MAX_RANKS:
            raise ValueError("an impossible set of ranks")
        end = last + 1


# ---------------------------------------------------------------- effects


def _encode_effect(effect: ev.Effect, plans: list[Plan]) -> dict[str, Any]:
    plan = getattr(effect, "plan", None)
    if not isinstance(effect, ev.StartWorker) or plan is None:
        return wire.effect_to_json(effect)
    index = next((i for i, known in enumerate(plans) if known is plan or known == plan), len(plans))
    if index == len(plans):
        plans.append(plan)
    return {**wire.effect_to_json(replace(effect, plan=None)), "plan": index}


def _decode_effect(value: Mapping[str, Any], plans: Sequence[Plan]) -> ev.Effect:
    known = dict(value)
    cls = _EFFECTS.get(known.pop("type", ""))
    if cls is None:
        raise ValueError(f"unknown effect {value.get('type')!r}")
    plan = known.pop("plan", None) if cls is ev.StartWorker else None
    effect: ev.Effect = msgspec.convert(known, cls)
    if plan is not None and isinstance(effect, ev.StartWorker):
        effect = replace(effect, plan=plans[msgspec.convert(plan, _Index)])
    return effect


# ---------------------------------------------------------------- archives

_NOT_ARCHIVED = (
    "plan",
    "roster",
    "unranked",
    "stores",
    "faults",
    "stacks",
    "root_cause",
    "ranks_possibly_training",
)
"""Fields of `JobState` that are not written: failover.archive empties them, or they would need an
entry for each rank."""


@cache
def _hints() -> dict[str, Any]:
    hints = get_type_hints(JobState)
    return {f.name: hints[f.name] for f in fields(JobState) if f.name not in _NOT_ARCHIVED}


def _is_keyed_by_slots(hint: Any) -> bool:
    return get_origin(hint) is Mapping and get_args(hint)[0] is not str


def _encode_archive(state: JobState) -> dict[str, Any]:
    assert state.roster == Roster() and not state.unranked, (
        "only the result of failover.archive can be encoded"
    )
    as_json: dict[str, Any] = {}
    for name, hint in _hints().items():
        value = getattr(state, name)
        if _is_keyed_by_slots(hint):
            value = sorted(value.items())
        elif isinstance(value, frozenset):
            value = sorted(value)
        as_json[name] = msgspec.to_builtins(value)
    return as_json


def _decode_archive(as_json: Mapping[str, Any]) -> JobState:
    """Return the state. Unknown fields are ignored, and missing fields get their defaults.

    All nodes of a job use the same release, but the data in the store may be older.
    """
    known: dict[str, Any] = {}
    for name, hint in _hints().items():
        if name not in as_json:
            continue
        if _is_keyed_by_slots(hint):
            key, value = get_args(hint)
            pairs: Iterable[Any] = msgspec.convert(as_json[name], list[tuple[key, value]])  # type: ignore[valid-type]
            known[name] = dict(pairs)
        else:
            known[name] = msgspec.convert(as_json[name], _concrete(hint))
    return JobState(**known)


def _concrete(hint: Any) -> Any:
    """Replace Mapping[str, X] by dict[str, X], which msgspec needs."""
    return dict[get_args(hint)] if get_origin(hint) is Mapping else hint  # type: ignore[misc]
