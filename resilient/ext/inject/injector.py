"""Fault injection: a worker causes the faults of the option `--inject` in its own process.

An *injection* is one such fault, see injections.py. Just before the worker causes it, it
records this in its progress page. So the agent knows that the fault has happened, and does not
request it again. The report knows when the fault began.
"""

import ctypes
import errno
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NoReturn

from resilient.core.protocol.page import Page
from resilient.errors import Interrupted
from resilient.ext.inject import injections
from resilient.ext.inject.fired import mark_fired

if TYPE_CHECKING:
    from torch import Tensor

    from resilient.core.state.protect import Protected

_SLOW_S = 0.2
DEVICE_SIDE_ASSERT = 710
"""The number of this CUDA error."""


class InjectedError(Exception):
    """The exception that the fault `raise` raises in the train function."""


class Injector:
    """The faults that this process may still cause.

    Args:
        wait_abort: see `AgentClient`. Only `bad-link` needs it.

    Attributes:
        points: the points of the program (see `injections.POINTS`) at which there may be a
            fault.
    """

    def __init__(
        self, page: Page | None, wait_abort: Callable[[int, float], bool] | None = None
    ) -> None:
        self._page, self._wait_abort = page, wait_abort
        self._armed: list[tuple[int, injections.Injection]] = []
        self._num_caused: dict[int, int] = {}
        self._slow: list[injections.Injection] = []  # these make each further step slow
        self._rank = self._generation = 0
        self._spoiled = -1, -1  # the generation and the step of the newest gradient
        self.points: frozenset[str] = frozenset()

    def arm(self, specs: tuple[str, ...], *, rank: int, generation: int) -> None:
        """Set the faults for a new generation.

        Args:
            specs: see `InjectStart`. The index of a fault is its bit in the page. An empty text
                stands for a fault that has already happened.
        """
        self._rank, self._generation = rank, generation
        self._armed = [(index, injections.parse(spec)) for index, spec in enumerate(specs) if spec]
        for index, injection in self._armed:
            if injection.kind in injections.OF_MACHINES:
                # The agent names it for as long as it lasts.
                self._num_caused.pop(index, None)
        self.points = frozenset(injection.at for _, injection in self._armed)
        self.points |= {injection.at for injection in self._slow}

    def reached(self, point: str, step: int, protected: Protected | None = None) -> None:
        """Cause the faults that are due at this point.

        Args:
            step: number of committed steps.
            protected: the state in which `flip-bit` changes a bit.

        Raises:
            InjectedError: the fault is `raise`.
        """
        if point not in self.points:
            return
        self._cause_due(self._armed, point, step, protected)
        for injection in self._slow:
            if injection.at == point:
                time.sleep(_SLOW_S if injection.seconds is None else injection.seconds)

    def is_due(self, point: str, step: int) -> bool:
        """Return whether `reached` may cause a fault now."""
        place = {"rank": self._rank, "step": step, "generation": self._generation}
        return any(injection.matches(point, **place) for _, injection in self._armed)

    def reached_loop(self, step: int) -> None:
        """Cause the faults of the machine before the first step of a loop without a loader. Such a
        loop reaches the point "batch" only after each step, but a broken machine makes none."""
        armed = [pair for pair in self._armed if pair[1].kind in injections.OF_MACHINES]
        self._cause_due(armed, "batch", step, None)

    def spoil(self, gradient: Tensor, step: int) -> Tensor:
        """Return a gradient with the faults that are due, if it is the first one of its step."""
        if self._spoiled == (self._generation, step) or gradient.is_sparse or not gradient.numel():
            return gradient
        self._spoiled = self._generation, step
        for injection in self._take_due(self._armed, "backward", step):
            gradient = _with_wrong_value(gradient, injection.kind, self._generation)
        return gradient

    def _take_due(
        self, armed: list[tuple[int, injections.Injection]], point: str, step: int
    ) -> Iterator[injections.Injection]:
        """Yield the faults that are due now, and record each of them first."""
        for index, injection in armed:
            is_due = injection.matches(
                point, rank=self._rank, step=step, generation=self._generation
            )
            is_over = self._num_caused.get(index, 0) >= injection.times
            if is_due and (not is_over or injection.kind in injections.OF_DEVICES):
                self._num_caused[index] = self._num_caused.get(index, 0) + 1
                if self._page is not None and not is_over:
                    mark_fired(self._page, index)
                yield injection

    def _cause_due(
        self,
        armed: list[tuple[int, injections.Injection]],
        point: str,
        step: int,
        protected: Protected | None,
    ) -> None:
        for injection in self._take_due(armed, point, step):
            if injection.kind == "slow":
                self._slow.append(injection)
            elif injection.kind == "flip-bit":
                assert protected is not None
                _flip_bit(protected)
            elif injection.kind == "bad-link":
                self._wait_for_link(injection.seconds)
            else:
                _cause(injection, step)

    def _wait_for_link(self, seconds: float | None) -> None:
        """Wait as a rank does whose packets are lost: until the link returns, or the generation
        ends. The stack shows this as a wait for other ranks, so no rank is a suspect."""
        assert self._wait_abort is not None
        longest_s = threading.TIMEOUT_MAX
        if self._wait_abort(self._generation, min(seconds or longest_s, longest_s)):
            raise Interrupted("the job has interrupted this rank")


def _cause(injection: injections.Injection, step: int) -> None:
    """Cause the fault now."""
    if injection.kind == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif injection.kind == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
    elif injection.kind == "exit":
        os._exit(injection.code)
    elif injection.kind == "segv":
        ctypes.string_at(0)
    elif injection.kind == "raise":
        raise InjectedError(f"injected fault at step {step}")
    elif injection.kind == "bad-mount":
        raise OSError(errno.ESTALE, "Stale file handle (injected fault)")
    elif injection.kind in ("lose-device", "bad-device"):
        _lose_device()
    elif injection.kind == "out-of-memory":
        _exhaust_memory()
    elif injection.kind == "hang-in-python":
        _spin(injection.seconds)
    else:
        _hold_gil(injection.seconds)


def _flip_bit(protected: Protected) -> None:
    """Change one bit of a parameter without changing its version counter, as faulty memory does.

    It is a high bit of the largest element, so rounding cannot undo the change.
    """
    import torch

    from resilient.core.state.snapshot import local_of

    ranks, live = protected.context, protected.live
    ranks.wait_for_copies()
    for tensor in map(local_of, live.tensors().values()):
        if tensor.is_floating_point() and tensor.element_size() > 1 and tensor.any():
            index = torch.unravel_index(tensor.abs().argmax(), tensor.shape)
            tensor.data[tuple(map(int, index))].view(1).view(torch.uint8)[-2] ^= 0x40
            return


def _with_wrong_value(gradient: Tensor, kind: str, generation: int) -> Tensor:
    """Return a copy whose largest element is NaN, or has a wrong bit high in its mantissa.

    The next generation gets another bit. Only a biased device always makes the same mistake: all
    its values are 1 % too large.
    """
    import torch

    if kind == "biased-device":
        return gradient.detach() * 1.01
    wrong = gradient.detach().clone(memory_format=torch.contiguous_format)
    element = wrong.view(-1)[int(wrong.abs().argmax())].view(1)
    if kind.startswith("nan"):
        element.fill_(torch.nan)
    else:
        bit = -round(math.log2(torch.finfo(wrong.dtype).eps)) - 1 - generation % 4
        element.view(torch.uint8)[bit // 8] ^= 1 << bit % 8
    return wrong


def _lose_device() -> NoReturn:
    """Cause a device-side assert, as an index out of range in a kernel does.

    If there is no device, only raise the error.
    """
    import torch

    if torch.accelerator.is_available():
        from resilient.core.torch_private.tensors import assert_on_device

        assert_on_device(torch.zeros(1, device=torch.accelerator.current_accelerator()))
        torch.accelerator.synchronize()
    error = torch.AcceleratorError("CUDA error: device-side assert triggered (injected fault)")
    error.error_code = DEVICE_SIDE_ASSERT  # type: ignore[attr-defined]  # as torch sets it
    raise error


def _exhaust_memory() -> NoReturn:
    """Raise the error of torch for a lack of device memory."""
    import torch

    if torch.accelerator.is_available():  # no device has so much memory
        torch.empty(1 << 50, dtype=torch.uint8, device=torch.accelerator.current_accelerator())
    raise torch.OutOfMemoryError("out of memory (injected fault)")


def _spin(seconds: float | None) -> None:
    """Hang in Python code. None: for ever."""
    deadline_s = None if seconds is None else time.monotonic() + seconds
    while deadline_s is None or time.monotonic() < deadline_s:
        pass


def _hold_gil(seconds: float | None) -> None:
    """Hang in a C function that does not release the GIL. None: for ever."""
    libc = ctypes.PyDLL(None)
    while seconds is None:
        libc.sleep(1_000_000)  # a signal can end it early
    libc.usleep(int(1e6 * seconds))
