"""The rules of the job store that depend on the time or on exact repetitions.

tests/components/rendezvous/conformance.py checks the rules that every rendezvous follows.
"""

import pytest

from resilient.errors import ConfigError, RendezvousError
from resilient_run.core.decisions.cluster.job_store import (
    JobStore,
    LeaseLost,
    NameTaken,
    check_spec,
)
from resilient_run.core.decisions.cluster.log import Change, LeaderChanged, NodeGone


def test_a_lease_lasts_its_time_from_the_last_renewal() -> None:
    store = JobStore(ttl_s=10.0)
    first, second = (store.register(node, 2, now_s=0.0) for node in ("n0", "n1"))
    assert first.ttl_s == 10.0
    store.keep_alive(first, 5.0)
    store.expire(9.9)
    assert list(store.nodes) == ["n0", "n1"]
    store.expire(14.9)
    assert list(store.nodes) == ["n0"]
    store.expire(15.0)
    with pytest.raises(LeaseLost):
        store.keep_alive(first, 15.0)
    assert store.register("n0", 2, now_s=15.0).incarnation > second.incarnation


def test_a_lease_without_a_time_never_ends() -> None:
    store = JobStore()
    lease = store.register("n0", 1, now_s=0.0)
    store.expire(1e12)
    assert lease.ttl_s is None and store.is_alive("n0", lease.incarnation)


def test_the_next_candidate_leads_when_the_lease_of_the_leader_ends() -> None:
    store = JobStore(ttl_s=10.0)
    answers: list[int | RendezvousError] = []
    for node, now_s in (("n0", 0.0), ("n1", 5.0)):
        store.campaign(store.register(node, 2, now_s=now_s), answers.append)
    assert answers == [1]
    told: list[Change] = []
    store.follow(told.append)
    store.expire(10.0)
    assert answers == [1, 2]
    assert told == [NodeGone("n0", 1, False), LeaderChanged(None, 1), LeaderChanged("n1", 2)]


def test_an_attempt_to_register_that_is_made_again_gives_what_it_gave() -> None:
    store = JobStore(ttl_s=10.0)
    lease = store.register("n0", 1, token="a", now_s=0.0)
    assert store.register("n0", 1, token="a", now_s=0.0) == lease
    for token in ("b", ""):
        with pytest.raises(NameTaken):
            store.register("n0", 1, token=token, now_s=0.0)
    store.leave(lease, certain=True)
    assert store.register("n0", 1, token="a", now_s=0.0).incarnation > lease.incarnation


def test_what_differs_is_named() -> None:
    check_spec({}, {})
    with pytest.raises(ConfigError) as caught:
        check_spec({"--a": "1", "--b": "x", "--same": "s"}, {"--b": "y", "--same": "s"})
    assert str(caught.value) == (
        "the other nodes of this job have other options than this one: "
        "--a not given (theirs: '1'), --b 'y' (theirs: 'x')"
    )
