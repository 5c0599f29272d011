"""Checkpoints in the memory of the node, for the case that all ranks die at once.

Every few steps, the first rank of each node copies the committed state into memory that the agent
holds (see resilient/node_memory.py). A thread makes the copy while the next forward and backward
passes run. `wait_for_copies` waits for the end of the copy before anything changes the state.
Checkpoints on disk are written from such a copy, too, so that they do not stop the training.

All ranks agree on the steps of these checkpoints, because each rank must keep its own random number
generators and local variables of exactly these steps. For this, they exchange a few numbers at each
checkpoint. The interval follows from these numbers, so that the checkpoints cost about 1 % of the
time.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from resilient.core.peer_placement import interval
from resilient.errors import CheckpointError
from resilient.health.host import free_memory_bytes
from resilient.node_memory import NUM_SLOTS, MemoryCheckpoint, NodeMemory
from resilient.state.encoding import Node, decode, encode
from resilient.state.peer_checkpoint import Spec, lay_out, views_of
from resilient.state.snapshot import Tensors, ToHost, local_of, versions_of

AUTOMATIC = -1
"""Instead of a number of steps: as few steps as cost about 1 % of the time."""

MIN_INTERVAL = 4
"""The smallest number of steps between two checkpoints, unless the user asks for less."""

MAX_SHARE_OF_MEMORY = 0.5
"""The largest part of the free memory that the checkpoints may use."""

_LENGTH_BYTES = 8  # at the end of a checkpoint: the size of its metadata
_SMALL_BYTES = 64 << 20
_SPARE_BYTES = 1 << 20  # for metadata that grows
_ABORT_CHECK_S = 0.05
_NOT_READY, _READY, _IMPOSSIBLE = range(3)

WaitForCopy = Callable[[], tuple[Node, Tensors]]
"""Waits for the end of a copy, and returns the metadata and the tensors in the node's memory."""


class Readiness(NamedTuple):
    """The report of a rank to the other ranks, before they agree on a checkpoint.

    Attributes:
        node: number of its node.
        status: whether it could write a checkpoint now.
        cost_us: what the last checkpoint has cost on this rank.
        step_us: the time of a step.
    """

    node: int
    status: int
    cost_us: int
    step_us: int


class MemoryCheckpoints:
    """The memory checkpoints of one process, in all generations.

    Attributes:
        every: the number of steps between two checkpoints that the user wants, or AUTOMATIC.
        training_thread_s: processor time that the training thread has spent on the last checkpoint.
        newest_step: step of the newest checkpoint that this process has begun to write.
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
        self.newest_step = -1
        self.must_wait = False
        self._memory = memory
        self._note = note
        self._is_aborted = is_aborted
        self._node = 0
        self._status = _NOT_READY
        self._is_writer = False
        self._slots: list[Tensor] = []  # once their memory is reserved
        self._num_bytes = 0  # that a slot needs
        self._num_bytes_refused = 0  # size of the last checkpoint that was too large
        self._reserving: threading.Thread | None = None
        self._slot_for_disk: int | None = None  # from which a checkpoint on disk is written
        self._copy: _Copy | None = None
        self._interval = MIN_INTERVAL
        self._is_automatic = True
        self._due = sys.maxsize  # until `enter`
        self._agreed = (0, 0.0)  # step and time of the last agreement

    # ------------------------------------------------------------ when

    def enter(self, step: int, every: int) -> None:
        """Begin a generation that continues from this step.

        Args:
            every: the number on which the ranks have agreed; 0: there are no checkpoints.
        """
        self._node = int(os.environ.get("GROUP_RANK", "0"))
        self._is_writer = False  # it can be another rank now
        self.newest_step = -1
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
        if self._is_writer:
            self._prepare()
        last_step, last_s = self._agreed
        step_s = (time.monotonic() - last_s) / max(step - last_step, 1)
        cost_s = self.training_thread_s + (0.0 if self._copy is None else self._copy.cost_s)
        return Readiness(self._node, self._status, int(1e6 * cost_s), int(1e6 * step_s))

    def agree(self, step: int, rank: int, reports: Sequence[Readiness]) -> bool:
        """Agree with the other ranks on whether to write a checkpoint now, and on the next one.

        Args:
            reports: of all ranks, in their order.
        """
        self._is_writer = [its.node for its in reports].index(self._node) == rank
        if self._is_writer:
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
        has_room = bool(self._slots) and self._slots[0].numel() >= self._num_bytes
        self._status = _READY if has_room else _NOT_READY
        if has_room:
            return
        num_bytes = self._num_bytes + _SPARE_BYTES
        device = torch.cuda.current_device() if torch.cuda.is_initialized() else None
        if num_bytes < _SMALL_BYTES:
            self._reserve(num_bytes, device)
        else:  # this takes about 1 s for each GiB
            self._reserving = threading.Thread(
                target=self._reserve, args=(num_bytes, device), daemon=True
            )
            self._reserving.start()

    def _reserve(self, num_bytes: int, device: int | None) -> None:
        """Get the memory of the slots. device: a GPU that must be able to write to them."""
        try:
            free_bytes = free_memory_bytes()
            needed_bytes = NUM_SLOTS * num_bytes - self._memory.num_reserved_bytes
            if needed_bytes > MAX_SHARE_OF_MEMORY * free_bytes:
                raise MemoryError(
                    f"they need {needed_bytes / 2**30:.1f} GiB, and {free_bytes / 2**30:.1f} GiB "
                    "are free"
                )
            maps = [self._memory.reserve(slot, num_bytes) for slot in range(NUM_SLOTS)]
            slots = [torch.frombuffer(its, dtype=torch.uint8) for its in maps]
            for slot in slots:
                if device is None:
                    slot[::4096].max()  # so that the first copy does not wait for the page table
                else:
                    with torch.cuda.device(device):
                        runtime, portable = torch.cuda.cudart(), 1
                        error = runtime.cudaHostRegister(slot.data_ptr(), slot.numel(), portable)
                        torch.cuda.check_error(error)
            self._slots, self._status = slots, _READY
        except (OSError, MemoryError, RuntimeError) as error:
            self._status = _IMPOSSIBLE
            self._note(
                f"memory checkpoints are off, because this node has no memory for them: {error}. "
                "If all ranks die, the job can only continue from a checkpoint on disk"
            )
        self._reserving = None

    # ------------------------------------------------------------ writing

    @property
    def can_write(self) -> bool:
        """Return whether `begin` would write a checkpoint now."""
        return self._is_writer and self._status == _READY and bool(self._slots)

    def begin(
        self,
        step: int,
        generation: int,
        metadata: Node,
        tensors: Tensors,
        *,
        for_disk: bool = False,
    ) -> WaitForCopy | None:
        """Start to copy a state into the memory of the node.

        Args:
            tensors: the tensors of the state. They must not change before `wait_for_copies`.
            for_disk: keep the checkpoint until `release`.

        Returns:
            None if the state is too large for its slot.
        """
        if self._copy is not None:
            self._copy.join()
        sources = {name: local_of(tensor) for name, tensor in tensors.items()}
        specs, end = lay_out(sources)
        encoded = encode([metadata, [list(spec) for spec in specs]])
        tail = encoded + len(encoded).to_bytes(_LENGTH_BYTES, "little")
        if end + len(tail) > self._slots[0].numel():
            self._num_bytes_refused = end + len(tail)
            return None
        known = self._memory.checkpoints()
        free = [slot for slot in range(NUM_SLOTS) if slot != self._slot_for_disk]
        older = [slot for slot in free if not known or slot != known[0].slot]
        slot = (older or free)[0]
        if for_disk:
            self._slot_for_disk = slot
        self.newest_step = step
        self._memory.erase(slot)
        number = known[0].number + 1 if known else 1
        checkpoint = MemoryCheckpoint(number, step, generation, end + len(tail), slot)
        flat = self._slots[slot]
        views = views_of(flat, specs)

        def complete() -> None:
            flat[end : end + len(tail)] = torch.frombuffer(bytearray(tail), dtype=torch.uint8)
            self._memory.complete(checkpoint)

        copy = self._copy = _Copy(views, sources, complete)

        def wait() -> tuple[Node, Tensors]:
            copy.wait()
            return metadata, views

        if self.must_wait:
            self.wait_for_copies()
        return wait

    def release(self) -> None:
        """Allow the checkpoint from which one on disk was written to be written over."""
        self._slot_for_disk = None

    def wait_for_copies(self) -> None:
        """Wait until the state may change."""
        if self._copy is not None:
            self._copy.wait_for_copies(self._is_aborted)
            self.must_wait |= self._copy.is_torn

    def stop(self) -> None:
        """End the copy in progress, because the state is about to be replaced."""
        if self._copy is not None:
            self._copy.stop()

    def erase(self, step: int) -> None:
        """Remove the checkpoint of this step, because its state is no longer valid."""
        self.stop()
        for checkpoint in self._memory.checkpoints():
            if checkpoint.step == step:
                self._memory.erase(checkpoint.slot)

    # ------------------------------------------------------------ reading

    def steps(self) -> list[int]:
        """Return the steps of the complete checkpoints."""
        return [checkpoint.step for checkpoint in self._memory.checkpoints()]

    def read(self, step: int) -> tuple[Node, Tensors] | None:
        """Return the metadata and the tensors of the checkpoint of a step; None: there is none."""
        found = next((its for its in self._memory.checkpoints() if its.step == step), None)
        if found is None:
            return None
        flat = torch.frombuffer(self._memory.read(found), dtype=torch.uint8)
        length = int.from_bytes(bytes(flat[-_LENGTH_BYTES:].numpy()), "little")
        encoded = bytes(flat[-_LENGTH_BYTES - length : -_LENGTH_BYTES].numpy())
        metadata, specs = decode(encoded)
        return metadata, views_of(
            flat, [Spec(name, dtype, tuple(shape), start) for name, dtype, shape, start in specs]
        )


class _Copy:
    """Copy of a state, which a thread makes.

    Tensors on a GPU are copied by the GPU, after what its current stream does now. So their copies
    are started by the training thread.

    Attributes:
        cost_s: processor time of the thread, and the time that the training thread has waited.
        is_torn: the script has changed a tensor while it was copied.

    Args:
        complete: is called when all tensors are copied.
    """

    def __init__(self, copies: Tensors, sources: Tensors, complete: Callable[[], None]) -> None:
        self.cost_s = 0.0
        self.is_torn = False
        self._complete = complete
        self._sources = list(sources.values())
        self._versions = versions_of(self._sources)
        self._lock = threading.Lock()
        self._may_change = False  # the tensors, since `wait_for_copies` was called
        self._is_stopped = False
        self._error: Exception | None = None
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
            self._complete()
        except Exception as error:
            self._error = error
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

    def wait(self) -> None:
        """Wait until the copy is complete.

        Raises:
            CheckpointError: it will never be.
        """
        self._thread.join()
        if self._error is not None:
            raise CheckpointError(str(self._error)) from self._error
