"""The client of etcd's API, with real servers of every version that is found."""

import asyncio
import itertools
import math
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from resilient.errors import ConfigError
from resilient_run.core.rendezvous.etcd import client as ec
from resilient_run.core.rendezvous.etcd import stream
from resilient_run.core.rendezvous.etcd.options import TlsFiles
from tests.components.rendezvous.etcd import etcd_server
from tests.components.rendezvous.etcd.certificates import Authority
from tests.components.rendezvous.etcd.etcd_admin import EtcdAdmin
from tests.support import waiting
from tests.support.calls import wait_result
from tests.support.clock import Deadline
from tests.support.forms import slow
from tests.support.waiting import ENDLESS_S

ATTEMPT_S = ec.ATTEMPT_S
"""The real value. conftest.py makes it endless."""
_keys = itertools.count()


@pytest.fixture(scope="module", params=[pytest.param("3.4", marks=pytest.mark.slow), "3.5"])
def binary(request: pytest.FixtureRequest) -> str:
    found = etcd_server.binaries()
    if request.param not in found:
        pytest.skip(f"there is no etcd {request.param} here (found: {', '.join(found) or 'none'})")
    return found[request.param]


@pytest.fixture(scope="module")
def server(binary: str) -> Iterator[etcd_server.EtcdCluster]:
    with etcd_server.etcd_cluster(binary=binary) as cluster:
        yield cluster


@pytest.fixture
def client(server: etcd_server.EtcdCluster) -> Iterator[EtcdAdmin]:
    client = server.client()
    yield client
    client.close()


@pytest.fixture
def key() -> bytes:
    return b"/test/%d/" % next(_keys)


class Watching:
    """A watch that is read in a thread."""

    def __init__(self, watch: ec.Watch) -> None:
        self.watch = watch
        self.batches: list[tuple[ec.WatchEvent, ...]] = []
        self.error: Exception | None = None
        self.thread = threading.Thread(target=self._read, daemon=True)
        self.thread.start()

    def _read(self) -> None:
        try:
            for events in self.watch:
                self.batches.append(events)
        except Exception as error:
            self.error = error

    @property
    def values(self) -> list[bytes | None]:
        return [event.value for events in self.batches for event in events]

    def end(self) -> None:
        self.watch.cancel()
        self.wait_ended()

    def wait_ended(self) -> None:
        wait_until(lambda: not self.thread.is_alive(), "the watch ends", timeout_s=10)


wait_until = partial(waiting.wait_until, timeout_s=20.0)


# ---------------------------------------------------------------- keys, leases, transactions


def test_keys_and_transactions(client: EtcdAdmin, key: bytes) -> None:
    assert client.get(key, timeout_s=ENDLESS_S).kvs == ()
    first = client.put(key + b"a", b"1")
    done = client.txn(
        [
            ec.value_is(key + b"a", b"1"),
            ec.modified_at(key + b"a", first),
            ec.created_at(key + b"a", first),
            ec.absent(key + b"b"),
            ec.range_is_empty(key + b"x", key + b"z"),
        ],
        [ec.Put(key + b"b", b"2"), ec.Delete(key + b"a"), ec.Get(key, ec.prefix_end(key))],
        timeout_s=ENDLESS_S,
    )
    assert done.succeeded and done.revision > first
    put, deleted, ranged = done.responses
    assert put is None and deleted is None
    assert isinstance(ranged, ec.Ranged) and [kv.value for kv in ranged.kvs] == [b"2"]
    for compare in (
        ec.value_is(key + b"b", b"3"),
        ec.absent(key + b"b"),
        ec.range_is_empty(key, ec.prefix_end(key)),
        ec.modified_at(key + b"b", first),
    ):
        other = client.txn([compare], [ec.Put(key, b"")], [ec.Get(key + b"b")], timeout_s=ENDLESS_S)
        assert not other.succeeded
        (found,) = other.responses
        assert isinstance(found, ec.Ranged) and found.kvs[0].value == b"2"
    assert client.delete(key, range_end=ec.prefix_end(key)) == 1


def test_a_large_range_comes_whole(client: EtcdAdmin, key: bytes) -> None:
    num_keys = ec.PAGE_KEYS + 17
    for first in range(0, num_keys, 100):
        numbers = range(first, min(first + 100, num_keys))
        puts = [ec.Put(key + b"%06d" % i, b"x" * 1000) for i in numbers]
        client.txn([], puts, timeout_s=ENDLESS_S)
    found = client.get(key, range_end=ec.prefix_end(key), timeout_s=ENDLESS_S)
    assert len(found.kvs) == num_keys


def test_leases(client: EtcdAdmin, key: bytes) -> None:
    lease = client.grant(ENDLESS_S, timeout_s=ENDLESS_S)
    client.put(key, b"x", lease=lease)
    assert ENDLESS_S - 10 < client.keep_alive(lease, timeout_s=ENDLESS_S) <= ENDLESS_S
    for _ in range(2):
        client.revoke(lease, timeout_s=ENDLESS_S)
    assert client.get(key, timeout_s=ENDLESS_S).kvs == ()
    with pytest.raises(ec.LeaseNotFound):
        client.keep_alive(lease, timeout_s=ENDLESS_S)
    with pytest.raises(ec.LeaseNotFound):
        client.put(key, b"x", lease=lease)


def test_what_is_too_large_is_refused(client: EtcdAdmin, key: bytes) -> None:
    with pytest.raises(ec.EtcdError, match=r"too large|larger than max"):
        client.put(key, b"x" * 3_000_000)


# ---------------------------------------------------------------- watches


def test_a_watch_tells_transactions_whole(client: EtcdAdmin, key: bytes) -> None:
    start = client.put(key + b"a", b"1")
    watching = Watching(client.watch(key, range_end=ec.prefix_end(key), start_revision=start))
    client.txn([], [ec.Delete(key + b"a"), ec.Put(key + b"b", b"2")], timeout_s=ENDLESS_S)
    wait_until(lambda: len(watching.values) == 3, "three events")
    assert watching.values == [b"1", None, b"2"]
    revisions = {e.mod_revision for events in watching.batches for e in events if e.value != b"1"}
    assert len(revisions) == 1
    watching.end()


def test_a_watch_can_leave_out_the_puts(client: EtcdAdmin, key: bytes) -> None:
    start = client.put(key, b"1")
    watching = Watching(client.watch(key, start_revision=start, puts=False))
    client.delete(key)
    wait_until(lambda: watching.values, "an event")
    assert watching.values == [None]
    watching.end()


def test_a_flood_of_events_comes_in_few_messages(
    client: EtcdAdmin, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "FLOOD_REVISIONS", 3)
    monkeypatch.setattr(stream, "FLOOD_S", math.inf)
    values = [b"%d" % number for number in range(30)]

    async def read() -> list[stream.Events]:
        revision = client.put(key, b"before")
        batches = stream.events_in_bulk(client, key, b"", revision)
        seen = []
        for value in values[:3]:
            client.put(key, value)
            seen.append(await anext(batches))
        for value in values[3:]:
            client.put(key, value)
        seen.append(await anext(batches))
        await batches.aclose()
        return seen

    assert [event.value for batch in asyncio.run(read()) for event in batch] == values


def test_a_watch_of_what_is_compacted_says_so(client: EtcdAdmin, key: bytes) -> None:
    old = client.put(key, b"1")
    new = client.put(key, b"2")
    client.call("Compaction", revision=new)
    watching = Watching(client.watch(key, start_revision=old))
    wait_until(lambda: watching.error, "an error")
    assert isinstance(watching.error, ec.EtcdCompacted)
    assert f"before revision {new}," in str(watching.error)
    watching.end()


# ---------------------------------------------------------------- etcd fails


def test_nobody_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """For the client, each of its pauses takes 100 s."""
    pauses_s: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: 100.0 * len(pauses_s), sleep=pauses_s.append)
    monkeypatch.setattr(ec, "time", clock)
    port = etcd_server.free_port()
    client = ec.EtcdClient([f"127.0.0.1:{port}"])
    told = rf"127\.0\.0\.1:{port} \(connection refused\), tried for 1000.0 s"
    with pytest.raises(ec.Unavailable, match=told):
        client.get(b"x", timeout_s=1000)
    assert min(pauses_s[-4:]) >= 0.25, "it must not burn a core while it waits"
    client.close()


@contextmanager
def refusing_member(code: grpc.StatusCode, text: str) -> Iterator[str]:
    """Yield the endpoint of a member that answers each call with this error."""

    class Handler(grpc.GenericRpcHandler):
        def service(self, details: Any) -> Any:
            return grpc.stream_stream_rpc_method_handler(lambda _, call: call.abort(code, text))

    with ThreadPoolExecutor(1) as pool:
        member = grpc.server(pool, [Handler()])
        port = member.add_insecure_port("127.0.0.1:0")
        member.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            member.stop(None).wait()


@pytest.mark.parametrize(
    ("code", "text", "is_write_repeated"),
    [
        (grpc.StatusCode.UNKNOWN, "not a primary lessor", False),
        (grpc.StatusCode.UNKNOWN, "raft proposal dropped", False),
        (grpc.StatusCode.DATA_LOSS, "etcdserver: corrupt cluster", False),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded", False),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests", True),
    ],
)
def test_the_trouble_of_one_member_leads_to_the_next(server, key, code, text, is_write_repeated):
    """The write that fills the database is applied, and gets the same error as the later ones."""
    with (
        refusing_member(code, text) as endpoint,
        closing(EtcdAdmin([endpoint, server.endpoint])) as client,
    ):
        client._current = 1
        lease = client.grant(ENDLESS_S, timeout_s=ENDLESS_S)
        client._current = 0
        assert client.keep_alive(lease, timeout_s=ENDLESS_S) > 0
        client._current = 0
        if is_write_repeated:
            client.put(key, b"x")
        else:
            with pytest.raises(ec.OutcomeUnknown, match=text):
                client.put(key, b"x")
        assert len(client.get(key, timeout_s=ENDLESS_S).kvs) == is_write_repeated


def test_a_name_that_does_not_resolve() -> None:
    client = ec.EtcdClient(["no-such-host.invalid:2379"])
    with pytest.raises(ec.Unavailable, match=r"no-such-host\.invalid:2379"):
        client.get(b"x", timeout_s=1.5)
    client.close()


def test_close_ends_what_is_in_flight(client: EtcdAdmin, key: bytes) -> None:
    watching = Watching(client.watch(key, start_revision=0))
    client.put(key, b"x")
    client.close()
    watching.wait_ended()
    with pytest.raises(ec.Unavailable):
        client.get(key, timeout_s=ENDLESS_S)


@pytest.mark.parametrize("how", ["kill", slow("freeze")])
def test_the_leader_of_three_is_lost(
    binary: str, how: str, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody gets an error, and the watch loses nothing and repeats nothing."""
    with etcd_server.etcd_cluster(3, binary=binary) as cluster:
        leader = cluster.leader()
        client = cluster.client()
        client._current = leader  # the worst case: what is in use is what is lost

        def put(number: int) -> int:
            with suppress(ec.OutcomeUnknown):
                return wait_result(client.put, key, b"%d" % number, timeout_s=15)
            return 0

        start = wait_until(partial(put, -1), "a first write")
        watching = Watching(client.watch(key, start_revision=start))
        wait_until(lambda: watching.values == [b"-1"], "the watch is there")
        monkeypatch.setattr(ec, "ATTEMPT_S", ATTEMPT_S)
        if how == "kill":
            cluster.kill(leader)
        else:
            cluster.signal(leader, signal.SIGSTOP)
        deadline = Deadline(40)
        for number in range(30):
            while not put(number):
                assert not deadline.has_passed(), f"the outcome of write {number} stays unknown"
        last = b"29"
        wait_until(lambda: watching.values[-1:] == [last], "the last event")
        seen = [int(value) for value in watching.values if value is not None]
        assert sorted(set(seen)) == list(range(-1, 30))
        # A write that was made twice, since its outcome was not known, is told twice.
        assert seen == sorted(seen)
        revisions = [e.mod_revision for events in watching.batches for e in events]
        assert revisions == sorted(set(revisions))
        watching.end()
        client.close()


def test_a_watch_that_is_being_made_moves_on_too(
    server: etcd_server.EtcdCluster, key: bytes
) -> None:
    """Another call leaves the endpoint just then: the watch must not stay there alone."""
    client = EtcdAdmin([server.endpoint, server.endpoint])
    first, log_in = client.current, client._log_in
    opened: list[int] = []

    def moving(endpoint: Any, attempt_s: float) -> str | None:
        if endpoint is client._endpoints[first] and not opened:
            opened.append(first)
            client._move_on(first)
        return log_in(endpoint, attempt_s)

    start = client.put(key, b"1")
    client._log_in = moving  # type: ignore[method-assign]
    watching = Watching(client.watch(key, start_revision=start))
    wait_until(lambda: watching.watch.endpoint_index == 1 - first, "it has moved on")
    wait_until(lambda: watching.values == [b"1"], "nothing is lost")
    assert opened == [first]
    watching.end()
    client.close()


def test_a_watch_that_cannot_log_in_tries_the_next_endpoint(
    server: etcd_server.EtcdCluster, client: EtcdAdmin, key: bytes
) -> None:
    start = client.put(key, b"1")  # another test compacts the older revisions
    nobody = f"127.0.0.1:{etcd_server.free_port()}"
    user = EtcdAdmin([nobody, server.endpoint], user="root", password="x")
    user._current = 0
    watching = Watching(user.watch(key, start_revision=start))
    wait_until(lambda: watching.values == [b"1"], "it has moved on by itself")
    assert watching.watch.endpoint_index == 1
    watching.end()
    user.close()


@pytest.mark.slow
def test_a_watch_goes_on_after_etcd_was_started_again(binary: str, key: bytes) -> None:
    with etcd_server.etcd_cluster(binary=binary) as cluster:
        client = cluster.client()
        start = client.put(key, b"1")
        watching = Watching(client.watch(key, start_revision=start))
        wait_until(lambda: watching.values == [b"1"], "the watch is there")
        cluster.kill()
        cluster.start()
        cluster.wait_ready()
        client.put(key, b"2")
        wait_until(lambda: watching.values == [b"1", b"2"], "the watch goes on")
        watching.end()
        client.close()


def test_etcd_that_comes_back_empty_is_told(binary: str, key: bytes) -> None:
    with etcd_server.etcd_cluster(binary=binary) as cluster:
        client = cluster.client()
        for _ in range(5):
            client.put(key, b"1")
        cluster.kill()
        cluster.start(empty=True)
        cluster.wait_ready()
        with pytest.raises(ec.WentBack, match="lost data"):
            client.get(key, timeout_s=ENDLESS_S)
        client.close()


# ---------------------------------------------------------------- who we are


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def secure(
    binary: str, authority: Authority
) -> Iterator[tuple[etcd_server.EtcdCluster, Authority]]:
    """A server that shows a certificate and wants one."""
    cert, key = authority.sign("server")
    own = TlsFiles(authority.file, *authority.sign("node"))
    files = {"cert-file": cert, "key-file": key, "trusted-ca-file": authority.file}
    files["client-cert-auth"] = ""
    with etcd_server.etcd_cluster(binary=binary, tls=files, client_tls=own) as cluster:
        yield cluster, authority


@pytest.mark.security
def test_certificates(secure: tuple[etcd_server.EtcdCluster, Authority], key: bytes) -> None:
    cluster, _ = secure
    client = cluster.client()
    start = client.put(key, b"1")
    watching = Watching(client.watch(key, start_revision=start))
    lease = client.grant(ENDLESS_S, timeout_s=ENDLESS_S)
    client.keep_alive(lease, timeout_s=ENDLESS_S)
    wait_until(lambda: watching.values == [b"1"], "an event")
    watching.end()
    client.close()


@pytest.mark.security
def test_certificates_that_are_not_accepted(
    secure: tuple[etcd_server.EtcdCluster, Authority], tmp_path: Path
) -> None:
    cluster, authority = secure
    stranger = Authority(tmp_path, "stranger")
    wrong_server = cluster.client(tls=TlsFiles(stranger.file, *authority.sign("node2")))
    with pytest.raises(ec.Unauthenticated, match=f"{cluster.endpoint}.*certificate"):
        wrong_server.get(b"x", timeout_s=ENDLESS_S)
    others = [
        TlsFiles(authority.file, *stranger.sign("node3")),  # signed by nobody we know
        TlsFiles(authority.file),  # none at all
        None,  # no TLS
    ]
    for tls in others:
        client = cluster.client(tls=tls)
        with pytest.raises((ec.Unauthenticated, ec.Unavailable), match=cluster.endpoint):
            client.get(b"x", timeout_s=0.5)
        client.close()
    wrong_server.close()


def test_certificate_files_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        ec.EtcdClient(["127.0.0.1:1"], tls=TlsFiles(str(tmp_path / "none.pem")))


@pytest.fixture(scope="module")
def guarded(binary: str) -> Iterator[etcd_server.EtcdCluster]:
    """A server with users, whose passwords are cheap to check."""
    with etcd_server.etcd_cluster(binary=binary, options=("--bcrypt-cost", "4")) as cluster:
        client = cluster.client()
        client.call("AuthUserAdd", name="root", password="top")
        client.call("AuthRoleAdd", name="root")
        client.call("AuthUserGrantRole", user="root", role="root")
        client.call("AuthUserAdd", name="nobody", password="none")
        client.call("AuthEnable")
        client.close()
        yield cluster


@pytest.mark.slow
def test_a_token_that_has_expired_is_renewed(guarded: etcd_server.EtcdCluster, key: bytes) -> None:
    client = guarded.client(user="root", password="top")
    start = client.put(key, b"1")
    watching = Watching(client.watch(key, start_revision=start))
    lease = client.grant(ENDLESS_S, timeout_s=ENDLESS_S)
    wait_until(lambda: watching.values == [b"1"], "the watch is there")
    for call in (
        lambda: client.put(key, b"2"),
        lambda: client.keep_alive(lease, timeout_s=ENDLESS_S),
        lambda: client.get(key, timeout_s=ENDLESS_S),
    ):
        client._token = "expired.1"
        call()
    client._token = "expired.1"
    watching.watch.reconnect()
    client.put(key, b"3")
    wait_until(lambda: watching.values[-1:] == [b"3"], "the watch goes on with a new token")
    assert watching.values == [b"1", b"2", b"3"]
    watching.end()
    client.close()


@pytest.mark.security
@pytest.mark.parametrize(
    ("user", "password"), [("root", "wrong"), ("stranger", "x"), ("nobody", "none"), ("", "")]
)
def test_who_may_not_is_told_so(
    guarded: etcd_server.EtcdCluster, user: str, password: str, key: bytes
) -> None:
    client = guarded.client(user=user, password=password)
    for call in (
        lambda: client.put(key, b"x"),
        lambda: client.get(key, timeout_s=ENDLESS_S),
    ):
        with pytest.raises(ec.Unauthenticated, match=f"etcd at {guarded.endpoint}"):
            call()
    watching = Watching(client.watch(key, start_revision=1))
    wait_until(lambda: watching.error, "an error")
    assert isinstance(watching.error, ec.Unauthenticated)
    watching.end()
    client.close()
