"""The messages between an agent and its workers, and how messages and events become bytes.

An agent and its workers exchange datagrams. Each datagram is one message in MessagePack. The
journal has one line of JSON for each event. This module has no sockets.

msgspec checks the type of every field when it decodes. Bytes that do not fit raise `WireError`.
Nothing is pickled.
"""

from __future__ import annotations

from typing import Any, Union

import msgspec

from resilient.control import events
from resilient.control.events import Message as Message
from resilient.control.mesh.parallel import Parallel
from resilient.control.model import ErrorInfo, ResumePoint, StateCopy
from resilient.errors import ResilientError

MAX_MESSAGE_BYTES = 160_000
"""A SEQPACKET socket refuses 220 kB. Long texts are shortened, so that messages stay well below
this."""


def checkpoint_name(step: int) -> str:
    """Return the name of a checkpoint's directory. Workers create it, and the agent prints it."""
    return f"step-{step:08d}"


class WireError(ResilientError):
    """The bytes are not a valid message."""


class UnknownEvent(WireError):
    """The journal has an event whose type this release does not know."""


# ---------------------------------------------------------------- worker -> agent


class Ready(Message, frozen=True):
    """The worker has reached the train function, and waits for its first generation.

    Attributes:
        persisted_step: the newest step with a complete checkpoint, or None.
        parallel: the parallelism that the train function asks for. None: it needs no mesh.
    """

    persisted_step: int | None = None
    parallel: Parallel | None = None


class Joined(Message, frozen=True):
    """The worker has created the process groups of the generation.

    can_rehearse: a spare could run this train function with a fake process group.
    """

    generation: int
    can_rehearse: bool = True


class SetUp(Message, frozen=True):
    """The ranks have come to `job.protect` again. Only rank 0 says this, before `Restored`.

    seconds: the time since the call of the train function.
    """

    generation: int
    seconds: float


class Restored(Message, frozen=True):
    """The worker has restored the state, and trains."""

    generation: int


class Stepped(Message, frozen=True):
    """The worker has committed its first step of the generation.

    step: the number of committed steps.
    """

    generation: int
    step: int


class LeftAfterAbort(Message, frozen=True):
    """The worker has left the train function because the generation was aborted.

    state_copies: the copies of the state that the worker has.
    """

    generation: int
    step: int
    state_copies: tuple[StateCopy, ...]
    persisted_step: int | None = None


class Failed(Message, frozen=True):
    """The train function has raised an error.

    in_collective: a collective has failed, so the cause is probably another rank.
    """

    generation: int
    step: int
    error: ErrorInfo
    in_collective: bool
    state_copies: tuple[StateCopy, ...]
    persisted_step: int | None = None


class Finished(Message, frozen=True):
    """The train function has returned."""

    generation: int
    step: int
    state_copies: tuple[StateCopy, ...]
    persisted_step: int | None = None


class CheckpointOnDisk(Message, frozen=True):
    """The answer to `WriteCheckpoint` and `FindCheckpoint`.

    step: the newest step with a complete checkpoint. None: there is no such step, another worker
    completes the checkpoint, or `note` says what has failed.
    """

    step: int | None
    note: str = ""
    attempt: int = 0


class DrainRequest(Message, frozen=True):
    """The worker itself has received SIGTERM or SIGINT. Slurm, for example, signals every
    process."""

    signum: int


class CollectiveFound(Message, frozen=True):
    """The answer to `FindCollective`: a name such as "all_reduce", or "" if none is known."""

    name: str


class Imported(Message, frozen=True):
    """The modules that the script has imported, and the environment variables that it has set."""

    modules: tuple[str, ...]
    environment: dict[str, str] = msgspec.field(default_factory=dict)


# ---------------------------------------------------------------- agent -> worker


class Start(Message, frozen=True):
    """Enter this generation.

    If another process had the rank before, the progress page of that process is attached as a file
    descriptor. It has the small state of the rank.

    Attributes:
        environment: the environment variables of the generation, such as RANK and MASTER_ADDR.
        resume_point: the resume point: the step from which the generation continues, and the ranks
            that have it.
        first_world_size: the world size of the first generation, from which the size of the
            global batch follows. 0: this is the first generation.
        injections: the faults to inject that are still to happen (`--inject`).
        mesh: the sizes of the axes (pp, dp, tp), or None if the train function needs no mesh.
        donors: for each `Donate` of this generation, in order, the rank that receives the state.
        in_new_process: a worker that has called the train function before continues in a new
            process.
    """

    generation: int
    rank: int
    local_rank: int
    world_size: int
    store_host: str
    store_port: int
    resume_point: ResumePoint
    environment: dict[str, str]
    first_world_size: int = 0
    injections: tuple[str, ...] = ()
    mesh: tuple[int, int, int] | None = None
    donors: tuple[int, ...] = ()
    in_new_process: bool = False


class Donate(Message, frozen=True):
    """Send your part of the state to a rank of this generation, and continue to wait.

    An idle process gets this message, because the mesh has no place for it. It does not answer.

    donor: the number of this transfer, see `Start.donors`.
    """

    generation: int
    donor: int
    store_host: str
    store_port: int
    resume_point: ResumePoint


class Abort(Message, frozen=True):
    """Close all connections of this generation and of older ones, and leave the train function."""

    generation: int
    reason: str


class WriteCheckpoint(Message, frozen=True):
    """Write a checkpoint. See events.Persist."""

    step: int
    sharding_id: int = 0
    shards: tuple[int, ...] = (0,)
    attempt: int = 0
    from_memory: bool = False


class LeaveRandom(Message, frozen=True):
    """Write the small state of a rank whose process has ended.

    It becomes a part of the checkpoint for which `WriteCheckpoint` follows. The progress page of
    the ended process is attached, as with `Start`.
    """

    step: int
    rank: int


class FindCheckpoint(Message, frozen=True):
    """Answer with `CheckpointOnDisk`, after a search for the newest complete checkpoint."""


class FindCollective(Message, frozen=True):
    """The job hangs. Report which collective of this generation has begun but not ended."""


class MayPersist(Message, frozen=True):
    """Allow or forbid checkpoints. They are forbidden while the lease of the node may have
    ended."""

    allowed: bool


class Rehearsal(msgspec.Struct, frozen=True):
    """The rank that a spare pretends to be. The attributes are those of `Start`."""

    generation: int
    first_world_size: int
    environment: dict[str, str]


class Import(Message, frozen=True):
    """Import these modules while you wait, because the train function needs them. Then rehearse."""

    modules: tuple[str, ...]
    rehearsal: Rehearsal | None = None


class ReturnFromMain(Message, frozen=True):
    """Every rank has finished, so return from the train function to the script."""


class EndScript(Message, frozen=True):
    """The job has ended for another reason. Raise your own error again, or exit with this code."""

    exit_code: int
    reason: str


FromWorker = Union[
    Ready,
    Joined,
    SetUp,
    Restored,
    Stepped,
    LeftAfterAbort,
    Failed,
    Finished,
    CheckpointOnDisk,
    DrainRequest,
    Imported,
    CollectiveFound,
]
FromAgent = Union[
    Start,
    Donate,
    Abort,
    LeaveRandom,
    WriteCheckpoint,
    FindCheckpoint,
    FindCollective,
    MayPersist,
    ReturnFromMain,
    EndScript,
    Import,
]

_encoder = msgspec.msgpack.Encoder()
_from_worker = msgspec.msgpack.Decoder(FromWorker)
_from_agent = msgspec.msgpack.Decoder(FromAgent)


def encode(message: Message) -> bytes:
    """Return the message as a datagram.

    Raises:
        WireError: the message is larger than MAX_MESSAGE_BYTES.
    """
    data = _encoder.encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise WireError(f"a {type(message).__name__} of {len(data)} bytes is too large to send")
    return data


def decode_from_worker(data: bytes) -> FromWorker:
    """Return the message. Raise WireError if it is not one from a worker."""
    try:
        return _from_worker.decode(data)
    except (msgspec.DecodeError, msgspec.ValidationError) as error:
        raise WireError(f"not a message from a worker: {error}") from None


def decode_from_agent(data: bytes) -> FromAgent:
    """Return the message. Raise WireError if it is not one from an agent."""
    try:
        return _from_agent.decode(data)
    except (msgspec.DecodeError, msgspec.ValidationError) as error:
        raise WireError(f"not a message from an agent: {error}") from None


# ---------------------------------------------------------------- journal

_EVENT_TYPES = {cls.__name__ for cls in events.Event.__args__}


def event_from_json(value: dict[str, Any]) -> events.Event:
    """Return the event that has these JSON values. Unknown fields are ignored.

    Raises:
        UnknownEvent: this release does not know the type of the event.
        WireError: the content does not fit the type.
    """
    if (name := value.get("type", "")) not in _EVENT_TYPES:
        raise UnknownEvent(f"unknown event {name!r}")
    try:
        return msgspec.convert(value, events.Event)  # type: ignore[no-any-return]
    except msgspec.ValidationError as error:
        raise WireError(f"bad {name}: {error}") from None
