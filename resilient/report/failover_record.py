"""The line of the journal for a leader failover.

A new leader does not begin with the state of `coordinator.initial`. It begins with what it was told
by the store and the other nodes. This line records all of that, so that `resilient replay` can
repeat the decisions of the new leader.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping
from typing import Any

import msgspec

from resilient.control import events as ev
from resilient.control.cluster.log import Published
from resilient.control.job.failover import FailoverInputs
from resilient.control.model import Outcome
from resilient.ipc import wire
from resilient.ipc.wire import WireError
from resilient.rendezvous import codec

TYPE = "TookOver"


class _Line(msgspec.Struct, frozen=True):
    term: int
    published: str | None
    inventories: tuple[dict[str, Any], ...]
    backlog: tuple[dict[str, Any], ...]
    newest_worker: int
    managed: bool
    ended: tuple[Outcome, str] | None
    dead: tuple[tuple[str, int], ...] = ()


def to_json(inputs: FailoverInputs, term: int) -> dict[str, Any]:
    """Return the line as JSON values, with a "type" like that of an event.

    The plan is in it twice: in the encoded record, and readable, for tools that cannot decode
    records.
    """
    published = None
    if inputs.published is not None:
        published = base64.b64encode(codec.encode(inputs.published)).decode()
    line = _Line(
        term,
        published,
        tuple(map(msgspec.to_builtins, inputs.inventories)),
        tuple(map(msgspec.to_builtins, inputs.backlog)),
        inputs.newest_worker,
        inputs.managed,
        inputs.ended,
        inputs.dead,
    )
    plan = None if inputs.published is None else msgspec.to_builtins(inputs.published.plan)
    return {"type": TYPE, "plan": plan, **msgspec.to_builtins(line)}


def from_json(value: Mapping[str, Any]) -> FailoverInputs:
    """Return what `to_json` was given. Raise WireError if the line is invalid."""
    try:
        line = msgspec.convert(dict(value), _Line)
        published = None
        if line.published is not None:
            published = codec.decode(base64.b64decode(line.published, validate=True))
    except (msgspec.ValidationError, binascii.Error) as error:
        raise WireError(f"bad {TYPE}: {error}") from None
    inventories = tuple(map(wire.event_from_json, line.inventories))
    if not (published is None or isinstance(published, Published)):
        raise WireError(f"bad {TYPE}: not a plan")
    joined = tuple(event for event in inventories if isinstance(event, ev.NodeJoined))
    if len(joined) < len(inventories):
        raise WireError(f"bad {TYPE}: not an inventory")
    backlog = tuple(map(wire.event_from_json, line.backlog))
    return FailoverInputs(
        published, joined, backlog, line.newest_worker, line.managed, line.ended, line.dead
    )
