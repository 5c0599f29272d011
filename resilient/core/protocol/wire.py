"""The messages between an agent and its workers, and how they become bytes.

An agent and its workers exchange datagrams. Each datagram is one message in MessagePack. A worker
sends the same events that the coordinator receives (protocol/events.py), and it gets some effects
unchanged. This module defines the other messages, which never leave the node. It has no sockets.

msgspec checks the type of every field when it decodes. Bytes that do not fit raise `WireError`.
Nothing is pickled.
"""

import functools

import msgspec

from resilient.core.protocol import installed
from resilient.core.protocol.messages import FromAgent as FromAgent
from resilient.core.protocol.messages import FromWorker as FromWorker
from resilient.core.protocol.messages import Message as Message
from resilient.core.protocol.model import ResumePoint, Worker
from resilient.errors import ResilientError

MAX_MESSAGE_BYTES = 160_000
"""A SEQPACKET socket refuses 220 kB. Long texts are shortened, so that messages stay well below
this."""

SELF = Worker("", -1)
"""The name by which a worker calls itself in its events. The agent replaces any name by that of
the worker at the other end of the socket, so that no worker can speak for another one."""


FROZEN = "-frozen-"
"""In the name of a file of a checkpoint, this text comes before a digest of its content. Later
checkpoints may have the same file."""


class WireError(ResilientError):
    """The bytes are not a valid message."""


# ---------------------------------------------------------------- worker -> agent


class TrainsOn(FromWorker, frozen=True):
    """Local rank 0 describes its device and its back end, for the line at the start of a job."""

    description: str


class HandlesStop(FromWorker, frozen=True):
    """The script reacts to these signals by itself. It needs a `StopNotice`, and some time."""

    signums: tuple[int, ...]


class GotSigterm(FromWorker, frozen=True):
    """The process has got SIGTERM, and goes on until the agent stops the job or kills it."""


class CollectiveFound(FromWorker, frozen=True):
    """The answer to `FindCollective`: a name such as "all_reduce", or "" if none is known."""

    name: str


class Imported(FromWorker, frozen=True):
    """The modules that the script has imported, and the environment variables that it has set."""

    modules: tuple[str, ...]
    environment: dict[str, str] = msgspec.field(default_factory=dict)


NETWORK_PREFIXES = ("NCCL_", "TORCH_NCCL_", "GLOO_", "FI_", "UCX_")
"""The beginnings of the environment variables that decide how collectives use the network."""


class NetworkVariables(FromWorker, frozen=True):
    """The variables for the network that the script has set before its train function."""

    values: dict[str, str]


CACHE_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TRITON_HOME")


class CacheVariables(FromWorker, frozen=True):
    """The values that the script has given to `CACHE_VARIABLES` before its train function.

    Each value names a directory. The agent shares the files in it with other nodes.
    """

    values: dict[str, str]


class Renew(FromWorker, frozen=True):
    """This process ends now. Let a new one continue as the same worker, with these variables.

    The worker's end of its socket is attached, and then the files of `Handover.continuation`.
    """

    environment: dict[str, str]


class ConnectToNextNode(FromWorker, frozen=True):
    """Open a connection for the records of this rank. The answer is `NextNode`."""

    generation: int


# ---------------------------------------------------------------- agent -> worker


class Start(FromAgent, frozen=True):
    """Enter this generation.

    Attributes:
        environment: the environment variables of the generation, such as RANK and MASTER_ADDR.
        resume_point: the resume point: the step from which the generation continues, and the ranks
            that have it.
        first_world_size: the world size of the first generation, from which the size of the
            global batch follows. 0: this is the first generation.
        mesh: the sizes of the axes (pp, dp, tp), or None if the train function needs no mesh.
        donors: the numbers of the `Donate` messages whose state this rank receives, in order.
        in_new_process: a worker that has called the train function before continues in a new
            process.
        has_next_node: another node of the generation keeps the records of this rank.
        seed: see `Plan`.
        node, rack: the position of this node in `Plan.ring`, and the number of its rack.
        needed_bytes: the memory that the last worker with this rank on this node has taken, on the
            CPU or on its GPU. 0: it is not known, or this worker has trained itself.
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
    mesh: tuple[int, int, int] | None = None
    donors: tuple[int, ...] = ()
    in_new_process: bool = False
    has_next_node: bool = False
    seed: int = 0
    node: int = 0
    rack: int = 0
    needed_bytes: int = 0
    extras: installed.Extras = ()


class NextNode(FromAgent, frozen=True):
    """The answer to `ConnectToNextNode`. The connection is attached, if there is one."""

    generation: int


class Donate(FromAgent, frozen=True):
    """Send your part of the state to a rank of this generation, and continue to wait.

    An idle process gets this message, because the mesh has no place for it. It does not answer.

    donor: the number of this transfer, see `Start.donors`.
    """

    generation: int
    donor: int
    store_host: str
    store_port: int
    resume_point: ResumePoint


class Abort(FromAgent, frozen=True):
    """Close all connections of this generation and of older ones, and leave the train function."""

    generation: int
    reason: str


class Pause(FromAgent, frozen=True):
    """Abort this generation at the next point at which this loses no step.

    Attributes:
        is_unfit: the device has failed a health check, so the rank must begin no further update.
    """

    generation: int
    is_unfit: bool = False


class FindCollective(FromAgent, frozen=True):
    """The job hangs. Report which collective of this generation has begun but not ended."""


class StopNotice(FromAgent, frozen=True):
    """The node was asked to stop by this signal, and waits for the script."""

    signum: int


class Import(FromAgent, frozen=True):
    """Import these modules while you wait, because the train function needs them."""

    modules: tuple[str, ...]
    extras: installed.Extras = ()


class ReturnFromMain(FromAgent, frozen=True):
    """Every rank has finished, so return from the train function to the script."""


class EndScript(FromAgent, frozen=True):
    """The job has ended for another reason. Raise your own error again, or exit with this code.

    is_error_shown: another rank of the node prints the traceback of the same error.
    """

    exit_code: int
    reason: str
    is_error_shown: bool = False


_encoder = msgspec.msgpack.Encoder()


# The decoders cannot be built at import, because the messages of extensions import this module.
@functools.cache
def _from_worker() -> msgspec.msgpack.Decoder[FromWorker]:
    return msgspec.msgpack.Decoder(installed.FromWorker)


@functools.cache
def _from_agent() -> msgspec.msgpack.Decoder[FromAgent]:
    return msgspec.msgpack.Decoder(installed.FromAgent)


def prepare_decoding() -> None:
    """Import the messages of the extensions now, so that the first message does not wait for it."""
    _from_agent()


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
        return _from_worker().decode(data)
    except msgspec.DecodeError as error:
        raise WireError(f"not a message from a worker: {error}") from None


def decode_from_agent(data: bytes) -> FromAgent:
    """Return the message. Raise WireError if it is not one from an agent."""
    try:
        return _from_agent().decode(data)
    except msgspec.DecodeError as error:
        raise WireError(f"not a message from an agent: {error}") from None
