"""Copies the state into a slot, while the next forward and backward passes run.

The script may write to the state meanwhile. **So a copy counts only after the watch of its commit
has read it back.** A copy that differs is *torn*. After the first torn copy of any rank, all ranks
wait for each copy before the script goes on.
"""

import mmap
import threading
import time
from collections.abc import Callable, Collection, Sequence

import torch
from torch import Tensor

from resilient.core.state.copies.part_files import read_tensors
from resilient.core.state.extension import CopyCheck, objection_of
from resilient.core.state.parts import Part
from resilient.core.state.snapshot import Tensors, ToHost
from resilient.core.state.threads import start_thread
from resilient.core.state.watch import WriteWatch
from resilient.errors import CheckpointError

_ABORT_CHECK_S = 0.05


class Copier:
    """The last copy to each pair of slots, and to each slot for the disk.

    Attributes:
        must_wait: a copy was torn, so each one must be complete before the script continues.
    """

    def __init__(self, is_aborted: Callable[[], bool]) -> None:
        self.must_wait = False
        self._is_aborted = is_aborted
        self._copies: dict[range, Copy] = {}

    def add(self, slots: range, copy: Copy) -> None:
        """Note a copy that has begun, and wait for it if that is necessary."""
        self._copies[slots] = copy
        if self.must_wait:
            self.wait_for_copies()

    def last_to(self, slots: range) -> Copy | None:
        return self._copies.get(slots)

    def join(self, slots: Collection[int] | None = None) -> None:
        """Wait for the end of the copies to any of these slots, or of all copies."""
        for targets, copy in list(self._copies.items()):
            if slots is None or any(slot in slots for slot in targets):
                copy.join()

    def wait_for_copies(self) -> None:
        """Wait until the state may change."""
        for copy in self._copies.values():
            copy.wait_for_copies(self._is_aborted)

    def stop(self) -> None:
        for copy in self._copies.values():
            copy.stop()


class ReadBack:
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
        manifest, tensors = read_tensors(memoryview(self._data)[: self._num_bytes])
        sharded = (entry for entry in manifest.entries.values() if entry.axes)
        if all(len(spans) <= 1 for entry in sharded for spans in entry.spans):  # one box each
            self._views = tensors
        return tensors

    def torn(self, copies: Tensors, *, of_cpu: bool) -> set[str]:
        """Return the names of the wrong copies, of the tensors on the CPU or of the other ones."""
        names = (name for name, is_on_cpu in self._is_on_cpu.items() if is_on_cpu == of_cpu)
        return self._watch.written({name: copies[name] for name in names})


class Copy:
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
        read_back: ReadBack,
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
