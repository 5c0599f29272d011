"""Finds the job in etcd to which a node belongs, because jobs can use the same id one after the
other.

The value of the key `job` identifies a job. The first node writes it, and it never changes. Every
write checks this value. So a write for one job can neither reach the next job with the same id nor
an etcd that was restarted without data.

A node that has not registered yet, and has no watch, belongs to whichever job is there. After that,
it stays with this job.
"""

import secrets
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

from resilient.core.protocol.wire import WireError
from resilient.errors import ConfigError, RendezvousClosed, RendezvousError, RendezvousTimeout
from resilient_run.core.decisions.cluster.job_store import check_spec
from resilient_run.core.rendezvous import Closed, JobDone, JobSpec, StoreLost, codec
from resilient_run.core.rendezvous.etcd import client as etcd
from resilient_run.core.rendezvous.etcd.keys import JobValue, Keys, decoded, encoded

JOB_TTL_S = 3600
MAX_ROUNDS = 20
"""How often a transaction is repeated if another node has written in between."""


def deadline(timeout_s: float) -> float:
    return time.monotonic() + timeout_s


def left_s(deadline_s: float) -> float:
    return max(0.001, deadline_s - time.monotonic())


def first(ranged: etcd.Ranged | None) -> etcd.KeyValue | None:
    """Return the key that was read, or None if it does not exist."""
    return ranged.kvs[0] if ranged is not None and ranged.kvs else None


@dataclass(frozen=True)
class JoinedJob:
    """The value of the key `job`, and the lease of the job's keys."""

    value: bytes
    lease: int


@dataclass(eq=False)
class JobWatch:
    """A watch of the job. A node with an open watch stays with its job."""

    is_over: bool = False


class EtcdJob:
    """The job with this id, from the view of one node. The methods block, and can be called from
    any thread.

    Args:
        spec: see JobSpec. None: the options of the other nodes are accepted.

    Attributes:
        is_member: this node has registered in the job.
        secret: that of the job which this node has found last. Until then, nobody knows it.
    """

    def __init__(
        self, client: etcd.EtcdClient, keys: Keys, run_id: str, spec: JobSpec | None
    ) -> None:
        self._client, self._keys, self._run_id = client, keys, run_id
        self._spec = None if spec is None else {_text(k): _text(v) for k, v in spec.items()}
        self._lock = threading.Lock()
        self._job: JoinedJob | None = None
        self._watches: list[JobWatch] = []
        self._reason: str | None = None  # why the job has ended, or None
        self.is_member = False
        self.secret = secrets.token_bytes(32)

    @property
    def joined(self) -> JoinedJob:
        """The job to which this node belongs. Raise RendezvousClosed if there is none."""
        if self._job is None:
            raise RendezvousClosed(f"this node has not joined a job with the id {self._run_id!r}")
        return self._job

    # ------------------------------------------------------------ joining

    def join(self, deadline_s: float) -> JoinedJob:
        """Return the job of this node, or the job that is there, or a new one.

        Raises:
            RendezvousClosed: the job has ended. If this node was not in it, try again.
            JobDone: etcd remembers that the job with this id has succeeded.
            ConfigError: the job has other options.
            StoreLost, RendezvousTimeout.
        """
        with self._lock:
            for _ in range(MAX_ROUNDS):
                found = self._find(deadline_s)
                if found is None:
                    continue
                joined, closed = found
                if closed is not None:
                    raise self._ending() if joined != self._job else self.closed(closed.value)
                self._set_job(joined)
                return joined
        raise self._unstable()

    def follow(self, watch: JobWatch, end: bytes, deadline_s: float) -> etcd.Ranged:
        """Return the keys of the job before `end` at one revision, also if the job is just ending.
        Raises the same errors as `join`."""
        keys = self._keys
        with self._lock:
            for _ in range(MAX_ROUNDS):
                found = self._find(deadline_s)
                if found is None:
                    continue
                there = self._client.get(keys.root, range_end=end, timeout_s=left_s(deadline_s))
                joined, _ = found
                if (keys.job, joined.value) in map(_item, there.kvs):
                    self._set_job(joined)
                    self._watches.append(watch)
                    return there
        raise self._unstable()

    def _set_job(self, joined: JoinedJob) -> None:
        if joined != self._job:
            self._job, self._reason = joined, None
            with suppress(WireError):  # a job of another release, which is just ending
                self.secret = decoded(joined.value, JobValue).secret.encode()

    def _unstable(self) -> RendezvousTimeout:
        return RendezvousTimeout(f"jobs with the id {self._run_id!r} begin and end all the time")

    def _find(self, deadline_s: float) -> tuple[JoinedJob, etcd.KeyValue | None] | None:
        """Return the job, and its key `closed` if the job has ended.

        None: another node has changed something at the same time, so the caller must try again.
        """
        keys = self._keys
        reads: list[etcd.Op] = [etcd.Get(keys.job), etcd.Get(keys.closed), etcd.Get(keys.done)]
        read = self._client.txn(
            [etcd.range_is_empty(keys.nodes, keys.nodes_end)],
            reads,
            reads,
            timeout_s=left_s(deadline_s),
        )
        there, closed, done = map(first, read.responses)
        if done is not None:
            raise JobDone(f"the job {self._run_id} is done already, so this node has nothing to do")
        if self._job is not None:
            self._watches = [watch for watch in self._watches if not watch.is_over]
            is_bound = self.is_member or bool(self._watches)
            is_there = there is not None and there.value == self._job.value
            if is_there and (is_bound or closed is None):
                return self._job, closed
            if is_bound:
                raise self.gone()
            self._job = None
        if there is None:
            return self._create(deadline_s)
        spec = self._spec_of(there)
        is_mine = spec is not None and self._spec in (None, spec)
        is_empty = read.succeeded
        # The keys are left from a job that has ended.
        if is_empty and (closed is not None or not is_mine):
            self._clear(there, deadline_s)
            return None
        if closed is None:
            self._check_spec(spec)
        return JoinedJob(there.value, there.lease), closed

    def _spec_of(self, job: etcd.KeyValue) -> dict[str, str] | None:
        try:
            return decoded(job.value, JobValue).spec
        except WireError:
            return None

    def _check_spec(self, spec: JobSpec | None) -> None:
        if spec is None:
            raise ConfigError(
                f"--rdzv-id {self._run_id}: etcd has other data under this id, or a job of another "
                "release. Give this job another id"
            )
        try:
            check_spec(spec, spec if self._spec is None else self._spec)
        except ConfigError as error:
            raise ConfigError(f"--rdzv-id {self._run_id}: {error}") from None

    def _create(self, deadline_s: float) -> tuple[JoinedJob, None] | None:
        client, key = self._client, self._keys.job
        lease = client.grant(JOB_TTL_S, timeout_s=left_s(deadline_s))
        value = encoded(JobValue(secrets.token_hex(32), self._spec or {}))
        made = client.txn(
            [etcd.absent(key)], [etcd.Put(key, value, lease)], timeout_s=left_s(deadline_s)
        )
        if made.succeeded:
            return JoinedJob(value, lease), None
        client.revoke(lease, timeout_s=left_s(deadline_s))
        return None

    def _clear(self, job: etcd.KeyValue, deadline_s: float) -> None:
        """Delete the keys of a job that has no nodes, unless it has changed in the meantime."""
        keys, client = self._keys, self._client
        done = client.txn(
            [
                etcd.modified_at(keys.job, job.mod_revision),
                etcd.range_is_empty(keys.nodes, keys.nodes_end),
            ],
            [etcd.Delete(keys.root, keys.end)],
            timeout_s=left_s(deadline_s),
        )
        if done.succeeded and job.lease:
            client.revoke(job.lease, timeout_s=left_s(deadline_s))

    # ------------------------------------------------------------ while the job runs

    def is_there(self) -> etcd.Compare:
        """Return the condition that the job is still the same. Every transaction that writes has
        it."""
        return etcd.value_is(self._keys.job, self.joined.value)

    def renew(self, *, ticks: bool, timeout_s: float) -> None:
        """Renew the lease of the job. Errors are ignored, because other nodes do this too, and many
        attempts follow.

        ticks: also write the key `heartbeat`.
        """
        job = self._job
        if job is None:
            return
        try:
            self._client.keep_alive(job.lease, timeout_s=timeout_s)
            if ticks:
                beat = etcd.Put(self._keys.heartbeat, b"", job.lease)
                self._client.txn([self.is_there()], [beat], timeout_s=timeout_s)
        except RendezvousError:
            pass

    def remove_if_last(self, deadline_s: float) -> None:
        """Delete the keys of the job if no node is left.

        If the job has a plan and has not ended, the keys stay, so that nodes can continue it.
        """
        keys, client, job = self._keys, self._client, self._job
        if job is None:
            return
        reads: list[etcd.Op] = [etcd.Get(keys.job), etcd.Get(keys.closed)]
        read = client.txn([etcd.absent(keys.plan)], reads, reads, timeout_s=left_s(deadline_s))
        there, closed = map(first, read.responses)
        if there is None or there.value != job.value:
            return
        if closed is not None:
            self.closed(closed.value)
        elif not read.succeeded:
            return
        stays_so = etcd.absent(keys.plan) if closed is None else etcd.value_is(*_item(closed))
        last = client.txn(
            [self.is_there(), stays_so, etcd.range_is_empty(keys.nodes, keys.nodes_end)],
            [etcd.Delete(keys.root, keys.end)],
            timeout_s=left_s(deadline_s),
        )
        if last.succeeded:
            client.revoke(job.lease, timeout_s=left_s(deadline_s))

    # ------------------------------------------------------------ the end of the job

    def left(self) -> None:
        """Note that this node has left. It may register again, in this job or in a later one with
        the same id."""
        self.is_member = self._reason is not None

    def has_closed(self, record: Closed) -> None:
        self._reason = record.reason

    def closed(self, value: bytes) -> RendezvousClosed:
        """Return the error to raise if the key `closed` has this value."""
        try:
            record = codec.decode(value)
        except WireError:
            record = None
        self._reason = record.reason if isinstance(record, Closed) else "the job has ended"
        return RendezvousClosed(self._reason) if self.is_member else self._ending()

    def _ending(self) -> RendezvousClosed:
        return RendezvousClosed(f"the previous job with the id {self._run_id!r} is just ending")

    def gone(self) -> RendezvousError:
        """Return the error to raise if the job is no longer in etcd."""
        if not self.is_member:
            return self._ending()
        if self._reason is not None:
            return RendezvousClosed(self._reason)
        return StoreLost(
            f"the job {self._run_id!r} is no longer in etcd: it has ended while this node was "
            "disconnected, or etcd has lost its data"
        )


def _item(kv: etcd.KeyValue) -> tuple[bytes, bytes]:
    return kv.key, kv.value


def _text(text: str) -> str:
    """Escape bytes that are not valid text. An argument of the command line may contain them."""
    return text.encode(errors="backslashreplace").decode()
