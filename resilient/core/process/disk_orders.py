"""Carries out the orders for checkpoints on disk while a worker is in no generation."""

from collections.abc import Iterable
from contextlib import suppress

from resilient.core.loop.context import ProcessContext
from resilient.core.places import fence
from resilient.core.process.agent_client import Order
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ResumeKind
from resilient.core.protocol.node_memory.disk_turns import DiskTurn
from resilient.core.protocol.node_memory.loose import RECEIVED
from resilient.core.protocol.storage import (
    BadCopy,
    ClaimStatus,
    LeaveRandom,
    Persist,
    Persisted,
    ScanCheckpoints,
    StorageSettings,
)
from resilient.core.state.disk import checkpoint_writer, starts
from resilient.core.state.disk.checkpoint_files import LAST, DiskRequest, attempt_name
from resilient.core.state.disk.checkpoint_reader import step_to_resume
from resilient.core.state.small_state.record import by_sections, outline_of
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import CheckpointError, ConfigError

WRITER_WAIT_S = 30.0
"""How long the search for the newest checkpoint waits for one that is being written."""
_POLL_S = 0.002


class DiskOrders:
    """What a worker does for the checkpoint directory outside of the train function."""

    def __init__(self, context: ProcessContext) -> None:
        options, saver = StorageSettings.of(context.settings).checkpoints, context.protected.disk
        assert options is not None and saver is not None
        self._context, self._checkpoints, self._saver = context, options, saver

    def open(self) -> None:
        with suppress(CheckpointError):  # rank 0 reports it if the job is to begin at step 0
            self._find_checkpoint()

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
        self._saver.start_id = start.seed
        if start.rank == 0 and point.kind is not ResumeKind.MEMORY:
            self._wait_for_claim(start)
        if point.precautions.goes_back:  # no checkpoint may appear after the newer ones are gone
            self._context.protected.context.wait_for_writer()
        if (self.durable_step() or 0) > point.step:  # the job has given that checkpoint up
            self._context.page.set_durable_step(-1)
        if point.kind is ResumeKind.INITIAL and start.rank == 0:
            starts.check_beginning(checkpoints)
        elif point.kind is ResumeKind.MEMORY and checkpoints.is_regular:
            copies = self._context.protected.memory_checkpoints
            turn = None if copies is None else DiskTurn.noted_in(copies.memory)
            timed = turn.step if turn is not None and turn.step <= point.step else 0
            due = max(checkpoints.newest_regular(point.step), timed)
            records = self._context.protected.records
            if due > (self.durable_step() or 0) and records.local_rank is None:  # a new process
                self._write_records(due, records.stored(due, start.local_rank), replaces=False)

    def _wait_for_claim(self, start: wire.Start) -> None:
        """Raise ConfigError if another job uses a checkpoint location. The other ranks touch no
        checkpoint before rank 0 has joined them."""
        while (
            status := self._context.client.notice(ClaimStatus)
        ).is_pending and not status.problem:
            self._context.wait(start.generation, _POLL_S)
        status.check()
        with suppress(OSError):  # the restore reports it
            fence.check(self._checkpoints.directory, start.seed)

    @property
    def _start_id(self) -> int:
        """The id of this start, which a worker also knows if it has never had a rank."""
        return self._context.client.notice(ClaimStatus).start_id

    def finish(self) -> None:
        """Note on rank 0 that the train function has returned on all ranks."""
        starts.finish(self._checkpoints, self._context.step)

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
            self._context.page.set_durable_step(step)
        return step

    def _report_checkpoint(self, order: ScanCheckpoints) -> None:
        """Report the newest checkpoint. A rank on another node may have written it."""
        try:
            self._context.protected.context.wait_for_writer(WRITER_WAIT_S)
            step = self._find_checkpoint(order.damaged_steps, order.last_step)
            answer = Persisted(wire.SELF, step)
        except Exception as error:
            note = f"{type(error).__name__}: {error}"
            answer = Persisted(wire.SELF, None, note, outage=transient_cause_of(error))
        self._context.client.send(answer)

    def durable_step(self) -> int | None:
        """Return the step of the newest complete checkpoint that is known."""
        return self._context.page.read().durable_step

    def _leave_records(self, step: int) -> None:
        """Write the records in the store. Only the newest ones of this node replace a file, because
        a received one may be older than what its rank has written."""
        records = self._context.protected.records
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
        client, checkpoints = self._context.client, self._checkpoints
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
            objection = self._saver.persist_last(order, request, client.has_order)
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
