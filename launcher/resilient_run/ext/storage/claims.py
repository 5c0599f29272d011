"""Gives a checkpoint location to one living job at a time, also across machines and in a bucket.

A *claim* is a lease in the form of a file. It needs no lock and no conditional write, which many
storages lack. A job takes it by writing its file and then listing the others, so of two jobs at
least one sees the other. The job renews it under a new name, because NFS and mounted buckets cache
the content of a file. It removes the file at its end, so the next start does not wait.

A start that finds a claim must tell a living job from a dead one:

* If the claim is renewed, the job lives, and the start is refused. It waits instead if that job is
  stopping, because a scheduler may start the successor early.
* If the only agent of the job has ended, or the claim is `LEASE_S` old, the start *revokes* it. The
  age comes from the clock of the storage, because those of two machines may differ. An outage may
  have just ended, so the start also waits for the time in which a renewal would come.

Only a job that knows its own id revokes a claim. New nodes may continue the job of a dead claim.

A job that was only frozen finds its claim revoked, and writes nothing more; see fence.py.
"""

import random
import re
import secrets
import time
from collections.abc import Callable
from contextlib import suppress

import msgspec

from resilient.core.places import Place, fence
from resilient.errors import ConfigError
from resilient_run.core.network import names

RENEW_S = 3.0
LEASE_S = 15.0
"""A claim that is not renewed for this time may be revoked. A failover of the leader is shorter."""

_POLL_S = 0.25
_CLAIM = re.compile(r"claim-(?P<start_id>\d+)-[0-9a-f]+")


class LocationClaim(msgspec.Struct, frozen=True):
    """The content of the file.

    Attributes:
        start_id: the same on all nodes of one start of a job, and on no others.
        host, process: the machine and the `names.identity` of the agent that has written it.
        has_peers: the job may outlive this agent.
        linger_s: the agent may still renew the claim for this time after its job has died.
        is_stopping: the job only saves its state.
    """

    start_id: int
    host: str = "an unknown host"
    process: str = ""
    has_peers: bool = True
    linger_s: float = 0.0
    is_stopping: bool = False


def _by_start(listing: list[str]) -> dict[int, set[str]]:
    """Return the files of the claims that are not revoked."""
    found: dict[int, set[str]] = {}
    for match in filter(None, map(_CLAIM.fullmatch, listing)):
        if fence.marker_name(start_id := int(match["start_id"])) not in listing:
            found.setdefault(start_id, set()).add(match[0])
    return found


def claimants_of(place: Place) -> set[int]:
    """Return the starts that claim a location. Raises OSError."""
    return set(_by_start((place / fence.CLAIMS).names()))


def wait_vacant(
    place: Place, is_rival: Callable[[LocationClaim], bool], *, revokes: bool = False
) -> None:
    """Return when only dead rivals have a claim to this location.

    Args:
        revokes: revoke these claims.

    Raises:
        ConfigError: a living job uses the location.
        OSError: the storage has failed.
    """
    claims, watches = place / fence.CLAIMS, dict[int, _Watch]()
    while True:
        is_vacant = True
        for start_id, files in _by_start(claims.names()).items():
            try:
                if is_rival(claim := _read(claims, start_id, max(files))):
                    if start_id not in watches:
                        age_s = min(_age_s(claims, files), LEASE_S - 2 * RENEW_S * revokes)
                        watches[start_id] = _Watch(claim, files, age_s)
                    if not _is_dead(place, claim, files, watches[start_id]):
                        is_vacant = False
                    elif revokes:
                        _revoke(claims, claim, files)
            except FileNotFoundError:  # it has just been renewed or released
                is_vacant = False
        if is_vacant:
            return
        time.sleep(_POLL_S)


class _Watch:
    """What a start has seen of a rival.

    Attributes:
        renewed_s: the time of the last renewal.
        refuses_s: a renewal after this time shows that the job goes on.
    """

    def __init__(self, claim: LocationClaim, files: set[str], age_s: float) -> None:
        now_s = time.monotonic()
        self.files, self.renewed_s, self.refuses_s = files, now_s - age_s, now_s + claim.linger_s


def _is_dead(place: Place, claim: LocationClaim, files: set[str], watch: _Watch) -> bool:
    """Return whether the job of a claim counts as dead. Raise ConfigError if it goes on."""
    now_s = time.monotonic()
    is_renewed, watch.files = not files <= watch.files, files
    if claim.is_stopping:
        watch.refuses_s = now_s + claim.linger_s + RENEW_S
    if is_renewed:
        if now_s >= watch.refuses_s:
            raise ConfigError(
                f"another job uses {place}, from {claim.host}. Wait until that job has ended, or "
                "give each job its own location"
            )
        watch.renewed_s = now_s
    return _has_ended(claim) or now_s >= watch.renewed_s + LEASE_S


def _has_ended(claim: LocationClaim) -> bool:
    return not claim.has_peers and names.is_dead(claim.process)


def _revoke(claims: Place, claim: LocationClaim, files: set[str]) -> None:
    if not _has_ended(claim):
        claims.put(fence.marker_name(claim.start_id), b"")
    claims.remove(*files)


def _read(claims: Place, start_id: int, name: str) -> LocationClaim:
    with suppress(msgspec.DecodeError):  # a machine that crashes may leave an empty file
        claim = msgspec.json.decode(claims.read(name), type=LocationClaim)
        return msgspec.structs.replace(claim, start_id=start_id)
    return LocationClaim(start_id)


def _age_s(claims: Place, files: set[str]) -> float:
    """Return the time since the newest of these files was written, by the clock of the storage."""
    written_s = max(claims.status(name).written_unix_s for name in files)
    with suppress(OSError):  # the disk may be full
        claims.put(clock := f"clock-{secrets.token_hex(8)}", b"", is_durable=False)
        try:
            return max(claims.status(clock).written_unix_s - written_s, 0.0)
        finally:
            claims.remove(clock)
    return 0.0


class HeldClaim:
    """The claim of this job to one location. Several of its agents may hold it at the same time.

    Its methods raise OSError if the storage fails.

    Attributes:
        has_no_rival: a renewal has found that no other job uses the location, even if it has then
            failed to write, as on a full disk.
    """

    def __init__(self, place: Place) -> None:
        self._place, self._claims = place, place / fence.CLAIMS
        self._file = ""  # the newest one of this agent
        self._seen_s: dict[str, float] = {}  # when each file of this job was first listed
        self.has_no_rival = False

    def renew(self, claim: LocationClaim) -> None:
        """Renew the claim, or take it if the job does not have it.

        Raises:
            ConfigError: another job uses the location, or has taken it over.
        """
        listing = self._claims.names()
        if fence.marker_name(claim.start_id) in listing:
            raise fence.taken_over(self._place)
        if older := _by_start(listing).get(claim.start_id):
            self.has_no_rival, own, now_s = True, self._file, time.monotonic()
            self._seen_s = {name: self._seen_s.get(name, now_s) for name in older}
            self._put(claim)
            # Another agent may outlast this one, so its file stays unless it has been abandoned.
            stale = (name for name, seen_s in self._seen_s.items() if now_s - seen_s > 2 * RENEW_S)
            self._claims.remove(*{*stale, *older & {own}})
            return
        while True:
            self.has_no_rival = False
            wait_vacant(self._place, lambda other: other.start_id != claim.start_id, revokes=True)
            self.has_no_rival = True
            self._put(claim)
            if claimants_of(self._place) <= {claim.start_id}:
                return
            # Two jobs have come at the same moment. Both step back, and one returns first.
            self._claims.remove(self._file)
            time.sleep(random.uniform(0, 4 * _POLL_S))

    def _put(self, claim: LocationClaim) -> None:
        name = f"claim-{claim.start_id}-{secrets.token_hex(8)}"
        self._claims.put(name, msgspec.json.encode(claim), is_durable=False)
        self._file = name

    def release(self) -> None:
        if self._file:
            self._claims.remove(self._file)
            self._claims.remove_if_empty()
