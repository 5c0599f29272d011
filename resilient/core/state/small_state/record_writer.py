"""Writes the records of a rank to its page, and sends them to the next node, without a wait.

The host writes the head of a record; see record.py. The device copies the tail into the same area,
and then a ticket that it has multiplied by the verdict; see protocol/page.py. Two things follow.

* **If any rank has a good verdict for a step, each rank has a whole record of the step before on
  its page.** A rank queues these copies before its vote, and the vote runs after all earlier work.
* **A record counts only if the verdict of its own rank was good.** Otherwise its values may come
  from wrong gradients, or from an update that was withheld.

Only the host can send a record. If it needs the device, a thread sends it as soon as its ticket has
arrived.
"""

import mmap
import queue
import threading
import weakref
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from resilient.core import on_demand
from resilient.core.protocol.page import TICKET_BYTES, Page
from resilient.core.state.encoding import encode
from resilient.core.state.small_state.open_record import OpenRecord, TailDelivery
from resilient.core.state.threads import beside_captures, start_thread
from resilient.core.torch_private import waits

if TYPE_CHECKING:
    from resilient.core.protocol import peer_page
else:
    peer_page = on_demand.module("resilient.core.protocol.peer_page")

_MIN_MAPPED_BYTES = 1 << 16


class RecordWriter:
    """The way of the records out of this process. Only the training thread calls its methods.

    Attributes:
        sender: sends the records of this generation to the next node. None: there is none.

    Args:
        page: None: nothing keeps the records.
    """

    def __init__(self, page: Page | None) -> None:
        self._page = page
        self.sender: peer_page.RecordSender | None = None
        self._areas: _DeviceAreas | None = None
        self._deliveries: dict[int, tuple[TailDelivery, weakref.ref[OpenRecord]]] = {}  # by area
        self._courier: _Courier | None = None

    def write(self, step: int, record: OpenRecord) -> None:
        """Write and send a record."""
        if (page := self._page) is None or record.draft.record.value_bytes > page.area_bytes:
            return
        if self._deliveries:
            self._clear(page.next_area(step))
        if record.needs_device and (area := self._deliver(page, step, record)) is not None:
            if self.sender is not None:
                self._courier = self._courier or _Courier(self.sender)
                self._courier.send(area, step, record)
        elif record.counts():
            area = page.keep(step, data := encode(record.record()))
            if area is not None and self.sender is not None:
                if self._courier is not None:
                    self._courier.wait_for(step)  # on the peer page, the last record counts
                self.sender.send(area, step, data)

    def end_sending(self) -> None:
        """Send the last records of the generation, because this rank may move to another node."""
        if self._courier is not None:
            self._courier.close()
        if self.sender is not None:
            self.sender.wait_sent()
            self.sender.close()
        self.sender = self._courier = None

    def free(self) -> None:
        """Give the memory of the page's records back, because nobody will read them."""
        self._deliveries, self._areas = {}, None
        if self._page is not None:
            self._page.free_records()

    def _clear(self, area: int) -> None:
        """Prepare an area for a new record. This waits only if the host is several steps ahead."""
        if area in self._deliveries:
            delivery, owner = self._deliveries[area]
            delivery.wait()
            if (record := owner()) is not None:
                record.take_delivery()
            del self._deliveries[area]

    def _deliver(self, page: Page, step: int, record: OpenRecord) -> int | None:
        """Write the head, and leave the rest to the GPU. Return the area, if this is possible."""
        head, tail = record.encoded()
        verdict = None if record.verdict is None else record.verdict.on_device
        num_bytes = TICKET_BYTES + (0 if tail is None else tail.nbytes)
        device = next(tensor.device for tensor in (verdict, tail) if tensor is not None)
        if device.type != "cuda" or (area := page.keep(step, head, num_bytes)) is None:
            return None
        if self._areas is None or self._areas.num_bytes < num_bytes:
            for other in list(self._deliveries):
                self._clear(other)
            self._areas = None  # the same pages must not be registered twice
            self._areas = _DeviceAreas(page, num_bytes)
        memory, words = self._areas.maps[area], self._areas.words[area]
        ticket: Tensor | int = page.ticket_base(area)
        if tail is not None:
            tail = tail.to(device).view(torch.int64)
            words[1 : 1 + tail.numel()].copy_(tail, non_blocking=True)
            ticket = tail.sum() + ticket
        ticket = ticket if verdict is None else verdict * ticket
        assert isinstance(ticket, Tensor)
        words[0].copy_(ticket, non_blocking=True)
        arrival = torch.cuda.Event(blocking=True)  # a thread that waits for it takes no core
        arrival.record(torch.cuda.current_stream(device.index))
        record.delivery = delivery = TailDelivery(memory, num_bytes, arrival)
        self._deliveries[area] = delivery, weakref.ref(record)
        return area


class _DeviceAreas:
    """The beginnings of all areas of a page, to which a GPU can copy while the host goes on."""

    def __init__(self, page: Page, num_bytes: int) -> None:
        wanted = max(_MIN_MAPPED_BYTES, 1 << num_bytes.bit_length())
        self.num_bytes = min(wanted, page.area_bytes)
        self.maps: dict[int, mmap.mmap] = page.map_areas(self.num_bytes)
        with torch.inference_mode(False):
            self.words = {k: torch.frombuffer(m, dtype=torch.int64) for k, m in self.maps.items()}
        # If the driver refuses, each copy waits, and is still right. But CUDA would report this
        # error again at the next kernel of the same thread.
        start_thread("resilient-register", self._register).join()

    def _register(self) -> None:
        runtime, portable = torch.cuda.cudart(), 1
        for words in self.words.values():
            if not int(runtime.cudaHostRegister(words.data_ptr(), words.nbytes, portable)):
                weakref.finalize(self, _unregister, words).atexit = False


def _unregister(words: Tensor) -> None:
    with beside_captures():  # a garbage collection may come at any moment
        torch.cuda.cudart().cudaHostUnregister(words.data_ptr())


class _Courier:
    """Sends the records that need the device, in their order."""

    def __init__(self, sender: peer_page.RecordSender) -> None:
        self._sender = sender
        self._queue: queue.Queue[tuple[int, int, OpenRecord] | None] = queue.Queue()
        self._last_step = -1
        self._thread: threading.Thread = start_thread("resilient-tails", self._run)

    def send(self, area: int, step: int, record: OpenRecord) -> None:
        self._last_step = step
        self._queue.put((area, step, record))

    @waits.reported
    def wait_for(self, step: int) -> None:
        """Wait until the sender has all records of a step."""
        if step <= self._last_step:
            self._queue.join()

    def close(self) -> None:
        self._queue.put(None)
        self._thread.join(peer_page.SEND_TIMEOUT_S)

    def _run(self) -> None:
        for area, step, record in iter(self._queue.get, None):
            if record.counts():
                self._sender.send(area, step, encode(record.record()))
            self._queue.task_done()
