"""Checkpoints in the memory of the node, to which the job returns after a fault.

If `is_due`, all ranks combine their `report`, and `agree` on whether a checkpoint begins. Each rank
then calls `begin` for its `shards`, which copies them into memory that the agent holds. **Nobody
else sees a copy until the rank calls `confirm`,** when it knows that all ranks have finished the
step. `wait_for_copies` precedes the next change of the state. A checkpoint on disk also begins as
such a copy, which the writer process then writes to disk.

`MemoryCheckpoints` joins these parts: the `MemorySchedule` decides when, the `CopySlots` have the
memory, the `SlotWriter` begins the copies, and the `Copier` has those in progress. The
`BudgetWatch` takes slots away, so the methods that use them hold its lock. A restore reads the
checkpoints through training/sources.py.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Concatenate

from resilient.core.protocol.model import ResumePoint, StateCopy
from resilient.core.protocol.node_memory.budget import Turn
from resilient.core.protocol.node_memory.images import (
    SLOTS_PER_SHARD,
    Image,
    NodeMemory,
    is_received,
)
from resilient.core.protocol.setbacks import (
    CopyInterval,
    Setbacks,
)
from resilient.core.state.copies.budget_watch import BudgetWatch
from resilient.core.state.copies.copier import Copier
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
from resilient.core.state.copies.slot_writer import SlotWriter
from resilient.core.state.copies.slots import CopySlots
from resilient.core.state.extension import CopyCheck
from resilient.core.state.parts import Part
from resilient.core.state.watch import WriteWatch

_POLL_S = 0.005


def _locked[**P, R](
    method: Callable[Concatenate[MemoryCheckpoints, P], R],
) -> Callable[Concatenate[MemoryCheckpoints, P], R]:
    """Let no slot be given up during a method."""

    @wraps(method)
    def locked(self: MemoryCheckpoints, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._watch.lock:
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
        self._writer = self._new_writer()
        self._watch = BudgetWatch(memory, self._slots, self.is_aborted)

    def _new_writer(self) -> SlotWriter:
        parts = self.memory, self._role, self._slots, self.copier
        return SlotWriter(*parts, self._kept_slots, self._note, self.is_aborted)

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
        self._cost_s, self._writer = 0.0, self._new_writer()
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
        own = encode_labels(self.memory.labels() if self._role.leads else ())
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
        return self.schedule.is_due(step) and not self._writer.is_open(step)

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
        cost_s = self._cost_s + self._writer.waited_s
        progress, role = self._writer.progress(step, self._has_pending), self._role
        usable = {shard: self._slots.usable(shard) for shard in role.tasks}
        self._writer.propose(step, sizes, usable)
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

    def _has_pending(self) -> bool:
        """Return whether the node has this rank's images of the checkpoint that has begun last."""
        return (turn := self.schedule.pending) is None or all(self._images_of(turn).values())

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
        self._writer.wait_for_shares()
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
        self._writer.agree(step, begins=begins)
        if not begins and schedule.lacks_slots and (role.is_sharded or self.memory.submitted()):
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
        if self.shards:
            self._watch.begin()
        if self.memory.ledger.is_short:
            self._watch.give_up_surplus()

    def end_watch(self) -> None:
        """Give up no slot until the next call of `keep_budget`."""
        self._watch.end()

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
        return self._writer.begin(
            label,
            part,
            request,
            watch=watch,
            is_kept=is_kept,
            checks=checks,
            schedule=self.schedule,
        )

    @_locked
    def confirm(self) -> None:
        """Let the copies count that have begun, because all ranks have finished their step.

        A complete copy is published before this returns, and any other one when it is complete,
        even if the generation is aborted.
        """
        self._writer.confirm()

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
            self._writer.wait_for_shares()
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
        self._writer.forget_shares()
        self.end_watch()
