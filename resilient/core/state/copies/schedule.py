"""Decides at which steps the ranks make a memory checkpoint. It has no clock and no memory.

To agree, the ranks combine their `Readiness` at each checkpoint. **They exchange nothing between
two checkpoints,** and each one computes the same interval from the times in these reports. Faults
cluster after a start, so the interval begins with one step, and doubles until it is the best one.

A checkpoint of a sharded state is useful only if it is *whole*: all nodes have their shards of the
same step. The writer process also sends each shard that only one rack has to the next node. So the
ranks report to each other how far the last copy and the last transfer have come. They keep the
newest whole checkpoint, the one on its way, and the newest one that has arrived everywhere. A new
checkpoint begins if each rank has a further slot, and is sent if no other one is on its way.
"""

import sys
from collections.abc import Sequence
from typing import NamedTuple

from resilient.core.protocol.node_memory.budget import Turn
from resilient.core.protocol.setbacks import (
    GPU_MTTF_S,
    CopyInterval,
    Setbacks,
    steps_between_copies,
)
from resilient.core.state.copies.roles import CopyRole

AUTOMATIC = -1
"""Stands for the interval that the ranks choose."""

IMPOSSIBLE, NOT_READY, READY = range(3)
"""Whether a rank has the memory for checkpoints. The minimum over all ranks decides."""

RUNNING, FAILED, DONE = range(3)
"""How far a copy or a transfer has come. The minimum over all ranks decides."""

WARM_UP_STEPS = 4
"""After so many steps of a generation, the training has shown how much memory it needs."""

_MAX_RETRY_STEPS = 100  # after a node has had no memory


class Readiness(NamedTuple):
    """The report of one rank or of several, before the ranks agree on a checkpoint.

    Attributes:
        status: whether the rank has the memory for checkpoints.
        num_slots: the slots that it has for the checkpoints to keep, and for a new one.
        copy, transfer: the progress of its last copy, and of the last one that was to be sent.
        step_us: the time of a step without a checkpoint.
        cost_us: the time by which the last checkpoint has delayed the rank, or 0 if it is unknown.
        must_wait: see `Copier`.
    """

    status: int
    num_slots: int
    copy: int
    transfer: int
    step_us: int
    cost_us: int
    must_wait: int

    @staticmethod
    def combine(some: Sequence[int], others: Sequence[int]) -> Readiness:
        """Return the common report of two sets of ranks, which may overlap."""
        first_max = Readiness._fields.index("cost_us")
        pairs = enumerate(zip(some, others, strict=True))
        return Readiness(*(min(pair) if index < first_max else max(pair) for index, pair in pairs))


class MemorySchedule:
    """The steps of the memory checkpoints in one generation. All ranks come to the same results.

    Attributes:
        generation, first_step: the generation, and the step from which it continues.
        choice: the newest interval with its reasons, or None if there is none.
        step_s: the time of a step, or 0 if it is not known yet.
        pending: the checkpoint that has begun, and is not known to be whole.
        whole: the newest checkpoint that is complete on all nodes.
        sending: the checkpoint that is on its way to the next nodes.
        arrived: the newest checkpoint that has reached them.
        is_preparing: at the last agreement, some rank was still reserving its slots.
        lacks_slots: a checkpoint has had to wait for the transfer or the writing of an older one.

    Args:
        every, copy_every: see `MemoryCheckpoints.enter`.
        faults: those of the job, as all ranks of the generation know them.
    """

    def __init__(
        self,
        role: CopyRole,
        step: int = 0,
        now_s: float = 0.0,
        *,
        world_size: int = 1,
        generation: int = -1,
        every: int = 0,
        copy_every: int = 0,
        faults: Setbacks = Setbacks(),  # noqa: B008
    ) -> None:
        self.generation, self.first_step = generation, step
        self.choice: CopyInterval | None = None
        self.step_s = 0.0
        self.pending: Turn | None = None
        self.whole: Turn | None = None
        self.sending: Turn | None = None
        self.arrived: Turn | None = None
        self.is_preparing = self.lacks_slots = False
        self._role, self._faults, self._mttf_s = role, faults, GPU_MTTF_S / world_size
        if role.is_needed:
            every = min((number for number in (every, copy_every) if number > 0), default=AUTOMATIC)
        self._is_automatic = every == AUTOMATIC
        self._interval = 1 if self._is_automatic else every
        self._copy_every = max(copy_every, 0) if role.has_peers else 0
        self._next = step if role.is_needed else step + self._interval  # the next checkpoint
        self._due = min(self._next, step + 1) if every else sys.maxsize  # the next agreement
        self._measured = step, now_s  # the last checkpoint, or the beginning of the generation
        self._last_cost_s = 0.0
        self._sent_step, self._extra_step = step, -1
        self._has_agreed = self._has_checkpoint = self._lacks_memory = False
        self._is_link_good = True  # the last transfer has arrived

    def continue_after(self, whole: Turn, arrived: Turn, *, is_enough: bool) -> None:
        """Keep these checkpoints of older generations until new ones take their places.

        Args:
            is_enough: the training need not wait for a new one before its first step.
        """
        self.whole, self.arrived = whole, arrived
        if is_enough:
            self._next, self._due = self.first_step + self._interval, self.first_step + 1

    @property
    def is_on(self) -> bool:
        """Whether the ranks make memory checkpoints now."""
        return self._due != sys.maxsize and not self._lacks_memory

    @property
    def kept(self) -> set[Turn]:
        """The checkpoints of a sharded state that no new one may replace."""
        return {turn for turn in (self.whole, self.sending, self.arrived) if turn is not None}

    def is_due(self, step: int) -> bool:
        """Return whether all ranks have to call `agree` at this step."""
        return step >= self._due

    def time_of_step_s(self, step: int, now_s: float, cost_s: float) -> float:
        """Return this rank's time of the steps since the last checkpoint, which had this cost."""
        last_step, last_s = self._measured
        return max(now_s - last_s - cost_s, 0) / (step - last_step) if step > last_step else 0.0

    def agree(self, step: int, of_all: Readiness, now_s: float, *, is_extra: bool = False) -> bool:
        """Return whether a checkpoint begins now, and plan the next agreement."""
        is_first, self._has_agreed = not self._has_agreed, True
        is_extra, self._extra_step = is_extra or step == self._extra_step, -1
        self._conclude(of_all)
        self.step_s = of_all.step_us / 1e6 or self.step_s
        self.is_preparing = of_all.status == NOT_READY
        self._lacks_memory = of_all.status == IMPOSSIBLE
        if self._lacks_memory:
            # If one node has no memory, none makes checkpoints. It may have more after its warm-up.
            self._due = step + min(max(step - self.first_step, WARM_UP_STEPS), _MAX_RETRY_STEPS)
            self.choice, self._has_checkpoint, self._measured = None, False, (step, now_s)
            return False

        is_time = step >= self._next
        is_wanted = is_time or is_extra or (not self._has_checkpoint and step > self._measured[0])
        # `copy_every` limits the steps that a lost node costs, so the training waits for it.
        must_send = self._is_link_good and 0 < self._copy_every <= step - self._sent_step
        awaits_transfer = self.sending is not None and (must_send or step == self.first_step)
        is_copying = of_all.copy == RUNNING
        may_begin = is_wanted and of_all.status == READY and not (is_copying or awaits_transfer)
        has_slot = of_all.num_slots > (len(self.kept) if self._role.is_sharded else 1)
        gets_slots = may_begin and not has_slot and not self.lacks_slots
        self.lacks_slots |= gets_slots
        if may_begin and has_slot:
            self._begin(step, of_all, now_s, is_time=is_time)
            self._due = self._next if self._has_checkpoint else step + 1
            if step == self.first_step and self._role.is_needed:
                self._due = step  # until the checkpoint has arrived, a fault could lose a shard
            return True

        is_strict = step == self.first_step or (self._interval == 1 and not self._is_automatic)
        awaits_copy = is_copying and (is_strict or (is_time and not self._is_automatic))
        if awaits_transfer or awaits_copy:
            self._due = step
        elif is_wanted and (gets_slots or (self.is_preparing and (is_first or is_strict))):
            # Small slots are ready at once, so the next agreement may succeed.
            self._due, self._extra_step = step, step if is_extra else -1
        elif is_wanted or not self._has_checkpoint:
            num_waited = step - self._measured[0] if self._has_checkpoint else 0
            self._due = step + max(num_waited // 4, 1)
        else:
            self._due = self._next
        return False

    def _conclude(self, of_all: Readiness) -> None:
        """Note the outcome of the copy and of the transfer that have ended on all nodes."""
        if self.pending is not None and of_all.copy != RUNNING:
            if of_all.copy == DONE:
                self.whole, self._has_checkpoint = self.pending, True
            self.pending = None
        if self.sending is not None and self.sending != self.pending and of_all.transfer != RUNNING:
            if of_all.transfer == DONE:
                self.arrived, self._is_link_good = self.sending, True
            elif self.whole is not None and self.whole >= self.sending:  # the copy was good
                self.arrived, self._is_link_good = None, False
            self.sending = None
        # If a node has given up slots, an old checkpoint must not keep new ones from beginning.
        is_full = of_all.status == READY and of_all.num_slots <= len(self.kept)
        if not self._role.has_peers or (is_full and self.sending is None):
            self.arrived = None

    def _begin(self, step: int, of_all: Readiness, now_s: float, *, is_time: bool) -> None:
        self.pending = self.generation, step
        if self._role.has_peers and self.sending is None:
            self.sending, self._sent_step = self.pending, step
        self._measured = step, now_s
        if not is_time:
            return
        # A single high cost may be an accident, such as the first use of a slot.
        cost_s = min(of_all.cost_us / 1e6, self._last_cost_s)
        self._last_cost_s = of_all.cost_us / 1e6
        between_s = 0.0
        if self._is_automatic and self.step_s:
            between_s = self._faults.time_between_s(self._mttf_s, step, self.step_s)
            best = steps_between_copies(cost_s, self.step_s, between_s)
            self._interval = min(best, 2 * self._interval) if self._has_checkpoint else 1
        self.choice = CopyInterval(self._interval, cost_s, self.step_s, between_s)
        self._next = step + self._interval
