"""The protocol between the server of a rendezvous (server.py) and its clients (client.py).

A connection begins with a greeting from both ends that no other service sends or understands. So an
agent that connects to a wrong port can say so at once, instead of waiting. The handshake follows
(handshake.py).

Then come frames: four bytes with the length, and one message in MessagePack. msgspec checks every
field of a message. Changes and the arguments of a request are bytes inside a message, in the format
of codec.py. Data that does not fit raises `WireError`, which ends the connection. Nothing is
unpickled.
"""

import asyncio
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from resilient.core.protocol import installed
from resilient.core.protocol.events import Event
from resilient.core.protocol.wire import WireError
from resilient.errors import RendezvousClosed, RendezvousError, StaleGeneration
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.rendezvous import LeaseLost, NameTaken, NotLeader, codec

GREETING = b"RESILIENT-RENDEZVOUS\r\n\r\n"
"""The empty line makes an HTTP server answer at once that this is not a valid request."""

PURPOSE = "rendezvous"
"""The kind of port, for the key of the handshake."""

VERSION = 5
MAX_REQUEST_BYTES = 16 * 2**20
MAX_FRAME_BYTES = 32 * 2**20
"""A frame to the clients contains what one client has sent, so it must be larger than a request."""

MAX_HELLO_BYTES = 4 * 2**20
"""A hello contains the arguments of the script, for which the kernel allows half of this size."""

PART_BYTES = 2**20
"""Approximate size of the changes that are sent in one frame."""

EVENT_BYTES = 500
"""Approximate memory of a Python object besides its content."""

_Text = Annotated[str, Meta(max_length=4096)]
_Count = Annotated[int, Meta(ge=0)]
_Lease = tuple[_Text, _Count]
"""The node and the incarnation of a lease."""

_ARGUMENTS: dict[str, Any] = {
    "register": tuple[_Text, _Count, _Text, _Text, _Text, int | None, _Text],
    "keep_alive": tuple[_Lease],
    "leave": tuple[_Lease, bool],
    "expel": tuple[_Lease, int | None, _Text, _Count, bool],
    "campaign": tuple[_Lease],
    "withdraw": tuple[_Count],  # the id of the request that has begun the campaign
    "resign": tuple[_Lease, int],
    "report": tuple[_Lease, codec.Reports],
    "advise": tuple[_Lease, installed.Event],
    "forget": tuple[_Lease, int],
    "write": tuple[_Lease, int, Record],
}
"""The only methods of `JobStore` that a client may call, each with the types of its arguments in
their order. The server adds the time and the owner of a lease, which a client must not choose."""


class TcpMessage(msgspec.Struct, frozen=True, tag=True, tag_field="type"):
    """Base class of the messages. The name of the class is the tag of the message."""


# ---------------------------------------------------------------- client -> server


class Hello(TcpMessage, frozen=True):
    """The first message of a client. Its format is the same in all versions of the protocol.

    Attributes:
        session: a random name of the client. It stays the same when the client connects again.
        attempt: counts the connections of a client. The server ignores an old connection whose
            hello arrives after that of a newer one.
        ttl_s: the time that a lease lasts, according to the options of this node.
        spec: see JobSpec. None: the client does not check it.
    """

    version: int
    session: _Text
    attempt: _Count
    ttl_s: float
    spec: dict[str, str] | None = None


class Ping(TcpMessage, frozen=True):
    """Shows that the client is alive."""

    pass


class Request(TcpMessage, frozen=True):
    """A call of a method of the store. The server answers it with the same id.

    Attributes:
        id: increases within a session.
        arguments: a tuple with the types that `_ARGUMENTS` has for the method.
    """

    id: _Count
    method: _Text
    arguments: bytes


class BeginWatch(TcpMessage, frozen=True):
    """Send the stream of changes.

    after: the position in the log of the last change that the client has read. None: begin with
    everything that is there now.
    node: see Rendezvous.watch_node. None: the whole stream.
    only_looks: see Rendezvous.look. No changes follow.
    """

    watch: _Count
    after: int | None
    node: _Text | None = None
    only_looks: bool = False


class EndWatch(TcpMessage, frozen=True):
    watch: _Count


# ---------------------------------------------------------------- server -> client


class Welcome(TcpMessage, frozen=True):
    """The server has accepted the client.

    instance: a random name of the server. If the name has changed, the server was restarted and has
    lost the state of the job.
    """

    instance: _Text


class Unwelcome(TcpMessage, frozen=True):
    """The server has refused the client.

    reason: an error message for the user.
    """

    reason: str


class Pong(TcpMessage, frozen=True):
    pass


class Done(TcpMessage, frozen=True):
    """A request was carried out.

    value: the incarnation after `register`, the term after `campaign`, otherwise 0.
    """

    id: _Count
    value: int = 0


_Refusal = Literal["LeaseLost", "NotLeader", "StaleGeneration", "NameTaken", "RendezvousClosed"]


class ErrorReply(TcpMessage, frozen=True):
    """A request has failed. `error` is the name of the exception class."""

    id: _Count
    error: _Refusal
    message: str
    generation: int | None = None
    incarnation: int = 0
    identity: str = ""


class Present(TcpMessage, frozen=True):
    """Everything that is there when a watch begins, or a part of it.

    place: the position in the log after these changes. None: more parts follow.
    """

    watch: _Count
    changes: tuple[bytes, ...]
    place: int | None


class News(TcpMessage, frozen=True):
    """The next changes of a watch.

    first: the position of the first of these changes in the log.
    changes: b"" stands for a change that has no part for this node.
    """

    watch: _Count
    first: int
    changes: tuple[bytes, ...]


class TooOld(TcpMessage, frozen=True):
    """The log no longer has the changes that a watch needs."""

    watch: _Count


FromClient = Ping | Request | BeginWatch | EndWatch
FromServer = Pong | Done | ErrorReply | Present | News | TooOld

_encoder = msgspec.msgpack.Encoder()
_hello = msgspec.msgpack.Decoder(Hello)
_answer_to_hello = msgspec.msgpack.Decoder(Welcome | Unwelcome)
_from_client = msgspec.msgpack.Decoder(FromClient)
_from_server = msgspec.msgpack.Decoder(FromServer)
_arguments = {method: msgspec.msgpack.Decoder(types) for method, types in _ARGUMENTS.items()}


def frame(message: TcpMessage, limit_bytes: int = MAX_FRAME_BYTES) -> bytes:
    """Return the message as a frame. Raise WireError if it is larger than the other end accepts."""
    body = _encoder.encode(message)
    if len(body) > limit_bytes:
        raise WireError(f"a {type(message).__name__} of {len(body)} bytes is too large to send")
    return len(body).to_bytes(4, "big") + body


async def read_frame(reader: asyncio.StreamReader, limit_bytes: int = MAX_FRAME_BYTES) -> bytes:
    """Return the content of the next frame.

    Raises:
        WireError: the frame is too large.
        EOFError, OSError: the connection has ended.
    """
    num_bytes = int.from_bytes(await reader.readexactly(4), "big")
    if num_bytes > limit_bytes:
        raise WireError(f"a frame of {num_bytes} bytes is too large")
    return await reader.readexactly(num_bytes)


def decode_hello(body: bytes) -> Hello:
    return _decoded(_hello, body)  # type: ignore[no-any-return]


def decode_answer_to_hello(body: bytes) -> Welcome | Unwelcome:
    return _decoded(_answer_to_hello, body)  # type: ignore[no-any-return]


def decode_from_client(body: bytes) -> FromClient:
    return _decoded(_from_client, body)  # type: ignore[no-any-return]


def decode_from_server(body: bytes) -> FromServer:
    return _decoded(_from_server, body)  # type: ignore[no-any-return]


def decode_arguments(request: Request) -> Sequence[Any]:
    """Return the arguments. Raise WireError if they are invalid, or if the method is unknown."""
    if request.method not in _arguments:
        raise WireError(f"a client cannot call {request.method!r}")
    max_bytes = codec.MAX_UNPACKED_BYTES if request.method == "write" else codec.MAX_REPORTS_BYTES
    what = f"the arguments of {request.method}"
    return codec.unpack(request.arguments, _arguments[request.method], what, max_bytes)  # type: ignore[no-any-return]


def _decoded(decoder: msgspec.msgpack.Decoder[Any], body: bytes) -> Any:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, msgspec.ValidationError, RecursionError) as error:
        raise WireError(f"not a message of a rendezvous: {error}") from None


# ---------------------------------------------------------------- changes


def num_bytes_of(event: Event) -> int:
    """Return approximately how much memory an event takes."""
    return EVENT_BYTES + len(_encoder.encode(event))


def num_in_part(changes: Sequence[bytes], first: int) -> int:
    """Return how many changes, starting with `first`, fit into one frame. It is at least 1 if there
    is one."""
    total_bytes = 0
    for last in range(first, len(changes)):
        total_bytes += len(changes[last])
        if total_bytes > PART_BYTES and last > first:
            return last - first
    return len(changes) - first


# ---------------------------------------------------------------- errors


_ERRORS: dict[str, type[RendezvousError]] = {
    cls.__name__: cls for cls in (LeaseLost, NotLeader, StaleGeneration, RendezvousClosed)
}


def refusal(request_id: int, error: RendezvousError) -> ErrorReply:
    """Return the answer to a request that has failed with this error."""
    name: Any = type(error).__name__
    if isinstance(error, NameTaken):
        taken = error.incarnation, error.identity
        return ErrorReply(request_id, name, str(error), error.generation, *taken)
    if name not in _ERRORS:
        raise error
    return ErrorReply(request_id, name, str(error), error.generation)


def to_error(refused: ErrorReply) -> RendezvousError:
    """Return the error that the answer stands for."""
    if refused.error == "NameTaken":
        return NameTaken(
            refused.message, incarnation=refused.incarnation, identity=refused.identity
        )
    return _ERRORS[refused.error](refused.message, generation=refused.generation)
