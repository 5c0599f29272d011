"""Copies to host memory: what is copied, what is waited for; with a device that only records."""

from typing import Any

import pytest
import torch

from resilient.core.state import snapshot
from resilient.core.state.fingerprint import WIDTH, checksum, sums_of
from resilient.core.state.snapshot import ToHost, same_bits


class Device:
    """Streams and events of a device that does nothing until somebody waits for it."""

    def __init__(self) -> None:
        self.log: list[str] = []
        self.pending: list[Any] = []

    def stream(self, name: str) -> Any:
        device = self

        class Stream:
            def wait_stream(self, other: Any) -> None:
                device.log.append(f"{name} waits for {other.name}")

            def wait_event(self, event: Any) -> None:
                device.log.append(f"{name} waits for an event")

            def record_event(self) -> Any:
                return self

            def synchronize(self) -> None:
                device.log.append("this thread waits")
                while device.pending:
                    device.pending.pop(0)()

            def __enter__(self) -> None:
                device.log.append(f"on {name}")

            def __exit__(self, *_: object) -> None:
                pass

        Stream.name = name  # type: ignore[attr-defined]
        return Stream()


class OnDevice:
    """A tensor of that device, as far as it is looked at."""

    device = torch.device("cuda", 0)

    def __init__(self, content: torch.Tensor) -> None:
        self.content = content


class Target:
    def __init__(self, device: Device, content: torch.Tensor) -> None:
        self._device, self.content = device, content

    def copy_(self, source: OnDevice, *, non_blocking: bool) -> None:
        assert non_blocking
        self._device.pending.append(lambda: self.content.copy_(source.content))


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> Device:
    device = Device()
    monkeypatch.setattr(snapshot, "_stream_of", lambda _: device.stream("own"))
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda _: device.stream("current"))
    return device


def test_the_order_of_streams_and_threads(device: Device) -> None:
    source, content = OnDevice(torch.ones(2)), torch.zeros(2)
    copying = ToHost()
    copying.start([(Target(device, content), source)])  # type: ignore[list-item]
    assert device.log == ["own waits for current", "on own"]
    copying.wait_for_copies()
    assert device.log[2:] == ["current waits for an event"]
    assert not content.any(), "this thread has waited"
    copying.wait()
    assert device.log[3:] == ["this thread waits"] and content.all()
    copying.wait()
    copying.wait_for_copies()  # there is nothing any more
    assert len(device.log) == 4


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize(("start", "length"), [(0, 0), (0, 1), (1, 8), (0, 24), (3, 1005)])
def test_one_changed_element_is_found_at_any_alignment(
    dtype: torch.dtype, start: int, length: int
) -> None:
    view = torch.ones(start + length, dtype=dtype)[start:]
    copy = view.clone()
    assert same_bits(view, copy) and checksum(view) == checksum(copy)
    if length:
        copy[-1] = 0
        assert not same_bits(view, copy) and checksum(view) != checksum(copy)


@pytest.mark.parametrize("num_rows", [3, 72, 101])
def test_the_sums_are_those_of_torch_and_leave_the_storage_alone(num_rows):
    words = torch.randint(-(2**63), 2**63 - 1, (WIDTH * num_rows + 2,))[2:]
    matrix = words.view(-1, WIDTH)
    assert torch.equal(torch.cat(sums_of(words)), torch.cat([matrix.sum(0), matrix.sum(1)]))
    assert words.untyped_storage().resizable()
