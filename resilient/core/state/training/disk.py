"""Has checkpoints written to disk: by the writer process if possible, and else by a rank.

checkpoint_writer.py writes the files, and checkpoint_reader.py reads them for a restore.
"""

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from resilient.core.places import fence, place_of
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.storage import Persist, next_step_name
from resilient.core.state.disk import checkpoint_retention, checkpoint_writer
from resilient.core.state.disk.checkpoint_catalog import checkpoints_in, is_superseded
from resilient.core.state.disk.checkpoint_files import DiskRequest, attempt_name
from resilient.core.state.encoding import encode
from resilient.core.state.extension import objection_of
from resilient.core.state.parts import Part
from resilient.core.state.small_state.record import as_amended, outline_of
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.core.state.training.memory import MemorySaver
from resilient.core.state.training.sources import Sources
from resilient.errors import CheckpointError, CheckpointMissing, ConfigError

WRITE_TIMEOUT_S = 1200.0
"""A rank that writes a checkpoint itself counts as hanging after this time."""


class DiskSurvey(NamedTuple):
    """The conditions for a new checkpoint on disk, gathered from all ranks.

    Attributes:
        is_busy: an earlier checkpoint is still being written.
        is_lost: the script has changed the state of the step on some rank.
        newest_step: of the checkpoints on disk, or 0.
    """

    is_busy: bool
    is_lost: bool
    newest_step: int


class DiskSaver:
    """The share of this rank in the checkpoints on disk.

    Each rank leaves its small state in the directory, for the rank that writes a checkpoint.

    Attributes:
        start_id: a number that all ranks of this start of the job have, and no other start.
    """

    def __init__(
        self, context: RankContext, live: LiveState, memory: MemorySaver, sources: Sources
    ) -> None:
        self._context, self._live, self._memory, self._sources = context, live, memory, sources
        self._extensions, self._records = context.extensions, live.records
        self.start_id = 0
        self._uncopied: list[DiskRequest] = []  # see `complete`

    @property
    def directory(self) -> str:
        return self._context.checkpoint_directory

    # ------------------------------------------------------------ the records of this rank

    def leave_records(self, in_memory: Sequence[int], loaded: tuple[int, int]) -> None:
        """Write the records of this rank, because another rank may write their checkpoint.

        Args:
            in_memory: the steps of the memory checkpoints that may become this checkpoint.
            loaded: the step and the number of sections of a checkpoint that is known to be there.
        """
        for step, records in self._records.newest_records(in_memory):
            needed = {number: data for number, data in records.items() if (step, number) > loaded}
            if not self._write_records(step, needed):
                return

    def _write_record_in_background(self, step: int) -> None:
        """Write the record of one step. The training does not wait for the storage."""
        records = {self._records.num_sections: encode(self._records.checkpoint)}
        threading.Thread(target=self._write_records, args=(step, records), daemon=True).start()

    def _write_records(self, step: int, records: Mapping[int, bytes]) -> bool:
        """Write the records of a step, and return False if the storage has failed."""
        for num_sections, data in records.items():
            rank = outline_of(data).rank  # this process may have got another one since
            try:
                fence.check(self.directory, self.start_id)
                checkpoint_writer.write_record(self.directory, step, rank, data, num_sections)
            except ConfigError:  # rank 0 ends the job
                return False
            except OSError as error:
                if not is_superseded(self.directory, step, num_sections):
                    text = f"rank {rank} cannot write to the checkpoint directory: {error}"
                    self._context.note(text)
                return False
        return True

    def write_next_step(self, step: int, data: bytes) -> None:
        """Put what the records of a checkpoint lack of their `next_step` into a file beside it.
        The training does not wait for the storage, and can do without this file."""

        def write() -> None:
            with suppress(OSError):  # the checkpoints report a storage that fails
                self.put(next_step_name(step), data)

        threading.Thread(target=write, daemon=True).start()

    def put(self, name: str, data: bytes) -> None:
        """Write a small file beside the checkpoints. Raises OSError."""
        with suppress(ConfigError):  # another job has the directory, and rank 0 ends this one
            fence.check(self.directory, self.start_id)
            place_of(self.directory).put(name, data, is_durable=False)

    def read_next_step(self, step: int) -> bytes:
        """Return the content of this file, or nothing."""
        try:
            return place_of(self.directory).read(next_step_name(step))
        except OSError:
            return b""

    # ------------------------------------------------------------ writing

    @property
    def _shards(self) -> list[int]:
        """The shards that this rank writes, because it is their first holder.

        Shard 0 comes last, because its writer waits for all other shards.
        """
        shard_map, rank = self._context.shard_map, self._context.rank
        own = reversed(shard_map.shards_of(rank))
        return [shard for shard in own if shard_map.holders[shard][0] == rank]

    @property
    def _publishes(self) -> bool:
        """Whether this rank publishes the complete checkpoints."""
        return 0 in self._shards

    def remove_stale_files(self, resume_point: ResumePoint) -> None:
        """Remove the files that a restore to this resume point has made invalid."""
        context = self._context
        if resume_point.kind is ResumeKind.MEMORY:
            checkpoint_writer.forget_records(self.directory, context.rank, resume_point.step)
        elif self._publishes:
            # The files of a checkpoint that is still being written must stay.
            context.wait_for_writer(checkpoint_writer.RANKS_TIMEOUT_S)
            checkpoint_retention.clear(self.directory, (math.inf, 0))

    def survey(self, step: int, *, lists: bool) -> DiskSurvey:
        """Find out whether all ranks could begin a checkpoint of this step now. Collective.

        Args:
            lists: also find the newest step on disk. The ranks then wait for the storage.
        """
        on_disk = 0
        if lists and self._publishes and not self.is_writing():
            with self._waiting_for_storage(), suppress(CheckpointError):
                on_disk = next((folder.step for folder in checkpoints_in(self.directory)), 0)
        checkpoints, is_writing = self._context.memory_checkpoints, self.is_writing()
        must_wait = checkpoints is not None and checkpoints.must_wait
        words = [is_writing, not self._live.has_step(step), on_disk, must_wait]
        is_busy, is_lost, on_disk, any_must_wait = self._context.reduce(words)
        if checkpoints is not None:
            checkpoints.copier.must_wait |= bool(any_must_wait)
        return DiskSurvey(bool(is_busy), bool(is_lost), on_disk)

    def is_writing(self) -> bool:
        """Return whether the writer process still has a shard of this rank to write."""
        checkpoints = self._context.memory_checkpoints
        return bool(self._shards) and checkpoints is not None and checkpoints.has_submitted_slot()

    def persist(self, *, keep: int = 2, keep_every: int = 0, waits: bool = False) -> None:
        """Begin to write the state that was just read. `complete` follows after the vote.

        The first rank of each shard copies its state to the memory of the node, and the writer
        process writes the copy. If there is no memory for a copy, the rank writes the state itself
        in `complete`. The other ranks only write their small state. If the storage
        fails, the user gets a note. Ask `survey` first.

        Args:
            keep, keep_every: see `DiskRequest`.
            waits: the rank writes the state itself, even if there is memory for a copy.
        """
        context, live = self._context, self._live
        request = DiskRequest(
            self.directory,
            context.world_size,
            num_shards=live.placement.num_shards,
            attempt=attempt_name(self.start_id, live.placement.generation),
            keep=keep,
            keep_every=keep_every,
            num_sections=live.num_sections,
            start_id=self.start_id,
        )
        requests = [request._replace(shard=shard) for shard in self._shards]
        copied = () if waits else self._memory.begin({one.shard: encode(one) for one in requests})
        self._uncopied = [request for request in requests if request.shard not in copied]

    def complete(self) -> None:
        """Write the small state of this rank, and the shards for which `persist` had no memory."""
        assert self._live.checkpoint is not None
        step, uncopied, self._uncopied = self._live.checkpoint.step, self._uncopied, []
        self._write_record_in_background(step)
        for request in uncopied:
            self._write_without_copy(request, step)

    def persist_last(
        self, order: Persist, request: DiskRequest, is_stale: Callable[[], bool] = lambda: False
    ) -> object:
        """Write the last checkpoint of the job, or some of its shards, and return when they are on
        disk.

        Any rank that has a shard can write it. If a rank has not written its small state in
        time, the checkpoint lacks it.

        Args:
            request: this method sets its world size and its shard.
            is_stale: returns True if the missing shards will not come any more.

        Returns:
            The objection of a `CopyCheck` because of which a shard was not written, or None.

        Raises:
            CheckpointMissing: this process does not have the step, or another shard is missing.
            OSError: the storage has failed.
            ConfigError: another job has taken the directory over.
        """
        step = order.step
        self._context.wait_for_writer()
        fence.check(request.directory, request.start_id)
        if is_superseded(request.directory, *order.copies[0].version):
            return None
        for number, (of_shard, part) in enumerate(self._last_shards(order, request)):
            if number and is_stale():
                raise CheckpointMissing("the leader has abandoned this checkpoint", step=step)
            if objection := objection_of(self._extensions.check_copy(part)):
                return objection
            checkpoint_writer.write(of_shard, part, self._published, is_stale, is_last=True)
        return None

    def _last_shards(
        self, order: Persist, request: DiskRequest
    ) -> Iterator[tuple[DiskRequest, Part]]:
        """Yield the request and the part for each shard that `persist_last` must write.

        Shard 0 comes last, because the publisher waits for all other shards.
        """
        step = order.step
        for label in sorted(order.copies, key=lambda label: -label.shard):
            part = self._sources.open(label)
            placement = part.manifest.placement
            record = as_amended(part.metadata.record, self._records.offer(step))
            outline = outline_of(record)
            rank, num_sections = outline.rank, outline.num_sections
            checkpoint_writer.write_record(request.directory, step, rank, record, num_sections)
            of_shard = request._replace(
                world_size=placement.world_size,
                shard=label.shard,
                num_shards=placement.num_shards,
                num_sections=num_sections,
            )
            yield of_shard, self._live.frozen.identify(part)

    def _write_without_copy(self, request: DiskRequest, step: int) -> None:
        """Write a checkpoint from the live state, while the training waits."""
        with self._waiting_for_storage():
            part = self._live.part_to_store(request.shard)
            if not self._live.verify():
                problem = f"checkpoint of step {step} was not written: the script has changed it"
            elif objection := objection_of(self._extensions.check_copy(part)):
                problem = f"checkpoint of step {step} was not written: {objection}"
            else:
                problem = checkpoint_writer.try_write(
                    request, part, self._published, self._is_aborted
                )
        if problem:
            self._context.note(problem)

    def _is_aborted(self) -> bool:
        checkpoints = self._context.memory_checkpoints
        return checkpoints is not None and checkpoints.is_aborted()

    @contextmanager
    def _waiting_for_storage(self) -> Iterator[None]:
        """Keep the job from counting as hanging."""
        context = self._context
        if context.page is not None:
            context.page.enter_section("checkpoint", int(1e9 * WRITE_TIMEOUT_S))
        yield
        if context.page is not None:
            context.page.leave_section(Activity.TRAINING)

    def _published(self, step: int) -> None:
        if self._context.page is not None:
            self._context.page.set_durable_step(step)
