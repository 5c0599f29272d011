"""Has committed steps written to disk: by the writer process if possible, and else by a rank.

copies/checkpoint_writer.py writes the files.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from resilient.errors import CheckpointError, CheckpointMissing
from resilient.ext.nan.poison import PoisonCheck
from resilient.ext.storage import checkpoint_retention, checkpoint_writer
from resilient.ext.storage.checkpoint_catalog import checkpoints_in, is_superseded
from resilient.ext.storage.checkpoint_files import DiskRequest, attempt_name
from resilient.protocol.activity import Activity
from resilient.protocol.anomalies import Poison
from resilient.protocol.events import Persist
from resilient.protocol.model import ResumeKind, ResumePoint
from resilient.state.committed_step.context import RankContext
from resilient.state.committed_step.live import LiveState
from resilient.state.committed_step.memory import MemorySaver
from resilient.state.committed_step.sources import Sources
from resilient.state.parts import Part
from resilient.state.small_state.record import record_of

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

    Attributes:
        after_persist: functions that are called when `persist` has begun a checkpoint.
    """

    def __init__(
        self,
        context: RankContext,
        live: LiveState,
        memory: MemorySaver,
        sources: Sources,
        poison: PoisonCheck,
    ) -> None:
        self._context = context
        self._live = live
        self._memory = memory
        self._sources = sources
        self._poison = poison
        self.after_persist: list[Callable[[], None]] = []
        self._shards: list[int] = []  # those that this rank writes, in this order
        self._publishes = False  # this rank publishes the complete checkpoints

    def enter(self, resume_point: ResumePoint) -> None:
        """Choose the ranks that write checkpoints, and remove files that are no longer valid.

        The first rank of each shard writes it. Call `RankContext.divide` first.
        """
        context = self._context
        holders, own = context.shard_map.holders, context.shard_map.shards_of(context.rank)
        # Shard 0 comes last, because the publisher waits for all other shards.
        self._shards = [shard for shard in reversed(own) if holders[shard][0] == context.rank]
        self._publishes = 0 in self._shards
        if (directory := context.checkpoint_directory) is None:
            return
        if resume_point.kind is ResumeKind.MEMORY:
            checkpoint_writer.forget_records(directory, context.rank, resume_point.step)
        elif self._publishes:
            # The files of a checkpoint that is still being written must stay.
            context.wait_for_writer(checkpoint_writer.RANKS_TIMEOUT_S)
            checkpoint_retention.clear(directory, (math.inf, 0))

    def survey(self, step: int, *, lists: bool) -> DiskSurvey:
        """Find out whether all ranks could begin a checkpoint of this step now. Collective.

        Args:
            lists: also find the newest step on disk. The ranks then wait for the storage.
        """
        self._context.settle()
        on_disk = 0
        if lists and self._publishes and not self._is_writing():
            with self._waiting_for_storage(), suppress(CheckpointError):
                on_disk = next((its.step for its in checkpoints_in(self._context.directory())), 0)
        checkpoints, is_writing = self._context.memory_checkpoints, self._is_writing()
        must_wait = checkpoints is not None and checkpoints.must_wait
        words = [is_writing, not self._live.has_step(step), on_disk, must_wait]
        is_busy, is_lost, on_disk, any_must_wait = self._context.reduce(words)
        if checkpoints is not None:
            checkpoints.must_wait |= bool(any_must_wait)
        return DiskSurvey(bool(is_busy), bool(is_lost), on_disk)

    def _is_writing(self) -> bool:
        checkpoints = self._context.memory_checkpoints
        return bool(self._shards) and checkpoints is not None and checkpoints.is_writing_to_disk()

    def persist(
        self, step: int, directory: str, *, keep: int = 2, keep_every: int = 0, waits: bool = False
    ) -> None:
        """Begin to write the committed step to disk. All ranks call this between the same steps.

        The first rank of each shard copies its state to the memory of the node, and the writer
        process writes the copy. If there is no memory for a copy, the rank writes the state itself
        before it returns. The other ranks only write their small state. If the storage
        fails, the user gets a note. Ask `survey` first.

        Args:
            keep, keep_every: see `DiskRequest`.
            waits: the rank writes the state itself, even if there is memory for a copy.
        """
        context, live = self._context, self._live
        context.checkpoint_directory = directory
        request = DiskRequest(
            directory,
            context.world_size,
            num_shards=live.placement.num_shards,
            attempt=attempt_name(context.start_id, live.placement.generation),
            keep=keep,
            keep_every=keep_every,
            num_sections=live.rank_state.num_sections,
        )
        live.rank_state.leave_in_background(checkpoint_writer, directory, step)
        requests = [request._replace(shard=shard) for shard in self._shards]
        if waits or requests:
            copied = () if waits else self._memory.copy(step, requests)
            for request in requests:
                if request.shard not in copied and (waits or live.has_step(step)):
                    self._write_without_copy(request, step)
        elif live.placement.num_shards == 1:
            self._memory.copy(step)
        else:
            self._memory.store_record(step)
        for call in self.after_persist:
            call()

    def persist_last(
        self, order: Persist, request: DiskRequest, is_stale: Callable[[], bool] = lambda: False
    ) -> Poison | None:
        """Write the last checkpoint of the job, or some of its shards, and return when they are on
        disk.

        Any rank that has a shard can write it. If a rank has not written its small state in
        time, the checkpoint lacks it.

        Args:
            request: this method sets its world size and its shard.
            is_stale: returns True if the missing shards will not come any more.

        Returns:
            The poison because of which a shard was not written, or None.

        Raises:
            CheckpointMissing: this process does not have the step, or another shard is missing.
            OSError: the storage has failed.
        """
        step = order.step
        self._context.checkpoint_directory = request.directory
        self._context.wait_for_writer()
        if is_superseded(request.directory, *order.copies[0].version):
            return None
        for number, (its, part) in enumerate(self._last_shards(order, request)):
            if number and is_stale():
                raise CheckpointMissing("the leader has abandoned this checkpoint", step=step)
            if poison := self._poison.of_copy(part).poison():
                return poison
            checkpoint_writer.write(its, part, self._published, is_stale, is_last=True)
        return None

    def _last_shards(
        self, order: Persist, request: DiskRequest
    ) -> Iterator[tuple[DiskRequest, Part]]:
        """Yield the request and the part for each shard that `persist_last` must write.

        Shard 0 comes last, because the publisher waits for all other shards.
        """
        step = order.step
        for label in sorted(order.copies, key=lambda its: -its.shard):
            part = self._sources.open(label)
            placement, record = part.manifest.placement, part.metadata.record
            rank, num_sections = record_of(record).rank, record_of(record).num_sections
            checkpoint_writer.write_record(request.directory, step, rank, record, num_sections)
            its = request._replace(shard=label.shard, num_sections=num_sections)
            its = its._replace(world_size=placement.world_size, num_shards=placement.num_shards)
            yield its, self._live.frozen.identify(part)

    def _write_without_copy(self, request: DiskRequest, step: int) -> None:
        """Write a checkpoint from the live state, while the training waits."""
        with self._waiting_for_storage():
            part = self._live.part_to_store(step, request.shard)
            if not self._live.look():
                problem = f"checkpoint of step {step} was not written: the script has changed it"
            elif poison := self._poison.of_copy(part).poison():
                problem = f"checkpoint of step {step} was not written: {poison}"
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
            self._context.page.set_persisted(step)
