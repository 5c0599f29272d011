"""A small client for the v3 API of etcd, which only needs grpcio and protobuf.

Every call has a deadline, and ends by then whatever etcd does. A call consists of short attempts.
After a failed attempt, the client uses the next endpoint, and moves the open watches there too.
This is necessary because a member of etcd that hangs, or has no leader, keeps its connections open.

A read is repeated until the deadline. A write is repeated only if the failed attempt cannot have
been applied. Otherwise the call raises OutcomeUnknown, and the caller must read the keys.

The client is synchronous and thread-safe. The class of an error says what the caller should do:

    Unavailable       There was no answer in time. Try again later.
    OutcomeUnknown    The same, and a write may have been applied.
    EtcdCompacted     The next events of a watch were deleted. Read the keys again.
    LeaseNotFound     The lease has ended.
    Unauthenticated   The user must correct the name, the password or the certificate.
    WentBack          etcd has lost data that it had before, so nothing in it is reliable.
    EtcdError         etcd has refused the request for another reason, which the message says.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import grpc

from resilient.errors import ConfigError, RendezvousError, RendezvousTimeout
from resilient_run.core.rendezvous import Compacted, StoreLost
from resilient_run.core.rendezvous.etcd.messages import METHODS, message
from resilient_run.core.rendezvous.etcd.options import TlsFiles

ATTEMPT_S = 1.0  # the time limit for one attempt of a call
FIRST_PAUSE_S, MAX_PAUSE_S = 0.02, 0.5
MAX_WATCH_PAUSE_S = 1.0
MAX_ATTEMPT_GROWTH = 4
PAGE_KEYS = 1000
_NO_PUT = 0  # a value of FilterType in the API of etcd
_LINEARIZABLE = ("Range", "Txn", "LeaseGrant")
"""The answers to these calls never have an older revision than any earlier answer."""
_CHANNEL_OPTIONS = (
    # With these values, a server that is stopped or disconnected is noticed after about 7 s. The
    # timeout of the ping alone would take a minute. With more pings, or with pings while no call is
    # open, etcd answers "too many pings".
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
)


class EtcdError(RendezvousError):
    """etcd has refused a request, or cannot be reached."""


class Unavailable(EtcdError, RendezvousTimeout):
    """There was no answer before the deadline."""


class OutcomeUnknown(Unavailable):
    """There was no answer to a write. It may have been applied."""


class EtcdCompacted(EtcdError, Compacted):
    """The events from the requested revision on were deleted."""


class LeaseNotFound(EtcdError):
    """The lease has ended, or has never existed."""


class Unauthenticated(EtcdError, ConfigError):
    """etcd does not accept the user, the password or the certificate."""


class WentBack(EtcdError, StoreLost):
    """The revision of etcd is smaller than before, because its data directory is empty or older."""


class KeyValue(NamedTuple):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class WatchEvent(NamedTuple):
    """A change of one key. Its value is None if the key was deleted."""

    key: bytes
    value: bytes | None
    mod_revision: int
    create_revision: int


@dataclass(frozen=True)
class Ranged:
    """The keys of a range in their order, at one revision."""

    kvs: tuple[KeyValue, ...]
    revision: int


@dataclass(frozen=True)
class Committed:
    """The result of a transaction.

    responses: the result of each operation: `Ranged` for Get, and otherwise None.
    """

    succeeded: bool
    revision: int
    responses: tuple[Ranged | None, ...]


# ---------------------------------------------------------------- the parts of a transaction

_CREATE, _MOD, _VALUE = 1, 2, 3  # values of CompareTarget in the API of etcd


Compare: TypeAlias = Any
"""A condition of a transaction, as a message of etcd. It is true if the two values are equal."""
_compare = message("Compare")


def absent(key: bytes) -> Compare:
    return created_at(key, 0)


def range_is_empty(key: bytes, range_end: bytes) -> Compare:
    """Return the condition that there is no key in [key, range_end).

    etcd compares an empty range like a key that does not exist.
    """
    return _compare(target=_CREATE, key=key, range_end=range_end, create_revision=0)


def value_is(key: bytes, value: bytes) -> Compare:
    return _compare(target=_VALUE, key=key, value=value)


def modified_at(key: bytes, revision: int) -> Compare:
    return _compare(target=_MOD, key=key, mod_revision=revision)


def created_at(key: bytes, revision: int) -> Compare:
    return _compare(target=_CREATE, key=key, create_revision=revision)


@dataclass(frozen=True)
class Put:
    key: bytes
    value: bytes
    lease: int = 0


@dataclass(frozen=True)
class Get:
    key: bytes
    range_end: bytes = b""


@dataclass(frozen=True)
class Delete:
    key: bytes
    range_end: bytes = b""


Op = Put | Get | Delete


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range that contains all keys with this prefix."""
    for index in range(len(prefix) - 1, -1, -1):
        if prefix[index] < 255:
            return prefix[:index] + bytes([prefix[index] + 1])
    return b"\0"


# ---------------------------------------------------------------- the client


class _Endpoint:
    def __init__(self, address: str, channel: Any) -> None:
        self.address = address
        self.channel = channel
        self._calls: dict[str, Any] = {}

    def unary(self, method: str) -> Any:
        return self._made(method, self.channel.unary_unary)

    def stream(self, method: str) -> Any:
        return self._made(method, self.channel.stream_stream)

    def _made(self, method: str, make: Callable[..., Any]) -> Any:
        if method not in self._calls:
            self._calls[method] = make(
                METHODS[method],
                request_serializer=message(f"{method}Request").SerializeToString,
                response_deserializer=message(f"{method}Response").FromString,
            )
        return self._calls[method]


class EtcdClient:
    """A connection to etcd, which is opened at the first call.

    Args:
        endpoints: "host:port" each, with IPv6 addresses in brackets.

    Raises:
        ConfigError: a certificate file cannot be read.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        tls: TlsFiles | None = None,
        user: str = "",
        password: str = "",
    ) -> None:
        credentials = _credentials(tls) if tls is not None else None
        self._endpoints = [_Endpoint(a, _open(a, credentials)) for a in endpoints]
        self._addresses = endpoints
        self._user, self._password = user, password
        self._lock = threading.Lock()
        self._current = random.randrange(len(self._endpoints))
        self._token: str | None = None
        self._newest_revision = 0
        self._watches: set[Watch] = set()
        self._closed = False

    # ------------------------------------------------------------ keys

    def get(
        self, key: bytes, *, range_end: bytes = b"", revision: int = 0, timeout_s: float
    ) -> Ranged:
        """Return the key, or the keys of a range, with a linearizable read. All keys have the same
        revision.

        Args:
            revision: read the keys as they were then. 0: read the newest ones.
        """
        deadline_s = time.monotonic() + timeout_s
        kvs: list[KeyValue] = []
        while True:
            request = message("RangeRequest")(
                key=key, range_end=range_end, limit=PAGE_KEYS, revision=revision
            )
            left_s = deadline_s - time.monotonic()
            response = self._call("Range", request, left_s)
            kvs += map(_key_value, response.kvs)
            revision = revision or response.header.revision
            if not response.more:
                return Ranged(tuple(kvs), revision)
            key = kvs[-1].key + b"\0"

    def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Op],
        otherwise: Sequence[Op] = (),
        *,
        timeout_s: float,
    ) -> Committed:
        """Run a transaction: `then` if all conditions are true, otherwise `otherwise`."""
        request = message("TxnRequest")(
            compare=compares,
            success=map(_operation, then),
            failure=map(_operation, otherwise),
        )
        writes = any(not isinstance(op, Get) for op in (*then, *otherwise))
        response = self._call("Txn", request, timeout_s, is_write=writes)
        return Committed(
            response.succeeded,
            response.header.revision,
            tuple(_result(one, response.header.revision) for one in response.responses),
        )

    # ------------------------------------------------------------ leases

    def grant(self, ttl_s: int, *, timeout_s: float) -> int:
        """Create a lease. A lease whose answer was lost ends by itself, so a failed attempt is
        repeated."""
        request = message("LeaseGrantRequest")(TTL=ttl_s)
        return int(self._call("LeaseGrant", request, timeout_s).ID)

    def revoke(self, lease: int, *, timeout_s: float) -> None:
        """End a lease and delete its keys, if it has not ended yet."""
        try:
            request = message("LeaseRevokeRequest")(ID=lease)
            self._call("LeaseRevoke", request, timeout_s)
        except LeaseNotFound:
            pass

    def keep_alive(self, lease: int, *, timeout_s: float) -> float:
        """Renew a lease. Return the seconds that it lasts now. Raise LeaseNotFound if it has
        ended."""
        request = message("LeaseKeepAliveRequest")(ID=lease)
        response = self._call("LeaseKeepAlive", request, timeout_s)
        if response.TTL <= 0:
            raise LeaseNotFound(f"lease {lease:x} has ended")
        return float(response.TTL)

    # ------------------------------------------------------------ other calls

    def watch(
        self, key: bytes, *, range_end: bytes = b"", start_revision: int, puts: bool = True
    ) -> Watch:
        """Watch a key or a range.

        Args:
            start_revision: the revision of the first event.
            puts: if False, etcd sends only the events of deleted keys. Each of them then has the
                `create_revision` of the deleted key, unless etcd has compacted it away.
        """
        watch = Watch(self, key, range_end, start_revision, puts=puts)
        with self._lock:
            self._watches.add(watch)
        return watch

    def close(self) -> None:
        """Close all connections. Watches end, and calls in progress raise Unavailable."""
        with self._lock:
            self._closed = True
            watches = list(self._watches)
        for watch in watches:
            watch.cancel()
        for endpoint in self._endpoints:
            endpoint.channel.close()

    # ------------------------------------------------------------ calls

    def _call(self, method: str, request: Any, timeout_s: float, *, is_write: bool = False) -> Any:
        began_s = time.monotonic()
        deadline_s = began_s + timeout_s
        pause_s = FIRST_PAUSE_S
        problems: dict[str, str] = {}
        logged_in = False
        growth = 1  # the attempts become longer if every endpoint is slow
        newest = self._newest_revision  # a linearizable answer cannot be older than this revision
        while True:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or self._closed:
                raise Unavailable(_no_answer(problems, self._addresses, time.monotonic() - began_s))
            index, endpoint = self._endpoint()
            attempt_s = min(left_s, growth * ATTEMPT_S)
            token, is_sent = None, False
            try:
                token = self._log_in(endpoint, attempt_s)
                metadata = (("token", token),) if token else None
                is_sent = True
                if method == "LeaseKeepAlive":  # etcd offers it only as a stream
                    response = _first_of(endpoint.stream(method), request, attempt_s, metadata)
                else:
                    response = endpoint.unary(method)(request, timeout=attempt_s, metadata=metadata)
            except grpc.RpcError as error:
                if _is_token_refused(error) and token is not None and not logged_in:
                    logged_in = True
                    self._forget(token)
                    continue
                _raise_if_final(error, endpoint.address)
                problems[endpoint.address] = _short_text(error)
                self._move_on(index)
                if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    growth = min(2 * growth, MAX_ATTEMPT_GROWTH)
                if is_write and is_sent and not _was_not_done(error):
                    took_s = time.monotonic() - began_s
                    raise OutcomeUnknown(_no_answer(problems, self._addresses, took_s)) from None
            except ValueError, EOFError:  # the connection was closed in the meantime
                problems[endpoint.address] = "closed"
            else:
                if method in _LINEARIZABLE:
                    self._check_revision(response.header.revision, newest, endpoint.address)
                return response
            time.sleep(min(pause_s * random.uniform(0.5, 1), max(0, deadline_s - time.monotonic())))
            pause_s = min(2 * pause_s, MAX_PAUSE_S)

    def _endpoint(self) -> tuple[int, _Endpoint]:
        with self._lock:
            return self._current, self._endpoints[self._current]

    def _move_on(self, index: int) -> None:
        """Use the next endpoint instead of this one, which has failed, also for the watches."""
        if len(self._endpoints) == 1:
            return
        with self._lock:
            if self._current == index:
                self._current = (index + 1) % len(self._endpoints)
            stranded = [watch for watch in self._watches if watch.endpoint_index == index]
        for watch in stranded:
            watch.reconnect()

    def _check_revision(self, revision: int, newest: int, address: str) -> None:
        if revision < newest:
            raise WentBack(
                f"etcd at {address} has lost data: its revision was {newest} and is {revision} "
                "(an empty or an older data directory)"
            )
        self.note_revision(revision)

    # ------------------------------------------------------------ authentication

    def _log_in(self, endpoint: _Endpoint, attempt_s: float) -> str | None:
        if not self._user:
            return None
        with self._lock:
            token = self._token
        if token is None:
            request = message("AuthenticateRequest")(name=self._user, password=self._password)
            try:
                response = endpoint.unary("Authenticate")(request, timeout=attempt_s)
                token = response.token
            except grpc.RpcError as error:
                if "authentication is not enabled" not in _details(error):
                    raise
                token = ""  # this etcd does not use passwords
            with self._lock:
                self._token = token
        return token

    def _forget(self, token: str) -> None:
        with self._lock:
            if self._token == token:
                self._token = None

    # ------------------------------------------------------------ for watches

    @property
    def current(self) -> int:
        """The index of the endpoint that is used now."""
        return self._endpoint()[0]

    def open_stream(
        self, index: int, method: str, requests: Iterator[Any]
    ) -> tuple[str | None, Any]:
        """Open a stream to this endpoint. Return the token of the user and the gRPC call."""
        endpoint = self._endpoints[index]
        token = self._log_in(endpoint, ATTEMPT_S)
        metadata = (("token", token),) if token else None
        return token, endpoint.stream(method)(requests, metadata=metadata)

    def check_reached(self, key: bytes, revision: int) -> None:
        """Raise WentBack if etcd as a whole has not reached this revision.

        A single member of etcd may be behind the others, which is harmless.
        """
        self.note_revision(revision)
        self.get(key, timeout_s=ATTEMPT_S)

    def note_revision(self, revision: int) -> None:
        """Remember the revision of an answer. No later answer may be older."""
        with self._lock:
            self._newest_revision = max(self._newest_revision, revision)

    def drop_watch(self, watch: Watch) -> None:
        with self._lock:
            self._watches.discard(watch)

    def stream_failed(self, index: int, token: str | None, *, refused: bool) -> None:
        if refused and token is not None:
            self._forget(token)
        else:
            self._move_on(index)

    def address_of(self, index: int) -> str:
        return self._endpoints[index].address


class Watch:
    """Iterates over the events of a range, in the order of their revisions.

    Each item has all events of one or more transactions. The iteration blocks while nothing
    happens. It continues after a lost connection, a failed member of etcd, and an expired token,
    without losing or repeating an event.

    Raises, while iterating:
        EtcdCompacted, Unauthenticated, WentBack.
        EtcdError: etcd refuses the watch for another reason.
    """

    def __init__(
        self, client: EtcdClient, key: bytes, range_end: bytes, start: int, *, puts: bool
    ) -> None:
        self._filters = [] if puts else [_NO_PUT]
        self._client = client
        self._key, self._range_end = key, range_end
        self._next = start  # the revision of the next event
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._call: Any = None
        self._hang_up: threading.Event | None = None
        self.endpoint_index: int | None = None

    def __iter__(self) -> Iterator[tuple[WatchEvent, ...]]:
        pause_s = FIRST_PAUSE_S
        num_refused = 0
        try:
            while not self._stop.is_set():
                index, token, refused = self._client.current, None, False
                try:
                    token, call = self._open(index)
                    for response in call:
                        refused = self._check(response, index, num_refused)
                        if refused:
                            break
                        if response.created and response.header.revision < self._next - 1:
                            self._client.check_reached(self._key, self._next - 1)
                        pause_s = FIRST_PAUSE_S
                        num_refused = 0
                        events = tuple(map(_watch_event, response.events))
                        if events:
                            self._next = events[-1].mod_revision + 1
                            self._client.note_revision(events[-1].mod_revision)
                            yield events
                except grpc.RpcError as error:
                    if _is_token_refused(error):
                        refused = True
                    elif not self._stop.is_set() and error.code() != grpc.StatusCode.CANCELLED:
                        _raise_if_final(error, self._client.address_of(index))
                except Unauthenticated:
                    # It is a ValueError, too, which the next clause would catch.
                    raise
                except ValueError:  # the channel is closed
                    return
                except Unavailable:
                    pass  # the next connection will show what is wrong
                finally:
                    self._close()
                num_refused += refused
                if self._stop.is_set():
                    return
                self._client.stream_failed(index, token, refused=refused)
                self._stop.wait(pause_s * random.uniform(0.5, 1))
                pause_s = min(2 * pause_s, MAX_WATCH_PAUSE_S)
        finally:
            self._close()
            self._client.drop_watch(self)

    def cancel(self) -> None:
        """End the iteration. This method can be called from any thread."""
        self._stop.set()
        self.reconnect()

    def reconnect(self) -> None:
        """Continue with another connection."""
        with self._lock:
            call = self._call
        if call is not None:
            call.cancel()

    def _open(self, index: int) -> tuple[str | None, Any]:
        request = message("WatchRequest")()
        create = request.create_request
        create.key, create.range_end = self._key, self._range_end
        create.start_revision = self._next
        create.progress_notify, create.filters[:] = True, self._filters
        create.prev_kv = bool(self._filters)
        hang_up = threading.Event()

        def requests() -> Iterator[Any]:
            yield request
            hang_up.wait()  # gRPC closes the stream when the iterator of requests ends

        token, call = self._client.open_stream(index, "Watch", requests())
        with self._lock:
            self._call, self._hang_up, self.endpoint_index = call, hang_up, index
        # If the client has left this endpoint in the meantime, it did not know of this watch yet.
        if self._stop.is_set() or self._client.current != index:
            call.cancel()
        return token, call

    def _close(self) -> None:
        with self._lock:
            call, self._call = self._call, None
            hang_up, self._hang_up = self._hang_up, None
            self.endpoint_index = None
        if hang_up is not None:
            hang_up.set()
        if call is not None:
            call.cancel()

    def _check(self, response: Any, index: int, num_refused: int) -> bool:
        """Return whether etcd has refused the watch because of its token. Raise an error that a
        retry cannot repair."""
        if response.compact_revision:
            raise EtcdCompacted(
                f"etcd has deleted the events before revision {response.compact_revision}, but the "
                f"watch needs those from {self._next} on"
            )
        if not response.canceled:
            return False
        if num_refused == 0:  # with an expired token, etcd accepts the watch and cancels it at once
            return True
        raise Unauthenticated(
            f"etcd at {self._client.address_of(index)} refuses the watch: "
            f"{response.cancel_reason or 'no reason given'}"
        )


# ---------------------------------------------------------------- messages <-> values


def _key_value(kv: Any) -> KeyValue:
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _watch_event(event: Any) -> WatchEvent:
    kv = event.kv
    if event.type == 1:
        return WatchEvent(kv.key, None, kv.mod_revision, event.prev_kv.create_revision)
    return WatchEvent(kv.key, kv.value, kv.mod_revision, kv.create_revision)


def _operation(op: Op) -> Any:
    made = message("RequestOp")()
    match op:
        case Put(key, value, lease):
            put = made.request_put
            put.key, put.value, put.lease = key, value, lease
        case Get(key, range_end):
            made.request_range.key, made.request_range.range_end = key, range_end
        case Delete(key, range_end):
            delete = made.request_delete_range
            delete.key, delete.range_end = key, range_end
    return made


def _result(response: Any, revision: int) -> Ranged | None:
    if response.HasField("response_range"):
        ranged = response.response_range
        return Ranged(tuple(map(_key_value, ranged.kvs)), revision)
    return None


# ---------------------------------------------------------------- channels and errors


def _open(address: str, credentials: Any) -> Any:
    if credentials is None:
        return grpc.insecure_channel(address, _CHANNEL_OPTIONS)
    return grpc.secure_channel(address, credentials, _CHANNEL_OPTIONS)


def _credentials(tls: TlsFiles) -> Any:
    return grpc.ssl_channel_credentials(_read(tls.ca), _read(tls.key), _read(tls.cert))


def _read(path: str) -> bytes | None:
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise ConfigError(f"cannot read the certificate file {path}: {error.strerror}") from None


def _first_of(stub: Any, request: Any, attempt_s: float, metadata: Any) -> Any:
    """Return the first response of a stream with one request."""
    call = stub(iter([request]), timeout=attempt_s, metadata=metadata)
    try:
        return next(call)
    except StopIteration:
        raise EOFError("etcd has ended the stream without an answer") from None
    finally:
        call.cancel()


def _details(error: grpc.RpcError) -> str:
    return error.details() or ""


def _is_token_refused(error: grpc.RpcError) -> bool:
    details = _details(error)
    return "invalid auth token" in details or "revision of auth store is old" in details


def _raise_if_final(error: grpc.RpcError, address: str) -> None:
    """Raise the error if another attempt cannot succeed.

    gRPC provides the errors of etcd as a code and a text.
    """
    code, details = error.code(), _details(error)
    codes = grpc.StatusCode
    if "CERTIFICATE_VERIFY_FAILED" in details or "certificate required" in details.lower():
        raise Unauthenticated(
            f"etcd at {address}: the certificate is not accepted: {details[-120:]}"
        )
    if code in (codes.UNAVAILABLE, codes.DEADLINE_EXCEEDED, codes.CANCELLED, codes.ABORTED):
        return
    if code in (codes.UNAUTHENTICATED, codes.PERMISSION_DENIED) or any(
        text in details
        for text in ("user name is empty", "authentication failed", "invalid auth token")
    ):
        what = details.removeprefix("etcdserver: ")
        raise Unauthenticated(f"etcd at {address} refuses: {what}: check user and password")
    if "requested lease not found" in details:
        raise LeaseNotFound("the lease has ended")
    if code is codes.OUT_OF_RANGE:
        raise EtcdCompacted(f"etcd at {address}: {details}")
    if "too large" in details or "larger than max" in details:
        raise EtcdError(f"etcd at {address}: {details}")
    # etcd has a code for each mistake in a request. The other errors concern the member: it is
    # full, busy or damaged, has no leader, or is a stale leader ("not a primary lessor").
    if code in (codes.RESOURCE_EXHAUSTED, codes.INTERNAL, codes.DATA_LOSS, codes.UNKNOWN):
        return
    raise EtcdError(f"etcd at {address}: {details or code.name}")


def _was_not_done(error: grpc.RpcError) -> bool:
    """Return whether the request was certainly not carried out."""
    details = _details(error)
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
        # A full database is no proof, because etcd applies the write that exceeds its quota.
        return "too many requests" in details
    return error.code() is grpc.StatusCode.UNAVAILABLE and (
        "failed to connect" in details.lower()
        or "DNS resolution failed" in details
        or "no leader" in details
    )


def _short_text(error: grpc.RpcError) -> str:
    """Return the error as a text that is short enough for one line."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer"
    details = " ".join(_details(error).split())
    for text in ("Connection refused", "No route to host", "Network is unreachable"):
        if text in details:
            return text.lower()
    return (details or error.code().name)[-160:]


def _no_answer(problems: dict[str, str], addresses: Sequence[str], took_s: float) -> str:
    texts = [f"{address} ({problems.get(address, 'not tried')})" for address in addresses]
    return f"no answer from etcd at {', '.join(texts)}, tried for {took_s:.1f} s"
