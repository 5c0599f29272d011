"""Adds the changes of a section to the committed step.

A section changes a step after its commit. Each rank first *prepares* the changed state, and then
votes. So if any rank has ended a section, all ranks have prepared it, and can follow after a fault.
"""

from collections.abc import Callable
from typing import NamedTuple

from resilient.core.protocol.model import Version
from resilient.core.state.committed import CommittedState
from resilient.core.state.committed_step.context import RankContext
from resilient.core.state.committed_step.live import LiveState
from resilient.core.state.committed_step.memory import MemorySaver
from resilient.core.state.committed_step.replay import Replay
from resilient.core.state.committed_step.result import KeptResult
from resilient.core.state.encoding import encode
from resilient.core.state.small_state.record import outline_of, record_of
from resilient.core.state.watch import WriteWatch
from resilient.errors import ConfigError


class _Section(NamedTuple):
    """A section that this rank has completed, and for which it votes.

    Attributes:
        record: the small state of this rank after the section.
        state: None if the step was already lost.
    """

    step: int
    record: bytes
    state: CommittedState | None


class SectionCommit:
    """The two phases of the commit of a section. loop/sections.py holds the vote between them.

    Attributes:
        after_end: functions that are called when a section has changed the committed step.
    """

    def __init__(
        self,
        context: RankContext,
        live: LiveState,
        replay: Replay,
        result: KeptResult,
        memory: MemorySaver,
    ) -> None:
        self._context = context
        self._live = live
        self._replay = replay
        self._result = result
        self._memory = memory
        self.after_end: list[Callable[[], None]] = []
        self._section: _Section | None = None  # it is kept between two generations

    def begin(self) -> None:
        """Prepare for code after a commit that may change the state, such as an evaluation."""
        self._context.wait_for_copies()
        committed = self._live.committed
        if committed is not None and not committed.has_marks:  # else `Replay` watches this code
            committed.look()  # a write before the section belongs to the next step

    def prepare(self) -> None:
        """Read the changes of a section, such as a new learning rate. The vote comes next."""
        live = self._live
        committed = live.committed
        if committed is None or live.registry is None or live.is_behind:
            return  # the next commit has the changes
        live.follow_modules()
        has_result = self._result.is_kept and self._result.is_returning
        of_rank, state = live.rank_state.read(live.records.num_sections + 1), None
        if not committed.is_dirty or has_result:
            self._replay.begin_batches()  # an epoch may have no batches
            state = live.read(committed.step, of_rank, is_apart=True)
            live.add_digest(state, of_rank)
            state = self._result.in_place_of(state.snapshot) if has_result else state
        record = encode(of_rank.record) if state is None else state.snapshot.metadata.record
        self._section = _Section(committed.step, record, state)
        before = live.records.committed
        live.store_record(committed.step, record_of(record))
        live.records.committed = before  # until the section ends

    def end(self, *, is_complete: bool = True, is_copied: bool = False) -> None:
        """Add the changes of the prepared section to the newest step, because all ranks have voted.

        Args:
            is_complete: False: the section has failed on some rank, and the script has handled
                this. The changes then belong to the next step.
            is_copied: the step may be in a memory checkpoint already, and the section would not run
                again after it.

        Raises:
            ConfigError: such a section has changed a state with shards. They are not copied twice,
                because a fault could leave only some of them with the changes.
        """
        live = self._live
        section, self._section = self._section, None
        if section is None or not is_complete:
            return
        live.records.committed = record_of(section.record)
        if section.state is not None:
            before, live.committed = live.committed, section.state
            if live.placement.num_shards == 1:
                self._memory.copy_again(section.step)
            elif is_copied and _differ(before, section.state):
                raise ConfigError(
                    "a section after job.commit() has changed a sharded state, and a fault could "
                    "lose this change: put the section between optimizer.step() and job.commit()"
                )
            for call in self.after_end:
                call()

    def prepared(self) -> CommittedState | None:
        """Return the state after the section in whose vote this rank was interrupted. None: there
        is no such section, or the section or a later error has changed the tensors."""
        section = self._section
        return section.state if section and self._live.has_step(section.step) else None

    def has_prepared(self, version: Version) -> bool:
        """Return whether this rank was interrupted in the vote for this version."""
        section = self._section
        return (
            section is not None
            and (section.step, outline_of(section.record).num_sections) == version
        )

    def include(self, version: Version) -> None:
        """End the prepared section if the job continues with its version. Otherwise forget it."""
        if self._section is not None and self.has_prepared(version):
            self._live.records.committed = record_of(self._section.record)
            if self._live.has_step(version.step):
                self._live.committed = self._section.state
        self._section = None


def _differ(before: CommittedState | None, after: CommittedState) -> bool:
    """Return whether a section has changed the tensor state, a buffer or a value of the script."""
    if before is None:
        return False
    old, new = before.snapshot, after.snapshot
    return (
        before.watch.checksums() != after.watch.checksums()
        or bool(WriteWatch(old.buffers | old.others).written(new.buffers | new.others))
        or record_of(old.metadata.record).values != record_of(new.metadata.record).values
        or old.metadata.optimizers != new.metadata.optimizers
    )
