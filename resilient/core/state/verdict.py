"""The result of a vote, which the device knows before the host; see loop/votes.py."""

from typing import Any

import torch

from resilient.core.torch_private import waits


class Verdict:
    """Whether all collectives before a vote were right. After a bad verdict, all later ones of the
    generation are bad. Another rank may have got a good verdict from the same vote.

    Any thread may read a verdict, also after the abort. If the host knows it, the device has done
    all work that was queued before the vote.

    Attributes:
        on_device: an int64 without dimensions, which is 1 or 0.
    """

    def __init__(self, on_device: torch.Tensor) -> None:
        self.on_device = self._on_host = on_device
        self._arrival: Any = None
        if not on_device.is_cpu:
            self._on_host = torch.empty((), dtype=torch.int64, device="cpu", pin_memory=True)
            self._on_host.copy_(on_device, non_blocking=True)
            # In another thread, the end of a `torch.Event` would create a context on GPU 0.
            self._arrival = torch.cuda.current_stream(on_device.get_device()).record_event()

    def poll(self) -> bool | None:
        """Return whether the verdict is good, or None if the device has not come so far."""
        if (arrival := self._arrival) is not None and not arrival.query():
            return None
        self._arrival = None
        return bool(self._on_host)

    def wait(self) -> bool:
        """Return whether the verdict is good. This waits for no work that was queued after the
        vote. If a rank is lost, the abort ends the wait."""
        if (arrival := self._arrival) is not None and not arrival.query():
            _wait_for(arrival)
        self._arrival = None
        return bool(self._on_host)


@waits.reported
def _wait_for(arrival: Any) -> None:
    arrival.synchronize()
