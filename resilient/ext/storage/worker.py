"""Carries out the orders for checkpoints on disk while a worker is in no generation."""

from collections.abc import Iterable
from contextlib import suppress

from msgspec.structs import replace

from resilient.core.loop.context import ProcessContext
from resilient.core.process import failure
from resilient.core.process.agent_client import Order
from resilient.core.process.extension import Failure, WorkerExtension
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ErrorInfo, ResumeKind
from resilient.core.protocol.node_memory.loose import RECEIVED
from resilient.core.state.small_state.record import by_sections, outline_of
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import CheckpointCorrupt, CheckpointError, ConfigError
from resilient.ext.storage import checkpoint_writer, starts
from resilient.ext.storage.checkpoint_files import LAST, DiskRequest, attempt_name
from resilient.ext.storage.checkpoint_reader import step_to_resume
from resilient.ext.storage.messages import (
    BadCheckpoint,
    BadCopy,
    CheckpointOptions,
    ClaimStatus,
    LeaveRandom,
    Persist,
    Persisted,
    ScanCheckpoints,
    StorageInfo,
)
from resilient.ext.storage.places import fence
from resilient.ext.storage.state import DiskSaver
from resilient.ext.storage.turns import DiskTurn

WRITER_WAIT_S = 30.0
"""How long the search for the newest checkpoint waits for one that is being written."""
_POLL_S = 0.002


class StorageWorker(WorkerExtension):
    def __init__(self, context: ProcessContext, checkpoints: CheckpointOptions) -> None:
        super().__init__(context)
        self._checkpoints = checkpoints

    def open(self) -> None:
        with suppress(CheckpointError):  # rank 0 reports it if the job is to begin at step 0
            self._find_checkpoint()

    def describe_worker(self, report: ev.WorkerReady) -> ev.WorkerReady:
        return replace(report, durable_step=self._durable_step())

    def carry_out(self, order: Order) -> None:
        if isinstance(order, LeaveRandom):
            self._leave_records(order.step)
        elif isinstance(order, Persist):
            self._persist(order)
        elif isinstance(order, ScanCheckpoints):
            self._report_checkpoint(order)

    def prepare(self, start: wire.Start) -> None:
        """Check that the job may begin, or complete a checkpoint that a dead rank has left."""
        checkpoints, point = self._checkpoints, start.resume_point
        self.context.protected.extensions[DiskSaver].start_id = start.seed
        if start.rank == 0 and point.kind is not ResumeKind.MEMORY:
            self._wait_for_claim(start)
        if point.precautions.goes_back:  # no checkpoint may appear after the newer ones are gone
            self.context.protected.wait_for_writer()
        if (self._durable_step() or 0) > point.step:  # the job has given that checkpoint up
            self.context.page.set_durable_step(-1)
        if point.kind is ResumeKind.INITIAL and start.rank == 0:
            if point.precautions.replayed_step is None:
                starts.check_beginning(checkpoints)
        elif point.kind is ResumeKind.MEMORY and checkpoints.is_regular:
            copies = self.context.protected.memory_checkpoints
            turn = None if copies is None else DiskTurn.noted_in(copies.memory)
            timed = turn.step if turn is not None and turn.step <= point.step else 0
            due = max(checkpoints.newest_regular(point.step), timed)
            records = self.context.protected.records
            if due > (self._durable_step() or 0) and records.local_rank is None:  # a new process
                self._write_records(due, records.stored(due, start.local_rank), replaces=False)

    def _wait_for_claim(self, start: wire.Start) -> None:
        """Raise ConfigError if another job uses a checkpoint location. The other ranks touch no
        checkpoint before rank 0 has joined them."""
        while (status := self.context.client.notice(ClaimStatus)).is_pending and not status.problem:
            self.context.wait(start.generation, _POLL_S)
        status.check()
        with suppress(OSError):  # the restore reports it
            fence.check(self._checkpoints.directory, start.seed)

    @property
    def _start_id(self) -> int:
        """The id of this start, which a worker also knows if it has never had a rank."""
        return self.context.client.notice(ClaimStatus).start_id

    def describe_error(self, info: ErrorInfo, failed: Failure) -> ErrorInfo:
        error = failed.error
        if not isinstance(error, CheckpointError) or not error.is_on_disk:
            return info
        problem, is_damaged = failure.short_text(error), isinstance(error, CheckpointCorrupt)
        return StorageInfo.update(
            info, checkpoint=BadCheckpoint(error.step or 0, problem, is_damaged)
        )

    def close(self, rank: int, *, has_finished: bool) -> None:
        if has_finished and rank == 0:
            starts.finish(self._checkpoints, self.context.step)

    def _find_checkpoint(
        self, damaged_steps: tuple[int, ...] = (), last_step: int | None = None
    ) -> int | None:
        """Return the step of the checkpoint from which the job would continue, and write it to the
        page. This only lists the directory.

        Raises:
            CheckpointUnreadable: the directory cannot be read.
        """
        step = step_to_resume(self._checkpoints, damaged_steps, last_step)
        if step is not None:
            self.context.page.set_durable_step(step)
        return step

    def _report_checkpoint(self, order: ScanCheckpoints) -> None:
        """Report the newest checkpoint. A rank on another node may have written it."""
        try:
            self.context.protected.wait_for_writer(WRITER_WAIT_S)
            step = self._find_checkpoint(order.damaged_steps, order.last_step)
            answer = Persisted(wire.SELF, step)
        except Exception as error:
            note = f"{type(error).__name__}: {error}"
            answer = Persisted(wire.SELF, None, note, outage=transient_cause_of(error))
        self.context.client.send(answer)

    def _durable_step(self) -> int | None:
        """Return the step of the newest complete checkpoint that is known."""
        return self.context.page.read().durable_step

    def _leave_records(self, step: int) -> None:
        """Write the records in the store. Only the newest ones of this node replace a file, because
        a received one may be older than what its rank has written."""
        records = self.context.protected.records
        stored, received = records.stored(step), set(records.stored(step, RECEIVED))
        newest = max((outline_of(data).generation for data in stored), default=0)
        own = (data for data in stored if data not in received)
        self._write_records(step, [data for data in own if outline_of(data).generation == newest])
        self._write_records(step, stored, replaces=False)

    def _write_records(self, step: int, records: Iterable[bytes], *, replaces: bool = True) -> None:
        """Write the first record of each rank and version, for the checkpoint of a step.

        Args:
            replaces: see `write_record`.
        """
        by_rank: dict[int, list[bytes]] = {}
        for record in records:
            by_rank.setdefault(outline_of(record).rank, []).append(record)
        with suppress(OSError, ConfigError):  # the write of the checkpoint fails, too, and says so
            fence.check(self._checkpoints.directory, self._start_id)
            for rank, of_rank in by_rank.items():
                for num_sections, record in by_sections(of_rank).items():
                    checkpoint_writer.write_record(
                        self._checkpoints.directory,
                        step,
                        rank,
                        record,
                        num_sections,
                        replaces=replaces,
                    )

    def _persist(self, order: Persist) -> None:
        """Write a checkpoint, or this worker's shard of it."""
        client, checkpoints = self.context.client, self._checkpoints
        if client.has_order():  # the leader has already given up this attempt
            return
        if not order.shards:  # the orders before this one have done the work
            client.send(Persisted(wire.SELF, None, "", order.attempt))
            return
        client.page.act(Activity.PERSISTING)
        try:
            request = DiskRequest(
                checkpoints.directory,
                attempt=attempt_name(order.attempt, LAST),
                keep=checkpoints.keep,
                keep_every=checkpoints.keep_every,
                start_id=self._start_id,
            )
            objection = self.context.protected.extensions[DiskSaver].persist_last(
                order, request, client.has_order
            )
        except Exception as error:
            if not client.has_order():  # else the leader has already decided what comes next
                note = f"{type(error).__name__}: {error}"
                if isinstance(error, OSError) and error.strerror:  # its file has a random name
                    note = f"{error.strerror} in {checkpoints.directory}"
                client.send(Persisted(wire.SELF, None, note, order.attempt))
        else:
            # The worker that writes the first shard also completes the checkpoint.
            step = order.step if 0 in order.shards and not objection else None
            poison = objection if isinstance(objection, BadCopy) else None
            client.send(Persisted(wire.SELF, step, str(objection or ""), order.attempt, poison))
        client.page.act(Activity.WAITING)
