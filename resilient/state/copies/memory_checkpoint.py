"""Checkpoints in the memory of the node, for the case that all ranks die at once.

At intervals, the first rank of each shard on a node copies the committed state into memory that
the agent holds (see protocol/node_memory/images.py). A thread makes the copy while the next
forward and backward passes run. `wait_for_copies` waits for the end of the copy before anything
changes the state. A checkpoint on disk also begins as such a copy. The writer process then writes
the copy to disk.

The script may write to the state meanwhile. **So a copy counts only after the watch of its commit
has read it back.** A copy that differs is *torn*. After the first torn copy of any rank, all ranks
wait for each copy before the script goes on.

All ranks agree on the steps of these checkpoints, because each rank must keep its own small
state of exactly these steps. To agree, the ranks combine their `Readiness` at each checkpoint.
**They exchange nothing between two checkpoints.** They compute the interval from the times in these
reports; see pace.py and protocol/setbacks.py.

A checkpoint of a sharded state is useful only if it is *whole*: all nodes have their shards of the
same step. The writer process also sends each shard that only one rack has to the next node (see
peer_checkpoint.py). So the ranks also report the progress of the last checkpoint to each other.
Until all of its shards have arrived, the ranks keep the previous checkpoint, and begin no new one.

A slot gets memory only if the budget of its node allows it; see protocol/node_memory/budget.py. The
budget may shrink between two commits, as in an evaluation. So a thread watches it while the rank
trains, and shares a lock with the methods that use the slots.
"""

from __future__ import annotations

import errno
import math
import mmap
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import wraps
from typing import Concatenate, NamedTuple, ParamSpec, TypeAlias, TypeVar

import torch
from msgspec.structs import astuple
from torch import Tensor

from resilient.errors import CheckpointError, CheckpointMissing
from resilient.host_memory import address_limit_and_peak
from resilient.protocol.model import ResumePoint, StateCopy, Version
from resilient.protocol.node_memory.budget import Room, Use
from resilient.protocol.node_memory.images import (
    MAX_SHARDS,
    SLOTS_PER_SHARD,
    Image,
    NodeMemory,
    is_received,
    slots_of,
)
from resilient.protocol.ranks import full
from resilient.protocol.resume_point import in_runs
from resilient.protocol.setbacks import (
    GPU_MTTF_S,
    MIN_INTERVAL,
    CopyInterval,
    Setbacks,
    expected_between_s,
    steps_between_copies,
)
from resilient.state.copies import pinning
from resilient.state.copies.pace import Pace, steps_to_measure
from resilient.state.copies.part_files import PartImage, Piece, read_image, view_of
from resilient.state.encoding import decode, encode
from resilient.state.extension import CopyCheck, objection_of
from resilient.state.parts import Part
from resilient.state.snapshot import Tensors, ToHost
from resilient.state.threads import start_thread
from resilient.state.watch import WriteWatch

AUTOMATIC = -1
"""Stands for the interval that the ranks choose."""

_SMALL_BYTES = 64 << 20
_SPARE_BYTES = 1 << 20  # for metadata that grows
_ABORT_CHECK_S = 0.05
_WATCH_S = 0.1  # the agent measures the node as often
_MAX_RETRY_STEPS = 100  # after a node has had no memory
_IMPOSSIBLE, _NOT_READY, _READY = range(3)  # the minimum over all ranks decides
_SENDING, _FAILED, _NOT_SENT, _DONE = range(4)  # the same

P = ParamSpec("P")
R = TypeVar("R")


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
    part, attachment = read_image(memoryview(memory.read(slot, num_bytes)))
    return SlotContent(part, *decode(attachment, tuple[bytes | None, int]))


class Readiness(NamedTuple):
    """The report of one rank or of several, before the ranks agree on a checkpoint.

    Attributes:
        status: whether the rank could write a checkpoint now.
        progress: the progress of its shard of the last checkpoint, from _SENDING to _DONE.
        step_us: the time of a step.
        delay_us: the time that the training thread has worked or waited for the last checkpoint.
        num_copy_steps: the steps that its last measured copy has taken, or will probably take.
        must_wait: see `MemoryCheckpoints`.
        num_samples, rank, slowdown_us: the result of the `Pace` of this rank.
    """

    status: int
    progress: int
    step_us: int
    delay_us: int
    num_copy_steps: int
    must_wait: int
    num_samples: int
    rank: int
    slowdown_us: int

    @staticmethod
    def combine(some: Sequence[int], others: Sequence[int]) -> Readiness:
        """Return the common report of two sets of ranks, which may overlap."""
        a, b = Readiness(*some), Readiness(*others)
        # The ranks wait for each other, so all see the same slowdown. The largest of their results
        # would only be that with the most noise.
        return max(a, b, key=lambda report: (report.num_samples, -report.rank))._replace(
            status=min(a.status, b.status),
            progress=min(a.progress, b.progress),
            step_us=min(a.step_us, b.step_us),
            delay_us=max(a.delay_us, b.delay_us),
            num_copy_steps=max(a.num_copy_steps, b.num_copy_steps),
            must_wait=max(a.must_wait, b.must_wait),
        )


Places: TypeAlias = Sequence[tuple[int, Sequence[int]]]
"""The node and the shards of each rank. A node is given by its position in `Plan.ring`."""


class CopyTask(NamedTuple):
    """A shard that a rank copies for its node.

    Attributes:
        pair: the position of the shard among the shards of the node.
        own, disk: the slots to which the rank copies; see `ShardSlots`.
        sends: the shard is sent to the next node.
    """

    pair: int
    own: range
    disk: range
    sends: bool


class CopyRole(NamedTuple):
    """The part that a rank plays in the memory checkpoints of a generation.

    Attributes:
        tasks: by shard. Other ranks of the node copy the other shards of this rank.
        num_pairs: the number of shards on its node.
        used: all slots that its node uses.
        is_needed: a single fault would lose a shard without these checkpoints.
        has_replicas: each shard has a replica that a single fault would spare.
        has_peers: some node sends a shard to the next one.
    """

    tasks: Mapping[int, CopyTask] = {}
    num_pairs: int = 1
    used: frozenset[int] = frozenset()
    is_sharded: bool = False
    is_needed: bool = False
    has_replicas: bool = False
    has_peers: bool = False

    @property
    def leads(self) -> bool:
        """Whether the rank does the work that its node needs only once."""
        return any(task.pair == 0 for task in self.tasks.values())

    @property
    def own(self) -> set[int]:
        """The slots of the pairs of all tasks."""
        return {slot for task in self.tasks.values() for slot in task.own}

    @property
    def slots(self) -> dict[int, tuple[range, range]]:
        """The pair and the disk slot of each task, by shard."""
        return {shard: (task.own, task.disk) for shard, task in self.tasks.items()}


def role_of(rank: int, places: Places, racks: Sequence[int], *, has_copies: bool) -> CopyRole:
    """Return the role of a rank.

    Args:
        racks: the rack of each rank. If it is empty, each node is a rack of its own.
        has_copies: the user wants copies of shards that a single fault would lose.
    """
    node, _ = places[rank]
    nodes = sorted({other for other, _ in places})
    node_before = nodes[nodes.index(node) - 1]
    copiers: dict[int, int] = {}  # the first rank of this node that has each shard
    previous: set[int] = set()
    for holder, (other, shards) in enumerate(places):
        if other == node:
            copiers = dict.fromkeys(shards, holder) | copiers
        if other == node_before:
            previous.update(shards)
    writing_node = {
        shard: other for other, shards in reversed(places) for shard in shards if shard in copiers
    }
    is_sharded = len(copiers) > 1 or any(one not in copiers for _, own in places for one in own)
    without_replica = _exposed_shards(places, racks)
    exposed = without_replica if is_sharded and has_copies else set()
    sent = exposed if len(nodes) > 1 else set()
    used: set[int] = set()
    tasks = {}
    for index, shard in enumerate(sorted(copiers)):
        own, _, disk = slots_of(index)
        if not is_sharded:
            disk = own
        elif writing_node[shard] != node:
            disk = range(0)
        used.update(own, disk)
        if copiers[shard] == rank:
            tasks[shard] = CopyTask(index, own, disk, shard in sent)
    for index, shard in enumerate(sorted(previous)):
        if shard in sent:
            used.update(slots_of(index).received)
    flags = is_sharded, bool(exposed), not without_replica, bool(sent)
    return CopyRole(tasks, len(copiers), frozenset(used), *flags)


def _exposed_shards(places: Places, racks: Sequence[int]) -> Collection[int]:
    """Return the shards that only one rack has, or only one rank if there is a single node."""
    nodes = [node for node, _ in places]
    holders = (racks or nodes) if len(set(nodes)) > 1 else range(len(places))
    first_holders: dict[int, int] = {}
    replicated = set()
    for holder, (_, shards) in zip(holders, places, strict=True):
        for shard in shards:
            if first_holders.setdefault(shard, holder) != holder:
                replicated.add(shard)
    for shard in replicated:
        del first_holders[shard]
    return first_holders.keys()


def encode_labels(labels: Iterable[StateCopy]) -> bytes:
    """Return the message about the checkpoints of a node, for `MemoryCheckpoints.keep_best`."""
    return encode(sorted(map(astuple, in_runs(labels))))


def _redundancy_of(racks: Sequence[int], messages: Sequence[bytes]) -> dict[StateCopy, list[int]]:
    """Return how many nodes and how many racks have each shard of a checkpoint at least, up to 2.

    Args:
        racks, messages: the rack of each rank, and its result of `encode_labels`.

    Returns:
        These two numbers, by the label of the first shard of each checkpoint.
    """
    by_rack: dict[int, list[bytes]] = {}
    nothing = encode_labels(())
    for rack, data in zip(racks, messages, strict=True):
        if data != nothing:
            by_rack.setdefault(rack, []).append(data)
    # The sets of shards are bits of an integer, like sets of ranks.
    once, on_two_nodes, in_two_racks = (defaultdict[StateCopy, int](int) for _ in range(3))
    for of_rack in by_rack.values():
        before: dict[StateCopy, int] = {}  # the shards in the earlier racks
        for run in (StateCopy(*fields) for data in of_rack for fields in decode(data)):
            label, shards = run.of_shard(0), full(run.length) << run.shard
            in_two_racks[label] |= shards & before.setdefault(label, once[label])
            on_two_nodes[label] |= shards & once[label]
            once[label] |= shards
    found = {}
    for label, shards in once.items():
        every = full(label.num_shards)
        twice = on_two_nodes[label], in_two_racks[label]
        found[label] = [(shards == every) + (some == every) for some in twice]
    return found


def _with_margin(num_steps: int) -> int:
    """Return the steps to allow for a copy, so that the ranks rarely meet before it is over."""
    return num_steps + num_steps // 4


def _locked(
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
        training_thread_s: processor time that the training thread has spent on the last checkpoint.
        setbacks: those of the job, as all ranks of the generation know them.
        must_wait: a copy was torn, so each one must be complete before the script continues.
        is_preparing: at the last agreement, some rank was still reserving its slots.

    Args:
        note: is called with each line that the user should read.
        is_aborted: returns True if the generation is being aborted. A copy in progress then stops.
        persists: the job writes checkpoints to disk while it trains.
    """

    def __init__(
        self,
        memory: NodeMemory,
        every: int,
        note: Callable[[str], None],
        is_aborted: Callable[[], bool] = lambda: False,
        *,
        persists: bool = False,
    ) -> None:
        self._persists = persists
        self.every = every
        self.training_thread_s = 0.0
        self.setbacks = Setbacks()
        self._pace = Pace()
        self.must_wait = self.is_preparing = False
        self.memory = memory
        self._note = note
        self.is_aborted = is_aborted
        self._status = _NOT_READY
        self._role = CopyRole()
        self._slots: dict[int, _MappedSlot] = {}  # once their memory is reserved
        # The key of the next three dicts is the number of a shard.
        self._sizes: dict[int, int] = {}  # the bytes that a slot needs
        self._refused_sizes: dict[int, int] = {}  # of the last checkpoint that was too large
        self._wished_sizes: dict[int, int] = {}  # that the ledger has from this generation
        self._has_failed = False  # the kernel has refused a slot
        self._lacks_memory = False  # some node did at the last agreement
        self._has_checkpoint = False
        self._reserving: threading.Thread | None = None
        self._lock = threading.RLock()
        self._watch: tuple[threading.Thread, threading.Event] | None = None  # and its end
        self._has_warned = False  # the user knows that the training waits for the disk
        self._copies: dict[range, _Copy] = {}  # the last copy to the pair, and to the disk slot
        self._interval = MIN_INTERVAL
        self._is_automatic = True
        self._due = sys.maxsize  # the step of the next call of `agree`
        self._next = 0  # the step of the next checkpoint
        self._agreed = (0, 0.0)  # step and time when the last checkpoint was due
        self._generation = -1
        self._first_step = 0  # of the generation
        self._pending: tuple[int, int] | None = None  # the turn that is not known to be whole
        self._whole: tuple[int, int] | None = None  # kept until `_pending` is whole
        self._is_strict = False  # the training waits if a checkpoint cannot begin in time
        self._has_arrived = True  # whether the last checkpoint has reached the next nodes
        self._measured_step: int | None = None  # of the last checkpoint, if `_pace` measures it
        self._num_own_steps = 0  # that this rank's copy of it has taken; 0 until it is over
        self._num_copy_steps = 0  # that the checkpoint before has taken on the slowest rank
        self._last_delay_s = math.inf  # the largest `delay_us` of the checkpoint before the last
        self._rank = self._world_size = 0
        self._racks: Sequence[int] = ()  # of each rank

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
    ) -> None:
        """Begin a generation that continues from this step.

        Args:
            every: the interval in steps on which the ranks have agreed. 0: there are no
                checkpoints.
            racks: see `role_of`.
            copy_every: the interval that applies if a single fault would lose a shard.
        """
        self.end_watch()
        # While this process was idle, another process may have freed the mapped slots.
        was_idle = generation > self._generation + 1
        role = role_of(rank, places, racks, has_copies=copy_every != 0)
        if was_idle or list(role.slots.values()) != list(self._role.slots.values()):
            self.unmap()
        self._role, self._rank = role, rank
        self._is_strict = role.is_needed and copy_every > 0
        if self._role.is_needed:
            every = min((number for number in (every, copy_every) if number > 0), default=AUTOMATIC)
        self._status, self._wished_sizes, self._refused_sizes = _NOT_READY, {}, {}
        self._lacks_memory = self._has_checkpoint = False
        self._is_automatic = every == AUTOMATIC
        self._interval = MIN_INTERVAL if self._is_automatic else every
        self._agreed = (step, time.monotonic())
        self._generation, self._first_step = generation, step
        self._pending = self._whole = self._measured_step = None
        self._has_arrived = True  # as in a new process, because all ranks must decide alike
        self._racks = racks or [node for node, _ in places]
        if len(places) != self._world_size:  # the shards have another size
            self._pace, self._world_size = Pace(), len(places)
        self._pace.restart()
        # The training waits for the first copy that is needed, so its delay says nothing.
        self._last_delay_s = 0.0 if role.is_needed else math.inf
        self._num_copy_steps, self._sizes = 0, dict.fromkeys(role.tasks, 0)
        self._plan_first(step if self._role.is_needed else step + self._interval)

    def _plan_first(self, step: int) -> None:
        """Choose this step for the first checkpoint of the generation."""
        self._next = step
        # The first agreement only finds the memory, so it does not wait for a long interval.
        self._due = min(step, self._first_step + MIN_INTERVAL) if self._interval else sys.maxsize

    def keep_best(
        self,
        gather: Callable[[bytes], list[bytes]],
        needed: ResumePoint | None,
        sharding_id: int,
        *,
        may_be_older: bool = False,
    ) -> None:
        """Keep only one checkpoint of older generations, the same one on all nodes. Collective.

        The ranks prefer a checkpoint that would survive more faults, and then the newest one. If it
        is of the resume point, and a new one would not be safer, it takes the place of the first
        checkpoint of this generation.

        Args:
            gather: an all-gather of bytes over all ranks.
            needed: the resume point, if it was read from a checkpoint, which must then stay.
            sharding_id: that of this generation.
            may_be_older: an older checkpoint also takes this place, so the recovery need not wait.
        """
        own = encode_labels(self.labels() if self._role.leads else ())
        redundancy = _redundancy_of(self._racks, gather(own))

        def worth(label: StateCopy) -> tuple[int, ...]:
            is_needed = needed is not None and needed.is_in(label)
            age = *label.version, -label.generation
            return is_needed, bool(label.sharding_id), *redundancy[label], *age

        if redundancy and not self.is_aborted():
            best = max(redundancy, key=worth)
            step, its_id = best.step, best.sharding_id
            self._whole = best.generation, step
            is_needed, _, _, num_racks, *_ = worth(best)
            is_safe = its_id == sharding_id and num_racks >= 1 + self._role.has_peers
            if is_safe and (is_needed or may_be_older):
                earliest = self._first_step + self._is_automatic
                self._plan_first(max(step + self._interval, earliest))
            self._erase_up_to((self._generation, -1))

    @property
    def shards(self) -> list[int]:
        """The shards that this rank copies for its node."""
        return list(self._role.tasks)

    @property
    def is_on(self) -> bool:
        """Whether the ranks make memory checkpoints now. It is the same on all ranks."""
        return self._due != sys.maxsize and not self._lacks_memory

    @property
    @_locked
    def has_checkpoint(self) -> bool:
        """Whether this node has a complete checkpoint, and the ranks go on making them."""
        self._has_checkpoint = self.is_on and (self._has_checkpoint or bool(self.steps()))
        return self._has_checkpoint

    @property
    def is_given_up(self) -> bool:
        """Whether this node has freed its checkpoints. The other nodes may not know this yet."""
        return self.memory.ledger.is_short and not self.steps()

    def is_due(self, step: int) -> bool:
        """Return whether all ranks have to call `agree` at this step."""
        return step >= self._due

    def note_step(self, step: int) -> None:
        """Note that a step begins, and whether the measured copy of this rank is over."""
        # In one of the first steps, the host gains its lead. That step looks far too short.
        if step >= self._first_step + MIN_INTERVAL:
            self._pace.add(step, time.monotonic())
        began = self._measured_step
        if began is None or self._num_own_steps or step <= began:
            return
        if (
            all(copy.join_unless_slow() for copy in self._own_copies())
            and self._progress() != _SENDING
        ):
            self._num_own_steps = step - began
            # The copies of the other ranks also delay this one, and take about as long as before.
            self._pace.copy_ends(max(step, began + self._num_copy_steps))

    @_locked
    def report(self, step: int, sizes: Mapping[int, int]) -> Readiness:
        """Return what the other ranks must know, and enlarge the slots if they are too small.

        Args:
            sizes: the bytes of each shard of this rank.
        """
        refused = self._refused_sizes
        self._sizes = {s: max(sizes[s] + _SPARE_BYTES, refused.get(s, 0)) for s in self._role.tasks}
        self._wish()
        if step >= self._first_step + MIN_INTERVAL:
            self.memory.ledger.note_training()
        if self._slots or self._status == _IMPOSSIBLE:
            self._prepare()
        last_step, last_s = self._agreed
        step_s = (time.monotonic() - last_s) / max(step - last_step, 1)
        progress = self._progress()
        delay_s = self.training_thread_s + sum(copy.waited_s for copy in self._own_copies())
        age = 0 if self._measured_step is None else step - self._measured_step
        return Readiness(
            self._status,
            progress,
            step_us=int(1e6 * step_s),
            delay_us=int(1e6 * delay_s),
            num_copy_steps=self._num_own_steps or _with_margin(age),
            must_wait=self.must_wait,
            num_samples=self._pace.num_samples,
            rank=self._rank,
            slowdown_us=int(1e6 * self._pace.slowdown_s),
        )

    def _own_copies(self) -> list[_Copy]:
        """Return the last copy to each pair of this rank."""
        pairs = (task.own for task in self._role.tasks.values())
        return [self._copies[pair] for pair in pairs if pair in self._copies]

    def _progress(self) -> int:
        """Return the progress of this rank's shards of the last checkpoint."""
        return min(map(self._progress_of, self._role.tasks.values()), default=_DONE)

    def _progress_of(self, task: CopyTask) -> int:
        if self._pending is None:
            return _DONE
        copy = self._copies.get(task.own)
        if self._role.is_sharded and copy is not None and not copy.join_unless_slow():
            return _SENDING
        memory = self.memory
        newest = next((image for image in memory.checkpoints() if image.slot in task.own), None)
        if newest is None or newest.turn < self._pending:
            return _FAILED
        if not task.sends:
            return _DONE
        if newest in memory.unsent() and memory.is_writer_alive:
            return _SENDING
        return _DONE if memory.has_arrived(newest) else _NOT_SENT

    def is_sending(self) -> bool:
        """Wait for the copy of this rank, and return whether it is on its way to the next node."""
        self._wait_copied()
        return self._progress() == _SENDING

    @_locked
    def agree(self, step: int, of_all: Readiness, *, is_extra: bool = False) -> bool:
        """Agree with the other ranks on whether to write a checkpoint now, and on the next one.

        If the training has to wait, `is_due` stays True for this step.

        Args:
            of_all: the combination of the results of `report` on all ranks.
            is_extra: write one if possible, even if it is not time. The next one does not move.
        """
        if self._role.tasks:
            self._prepare()
        else:
            self._status = _READY
        self.must_wait |= bool(of_all.must_wait)
        if self._measured_step is not None:  # a copy that takes longer puts the next one off
            earliest = self._measured_step + steps_to_measure(of_all.num_copy_steps)
            self._next, self._num_copy_steps = max(self._next, earliest), of_all.num_copy_steps
        self._conclude(step, of_all.progress)
        is_time = step >= self._next
        begins = (is_time or is_extra) and of_all.status == _READY and self._pending is None
        if begins:
            self._pending = self._generation, step
            # The step after an extra checkpoint includes an evaluation.
            is_measured = self._is_automatic and not is_extra
            self._measured_step, self._num_own_steps = step if is_measured else None, 0
            self._pace.copy_begins(is_measured=is_measured)
            if not is_measured:
                self._pace.copy_ends(step + max(self._num_copy_steps, 1))
        if is_time and (begins or not self._role.is_needed):
            self._schedule(step, of_all)
        # If one node has no memory, none makes checkpoints. It may have more after its first steps.
        self._lacks_memory = of_all.status == _IMPOSSIBLE
        self.is_preparing = of_all.status == _NOT_READY
        if self._lacks_memory and self._role.leads:
            self.memory.set_interval(CopyInterval(0, 0.0, 0.0, 0.0))
        retry = step + min(max(step - self._first_step, MIN_INTERVAL), _MAX_RETRY_STEPS)
        self._due = retry if self._lacks_memory else self._next_agreement(step)
        return begins

    def _next_agreement(self, step: int) -> int:
        """Return the step of the next call of `agree`. If it is this step, the training waits."""
        is_late = step >= self._next
        if not self._role.is_sharded or not (is_late or self._pending):
            return self._next
        if step == self._first_step or (is_late and self._is_strict and self._has_arrived):
            return step
        num_waited = step - self._pending[1] if self._pending else self._interval
        return step + max(num_waited // 4, 1) if is_late else self._next

    def _schedule(self, step: int, of_all: Readiness) -> None:
        """Choose the step of the next checkpoint."""
        if self._is_automatic and step > self._first_step:
            # A delay is certain however noisy the steps are, but a single one may be an accident.
            delay_s = of_all.delay_us / 1e6
            certain_s, self._last_delay_s = min(delay_s, self._last_delay_s), delay_s
            copy_s, step_s = max(certain_s, of_all.slowdown_us / 1e6), max(of_all.step_us, 1) / 1e6
            mttf_s = GPU_MTTF_S / self._world_size
            expected_s = expected_between_s(mttf_s, has_replicas=self._role.has_replicas)
            times_s = copy_s, step_s, self.setbacks.time_between_s(expected_s, step, step_s)
            shortest = steps_to_measure(_with_margin(self._num_copy_steps))
            self._interval = max(steps_between_copies(*times_s), shortest)
            if self._role.leads:
                self.memory.set_interval(CopyInterval(self._interval, *times_s))
        self._agreed = (step, time.monotonic())
        self._next = step + self._interval

    def _conclude(self, step: int, progress: int) -> None:
        """If the last checkpoint has ended on all nodes, remove what is not needed any more."""
        turn = self._pending
        if turn is None or progress == _SENDING:
            return
        self._pending = None
        if progress != _DONE and self._role.is_sharded:  # its duration may be that of a timeout
            self._measured_step, self._num_copy_steps = None, 0
        if progress != _FAILED:
            self._whole, self._has_arrived = turn, progress == _DONE
            if self._role.leads:
                self.memory.free_except(self._role.used)
        elif self._role.is_needed:
            self._next = min(self._next, step + 1)
        if self._role.is_sharded:
            self._erase_up_to(turn)

    def _erase_up_to(self, turn: tuple[int, int]) -> None:
        """Erase this turn and all older ones from the pairs, except for the whole one.

        Only one rank erases each slot. A second rank could be late, and erase the next checkpoint.
        """
        with_whole = set()  # the pair of an unsharded state can have the same turn twice
        for its in self.memory.checkpoints():
            is_own, pair = its.slot in self._role.own, its.slot // SLOTS_PER_SHARD
            if its.turn == self._whole and not (is_own and pair in with_whole):
                with_whole.update([pair] if is_own else [])
            elif its.turn <= turn and (is_own or (is_received(its.slot) and self._role.leads)):
                self.memory.erase(its.slot)

    # ------------------------------------------------------------ memory

    def _wish(self) -> None:
        """Tell the ledger what the shards need. All ranks do so before any of them takes memory.

        The shards of the previous node count with the same size, until the first of them arrives.
        """
        role, ledger = self._role, self.memory.ledger
        for shard, task in role.tasks.items() if role.num_pairs <= MAX_SHARDS else ():
            if self._sizes[shard] <= self._wished_sizes.get(shard, 0):
                continue
            num_bytes = self._wished_sizes[shard] = self._sizes[shard] + _SPARE_BYTES
            ledger.forget_except(role.used)
            mine = (
                one for one in role.used if one // SLOTS_PER_SHARD % role.num_pairs == task.pair
            )
            ledger.wish(Use.RECEIVED, filter(is_received, mine), num_bytes)
            ledger.wish(Use.OWN, task.own, num_bytes)
            if self._persists:
                ledger.wish(Use.DISK, task.disk[:1], num_bytes)

    def _prepare(self) -> None:
        """Begin to enlarge the slots if they are too small, and update the status."""
        if self._is_reserving():
            return
        tasks = ((task, self._sizes[shard]) for shard, task in self._role.tasks.items())
        small = {task: size for task, size in tasks if len(self._fitting(task.own, size)) < 2}
        if self._has_failed:
            self._status = _IMPOSSIBLE
        elif not small:
            self._status = _READY
        elif Use.OWN in self.memory.ledger.refused():  # the agent tells the user
            self._status = _IMPOSSIBLE
        elif not self.memory.ledger.has_trained and any(
            self._lacks_addresses(task.own, size) for task, size in small.items()
        ):
            self._status = _IMPOSSIBLE  # for now
        elif sum(small.values()) < _SMALL_BYTES:
            self._reserve_pairs(small)
        else:  # this takes about 1 s for each GiB
            self._status = _NOT_READY
            # A daemon thread that is still in torch when Python exits would abort the process.
            self._reserving = start_thread(
                "resilient-reserve", self._reserve_pairs, small, daemon=False
            )

    def _lacks_addresses(self, slots: range, num_bytes: int) -> bool:
        """Return whether `ulimit -v` leaves no room to map these slots, and one for a restore."""
        if (found := address_limit_and_peak()) is None:
            return False
        limit_bytes, peak_bytes = found
        peak_bytes -= sum(self._slots[slot].flat.numel() for slot in self._slots.keys() & slots)
        room = Room(limit_bytes, limit_bytes - peak_bytes, self.memory.ledger.has_trained)
        return (len(slots) + 1) * num_bytes > room.budget_bytes

    def _is_reserving(self) -> bool:
        return self._reserving is not None and self._reserving.is_alive()

    def _fitting(self, slots: range, num_bytes: int) -> set[int]:
        """Return the slots in this range that are mapped and large enough, and not freed."""
        mapped = self._slots
        found = (its for its in slots if its in mapped and self.memory.ledger.taken_bytes(its))
        return {its for its in found if mapped[its].flat.numel() >= num_bytes}

    def _reserve_pairs(self, sizes: Mapping[CopyTask, int]) -> None:
        role, problem = self._role, ""
        for task, num_bytes in sizes.items():
            if problem := self._reserve(task.own, num_bytes):
                break
            wants_disk = role.is_sharded and self._persists and task.disk
            if wants_disk and Use.DISK not in self.memory.ledger.refused():
                # If this fails, `_reserve_for_disk` tries again, and tells the user.
                self._reserve(task.disk, num_bytes)
        self._has_failed, self._status = bool(problem), _IMPOSSIBLE if problem else _READY
        if problem:
            fault = "a shard is lost" if role.is_needed else "all ranks die"
            self._note(
                f"memory checkpoints are off, because {problem}. If {fault}, the job can only "
                "continue from a checkpoint on disk"
            )

    def _reserve_for_disk(self, task: CopyTask, num_bytes: int) -> None:
        """Reserve one slot now, because a checkpoint on disk cannot wait for `_prepare`."""
        first, ledger = task.disk[:1], self.memory.ledger
        if self._role.num_pairs <= MAX_SHARDS:
            ledger.wish(Use.DISK, first, num_bytes + _SPARE_BYTES)
        if Use.DISK in ledger.refused():
            return
        if self._status == _READY and not self._role.is_sharded:
            self._status = _NOT_READY
        if (problem := self._reserve(first, num_bytes)) and not self._has_warned:
            self._has_warned = True
            self._note(f"the training waits while checkpoints are written, because {problem}")

    def _reserve(self, slots: range, num_bytes: int) -> str:
        """Reserve and map slots that the budget allows. Return the reason for a failure, or ""."""
        if self._role.num_pairs > MAX_SHARDS:
            return f"this node has more than {MAX_SHARDS} shards"
        if self._lacks_addresses(slots, num_bytes):
            return f"`ulimit -v` leaves no room for copies of {num_bytes >> 20} MiB"
        num_bytes += _SPARE_BYTES
        try:
            self._unmap(slots)
            for slot in slots:
                self._slots[slot] = _MappedSlot(self.memory.reserve(slot, num_bytes))
        except (OSError, MemoryError, RuntimeError) as error:
            if isinstance(error, OSError) and error.errno == errno.EFBIG:
                return f"a copy has {num_bytes >> 20} MiB, which is more than `ulimit -f` allows"
            return f"this node has no memory for a copy: {str(error) or type(error).__name__}"
        return ""

    def begin_training(self) -> None:
        """Give up slots under memory pressure from now on. Call this when all ranks have restored
        their state, because they may read a slot until then."""
        self.memory.ledger.forget_recovery()
        self.memory.ledger.refused()  # the peak of the restore is over, and must cost no copy
        self.keep_budget(self._first_step)

    def keep_budget(self, step: int) -> None:
        """Give up the slots for which the node has no room any more, now and until `end_watch`.
        Call this after each commit."""
        if step > self._first_step + MIN_INTERVAL:
            self.memory.ledger.note_training()
        if self._role.tasks and self._watch is None:
            has_ended = threading.Event()
            self._watch = start_thread("resilient-budget", self._watch_budget, has_ended), has_ended
        if self.memory.ledger.is_short:
            self._give_up_surplus()

    def _watch_budget(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_WATCH_S) and not self.is_aborted():
            if self.memory.ledger.is_short:
                self._give_up_surplus()

    def end_watch(self) -> None:
        """Give up no slot until the next call of `keep_budget`."""
        if self._watch is not None:
            (thread, has_ended), self._watch = self._watch, None
            has_ended.set()
            thread.join()

    @_locked
    def _give_up_surplus(self) -> None:
        memory, role = self.memory, self._role
        if self._is_reserving():
            return
        self._has_checkpoint, surplus = False, memory.ledger.surplus()
        if own := surplus & role.own.union(*(task.disk for task in role.tasks.values())):
            self._give_up(own)
            if not own.isdisjoint(role.own):
                self._status = _IMPOSSIBLE
        if role.leads and surplus:
            for slot in filter(is_received, surplus):
                memory.erase(slot)  # the writer process frees it
            memory.free(surplus - role.used)  # those of another mesh
            memory.ledger.forget_except(role.used)

    def _give_up(self, slots: set[int]) -> None:
        """Free these slots. Large ones take seconds, in which the training goes on."""

        def free() -> None:
            while mapped:
                mapped.pop().close()
            self.memory.free(slots)

        for its_slots in list(self._copies):
            if not slots.isdisjoint(its_slots):
                self._wait_copied(its_slots)
        for slot in slots - self.memory.submitted().keys():
            self.memory.erase(slot)
        mapped = [self._slots.pop(slot) for slot in self._slots.keys() & slots]
        if sum(self._sizes.values()) < _SMALL_BYTES:
            free()
        else:
            self._reserving = start_thread("resilient-free", free, daemon=False)

    def unmap(self) -> None:
        """Unmap all slots, because the kernel cannot free pages that a GPU has pinned."""
        self.end_watch()
        self._wait_reserved()
        self._unmap(list(self._slots))

    def _wait_reserved(self) -> None:
        if thread := self._reserving:
            thread.join()

    def _unmap(self, slots: Iterable[int]) -> None:
        """Unmap the slots in this process. Their content stays in the memory of the node."""
        self._wait_copied()
        for slot in self._slots.keys() & slots:
            self._slots.pop(slot).close()

    # ------------------------------------------------------------ writing

    @property
    @_locked
    def can_write(self) -> bool:
        """Whether this rank makes memory checkpoints, and has the memory for them."""
        pairs = [self._fitting(task.own, 0) for task in self._role.tasks.values()]
        return self._status == _READY and {len(pair) for pair in pairs} == {2}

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
            watch: knows the right bits of the tensors that it has. The others must not change
                before `wait_for_copies`.
            request: see `SlotContent`. Do not pass a request while `is_writing_to_disk`.
            is_kept: False: the copy only goes to disk, and does not become a memory checkpoint.
            checks: must find nothing before the copy counts as complete.

        Returns:
            False if there is no memory for the state.
        """
        self._wait_reserved()
        task = self._role.tasks[label.shard]
        slots = task.own if request is None else task.disk
        self._wait_copied(slots)
        image = PartImage(part, encode([request, time.monotonic_ns()]))
        step, num_bytes = part.manifest.step, image.num_bytes
        if request is not None and not self._fitting(slots, num_bytes):
            self._reserve_for_disk(task, num_bytes)
        if not self._fitting(slots, num_bytes):
            self._refused_sizes[label.shard] = num_bytes
            return False
        # An empty slot is used first, then one with this step, then the oldest one. So a section
        # that writes its step again leaves an older step.
        order = {its.slot: (its.step != step, its.number) for its in self.memory.checkpoints()}
        free = self._fitting(slots, num_bytes) - self.memory.submitted().keys()
        if self._role.is_sharded and request is None:
            free -= order.keys()  # see `_conclude`
        if not free:
            return False
        slot = min(free, key=lambda slot: order.get(slot, (False, 0)))
        self.memory.erase(slot)
        checkpoint = Image(time.monotonic_ns(), label, num_bytes, slot)
        mapped, frozen = self._slots[slot], image.frozen
        first = self.memory.keep_frozen(slot, frozen)
        pieces = [its for its in image.pieces if its[0] >= first]
        for start, piece in pieces:
            if isinstance(piece, bytes):
                mapped.data[start : start + len(piece)] = piece

        def done(problem: str, is_torn: bool) -> None:
            self.must_wait |= is_torn
            if not problem:
                self.memory.set_frozen(slot, frozen)
                if request is not None:
                    self.memory.submit(checkpoint)
                elif task.sends:
                    self.memory.request_sending(checkpoint)
                if is_kept:
                    self.memory.publish(checkpoint)
            elif request is not None:
                self._note(f"checkpoint of step {step} was not written: {problem}")

        read_back = _ReadBack(part, watch, mapped.data, num_bytes, has_frozen=not first)
        self._copies[slots] = _Copy(mapped.pairs(pieces), read_back, done, checks)
        if self.must_wait:
            self.wait_for_copies()
        return True

    def _wait_copied(self, slots: range | None = None) -> None:
        """Wait for the copy to these slots, or for all copies."""
        for its_slots, copy in list(self._copies.items()):
            if slots in (None, its_slots):
                copy.join()

    def finish(self) -> None:
        """Let no thread write to the slots any more. The agent frees them when the job is over."""
        self.end_watch()
        self._wait_reserved()
        self._wait_copied()

    def is_writing_to_disk(self) -> bool:
        """Return whether the writer process is still writing a slot of this rank to disk."""
        for task in (tasks := self._role.tasks.values()):
            self._wait_copied(task.disk)
        pairs = {task.pair for task in tasks}
        return any(slot // SLOTS_PER_SHARD in pairs for slot in self.memory.submitted())

    def wait_for_writer(self, timeout_s: float = math.inf) -> None:
        """Wait until the writer process has written or abandoned all checkpoints.

        Call this only while no rank trains.
        """
        self._wait_copied()
        memory, deadline_s = self.memory, time.monotonic() + timeout_s
        memory.mark_stale()
        while memory.submitted() and time.monotonic() < deadline_s and memory.is_writer_alive:
            time.sleep(0.005)

    def wait_for_copies(self) -> None:
        """Wait until the state may change."""
        for copy in self._copies.values():
            copy.wait_for_copies(self.is_aborted)

    def stop(self) -> None:
        """Stop the copy in progress, because the state is about to be replaced.

        The writer process then waits only briefly for the files of other ranks.
        """
        self.memory.mark_stale()
        for copy in self._copies.values():
            copy.stop()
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
        self._wait_copied()
        found = (its for its in self.memory.checkpoints() if its.label.num_shards == 1)
        return next((its for its in found if not its.label.sharding_id), None)

    def give_up_after(self, step: int) -> None:
        """Forget that a later step is on disk, because a roll-back has set it aside."""
        if self.memory.persisted_step > step:
            self.memory.set_persisted(0)

    def steps(self) -> list[int]:
        """Return the steps of the complete checkpoints."""
        return [checkpoint.step for checkpoint in self.memory.checkpoints()]

    def labels(self) -> list[StateCopy]:
        """Return the labels of the complete checkpoints, newest first."""
        return [checkpoint.label for checkpoint in self.memory.checkpoints()]

    def open(self, label: StateCopy) -> Part:
        """Return the checkpoint with this label; see `read_slot`."""
        for its in self.memory.checkpoints():
            if its.label == label:
                return read_slot(self.memory, its.slot, its.num_bytes).part
        text = f"the memory of this node has lost shard {label.shard} of step {label.step}"
        raise CheckpointMissing(text, step=label.step)


class _MappedSlot:
    """A slot to which this process can write, and also its GPU if it uses one."""

    def __init__(self, data: mmap.mmap) -> None:
        self.data = data
        self.flat = flat = torch.frombuffer(data, dtype=torch.uint8)
        self._is_pinned = torch.cuda.is_initialized()
        self._forms: list[tuple[int, torch.dtype, torch.Size]] = []
        self._places: list[tuple[Tensor, int, pinning.Index]] = []  # and the tensor, and its part
        if self._is_pinned:
            pinning.pin(flat.data_ptr(), flat.numel())
        else:
            flat[::4096].max()  # so that the first copy does not wait for the page table

    def pairs(self, pieces: Iterable[tuple[int, Piece]]) -> list[tuple[Tensor, Tensor]]:
        """Return (place, source) for the tensors among these pieces of an image.

        A tensor has several places if it lies on a border of the pinned memory. The places are
        cached, because creating them delays the training.
        """
        tensors = [(start, its) for start, its in pieces if not isinstance(its, bytes)]
        if (forms := [(start, its.dtype, its.shape) for start, its in tensors]) != self._forms:
            self._forms, self._places = forms, []
            for number, (start, dtype, shape) in enumerate(forms):
                view = view_of(self.data, start, dtype, shape)
                for index in pinning.within_pieces(start, shape, dtype.itemsize):
                    self._places.append((view[index] if index else view, number, index))
        return [
            (place, tensors[number][1][index] if index else tensors[number][1])
            for place, number, index in self._places
        ]

    def close(self) -> None:
        """Unregister the pinned memory, because the next mapping may get the same addresses."""
        if self._is_pinned:
            pinning.unpin(self.flat.data_ptr(), self.flat.numel())


class _ReadBack:
    """Compares the image in a slot with the watch of its commit. It keeps no tensor alive.

    Args:
        has_frozen: the frozen parameters are copied, too. Otherwise they were compared before.
    """

    def __init__(
        self,
        part: Part,
        watch: WriteWatch | None,
        data: mmap.mmap,
        num_bytes: int,
        *,
        has_frozen: bool,
    ) -> None:
        self._watch, self._data, self._num_bytes = watch or WriteWatch({}), data, num_bytes
        self._watch.fetch()
        self._views: Tensors = {}
        entries, is_apart = part.manifest.entries, part.manifest.frozen_id and not has_frozen
        self._is_on_cpu = {
            name: tensor.is_cpu
            for name, tensor in part.tensors.items()
            if name in self._watch and not (is_apart and entries[name].is_frozen)
        }

    def copies(self) -> Tensors:
        """Return the tensors in the slot, as a restore would read them.

        Reading an image takes the GIL from the training. So the result is kept if it has only
        views, which show each later write to the slot.
        """
        if self._views:
            return self._views
        part, _ = read_image(memoryview(self._data)[: self._num_bytes])
        sharded = (entry for entry in part.manifest.entries.values() if entry.axes)
        if all(len(spans) <= 1 for entry in sharded for spans in entry.spans):  # one box each
            self._views = part.tensors
        return part.tensors

    def torn(self, copies: Tensors, *, of_cpu: bool) -> set[str]:
        """Return the names of the wrong copies, of the tensors on the CPU or of the other ones."""
        names = (name for name, is_on_cpu in self._is_on_cpu.items() if is_on_cpu == of_cpu)
        return self._watch.written({name: copies[name] for name in names})


class _Copy:
    """A copy of the state that a background thread is making.

    The copies of GPU tensors must follow the work that is queued on the current stream. So the
    training thread starts these copies. If that of the CPU tensors is torn, the thread repeats it
    when the training waits. The script has often put its weights back by then.

    Attributes:
        waited_s: the time that the training thread has waited, unless a device works meanwhile.

    Args:
        pairs: (copy, source) for each tensor.
        done: is called at the end. It gets the reason why the copy has failed, or "", and whether
            the script has written to a tensor while it was copied.
        checks: see `MemoryCheckpoints.begin`.
    """

    def __init__(
        self,
        pairs: Sequence[tuple[Tensor, Tensor]],
        read_back: _ReadBack,
        done: Callable[[str, bool], None],
        checks: Sequence[CopyCheck],
    ) -> None:
        self.waited_s = 0.0
        self._read_back, self._done = read_back, done
        self._may_change = False  # True after `wait_for_copies`: the sources may change
        self._is_stopped = self._was_torn = False
        self._is_awaited = threading.Event()  # set when the training thread waits for the copy
        self._is_read = threading.Event()  # set when the CPU tensors have been copied
        self._on_cpu = [pair for pair in pairs if pair[1].is_cpu]
        self._to_host = ToHost()
        self._to_host.start([pair for pair in pairs if not pair[1].is_cpu])
        self._is_from_device = len(self._on_cpu) < len(pairs)
        self._thread = start_thread("resilient-memory-checkpoint", self._run, checks)

    def _run(self, checks: Sequence[CopyCheck]) -> None:
        try:
            self._done(self._copy_and_check(checks), self._was_torn)
        except Exception as error:
            self._done(str(error) or type(error).__name__, self._was_torn)
        finally:
            self._on_cpu = []  # an optimizer may replace its tensors, whose memory is then free
            del self._read_back  # its checksums take memory on the device
            self._is_read.set()

    def _copy_and_check(self, checks: Sequence[CopyCheck]) -> str:
        """Return why the copy must not become a checkpoint, or ""."""
        read_back = self._read_back
        self._copy_on_cpu()
        if torn := read_back.torn(copies := read_back.copies(), of_cpu=True):
            self._was_torn = True
            self._is_awaited.wait()
            self._copy_on_cpu()
            torn = read_back.torn(copies := read_back.copies(), of_cpu=True)
        for check in checks:
            check.read_host(copies)
        self._is_read.set()
        if self._is_from_device:
            self._to_host.wait()
            torn |= read_back.torn(read_back.copies(), of_cpu=False)
        if torn:
            self._was_torn = True
            return (
                f"the script has changed {min(torn)} between two steps, while it was copied. From "
                "now on, the training waits for each copy"
            )
        return str(objection_of(checks) or "")

    def _copy_on_cpu(self) -> None:
        with torch.no_grad():
            for copy, source in self._on_cpu:
                if self._is_stopped:
                    raise CheckpointError("the generation has ended during the copy")
                copy.copy_(source)

    def wait_for_copies(self, is_aborted: Callable[[], bool]) -> None:
        if self._may_change:
            return
        began_s = time.monotonic()
        self._is_awaited.set()
        while not self._is_read.wait(_ABORT_CHECK_S):
            self._is_stopped |= is_aborted()
        self._may_change = True
        self._to_host.wait_for_copies()
        if not self._is_from_device:
            self.waited_s += time.monotonic() - began_s

    def join(self) -> None:
        self._is_awaited.set()
        self._thread.join()

    def join_unless_slow(self) -> bool:
        """Return whether the copy has ended. Wait for this, unless the host must read back the
        state of a device. That takes much longer than the copy itself."""
        self._is_awaited.set()
        self._thread.join(0 if self._is_from_device else None)
        return not self._thread.is_alive()

    def stop(self) -> None:
        self._is_stopped = True
        self.join()
