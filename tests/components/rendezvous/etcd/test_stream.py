"""etcd's keys and events as changes, without an etcd: their order, and what is not told."""

import random
from typing import Any

import pytest

from resilient.core.protocol import events as ev
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.rendezvous import codec
from resilient_run.core.rendezvous.etcd.client import KeyValue, WatchEvent
from resilient_run.core.rendezvous.etcd.keys import (
    GoneValue,
    JobValue,
    Keys,
    LeaderValue,
    NodeValue,
    encoded,
)
from resilient_run.core.rendezvous.etcd.stream import ChangeStream
from tests.components.rendezvous.conformance import EXIT, READY, order, published

KEYS = Keys("/resilient", "job")
LEASE = rdzv.Lease("n0", 5, 10)
NODE = encoded(NodeValue(2, "host:1", ""))
LEADER = encoded(LeaderValue("n0", 5))
ARRIVED = rdzv.NodeArrived("n0", 5, 2, "host:1")


def kv(key: bytes, value: bytes, revision: int) -> KeyValue:
    return KeyValue(key, value, revision, revision, 1, 0)


def put(key: bytes, value: bytes, revision: int) -> WatchEvent:
    return WatchEvent(key, value, revision, revision)


def deleted(key: bytes, revision: int) -> WatchEvent:
    return WatchEvent(key, None, revision, 0)


def gone(incarnation: int, certain: int) -> bytes:
    return encoded(GoneValue(incarnation, 77, certain))


def report(number: int, *reports: Any) -> tuple[bytes, bytes]:
    return KEYS.report(LEASE, number), codec.encode(reports)


def begun(*more: KeyValue) -> ChangeStream:
    stream = ChangeStream(KEYS)
    stream.begin([kv(KEYS.node("n0"), NODE, 5), kv(KEYS.leader, LEADER, 6), *more])
    return stream


def test_what_is_there_comes_in_one_order_however_it_is_read() -> None:
    plan = published(0, incarnations={"n0": 5, "n1": 3, "n2": 4})
    there = [
        kv(KEYS.gone("n1"), gone(3, 3), 4),
        kv(KEYS.gone("n2"), gone(4, 0), 4),
        kv(KEYS.gone("n3"), gone(2, 2), 4),
        kv(KEYS.node("n0"), NODE, 5),
        kv(KEYS.leader, LEADER, 6),
        kv(KEYS.plan, codec.encode(plan), 9),
        kv(KEYS.order(6, 2), codec.encode(order(6, 2)), 8),
        kv(KEYS.order(6, 11), codec.encode(order(6, 11)), 10),
        kv(*report(2, (1, READY), (2, EXIT)), 11),
        kv(KEYS.advice(LEASE), codec.encode([(0, READY)]), 12),
        kv(KEYS.heartbeat, b"", 13),
        kv(KEYS.job, encoded(JobValue("x", {})), 1),
        kv(KEYS.closed, codec.encode(rdzv.Closed("over")), 14),
    ]
    for seed in range(5):
        random.Random(seed).shuffle(there)
        assert ChangeStream(KEYS).begin(there) == [
            rdzv.NodeGone("n1", 3, certain=True),
            ARRIVED,
            rdzv.LeaderChanged("n0", 6),
            plan,
            order(6, 2),
            order(6, 11),
            rdzv.Reported("n0", 5, 1, READY),
            rdzv.Reported("n0", 5, 2, EXIT),
            rdzv.Closed("over"),
        ]


def test_what_a_node_left_behind_is_not_told_of_anybody_else() -> None:
    """It was removed, and its lease not yet ended: leadership and reports are those of nobody."""
    stream = ChangeStream(KEYS)
    there = [kv(KEYS.leader, LEADER, 6), kv(*report(1, (1, READY)), 7)]
    assert stream.begin([*there, kv(KEYS.node("n0"), NODE, 8)]) == [
        rdzv.NodeArrived("n0", 8, 2, "host:1")
    ]
    assert stream.take_in([deleted(KEYS.leader, 9)]) == [rdzv.LeaderChanged(None, 6)]


def test_with_a_lease_the_node_goes_first() -> None:
    events = [deleted(KEYS.advice(LEASE), 9), deleted(KEYS.leader, 9), deleted(report(1)[0], 9),
              deleted(KEYS.node("n0"), 9)]  # fmt: skip
    for seed in range(5):
        random.Random(seed).shuffle(events)
        assert begun().take_in(events) == [rdzv.NodeGone("n0", 5), rdzv.LeaderChanged(None, 6)]


@pytest.mark.parametrize("certain", [0, 4, 5])
def test_an_end_is_certain_where_the_same_transaction_says_so(certain: int) -> None:
    events = [put(KEYS.gone("n0"), gone(5, certain), 9), deleted(KEYS.node("n0"), 9)]
    assert begun().take_in(events) == [rdzv.NodeGone("n0", 5, certain=certain == 5)]
    again = begun(kv(KEYS.gone("n0"), gone(3, 3), 4))
    assert again.take_in([deleted(KEYS.node("n0"), 9)]) == [rdzv.NodeGone("n0", 5)]


def test_a_report_is_told_once_whatever_it_comes_with() -> None:
    stream = begun()
    told = []
    for revision, batch in enumerate([[1], [1, 2], [1, 2], [2, 3], [5], [3, 4, 5, 6]], 10):
        event = put(*report(batch[-1], *((n, READY) for n in batch)), revision)
        told += stream.take_in([event])
    assert told == [rdzv.Reported("n0", 5, n, READY) for n in (1, 2, 3, 5, 6)]


def test_what_comes_after_the_job_is_of_another_one() -> None:
    stream = begun()
    changes = stream.take_in(
        [
            put(KEYS.order(6, 1), codec.encode(order(6, 1)), 9),
            deleted(KEYS.node("n0"), 10),
            deleted(KEYS.job, 10),
            deleted(KEYS.leader, 10),
            put(KEYS.job, encoded(JobValue("another", {})), 11),
            put(KEYS.node("n0"), NODE, 12),
            put(KEYS.closed, codec.encode(rdzv.Closed("of another")), 13),
        ]
    )
    assert changes == [order(6, 1), rdzv.NodeGone("n0", 5), rdzv.LeaderChanged(None, 6)]
    assert stream.job_is_gone
    stream = begun()
    assert stream.take_in([put(KEYS.job, b"overwritten", 9), put(*report(1, (1, READY)), 10)]) == []
    assert stream.job_is_gone


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (KEYS.node("n1"), b"\x80\x04."),
        (KEYS.node("n1/more"), NODE),
        (KEYS.nodes + b"\xff", NODE),
        (KEYS.gone("n1"), b"7"),
        (KEYS.leader, NODE),
        (KEYS.plan, codec.encode(rdzv.Closed("no plan"))),
        (KEYS.plan, codec.encode([(1, READY)])),
        (KEYS.closed, codec.encode(published(0))),
        (KEYS.order(1, 1), b""),
        (KEYS.root + b"reports/n0", codec.encode([(1, READY)])),
        (KEYS.root + b"reports/n0/one/2", codec.encode([(1, READY)])),
        (KEYS.advice(LEASE), codec.encode([])),
        (KEYS.advice(LEASE), codec.encode([(0, READY), (0, READY)])),
    ],
)
def test_what_does_not_fit_its_key_is_passed_over(key: bytes, value: bytes) -> None:
    with pytest.warns(UserWarning, match="is ignored"):
        assert begun().take_in([put(key, value, 9)]) == []
    with pytest.warns(UserWarning, match="is ignored"):
        begun().take_in([put(key, value, 9), deleted(key, 10)])


def test_other_keys_are_nobodys_business() -> None:
    for key in (b"", b"x", b"heartbeat", b"more/x", b"nodes2/n1"):
        stream = begun()
        assert not stream.take_in([put(KEYS.root + key, b"x", 9), deleted(KEYS.root + key, 10)])


def test_advice_is_passed_on_each_time() -> None:
    stream = begun()
    event = ev.PaceMeasured(1.5)
    advice = put(KEYS.advice(LEASE), codec.encode([(0, event)]), 9)
    assert stream.take_in([advice, advice]) == [rdzv.Reported("n0", 5, 0, event)] * 2
