"""Checkpoints in the memory of the node, for the case that all ranks die at once.

Every few steps, the first rank of each shard on a node copies the committed state into memory that
the agent holds (see resilient/node_memory.py). A thread makes the copy while the next forward and
backward passes run. `wait_for_copies` waits for the end of the copy before anything changes the
state. A checkpoint on disk begins as such a copy, too, which the writer process then writes.

All ranks agree on the steps of these checkpoints, because each rank must keep its own random number
generators and local variables of exactly these steps. For this, they exchange a few numbers at each
checkpoint. The interval follows from these numbers, so that the checkpoints cost about 1 % of the
time.
"""

from __future__ import annotations

import math
import mmap
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from resilient.core.model import StateCopy
from resilient.core.peer_placement import interval
from resilient.errors import CheckpointError
from resilient.health.host import free_memory_bytes
from resilient.node_memory import MAX_SLOTS, MemoryCheckpoint, NodeMemory
from resilient.state.checkpoint_files import DiskRequest
from resilient.state.encoding import Node, decode, encode
from resilient.state.peer_checkpoint import Spec, lay_out, views_of
from resilient.state.sharding import dtype_of
from resilient.state.snapshot import StateSnapshot, Tensors, ToHost, local_of, versions_of

AUTOMATIC = -1
"""Instead of a number of steps: as few steps as cost about 1 % of the time."""

MIN_INTERVAL = 4
"""The smallest number of steps between two checkpoints, unless the user asks for less."""

MAX_SHARE_OF_MEMORY = 0.5
"""The largest part of the free memory that the checkpoints may use."""

MAX_SHARE_FOR_DISK = 0.9
"""The same for the single slot that checkpoints on disk need."""

_LENGTH_BYTES = 8  # at the end of a checkpoint: the size of its metadata
_SMALL_BYTES = 64 << 20
_SPARE_BYTES = 1 << 20  # for metadata that grows
_ABORT_CHECK_S = 0.05
_NOT_READY, _READY, _IMPOSSIBLE = range(3)


class SlotContent(NamedTuple):
    """The content of a slot.

    Attributes:
        snapshot: the state, as it is written to disk. Its tensors are in the slot.
        extra: further values for a rank that continues from the slot.
        request: how to write the snapshot to disk. None: it stays in memory.
        began_ns: the value of `time.monotonic_ns()` when the copy began.
    """

    snapshot: StateSnapshot
    extra: Node
    request: DiskRequest | None
    began_ns: int


def read_slot(memory: NodeMemory, slot: int, num_bytes: int) -> SlotContent:
    """Return the content of a slot without copying it. It is valid until the slot is written."""
    data = memory.read(slot, num_bytes)
    length = int.from_bytes(data[-_LENGTH_BYTES:], "little")
    encoded = data[-_LENGTH_BYTES - length : -_LENGTH_BYTES]
    step, tree, specs, extra, request, began_ns = decode(encoded)
    tensors: Tensors = {}
    for name, dtype_name, shape, start in specs:
        # Each tensor gets a storage of its own, because DCP would clone a view of a larger one.
        dtype, count = dtype_of(dtype_name), math.prod(shape)
        flat = torch.frombuffer(data, dtype=dtype, count=count, offset=start) if count else ()
        tensors[name] = torch.as_tensor(flat, dtype=dtype, device="cpu").view(shape)
    snapshot = StateSnapshot.unflatten(step, tree, tensors)
    return SlotContent(snapshot, extra, DiskRequest(*request) if request else None, began_ns)


class Readiness(NamedTuple):
    """The report of a rank to the other ranks, before they agree on a checkpoint.

    Attributes:
        status: whether it could write a checkpoint now.
        cost_us: what the last checkpoint has cost on this rank.
        step_us: the time of a step.
    """

    status: int
    cost_us: int
    step_us: int


class MemoryCheckpoints:
    """The memory checkpoints of one process, in all generations.

    Attributes:
        every: the number of steps between two checkpoints that the user wants, or AUTOMATIC.
        training_thread_s: processor time that the training thread has spent on the last checkpoint.
        must_wait: the script changes parameters between a commit and the next optimizer step, so a
            copy must be complete before the script continues.

    Args:
        memory: memory of the node.
        note: is called with each line that the user should read.
        is_aborted: tells whether the generation is being aborted, so that the copy is worthless.
    """

    def __init__(
        self,
        memory: NodeMemory,
        every: int,
        note: Callable[[str], None],
        is_aborted: Callable[[], bool] = lambda: False,
    ) -> None:
        self.every = every
        self.training_thread_s = 0.0
        self.must_wait = False
        self._memory = memory
        self._note = note
        self.is_aborted = is_aborted
        self._status = _NOT_READY
        self._pair: int | None = None  # the pair of slots to which this rank copies
        self._num_pairs = 1  # that the ranks of this node use
        self._is_sharded = False
        self._slots: dict[int, _MappedSlot] = {}  # once their memory is reserved
        self._num_bytes = 0  # that a slot needs
        self._num_bytes_refused = 0  # size of the last checkpoint that was too large
        self._reserving: threading.Thread | None = None
        self._has_warned = False  # that checkpoints on disk stop the training
        self._copy: _Copy | None = None
        self._interval = MIN_INTERVAL
        self._is_automatic = True
        self._due = sys.maxsize  # until `enter`
        self._agreed = (0, 0.0)  # step and time of the last agreement

    # ------------------------------------------------------------ when

    def enter(self, step: int, every: int, rank: int, places: Sequence[tuple[int, int]]) -> None:
        """Begin a generation that continues from this step.

        Args:
            every: the number on which the ranks have agreed; 0: there are no checkpoints.
            places: the node and the shard of each rank.
        """
        node, shard = places[rank]
        shards = sorted({other for its_node, other in places if its_node == node})
        pair = shards.index(shard) if places.index((node, shard)) == rank else None
        if pair != self._pair:
            self._wait_reserved()
            self._unmap()
        self._pair, self._num_pairs = pair, len(shards)
        self._is_sharded = any(other for _, other in places)
        if self._status != _IMPOSSIBLE:
            self._status = _NOT_READY
        self._is_automatic = every == AUTOMATIC
        self._interval = MIN_INTERVAL if self._is_automatic else every
        self._agreed = (step, time.monotonic())
        self._due = step + self._interval if every else sys.maxsize

    def is_due(self, step: int) -> bool:
        """Return whether all ranks have to call `agree` at this step."""
        return step >= self._due

    def report(self, step: int, num_bytes: int) -> Readiness:
        """Return what the other ranks must know, and enlarge the slots if they are too small.

        Args:
            num_bytes: size of the state.
        """
        self._num_bytes = max(num_bytes + _SPARE_BYTES, self._num_bytes_refused)
        if self._slots:
            self._prepare()
        last_step, last_s = self._agreed
        step_s = (time.monotonic() - last_s) / max(step - last_step, 1)
        cost_s = self.training_thread_s + (0.0 if self._copy is None else self._copy.cost_s)
        status = self._status
        if status == _READY and self._is_sharded and self._memory.submitted():
            # This node would replace its newest copy, and other nodes their oldest one. Then no
            # step would have all of its shards until the copies are complete.
            status = _NOT_READY
        return Readiness(status, int(1e6 * cost_s), int(1e6 * step_s))

    def agree(self, step: int, reports: Sequence[Readiness]) -> bool:
        """Agree with the other ranks on whether to write a checkpoint now, and on the next one.

        Args:
            reports: of all ranks, in their order.
        """
        if self._pair is not None:
            self._prepare()
        else:
            self._status = _READY
        if self._is_automatic:
            cost_s = max(its.cost_us for its in reports) / 1e6
            step_s = max(min(its.step_us for its in reports), 1) / 1e6
            bounds = MIN_INTERVAL, 1000
            self._interval = interval(cost_s, step_s, last=self._interval, bounds=bounds)
        self._agreed = (step, time.monotonic())
        self._due = step + self._interval
        statuses = {its.status for its in reports}
        if _IMPOSSIBLE in statuses:
            self._due = sys.maxsize  # in this generation, on all ranks
        return statuses == {_READY}

    def _prepare(self) -> None:
        """Begin to enlarge the slots if they are too small, and update the status."""
        if self._status == _IMPOSSIBLE or self._reserving is not None:
            return
        has_room = len(self._slots) == 2 and self._fits(self._num_bytes)
        self._status = _READY if has_room else _NOT_READY
        if has_room:
            return
        arguments = (self._num_bytes, _current_device())
        if self._num_bytes < _SMALL_BYTES:
            self._reserve_pair(*arguments)
        else:  # this takes about 1 s for each GiB
            self._reserving = threading.Thread(
                target=self._reserve_pair, args=arguments, daemon=True
            )
            self._reserving.start()

    # ------------------------------------------------------------ memory

    def _fits(self, num_bytes: int) -> bool:
        return any(slot.flat.numel() >= num_bytes for slot in self._slots.values())

    def _reserve_pair(self, num_bytes: int, device: int | None) -> None:
        problem = self._reserve(2, num_bytes, MAX_SHARE_OF_MEMORY, device)
        self._status = _IMPOSSIBLE if problem else _READY
        if problem:
            self._note(
                f"memory checkpoints are off, because this node has no memory for them: {problem}. "
                "If all ranks die, the job can only continue from a checkpoint on disk"
            )
        self._reserving = None

    def _reserve_for_disk(self, num_bytes: int) -> None:
        """Get one slot now, because a checkpoint on disk cannot wait for `_prepare`."""
        if self._status == _READY:
            self._status = _NOT_READY
        problem = self._reserve(1, num_bytes, MAX_SHARE_FOR_DISK, _current_device())
        if problem and not self._has_warned:
            self._has_warned = True
            self._note(
                "the training waits while checkpoints are written, because this node has no "
                f"memory for copies of the state: {problem}"
            )

    def _reserve(self, num_slots: int, num_bytes: int, share: float, device: int | None) -> str:
        """Get the memory of one or both slots of the pair. Return why this has failed, or "".

        Args:
            share: the largest part of the free memory that the slots of all pairs may take. The
                other ranks of the node reserve theirs at the same time.
            device: a GPU that must be able to write to the slots.
        """
        assert self._pair is not None
        if 2 * self._num_pairs > MAX_SLOTS:
            return f"it has more than {MAX_SLOTS // 2} shards"
        num_bytes += _SPARE_BYTES
        pairs = [range(2 * pair, 2 * pair + num_slots) for pair in range(self._num_pairs)]
        try:
            free_bytes = free_memory_bytes()
            reserved = [self._memory.num_reserved_bytes(slot) for pair in pairs for slot in pair]
            needed_bytes = sum(max(num_bytes - its_bytes, 0) for its_bytes in reserved)
            if needed_bytes > share * free_bytes:
                needed_gib, free_gib = needed_bytes / 2**30, free_bytes / 2**30
                return f"they need {needed_gib:.1f} GiB, and {free_gib:.1f} GiB are free"
            self._unmap()
            for slot in pairs[self._pair]:
                self._slots[slot] = _MappedSlot(self._memory.reserve(slot, num_bytes), device)
        except (OSError, MemoryError, RuntimeError) as error:
            return str(error) or type(error).__name__
        return ""

    def _wait_reserved(self) -> None:
        if thread := self._reserving:
            thread.join()

    def _unmap(self) -> None:
        """Remove the slots from this process. Their content stays."""
        self._wait_copied()
        while self._slots:
            self._slots.popitem()[1].close()

    # ------------------------------------------------------------ writing

    @property
    def can_write(self) -> bool:
        """Whether this rank makes memory checkpoints, and has the memory for them."""
        return self._status == _READY and len(self._slots) == 2

    def begin(
        self,
        label: StateCopy,
        snapshot: StateSnapshot,
        extra: Node = None,
        request: DiskRequest | None = None,
    ) -> bool:
        """Start to copy a state into the memory of the node.

        Args:
            label: the generation and the shard of the state.
            snapshot: the state. Its tensors must not change before `wait_for_copies`.
            extra, request: see `SlotContent`. Do not pass a request while `is_writing_to_disk`.

        Returns:
            False if there is no memory for the state.
        """
        self._wait_reserved()
        self._wait_copied()
        step = snapshot.step
        sources = {name: local_of(tensor) for name, tensor in snapshot.flatten().items()}
        specs, end = lay_out(sources)
        encoded = encode([step, snapshot.tree, specs, extra, request, time.monotonic_ns()])
        tail = encoded + len(encoded).to_bytes(_LENGTH_BYTES, "little")
        num_bytes = end + len(tail)
        if request is not None and not self._fits(num_bytes):
            self._reserve_for_disk(num_bytes)
        if not self._fits(num_bytes):
            self._num_bytes_refused = num_bytes
            return False
        numbers = {its.slot: its.number for its in self._memory.checkpoints()}
        free = self._slots.keys() - self._memory.submitted().keys()
        slot = min(free, key=lambda slot: numbers.get(slot, 0))
        self._memory.erase(slot)
        number = max(numbers.values(), default=0) + 1
        shard = label.shard, label.num_shards, label.sharding_id
        checkpoint = MemoryCheckpoint(number, step, label.generation, num_bytes, *shard, slot)
        mapped = self._slots[slot]

        def done(problem: str) -> None:
            if not problem:
                mapped.data[end:num_bytes] = tail
                if request is not None:
                    self._memory.submit(checkpoint)
                self._memory.complete(checkpoint)
            elif request is not None:
                self._note(f"checkpoint of step {step} was not written: {problem}")

        self._copy = _Copy(mapped.views(specs), sources, done)
        if self.must_wait:
            self.wait_for_copies()
        return True

    def _wait_copied(self) -> None:
        if self._copy is not None:
            self._copy.join()

    def is_writing_to_disk(self) -> bool:
        """Return whether the writer process still has a slot of this rank's pair."""
        self._wait_copied()
        return any(slot // 2 == self._pair for slot in self._memory.submitted())

    def wait_for_writer(self, timeout_s: float = math.inf) -> None:
        """Wait until the writer process has written all checkpoints, or has given them up. Call
        this only while no rank trains."""
        self._wait_copied()
        memory, deadline_s = self._memory, time.monotonic() + timeout_s
        memory.mark_stale()
        while memory.submitted() and time.monotonic() < deadline_s and memory.is_writer_alive:
            time.sleep(0.005)

    def wait_for_copies(self) -> None:
        """Wait until the state may change."""
        if self._copy is not None:
            self._copy.wait_for_copies(self.is_aborted)
            self.must_wait |= self._copy.is_torn

    def stop(self) -> None:
        """End the copy in progress, because the state is about to be replaced. The writer
        process then waits only briefly for the files of other ranks."""
        self._memory.mark_stale()
        if self._copy is not None:
            self._copy.stop()

    def erase_after(self, step: int) -> None:
        """Remove the steps that the job has given up, so that their slots are used first."""
        for checkpoint in self._memory.checkpoints():
            if checkpoint.step > step:
                self._memory.erase(checkpoint.slot)

    def erase_unsharded(self, step: int) -> None:
        """Remove the checkpoint of this step, unless the state has several shards."""
        self.stop()
        for checkpoint in self._memory.checkpoints():
            if checkpoint.step == step and checkpoint.num_shards == 1:
                self._memory.erase(checkpoint.slot)

    # ------------------------------------------------------------ reading

    def steps(self) -> list[int]:
        """Return the steps of the complete checkpoints."""
        return [checkpoint.step for checkpoint in self._memory.checkpoints()]

    def find(self, step: int, sharding_id: int = 0) -> list[MemoryCheckpoint]:
        """Return the complete checkpoints of a step, newest first."""
        found = self._memory.checkpoints()
        return [its for its in found if (its.step, its.sharding_id) == (step, sharding_id)]

    def read(self, checkpoint: MemoryCheckpoint) -> SlotContent:
        """Return the content of a checkpoint; see `read_slot`."""
        return read_slot(self._memory, checkpoint.slot, checkpoint.num_bytes)


def _current_device() -> int | None:
    return torch.cuda.current_device() if torch.cuda.is_initialized() else None


class _MappedSlot:
    """A slot to which this process can write.

    Args:
        device: a GPU that must be able to write to it, too.
    """

    def __init__(self, data: mmap.mmap, device: int | None) -> None:
        self.data = data
        self.flat = flat = torch.frombuffer(data, dtype=torch.uint8)
        self._device = device
        self._specs: list[Spec] = []
        self._views: Tensors = {}
        if device is None:
            flat[::4096].max()  # so that the first copy does not wait for the page table
        else:
            with torch.cuda.device(device):
                runtime, portable = torch.cuda.cudart(), 1
                error = runtime.cudaHostRegister(flat.data_ptr(), flat.numel(), portable)
                torch.cuda.check_error(error)

    def views(self, specs: list[Spec]) -> Tensors:
        """Return the tensors at these places. They are cached, because the training waits."""
        if specs != self._specs:
            self._specs, self._views = specs, views_of(self.flat, specs)
        return self._views

    def close(self) -> None:
        """Make the GPU forget the addresses, because the next mapping may get the same ones."""
        if self._device is not None:
            with torch.cuda.device(self._device):
                torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(self.flat.data_ptr()))


class _Copy:
    """Copy of a state, which a thread makes.

    Tensors on a GPU are copied by the GPU, after what its current stream does now. So their copies
    are started by the training thread.

    Attributes:
        cost_s: processor time of the thread, and the time that the training thread has waited.
        is_torn: the script has changed a tensor while it was copied.

    Args:
        done: is called at the end, with the reason why the copy has failed, or with "".
    """

    def __init__(self, copies: Tensors, sources: Tensors, done: Callable[[str], None]) -> None:
        self.cost_s = 0.0
        self.is_torn = False
        self._done = done
        self._sources = list(sources.values())
        self._versions = versions_of(self._sources)
        self._lock = threading.Lock()
        self._may_change = False  # the tensors, since `wait_for_copies` was called
        self._is_stopped = False
        self._is_read = threading.Event()  # what is on the CPU
        pairs = list(zip(copies.values(), self._sources, strict=True))
        self._on_cpu = [pair for pair in pairs if pair[1].device.type == "cpu"]
        self._to_host = ToHost()
        self._to_host.start([pair for pair in pairs if pair[1].device.type != "cpu"])
        self._thread = threading.Thread(
            target=self._run, name="resilient-memory-checkpoint", daemon=True
        )
        self._thread.start()

    def _run(self) -> None:
        began_s = time.thread_time()
        try:
            with torch.no_grad():
                for copy, source in self._on_cpu:
                    if self._is_stopped:
                        raise CheckpointError("the generation has ended during the copy")
                    copy.copy_(source)
            self._look_for_changes()
            self._is_read.set()
            self.cost_s += time.thread_time() - began_s
            self._to_host.wait()
            self._look_for_changes()
            if self.is_torn:
                raise CheckpointError("the script has changed parameters between two steps")
            self._done("")
        except Exception as error:
            self._done(str(error) or type(error).__name__)
        finally:
            with self._lock:  # an optimizer may replace its tensors, whose memory is then free
                self._sources, self._versions, self._on_cpu = [], [], []
            self._is_read.set()

    def _look_for_changes(self) -> None:
        with self._lock:
            if not self._may_change:
                self.is_torn |= versions_of(self._sources) != self._versions

    def wait_for_copies(self, is_aborted: Callable[[], bool]) -> None:
        if self._may_change:
            return
        began_s = time.monotonic()
        while not self._is_read.wait(_ABORT_CHECK_S):
            self._is_stopped |= is_aborted()
        self._look_for_changes()
        with self._lock:
            self._may_change = True
        self._to_host.wait_for_copies()
        self.cost_s += time.monotonic() - began_s

    def join(self) -> None:
        self._thread.join()

    def stop(self) -> None:
        self._is_stopped = True
        self.join()
