"""Copies the state into a slot. A copy counts once it is both complete and confirmed.

The training thread copies the tensors on the CPU at once. A device copies on a stream of its own,
while the next forward and backward passes run, and only the optimizer waits for it.

The script may write to the state meanwhile. **So the copy of a device counts only after a thread
has read it back, and has found the checksums that the tensors had before.** A second checksum on
the device would not do: it misses a script that changes its weights and puts them back, as for an
evaluation with averaged ones. A copy that differs is *torn*. After the first torn copy of any rank,
the devices of all ranks finish each copy before they go on.
"""

import threading
from collections.abc import Callable, Collection, Sequence
from mmap import mmap

import torch
from torch import Tensor

from resilient.core.state.copies.part_files import PartImage, tensors_in
from resilient.core.state.extension import CopyCheck, objection_of
from resilient.core.state.parts import Part
from resilient.core.state.snapshot import ToHost
from resilient.core.state.threads import start_thread
from resilient.core.state.watch import WriteWatch


class Copier:
    """The last copy to each slot.

    Attributes:
        must_wait: a copy was torn, so each one must be complete before the device continues.
    """

    def __init__(self) -> None:
        self.must_wait = False
        self._copies: dict[int, Copy] = {}

    def add(self, slot: int, copy: Copy) -> None:
        """Note a copy that has begun, and wait for it if that is necessary."""
        self._copies[slot] = copy
        if self.must_wait:
            copy.wait_for_copies()

    def to(self, slots: Collection[int] | None = None) -> list[Copy]:
        """Return the last copy to each of these slots, or to all slots."""
        return [copy for slot, copy in list(self._copies.items()) if slots is None or slot in slots]

    def join(self, slots: Collection[int] | None = None) -> None:
        """Wait until nothing writes to these slots, or to any slot. This needs no confirmation."""
        for copy in self.to(slots):
            copy.join()

    def discard(self, slots: Collection[int] | None = None, *, but: int = -1) -> None:
        """Wait for the copies to these slots or to all slots, and drop the unconfirmed ones.

        Args:
            but: leave the copies of this step alone.
        """
        for slot, copy in list(self._copies.items()):
            if copy.step != but and (slots is None or slot in slots):
                copy.join()
                if not copy.is_confirmed:
                    del self._copies[slot]


class ReadBack:
    """Compares the copies of device tensors with their checksums. It keeps no source alive.

    Args:
        names: the tensors to compare.
        data: the slot, which has at least these tensors of the image.
    """

    def __init__(
        self, watch: WriteWatch, names: Collection[str], part: Part, image: PartImage, data: mmap
    ) -> None:
        self._watch, self._names, self._data = watch, names, data
        self._manifest, self._files = part.manifest, image.files
        watch.fetch()

    def torn(self) -> set[str]:
        """Return the names of the wrong copies. They are read as a restore would read them."""
        data = memoryview(self._data)
        return self._watch.written(tensors_in(data, self._manifest, self._files, self._names))


class Copy:
    """A copy of the state. A thread waits for it if a device takes part.

    Attributes:
        step: that of the state.
        is_confirmed: `confirm` has been called.
        is_torn: the script has written to a tensor while it was copied.

    Args:
        pairs: (copy, source) for each tensor.
        checks: see `MemoryCheckpoints.begin`.
        done: is called when the copy has ended and is confirmed, with the reason why it has failed,
            or with "".
    """

    def __init__(
        self,
        step: int,
        pairs: Sequence[tuple[Tensor, Tensor]],
        read_back: ReadBack | None,
        checks: Sequence[CopyCheck],
        done: Callable[[str], None],
    ) -> None:
        self.step = step
        self.is_confirmed = self.is_torn = False
        self._done, self._lock = done, threading.Lock()
        self._problem: str | None = None  # None until the copy has ended
        self._wait: tuple[torch.Event, torch.Event] | None = None
        self._thread: threading.Thread | None = None
        # This is None as soon as no device reads the sources.
        self._device = next((source.device for _, source in pairs if not source.is_cpu), None)
        self._to_host = ToHost()
        self._to_host.start(pairs)
        for check in checks:
            check.read_host()
        if self._device is None:
            self._finish(read_back, checks)
        else:
            name = "resilient-memory-checkpoint"
            self._thread = start_thread(name, self._finish, read_back, checks)

    def _finish(self, read_back: ReadBack | None, checks: Sequence[CopyCheck]) -> None:
        try:
            self._to_host.wait()
            self._device = None
            if read_back is not None and (torn := read_back.torn()):
                self.is_torn = True
                problem = (
                    f"the script has changed {min(torn)} between two steps, while it was copied. "
                    "From now on, the training waits for each copy"
                )
            else:
                problem = str(objection_of(checks) or "")
        except Exception as error:
            problem = str(error) or type(error).__name__
        with self._lock:
            self._problem = problem
            if self.is_confirmed:
                self._done(problem)

    def confirm(self) -> None:
        """Call `done` now, or let the thread call it when the copy has ended."""
        with self._lock:
            if not self.is_confirmed and self._problem is not None:
                self._done(self._problem)
            self.is_confirmed = True

    @property
    def is_running(self) -> bool:
        return self._problem is None or (self._thread is not None and self._thread.is_alive())

    def wait_for_copies(self) -> None:
        """Let the current stream wait until the sources may change. The host does not wait."""
        if (device := self._device) is None:
            return
        if self._wait is not None:
            self._to_host.wait_for_copies()
            return
        stream = torch.accelerator.current_stream(device)
        before, after = (torch.Event(device, enable_timing=True) for _ in range(2))
        before.record(stream)
        self._to_host.wait_for_copies()
        after.record(stream)
        self._wait = before, after

    @property
    def waited_s(self) -> float:
        """The time for which the device has waited for the copy, as far as the host knows it."""
        if self._wait is None or not self._wait[1].query():
            return 0.0
        return self._wait[0].elapsed_time(self._wait[1]) / 1000

    def join(self) -> None:
        if self._thread is not None:
            self._thread.join()
