"""In each kind of place, one living job has the claim, and one that has lost it changes nothing."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from resilient.core.places import fence, place_of
from resilient.core.protocol.storage import CheckpointOptions
from resilient.core.state.disk import checkpoint_writer
from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient.errors import ConfigError
from resilient_run.core.network import names
from resilient_run.ext.storage import claims, transfer
from resilient_run.ext.storage.claims import (
    LEASE_S,
    RENEW_S,
    HeldClaim,
    LocationClaim,
    claimants_of,
)
from tests.ext.storage.components.places import KINDS, content_of, make_place, save


@pytest.fixture(params=KINDS)
def place(request):
    return make_place(request, request.param)


@pytest.fixture
def clock(monkeypatch):
    """Let `RENEW_S` pass in each wait of a start, and call `meanwhile`."""

    def sleep(_: float) -> None:
        clock.now_s += RENEW_S
        clock.meanwhile()

    clock = SimpleNamespace(now_s=0.0, sleep=sleep, meanwhile=lambda: None)
    clock.monotonic = lambda: clock.now_s
    monkeypatch.setattr(claims, "time", clock)
    return clock


def take(place, claim: LocationClaim) -> HeldClaim:
    (held := HeldClaim(place)).renew(claim)
    return held


def test_a_living_job_keeps_its_claim_and_its_successor_does_not_wait(place, clock):
    first = take(place, claim := LocationClaim(1, "n7"))
    clock.meanwhile = lambda: first.renew(claim)
    with pytest.raises(ConfigError, match=r"another job uses .*, from n7"):
        take(place, LocationClaim(2))
    assert claimants_of(place) == {1} and len(place.files()) == 1
    clock.meanwhile = pytest.fail
    take(place, claim).release()  # another agent of the same job
    assert claimants_of(place) == {1}
    first.release()
    take(place, LocationClaim(2)).release()
    assert place.names() == []


@pytest.mark.parametrize(
    "claim", [LocationClaim(1, is_stopping=True), LocationClaim(1, linger_s=10 * LEASE_S)]
)
def test_a_start_waits_for_a_job_that_is_ending(place, clock, claim):
    first = take(place, claim)
    clock.meanwhile = lambda: first.renew(claim) if clock.now_s < 2 * LEASE_S else first.release()
    take(place, LocationClaim(2))
    assert clock.now_s >= 2 * LEASE_S and len(place.files()) == 1 and claimants_of(place) == {2}


def test_the_claim_of_a_dead_process_is_taken_at_once_and_an_old_one_soon(tmp_path, clock):
    place, clock.meanwhile = place_of(tmp_path), pytest.fail
    take(
        place, LocationClaim(1, process=names.identity() + "0", has_peers=False)
    )  # another start time
    take(place, LocationClaim(2, process="on another machine"))
    (path,) = (tmp_path / fence.CLAIMS).iterdir()
    os.utime(path, (0, path.stat().st_mtime - LEASE_S))
    clock.meanwhile = lambda: None
    take(place, LocationClaim(3))
    assert claimants_of(place) == {3} and clock.now_s == 2 * RENEW_S


@pytest.mark.parametrize("cause", ["outage", "dead agent"])
def test_a_job_that_renews_late_keeps_its_claim(tmp_path, clock, cause):
    claim = LocationClaim(1, process=names.identity() + "0" * (cause == "dead agent"))
    first = take(place := place_of(tmp_path), claim)
    if cause == "outage":
        os.utime(next((tmp_path / fence.CLAIMS).iterdir()), (0, 0))
    clock.meanwhile = lambda: first.renew(claim)
    with pytest.raises(ConfigError, match="another job uses"):
        take(place, LocationClaim(2))


def test_new_nodes_that_continue_a_job_do_not_revoke_its_claim(tmp_path, clock):
    take(place := place_of(tmp_path), LocationClaim(1, is_stopping=True))
    claims.wait_vacant(place, lambda claim: claim.is_stopping)
    held = take(place, LocationClaim(1))
    for _ in range(3):
        clock.sleep(0)
        held.renew(LocationClaim(1))
    held.release()
    assert place.names() == []


def test_an_error_does_not_count_as_a_vacant_place(tmp_path):
    (tmp_path / fence.CLAIMS).symlink_to(fence.CLAIMS)
    with pytest.raises(OSError):
        (held := HeldClaim(place_of(tmp_path))).renew(LocationClaim(1))
    assert not held.has_no_rival


def test_a_job_that_was_frozen_changes_nothing_after_its_successor(place, clock, tmp_path):
    first = take(place, LocationClaim(1))
    save(place, 10, start_id=1)
    second = take(place, LocationClaim(2))
    assert 0 < clock.now_s <= LEASE_S
    save(place, 20, start_id=2)
    second.release()
    save(tmp_path / "own", 30)
    before = content_of(place)
    for change in (
        lambda: first.renew(LocationClaim(1)),
        lambda: save(place, 15, start_id=1),
        lambda: save(place, 30, start_id=1, keep=1),
        lambda: transfer.upload(CheckpointOptions(str(tmp_path / "own"), 0, 1), place, 1),
    ):
        with pytest.raises(ConfigError, match="taken over"):
            change()
    assert steps_in(place) == [20, 10] and before.items() <= content_of(place).items()


def test_a_job_that_is_frozen_while_it_writes_publishes_nothing(tmp_path, clock, monkeypatch):
    take(place := place_of(tmp_path), LocationClaim(1))
    write_part = checkpoint_writer._write_part

    def write_after_successor(*args):
        take(place, LocationClaim(2))
        return write_part(*args)

    monkeypatch.setattr(checkpoint_writer, "_write_part", write_after_successor)
    with pytest.raises(ConfigError, match="taken over"):
        save(place, 10, start_id=1)
    assert steps_in(place) == []


def test_of_two_jobs_that_find_the_place_vacant_one_is_refused(tmp_path, monkeypatch):
    place, both, wait_vacant = place_of(tmp_path), threading.Barrier(2), claims.wait_vacant
    met, refused = set(), []

    def together(*arguments, **keywords) -> None:
        wait_vacant(*arguments, **keywords)
        if threading.get_ident() not in met:
            met.add(threading.get_ident())
            both.wait()

    def job(start_id: int) -> None:
        held = HeldClaim(place)
        try:
            while not refused:
                held.renew(LocationClaim(start_id))
        except ConfigError:
            refused.append(start_id)

    monkeypatch.setattr(claims, "wait_vacant", together)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(job, (1, 2)))
    assert len(refused) == 1 and claimants_of(place) == {1, 2} - {*refused}
