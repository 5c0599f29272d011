"""Writes the shards of a rank to their slots, alone or with its replicas; see shares.py."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.images import (
    BROKEN,
    MAX_SHARES,
    WRITING,
    Image,
    NodeMemory,
)
from resilient.core.state.copies.copier import Copier, Copy, ReadBack
from resilient.core.state.copies.part_files import PartImage, read_image
from resilient.core.state.copies.roles import (
    CopyRole,
    CopyTask,
)
from resilient.core.state.copies.schedule import (
    DONE,
    FAILED,
    RUNNING,
    MemorySchedule,
)
from resilient.core.state.copies.shares import Share, propose, proposed_slots, share_of
from resilient.core.state.copies.slots import CopySlots, MappedSlot
from resilient.core.state.encoding import decode, encode
from resilient.core.state.extension import CopyCheck
from resilient.core.state.parts import Part
from resilient.core.state.watch import WriteWatch

_POLL_S = 0.005


class SlotContent(NamedTuple):
    """The content of a slot, which is the image of a part; see part_files.py.

    Attributes:
        part: the state, as it is written to disk. Its tensors are in the slot.
        request: tells the writer process where to store the part. None: it stays in memory.
        began_ns: the value of `time.monotonic_ns()` when the copy began.
    """

    part: Part
    request: bytes | None
    began_ns: int


def read_slot(memory: NodeMemory, slot: int, num_bytes: int) -> SlotContent:
    """Return the content of a slot without copying it. It is valid until the slot is written."""
    part, attachment = read_image(memory.read(slot, num_bytes))
    return SlotContent(part, *decode(attachment, tuple[bytes | None, int]))


@dataclass
class _Round:
    """What a rank knows about the newest checkpoint on which the ranks have agreed.

    Attributes:
        divided: the slot of each shard whose copy has shares.
        copies: those of this rank, by shard.
        is_confirmed: the rank has called `confirm`.
        has_met: the ranks have agreed again since, so each one has begun its copies.
        is_published, is_submitted: the share of a first replica was good, and was for the disk.
    """

    step: int
    divided: dict[int, int] = field(default_factory=dict)
    copies: dict[int, Copy] = field(default_factory=dict)
    is_confirmed: bool = False
    has_met: bool = False
    is_published: bool = False
    is_submitted: bool = False


def _copy(
    share: Share,
    part: Part,
    image: PartImage,
    slot: MappedSlot,
    watch: WriteWatch | None,
    checks: Sequence[CopyCheck],
    done: Callable[[str], None],
) -> Copy:
    """Begin to write a share of an image to a slot."""
    for start, piece in share.pieces:
        if isinstance(piece, bytes):
            slot.data[start : start + len(piece)] = piece
    names = [name for name in share.names if watch and name in watch]
    names = [name for name in names if not part.tensors[name].is_cpu]
    read_back = ReadBack(watch, names, part, image, slot.data) if watch and names else None
    return Copy(part.manifest.step, slot.pairs(share.pieces), read_back, checks, done)


class SlotWriter:
    """The copies of one rank in one generation. The caller holds the lock of `MemoryCheckpoints`.

    Args:
        kept_slots: returns the slots of a task whose checkpoints no new one may replace.
    """

    def __init__(
        self,
        memory: NodeMemory,
        role: CopyRole,
        slots: CopySlots,
        copier: Copier,
        kept_slots: Callable[[CopyTask], set[int]],
        note: Callable[[str], None],
        is_aborted: Callable[[], bool],
    ) -> None:
        self._memory, self._role, self._slots, self._copier = memory, role, slots, copier
        self._kept_slots, self._note, self._is_aborted = kept_slots, note, is_aborted
        self._round = _Round(-1, is_confirmed=True)
        self._may_divide = True  # False after the share of another replica has failed

    # ------------------------------------------------------------ the agreement

    def is_open(self, step: int) -> bool:
        """Return whether the ranks have agreed on a checkpoint of this step, without `confirm`."""
        return step == self._round.step and not self._round.is_confirmed

    @property
    def waited_s(self) -> float:
        """The time for which the training has waited for the newest copies."""
        return sum(copy.waited_s for copy in self._round.copies.values())

    def propose(self, step: int, sizes: Mapping[int, int], usable: Mapping[int, set[int]]) -> None:
        """Tell the replicas to which slots this rank could copy its shares."""
        for shard, task in self._role.all_tasks.items():
            if task.num_shares > 1:
                # A copy that has already begun for the disk also becomes the memory checkpoint.
                has_begun = any(copy.step == step for copy in self._copier.to(task.pool))
                may_divide = self._may_divide and (task.share or not has_begun)
                slots = usable.get(shard, task.pool) if may_divide else ()
                propose(self._memory, task, sizes[shard], slots)

    def agree(self, step: int, *, begins: bool) -> None:
        """Note that the ranks have met, and choose the common slots if a checkpoint begins."""
        role, self._round.has_met = self._role, True
        if not begins:
            return
        self._copier.discard(role.own, but=step)
        self._round = _Round(step)
        self._memory.set_copied_step(step)
        for shard, task in role.all_tasks.items():
            slots = proposed_slots(self._memory, task) if task.num_shares > 1 else set()
            if slots and (free := slots - self._kept_slots(task)):
                self._round.divided[shard] = min(free)
            for copy in self._copier.to(task.pool):
                if copy.step == step:
                    self._round.copies[shard] = copy

    def progress(self, step: int, is_whole: Callable[[], bool]) -> int:
        """Return the progress of this rank's copies, except for one of this step for the disk.

        Args:
            is_whole: returns whether the node has all images for which the ranks wait.
        """
        last = self._round
        older = [copy for copy in self._copier.to(self._role.own) if copy.step != step]
        if any(copy.is_running for copy in (*older, *last.copies.values())):
            return RUNNING
        if is_whole():
            return DONE
        if self._awaits_shares() or (last.is_published and not last.has_met):
            return RUNNING
        if last.is_published:
            self._may_divide = False
        if last.is_submitted:
            self._note(f"checkpoint of step {last.step} was not written: a replica has failed")
            last.is_submitted = False
        return FAILED

    def _awaits_shares(self) -> bool:
        """Return whether a replica is still writing its share of the last checkpoint."""
        return any(WRITING in self._memory.marks(slot) for slot in self._round.divided.values())

    def wait_for_shares(self) -> None:
        while self._awaits_shares() and not self._is_aborted():
            time.sleep(_POLL_S)

    # ------------------------------------------------------------ writing

    def begin(
        self,
        label: StateCopy,
        part: Part,
        request: bytes | None,
        *,
        watch: WriteWatch | None,
        is_kept: bool,
        checks: Sequence[CopyCheck],
        schedule: MemorySchedule,
    ) -> bool:
        """See `MemoryCheckpoints.begin`."""
        shard, memory, is_durable = label.shard, self._memory, request is not None
        task = self._role.all_tasks[shard]
        slots = task.slots_for(is_durable=is_durable)
        # Only the copy on which the ranks have agreed is divided. The first replica makes others.
        last = self._round
        is_agreed = self.is_open(label.step) and slots == task.pool
        common_slot = last.divided.get(shard) if is_agreed else None
        if task.share:
            if common_slot is not None:
                self._begin_share(task, common_slot, label, part, watch)
            return True
        self._copier.discard(slots)
        if not is_agreed:
            self._slots.wait_reserved()
            if slots == task.pool:
                self.wait_for_shares()

        part = part._replace(hashes=watch.hashes(part.tensors) if watch else {})
        image = PartImage(part, encode([request, time.monotonic_ns()]))
        free = self._slots.find(shard, image.num_bytes, is_durable=is_durable)
        free -= memory.submitted().keys()
        if slots == task.pool and schedule.is_on:  # or else the only slot has a copy for the disk
            free -= self._kept_slots(task)
        if (slot := min(free, default=-1) if common_slot is None else common_slot) not in free:
            return False

        memory.erase(slot)
        memory.release(slot)  # an image that lacks a share may have been submitted
        num_shares = 1 if common_slot is None else task.num_shares
        frozen, mapped = image.frozen, self._slots[slot]
        first = memory.keep_frozen(slot, frozen)
        share = share_of(image, part.manifest, label, 0, num_shares, first)
        memory.set_marks(slot, [0, *range(num_shares, MAX_SHARES)], share.mark)
        checkpoint = Image(time.monotonic_ns(), label, image.num_bytes, slot)
        sends = task.sends and label.turn == schedule.sending

        def publish(problem: str) -> None:
            if not problem:
                memory.set_frozen(slot, frozen)
                if is_durable:
                    memory.submit(checkpoint)
                elif sends:
                    memory.request_sending(checkpoint)
                if is_kept:
                    memory.publish(checkpoint)
                if num_shares > 1:
                    last.is_published, last.is_submitted = True, is_durable
            elif is_durable:
                self._note(f"checkpoint of step {label.step} was not written: {problem}")

        self._copier.add(slot, copy := _copy(share, part, image, mapped, watch, checks, publish))
        if is_agreed:
            last.copies[shard] = copy
        return True

    def _begin_share(
        self, task: CopyTask, slot: int, label: StateCopy, part: Part, watch: WriteWatch | None
    ) -> None:
        """Copy the share of a replica that is not the first one."""
        memory, image = self._memory, PartImage(part)
        share = share_of(image, part.manifest, label, task.share, task.num_shares, 0)
        self._copier.join([slot])
        memory.set_marks(slot, [task.share], WRITING)
        good_mark, num_clears = share.mark, memory.num_clears(slot)

        def mark(problem: str) -> None:
            is_good = not problem and num_clears == memory.num_clears(slot)
            memory.set_marks(slot, [task.share], good_mark if is_good else BROKEN)

        try:
            mapped = self._slots.map_for_share(slot, image.tensors_end)
            copy = _copy(share, part, image, mapped, watch, (), mark)
        except OSError:  # the first replica then makes the next copies alone
            memory.set_marks(slot, [task.share], BROKEN)
            return
        copy.confirm()  # nothing counts before the first replica has confirmed its share
        self._copier.add(slot, copy)
        self._round.copies[label.shard] = copy

    def confirm(self) -> None:
        self._round.is_confirmed = True
        for copy in self._copier.to():
            copy.confirm()

    def forget_shares(self) -> None:
        """Wait for no further share, because a replica may have died."""
        self._round.divided.clear()
