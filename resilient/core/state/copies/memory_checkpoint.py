"""Checkpoints in the memory of the node, to which the job returns after a fault.

If `is_due`, all ranks combine their `report`, and `agree` on whether a checkpoint begins. Each rank
then calls `begin` for its `shards`, which copies them into memory that the agent holds. **Nobody
else sees a copy until the rank calls `confirm`,** when it knows that all ranks have finished the
step. `wait_for_copies` precedes the next change of the state. A checkpoint on disk also begins as
such a copy, which the writer process then writes to disk.

`MemoryCheckpoints` joins three parts: the `MemorySchedule` decides when, the `CopySlots` have the
memory, and the `Copier` has the copies in progress. Replicas divide the work; see shares.py.

The budget of the node may shrink between two steps, as in an evaluation. So a thread watches it
while the rank trains, and shares a lock with the methods that use the slots.
"""

import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import wraps
from typing import Concatenate, NamedTuple

from resilient.core.protocol.model import ResumePoint, StateCopy, Version
from resilient.core.protocol.node_memory.budget import Turn
from resilient.core.protocol.node_memory.images import (
    BROKEN,
    MAX_SHARES,
    SLOTS_PER_SHARD,
    WRITING,
    Image,
    NodeMemory,
    is_received,
)
from resilient.core.protocol.setbacks import (
    CopyInterval,
    Setbacks,
)
from resilient.core.state.copies.copier import Copier, Copy, ReadBack
from resilient.core.state.copies.part_files import PartImage, read_image
from resilient.core.state.copies.roles import (
    CopyRole,
    CopyTask,
    Places,
    encode_labels,
    redundancy_of,
    role_of,
)
from resilient.core.state.copies.schedule import (
    DONE,
    FAILED,
    RUNNING,
    WARM_UP_STEPS,
    MemorySchedule,
    Readiness,
)
from resilient.core.state.copies.shares import Share, propose, proposed_slots, share_of
from resilient.core.state.copies.slots import CopySlots, MappedSlot
from resilient.core.state.encoding import decode, encode
from resilient.core.state.extension import CopyCheck
from resilient.core.state.parts import Part
from resilient.core.state.threads import start_thread
from resilient.core.state.watch import WriteWatch
from resilient.errors import CheckpointMissing

_POLL_S = 0.005
_WATCH_S = 0.1  # the agent measures a nearly full node as often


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


def _locked[**P, R](
    method: Callable[Concatenate[MemoryCheckpoints, P], R],
) -> Callable[Concatenate[MemoryCheckpoints, P], R]:
    """Let no slot be given up during a method."""

    @wraps(method)
    def locked(self: MemoryCheckpoints, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._lock:
            return method(self, *args, **kwargs)

    return locked


class MemoryCheckpoints:
    """The memory checkpoints of one process, in all generations.

    Attributes:
        memory: the store of the node.
        every: the number of steps between two checkpoints that the user wants, or AUTOMATIC.
        schedule: says when the checkpoints are made.
        copier: has the copies in progress.

    Args:
        note: is called with each line that the user should read.
        is_aborted: returns True if the generation is being aborted.
        is_durable: the job writes checkpoints to disk while it trains.
    """

    def __init__(
        self,
        memory: NodeMemory,
        every: int,
        note: Callable[[str], None],
        is_aborted: Callable[[], bool] = lambda: False,
        *,
        is_durable: bool = False,
    ) -> None:
        self.memory, self.every, self.is_aborted = memory, every, is_aborted
        self.schedule = MemorySchedule(CopyRole())
        self.copier = Copier()
        self._slots = CopySlots(memory, self.copier, note, is_durable=is_durable)
        self._note = note
        self._role = CopyRole()
        self._racks: Sequence[int] = ()  # of each rank
        self._cost_s = 0.0
        self._round = _Round(-1, is_confirmed=True)
        self._may_divide = True  # False after the share of another replica has failed
        self._lock = threading.RLock()
        self._watch: tuple[threading.Thread, threading.Event] | None = None  # and its end

    # ------------------------------------------------------------ when

    def enter(
        self,
        step: int,
        every: int,
        rank: int,
        places: Places,
        generation: int = -1,
        copy_every: int = 0,
        racks: Sequence[int] = (),
        faults: Setbacks = Setbacks(),  # noqa: B008
    ) -> None:
        """Begin a generation that continues from this step.

        Args:
            every: the interval in steps on which the ranks have agreed. 0: there are no
                checkpoints.
            racks: see `role_of`.
            copy_every: the interval that applies if a single fault would lose a shard.
            faults: see `ResumePoint.faults`.
        """
        self.end_watch()
        self.discard()
        role = self._role = role_of(rank, places, racks, has_copies=copy_every != 0)
        self._racks = racks or [node for node, _ in places]
        self._cost_s, self._round, self._may_divide = 0.0, _Round(-1, is_confirmed=True), True
        self._slots.enter(role)
        self.schedule = MemorySchedule(
            role,
            step,
            time.monotonic(),
            world_size=len(places),
            generation=generation,
            every=every,
            copy_every=copy_every,
            faults=faults,
        )

    def keep_best(
        self,
        gather: Callable[[bytes], list[bytes]],
        needed: ResumePoint | None,
        sharding_id: int,
    ) -> None:
        """Choose the checkpoints of older generations that all nodes keep. Collective.

        The one from which the job has continued stays, and so does the one that would survive the
        most faults. If the first is as safe as a new one, the training need not wait for a new one.

        Args:
            gather: an all-gather of bytes over all ranks.
            needed: the resume point, if it was read from a checkpoint, which must then stay.
            sharding_id: that of this generation.
        """
        own = encode_labels(self.labels() if self._role.leads else ())
        redundancy = redundancy_of(self._racks, gather(own))

        def safety(label: StateCopy) -> tuple[int, ...]:
            return bool(label.sharding_id), *redundancy[label], *label.version, -label.generation

        if redundancy and not self.is_aborted():
            safest = max(redundancy, key=safety)
            of_point = [label for label in redundancy if needed is not None and needed.is_in(label)]
            best = max(of_point, key=safety, default=safest)
            _, num_racks = redundancy[best]
            is_safe = best.sharding_id == sharding_id and num_racks >= 1 + self._role.has_peers
            is_enough = is_safe and bool(of_point)
            arrived = best if is_enough else safest
            self.schedule.continue_after(best.turn, arrived.turn, is_enough=is_enough)
            self._erase_before((self.schedule.generation, -1))

    @property
    def shards(self) -> list[int]:
        """The shards of which this rank copies all or a share, for its node."""
        return list(self._role.all_tasks)

    @property
    def is_on(self) -> bool:
        """Whether the ranks make memory checkpoints now. It is the same on all ranks."""
        return self.schedule.is_on

    @property
    def step_s(self) -> float:
        """The time of a step, or 0 if it is not known yet. It is the same on all ranks."""
        return self.schedule.step_s

    def is_due(self, step: int) -> bool:
        """Return whether all ranks have to call `agree` at this step."""
        return self.schedule.is_due(step) and not self._is_open(step)

    def _is_open(self, step: int) -> bool:
        """Return whether the ranks have agreed on a checkpoint of this step, without `confirm`."""
        return step == self._round.step and not self._round.is_confirmed

    def note_cost(self, seconds: float) -> None:
        """Note the time that the training thread has spent on the last checkpoint."""
        self._cost_s = seconds

    @_locked
    def set_sizes(self, sizes: Mapping[int, int]) -> None:
        """Note the bytes of each shard of this rank, for a copy that precedes `report`."""
        self._slots.set_sizes(sizes)

    @_locked
    def report(self, step: int, sizes: Mapping[int, int]) -> Readiness:
        """Return what the other ranks must know, and enlarge the slots if they are too small.

        Args:
            sizes: the bytes of each shard of this rank.
        """
        self._slots.set_sizes(sizes)
        if step >= self.schedule.first_step + WARM_UP_STEPS:
            self.memory.ledger.note_training()
        self._slots.prepare_again()
        cost_s = self._cost_s + sum(copy.waited_s for copy in self._round.copies.values())
        progress, role = self._copy_progress(step), self._role
        usable = {shard: self._slots.usable(shard) for shard in role.tasks}
        for shard, task in role.all_tasks.items():
            if task.num_shares > 1:
                # A copy that has already begun for the disk also becomes the memory checkpoint.
                has_begun = any(copy.step == step for copy in self.copier.to(task.pool))
                may_divide = self._may_divide and (task.share or not has_begun)
                slots = usable.get(shard, task.pool) if may_divide else ()
                propose(self.memory, task, sizes[shard], slots)
        slots_of_tasks = (usable[s] | self._kept_slots(task) for s, task in role.tasks.items())
        return Readiness(
            self._slots.status,
            num_slots=min(map(len, slots_of_tasks), default=SLOTS_PER_SHARD),
            copy=progress,
            transfer=self._transfer_progress(progress),
            step_us=math.ceil(1e6 * self.schedule.time_of_step_s(step, time.monotonic(), cost_s)),
            cost_us=math.ceil(1e6 * cost_s),
            must_wait=self.must_wait,
        )

    @property
    def must_wait(self) -> bool:
        """Whether a copy of any rank was torn, as far as this rank knows; see `Copier`."""
        self.copier.must_wait |= any(copy.is_torn for copy in self.copier.to())
        return self.copier.must_wait

    def _kept_slots(self, task: CopyTask) -> set[int]:
        """Return the slots of a shard whose checkpoints no new one may replace."""
        images = self.memory.images(task.pool)
        if not self._role.is_sharded:
            return {image.slot for image in images[:1]}
        newest = {image.turn: image.slot for image in reversed(images)}
        return {newest[turn] for turn in newest.keys() & self.schedule.kept}

    def _images_of(self, turn: Turn) -> dict[int, Image | None]:
        """Return the complete checkpoint of this turn for each task, if there is one."""
        found = {}
        for shard, task in self._role.tasks.items():
            images = self.memory.images(task.pool)
            found[shard] = next((image for image in images if image.turn == turn), None)
        return found

    def _copy_progress(self, step: int) -> int:
        """Return the progress of this rank's copies, except for one of this step for the disk."""
        turn, last = self.schedule.pending, self._round
        older = [copy for copy in self.copier.to(self._role.own) if copy.step != step]
        if any(copy.is_running for copy in (*older, *last.copies.values())):
            return RUNNING
        if turn is None or all(self._images_of(turn).values()):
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
        return any(WRITING in self.memory.marks(slot) for slot in self._round.divided.values())

    def _wait_for_shares(self) -> None:
        while self._awaits_shares() and not self.is_aborted():
            time.sleep(_POLL_S)

    def _transfer_progress(self, of_copy: int) -> int:
        """Return the progress of this rank's shards on their way to the next node."""
        if (turn := self.schedule.sending) is None:
            return DONE
        if turn == self.schedule.pending and of_copy == RUNNING:
            return RUNNING
        memory, tasks = self.memory, self._role.tasks
        images = self._images_of(turn)
        if memory.is_writer_alive and any(image in images.values() for image in memory.unsent()):
            return RUNNING
        for shard, image in images.items():
            if image is None or (tasks[shard].sends and not memory.has_arrived(image)):
                return FAILED
        return DONE

    def is_sending(self) -> bool:
        """Wait for the copy of this rank, and return whether one is on its way to the next node."""
        self.copier.join()
        self._wait_for_shares()
        return self._transfer_progress(DONE) == RUNNING

    @_locked
    def agree(self, step: int, of_all: Readiness, *, is_extra: bool = False) -> bool:
        """Agree with the other ranks on whether a checkpoint begins now, and on the next one.

        If the training has to wait, `is_due` stays True for this step.

        Args:
            of_all: the combination of the results of `report` on all ranks.
            is_extra: begin one if possible, even if it is not time. The next one does not move.
        """
        self._slots.prepare()
        self.copier.must_wait |= bool(of_all.must_wait)
        role, schedule = self._role, self.schedule
        begins = schedule.agree(step, of_all, time.monotonic(), is_extra=is_extra)
        if role.is_sharded and schedule.whole is not None:
            self._erase_before(schedule.pending or (schedule.generation, step + 1))
        if role.leads:
            self.memory.set_interval(schedule.choice or CopyInterval(0, 0.0, 0.0, 0.0))
            if schedule.kept and min(schedule.kept)[0] == schedule.generation and schedule.whole:
                self.memory.free_except(role.used)  # the slots of another mesh
        self._round.has_met = True
        if begins:
            self.copier.discard(role.own, but=step)
            self._round = _Round(step)
            self.memory.set_copied_step(step)
            for shard, task in role.all_tasks.items():
                slots = proposed_slots(self.memory, task) if task.num_shares > 1 else set()
                if slots and (free := slots - self._kept_slots(task)):
                    self._round.divided[shard] = min(free)
                for copy in self.copier.to(task.pool):
                    if copy.step == step:
                        self._round.copies[shard] = copy
        elif schedule.lacks_slots and (role.is_sharded or self.memory.submitted()):
            self._slots.prepare_extra()
        return begins

    def _erase_before(self, turn: Turn) -> None:
        """Erase the checkpoints before this turn, except for those that the ranks keep.

        Only one rank erases each slot. A second rank could be late, and erase the next checkpoint.
        """
        role = self._role
        kept = set[int]().union(*map(self._kept_slots, role.tasks.values()))
        for image in self.memory.checkpoints():
            if is_received(image.slot):
                is_useless = role.leads and image.turn not in self.schedule.kept
            else:
                is_useless = image.slot in role.own - kept
            if is_useless and image.turn < turn:
                self.memory.erase(image.slot)

    # ------------------------------------------------------------ memory

    def begin_training(self) -> None:
        """Give up slots under memory pressure from now on. Call this when all ranks have restored
        their state, because they may read a slot until then."""
        self.memory.ledger.forget_recovery()
        self.memory.ledger.refused()  # the peak of the restore is over, and must cost no copy
        self.keep_budget(self.schedule.first_step)

    def keep_budget(self, step: int) -> None:
        """Give up the slots for which the node has no room any more, now and until `end_watch`.
        Call this after each step."""
        if step > self.schedule.first_step + WARM_UP_STEPS:
            self.memory.ledger.note_training()
        if self.shards and self._watch is None:
            has_ended = threading.Event()
            self._watch = start_thread("resilient-budget", self._watch_budget, has_ended), has_ended
        if self.memory.ledger.is_short:
            self._give_up_surplus()

    def _watch_budget(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_WATCH_S) and not self.is_aborted():
            if self.memory.ledger.is_short or self._slots.stale():
                self._give_up_surplus()

    def end_watch(self) -> None:
        """Give up no slot until the next call of `keep_budget`."""
        if self._watch is not None:
            (thread, has_ended), self._watch = self._watch, None
            has_ended.set()
            thread.join()

    @_locked
    def _give_up_surplus(self) -> None:
        if not self._slots.is_reserving():
            self._slots.give_up_surplus()

    def unmap(self) -> None:
        """Unmap all slots, because the kernel cannot free pages that a GPU has pinned."""
        self.end_watch()
        self._slots.unmap()

    # ------------------------------------------------------------ writing

    @property
    @_locked
    def can_write(self) -> bool:
        """Whether this rank makes memory checkpoints, and has the memory for them."""
        return bool(self.shards) and self._slots.can_write

    @_locked
    def begin(
        self,
        label: StateCopy,
        part: Part,
        request: bytes | None = None,
        *,
        watch: WriteWatch | None = None,
        is_kept: bool = True,
        checks: Sequence[CopyCheck] = (),
    ) -> bool:
        """Start to copy one of the `shards` into the memory of the node.

        Args:
            label: says to which version, generation and shard the state belongs.
            part: the shard.
            watch: has the checksums of the tensors at this moment. A tensor on a device that it
                lacks must not change before `wait_for_copies`.
            request: see `SlotContent`. Such a copy needs no agreement, and may precede it. Do not
                pass a request while `has_submitted_slot`.
            is_kept: False: the copy only goes to disk, and does not become a memory checkpoint.
            checks: must find nothing before the copy counts as complete.

        Returns:
            False if there is no memory for the state.
        """
        shard, memory, is_durable = label.shard, self.memory, request is not None
        task = self._role.all_tasks[shard]
        slots = task.slots_for(is_durable=is_durable)
        # Only the copy on which the ranks have agreed is divided. The first replica makes others.
        last = self._round
        is_agreed = self._is_open(label.step) and slots == task.pool
        common_slot = last.divided.get(shard) if is_agreed else None
        if task.share:
            if common_slot is not None:
                self._begin_share(task, common_slot, label, part, watch)
            return True
        self.copier.discard(slots)
        if not is_agreed:
            self._slots.wait_reserved()
            if slots == task.pool:
                self._wait_for_shares()

        part = part._replace(hashes=watch.hashes(part.tensors) if watch else {})
        image = PartImage(part, encode([request, time.monotonic_ns()]))
        free = self._slots.find(shard, image.num_bytes, is_durable=is_durable)
        free -= memory.submitted().keys()
        if slots == task.pool and self.is_on:  # or else the only slot has a copy for the disk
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
        sends = task.sends and label.turn == self.schedule.sending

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

        self.copier.add(slot, copy := _copy(share, part, image, mapped, watch, checks, publish))
        if is_agreed:
            last.copies[shard] = copy
        return True

    def _begin_share(
        self, task: CopyTask, slot: int, label: StateCopy, part: Part, watch: WriteWatch | None
    ) -> None:
        """Copy the share of a replica that is not the first one."""
        memory, image = self.memory, PartImage(part)
        share = share_of(image, part.manifest, label, task.share, task.num_shares, 0)
        self.copier.join([slot])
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
        self.copier.add(slot, copy)
        self._round.copies[label.shard] = copy

    @_locked
    def confirm(self) -> None:
        """Let the copies count that have begun, because all ranks have finished their step.

        A complete copy is published before this returns, and any other one when it is complete,
        even if the generation is aborted.
        """
        self._round.is_confirmed = True
        for copy in self.copier.to():
            copy.confirm()

    @_locked
    def discard(self) -> None:
        """Drop the copies that are not confirmed. `begin` may then be called again."""
        self.copier.discard()

    def finish(self) -> None:
        """Let no thread write to the slots any more. The agent frees them when the job is over."""
        self.end_watch()
        self._slots.wait_reserved()
        self.discard()

    def has_submitted_slot(self) -> bool:
        """Return whether the writer process is still writing a slot of this rank to disk."""
        for task in (tasks := self._role.tasks.values()):
            self.copier.join(task.slots_for(is_durable=True))
        if tasks and not self._role.is_sharded:
            self._wait_for_shares()
        pairs = {task.pair for task in tasks}
        return any(slot // SLOTS_PER_SHARD in pairs for slot in self.memory.submitted())

    def wait_for_writer(self, timeout_s: float = math.inf) -> None:
        """Wait until the writer process has written or abandoned all checkpoints.

        Call this only while no rank trains.
        """
        self.copier.join()
        memory, deadline_s = self.memory, time.monotonic() + timeout_s
        memory.mark_stale()
        while memory.submitted() and time.monotonic() < deadline_s and memory.is_writer_alive:
            time.sleep(_POLL_S)

    def wait_for_copies(self) -> None:
        """Let the current stream wait until the state may change. The host does not wait."""
        for copy in self.copier.to():
            copy.wait_for_copies()

    def stop(self) -> None:
        """Complete the confirmed copies and drop the others, before the state is replaced.

        The writer process then waits only briefly for the files of other ranks.
        """
        self.memory.mark_stale()
        self.discard()
        self._round.divided.clear()  # a replica may have died
        self.end_watch()

    def erase_after(self, version: Version) -> None:
        """Erase the checkpoints after this version, so that their slots are reused first."""
        for checkpoint in self.memory.checkpoints():
            if checkpoint.label.version > version:
                self.memory.erase(checkpoint.slot)

    def erase_sharding(self, sharding_id: int) -> None:
        """Remove the checkpoints whose shards have turned out to differ between their holders."""
        self.stop()
        for checkpoint in self.memory.checkpoints():
            if checkpoint.label.sharding_id == sharding_id:
                self.memory.erase(checkpoint.slot)

    # ------------------------------------------------------------ reading

    def newest_unsharded(self) -> Image | None:
        """Return the newest checkpoint of a state without shards, when this rank's copy has ended.

        Call this only while this rank does not train.
        """
        self.copier.join()
        found = (image for image in self.memory.checkpoints() if image.label.num_shards == 1)
        return next((image for image in found if not image.label.sharding_id), None)

    def steps(self) -> list[int]:
        """Return the steps of the complete checkpoints."""
        return [checkpoint.step for checkpoint in self.memory.checkpoints()]

    def labels(self) -> list[StateCopy]:
        """Return the labels of the complete checkpoints, newest first."""
        return [checkpoint.label for checkpoint in self.memory.checkpoints()]

    def open(self, label: StateCopy) -> Part:
        """Return the checkpoint with this label; see `read_slot`."""
        for image in self.memory.checkpoints():
            if image.label == label:
                return read_slot(self.memory, image.slot, image.num_bytes).part
        text = f"the memory of this node has lost shard {label.shard} of step {label.step}"
        raise CheckpointMissing(text, step=label.step)
