"""Writes the values of `job.log` to a file. Each process has its own file.

A line waits in the process until its values have left the GPU, and its verdict is good. A thread
then writes it, because the host may be a step ahead, and a kill would take the line along.

A line with a bad verdict is dropped, also if the job does not repeat its step. It was logged after
the optimizer, so it may show wrong weights or the result of an aborted collective.
"""

import json
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.protocol.page import Page
    from resilient.core.state.verdict import Verdict


class MetricsLog:
    """Appends lines of JSON with the keys "step", "generation", "rank" and "values".

    `report/metrics.py` reads them. Each line is written with a single call. So if the process is
    killed, only the last line can be incomplete.
    """

    def __init__(self, directory: str, note: Callable[[str], None]) -> None:
        """Create the log. The file is created when there is a first value.

        Args:
            directory: directory of the file; "": write nothing.
            note: function that shows a message to the user. It is called once if the file cannot be
                written.
        """
        self._directory, self._note = directory, note
        self._fd = -1

    def log(
        self, step: int, generation: int, rank: int, values: Mapping[str, Any]
    ) -> dict[str, float | None]:
        """Write the values of one call of `job.log`, and return them as numbers.

        Raises:
            ConfigError: a value is not a number.
        """
        numbers = {name: _number(name, value) for name, value in values.items()}
        if not self._directory:
            return numbers
        line = {"step": step, "generation": generation, "rank": rank, "values": numbers}
        data = json.dumps(line, separators=(",", ":")).encode() + b"\n"
        try:
            if self._fd < 0:
                os.makedirs(self._directory, exist_ok=True)
                # The time makes the name unique: an earlier process may have had the same number.
                name = f"{os.getpid()}-{time.time_ns()}.jsonl"
                flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
                self._fd = os.open(os.path.join(self._directory, name), flags, 0o666)
            os.write(self._fd, data)
        except OSError as error:
            self._directory = ""
            self._note(f"the values of job.log() are no longer written: {error.strerror or error}")
        return numbers


class _WaitingLine(NamedTuple):
    """A call of `job.log`. Its values are on the host when all arrivals have happened."""

    step: int
    values: dict[str, Any]
    arrivals: list[Any]
    verdict: Verdict | None


class LineQueue:
    """The lines of one generation on their way to the log, in the order of their calls."""

    def __init__(self, log: MetricsLog, page: Page, generation: int, rank: int) -> None:
        self._log, self._page, self._place = log, page, (generation, rank)
        self._lines: deque[_WaitingLine] = deque()
        self._lock = threading.RLock()
        self._has_thread = False

    def add(self, step: int, values: Mapping[str, Any], verdict: Verdict | None) -> None:
        """Take the present values, without a wait for the device.

        Raises:
            ConfigError: a value is not a number.
        """
        import torch

        from resilient.core.state.encoding import wait_if_pinned
        from resilient.core.state.threads import start_thread

        wait_if_pinned(values.values())
        copies: dict[str, Any] = {}
        devices = {verdict.on_device.device} if verdict and verdict.on_device.is_cuda else set()
        for name, value in values.items():
            is_on_gpu = type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cuda
            if is_on_gpu and value.numel() == 1 and not (value.is_complex() or value.is_sparse):
                copies[name] = value.detach().to("cpu", non_blocking=True)
                devices.add(value.device)
            else:
                copies[name] = math.nan if (number := _number(name, value)) is None else number
        streams = map(torch.cuda.current_stream, devices)
        arrivals = [stream.record_event(torch.cuda.Event(blocking=True)) for stream in streams]
        with self._lock:
            self._lines.append(_WaitingLine(step, copies, arrivals, verdict))
            if arrivals and not self._has_thread:
                self._has_thread = True
                start_thread("resilient-lines", self._write_on_arrival)

    def _write_on_arrival(self) -> None:
        with suppress(RuntimeError):  # the device has failed, and the training thread will see it
            while self._wait_for_first():
                self.write()

    def _wait_for_first(self) -> bool:
        """Wait until the first line is ready. Return False if there is none."""
        with self._lock:
            if not self._lines:
                self._has_thread = False
                return False
            line = self._lines[0]
        for arrival in line.arrivals:
            arrival.synchronize()
        return True

    def write(self, *, waits: bool = False) -> None:
        """Write the lines that are ready, or wait for all. Drop those with a bad verdict."""
        with self._lock:
            self._write(waits=waits)

    def _write(self, *, waits: bool) -> None:
        while self._lines:
            step, values, arrivals, verdict = self._lines[0]
            is_known = verdict is None or verdict.poll() is not None
            late = [arrival for arrival in arrivals if not arrival.query()]
            if not waits and (late or not is_known):
                return
            for arrival in late:
                arrival.synchronize()
            self._lines.popleft()
            if verdict is None or verdict.wait():
                numbers = self._log.log(step, *self._place, values)
                if "loss" in numbers:
                    self._page.set_loss(numbers["loss"])


def _number(name: str, value: Any) -> float | None:
    """Return the value, or None (JSON's null) if it is not finite."""
    try:
        # float() of a tensor that needs a gradient makes torch print a warning.
        number = float(value.detach() if hasattr(value, "detach") else value)
    except TypeError, ValueError, RuntimeError:
        raise ConfigError(
            f"job.log({name}=...) takes a number, not {type(value).__name__}"
        ) from None
    return number if math.isfinite(number) else None
