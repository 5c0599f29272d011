"""The watcher: a thread that finds out what the training thread does while it makes no progress.

The hang detector may act early only if all ranks *stand still*, each in one wait. A stack cannot
show this. An evaluation with many collectives is in one of them at almost any moment, and with NCCL
a rank waits at whichever line first needs a result of the GPU. So the watcher looks several times a
second. The rank is still in the same wait in two cases:

* It is in a function of `waits.reported`, and has begun no other one since the last look.
* It has not returned to the interpreter since the last look, and this one call is a wait. Either
  its place in torch shows this, or a collective is unfinished, or the GPU has work left.

The watcher needs the GIL, which Inductor's launcher keeps while a launch blocks. So a native thread
stands by. If the watcher has not run for long, this thread shows whether the GPU has work left.

The watcher writes the result to the progress page. It reads the stack only if the page has shown no
progress since the last look. This also happens in a healthy step that is longer than the interval.
"""

import ctypes
import os
import sys
import threading
import time
import traceback
from concurrent import futures
from contextlib import suppress
from types import FrameType
from typing import TYPE_CHECKING, ClassVar

import torch
from torch.utils.data import DataLoader

from resilient.core import imports, on_demand
from resilient.core.data.processes import Loading
from resilient.core.devices import timeouts
from resilient.core.loop.votes import Votes
from resilient.core.protocol.activity import QUANTUM_S, Activity, Sight
from resilient.core.protocol.page import Page
from resilient.core.state.threads import beside_captures
from resilient.core.torch_private import flight_recorder, waits
from resilient.core.torch_private.names import FLIGHT_RECORDER

if TYPE_CHECKING:
    from resilient.core import cuda_driver
    from resilient.core.devices import native_thread
else:
    cuda_driver = on_demand.module("resilient.core.cuda_driver")
    native_thread = on_demand.module("resilient.core.devices.native_thread")

LOOK_EVERY_S = 0.25
ASK_AFTER_S = 20.0
"""The flight recorder and the GPU are asked only when one call has lasted this long. The
recorder would spoil the capture of a CUDA graph, which is far shorter."""
ASK_EVERY_S = 2.0

_DEBUGGERS = frozenset({("pdb", "interaction"), ("pydevd", "do_wait_suspend")})
"""The functions in which a debugger waits for its user."""
_WAITING_MODULES = frozenset(
    {
        *("torch.distributed.distributed_c10d", "torch.distributed._functional_collectives"),
        *("torch.distributed.utils", "torch.nn.parallel.distributed"),
    }
)
"""The modules in which each long call into C++ is a collective."""
_LOADERS = frozenset({DataLoader.__module__, Loading.__module__, "resilient.core.data.workers"})
_VOTES = Votes.__module__
_IDLE = (Activity.STARTING, Activity.WAITING, Activity.FINISHED)


class Watcher:
    """Watches the thread that creates it, until the process ends or creates another watcher.

    Args:
        is_unmodified: the script trains outside of a train function.
    """

    _all: ClassVar[list[Watcher]] = []  # a pending call may still use the probe of an old one

    def __init__(self, page: Page, *, is_unmodified: bool = False) -> None:
        self._all.append(self)
        self._page, self._thread = page, threading.current_thread()
        self._is_unmodified = is_unmodified
        self._interpreter = _InterpreterProbe()
        self._device, self._entered_unix_ns = torch.device("cpu"), 0
        self._num_waits = 0
        self._waited_s = 0.0
        self._asked_at_s = 0.0  # the value of `_waited_s` at the last question
        self._answer: futures.Future[bool] | None = None
        self._native_look: _NativeLook | None = None
        waits.count_in_this_thread()
        thread = threading.Thread(target=self._run, name="resilient-watcher", daemon=True)
        # The debuggers of PyCharm and VS Code stop all other threads at a breakpoint.
        vars(thread).update(pydev_do_not_trace=True, is_pydev_daemon_thread=True)
        thread.start()

    def enter(self, device: torch.device) -> None:
        """Note that a generation begins on this device."""
        self._device, self._entered_unix_ns = device, time.time_ns()
        if device.type == "cuda" and torch.version.cuda and self._native_look is None:
            self._native_look = _NativeLook(self._page, device)

    def _run(self) -> None:
        progress_ns, sampled_s = 0, time.monotonic()
        idle = () if self._is_unmodified else _IDLE
        while self._all[-1] is self:
            time.sleep(LOOK_EVERY_S)
            reading, now_s = self._page.read(), time.monotonic()
            if reading.progress_ns != progress_ns or reading.activity in idle:
                self._waited_s = self._asked_at_s = 0.0
                self._page.show(Sight(now_s))
            else:  # a pause of the whole process does not count, as in the detector
                passed_s = min(now_s - sampled_s, QUANTUM_S)
                self._page.show(self._look(now_s, passed_s))
            progress_ns, sampled_s = reading.progress_ns, now_s
            if self._native_look is not None:
                self._native_look.postpone(now_s)
        if self._native_look is not None:
            self._native_look.close()

    def _look(self, now_s: float, passed_s: float) -> Sight:
        calls, place, depth = _stack_of(self._thread)
        modules = [module for module, _ in calls]
        is_reported = waits.__name__ in modules
        is_in_one_call = not self._interpreter.has_run() and self._thread is threading.main_thread()
        is_same = waits.num_begun() == self._num_waits if is_reported else is_in_one_call
        self._num_waits = waits.num_begun()
        self._waited_s += passed_s
        is_clear = is_reported or not _WAITING_MODULES.isdisjoint(modules[:1])
        is_clear |= waits.is_reducer_waiting and modules[:1] == [torch.autograd.graph.__name__]
        if not is_same or not (is_clear or self._may_wait_for_device()):
            self._waited_s = self._asked_at_s = 0.0
        return Sight(
            now_s,
            waited_s=self._waited_s if is_clear or self._asked_at_s else 0.0,
            timeout_s=0.0 if self._is_unmodified else timeouts.longest_s(),
            is_debugged=not _DEBUGGERS.isdisjoint(calls),
            place=place,
            is_in_vote=_VOTES in modules,
            waits_for_data=not _LOADERS.isdisjoint(modules[:depth]),
        )

    def _may_wait_for_device(self) -> bool:
        """Return False if the rank is known to have no unfinished work. The driver may hang."""
        if self._waited_s < max(ASK_AFTER_S, self._asked_at_s + ASK_EVERY_S):
            return True
        self._asked_at_s = self._waited_s
        if self._answer is None or self._answer.done():
            self._answer = futures.Future()
            threading.Thread(target=self._ask, args=(self._answer,), daemon=True).start()
        return not futures.wait([self._answer], QUANTUM_S).done or self._answer.result()

    def _ask(self, answer: futures.Future[bool]) -> None:
        has_work = False  # an error shows nothing
        with FLIGHT_RECORDER.attempt():
            name = flight_recorder.unfinished_collective(self._entered_unix_ns)
            # A pipeline begins to send and to receive long before it waits for this.
            has_work = bool(name) and not name.startswith(("send", "recv", "coalesced"))
        with suppress(Exception):
            has_work = has_work or _is_busy(self._device)
        answer.set_result(has_work)


def _is_busy(device: torch.device) -> bool:
    """Return whether the default stream of the device has work left."""
    if device.type == "cpu":
        return False
    torch.accelerator.set_device_index(device.index)
    with beside_captures():
        return not torch.accelerator.current_stream(device).query()


def _stack_of(thread: threading.Thread) -> tuple[list[tuple[str, str]], str, int | None]:
    """Return the module and the function of each frame, innermost first, the innermost line of the
    script, and the number of frames that this line has called."""
    top: FrameType | None = sys._current_frames().get(thread.ident or 0)
    calls: list[tuple[str, str]] = []
    place, depth = "", None
    if top is None:
        return calls, place, depth
    for frame, line in traceback.walk_stack(top):
        calls.append((str(frame.f_globals.get("__name__")), frame.f_code.co_name))
        if not place and imports.is_of_script(frame):
            place = f"{frame.f_code.co_name} ({os.path.basename(frame.f_code.co_filename)}:{line})"
            depth = len(calls) - 1
    return calls, place, depth


class _NativeLook:
    """Marks the page while the GPU has work left, if the watcher has not run for long."""

    def __init__(self, page: Page, device: torch.device) -> None:
        memset, mark = native_thread.libc.memset, page.waits_with_gil_address
        wait = cuda_driver.calls_that_wait_for(device.index)
        self._calls: list[native_thread.Call] = [(memset, mark, 1, 1), *wait, (memset, mark, 0, 1)]
        self._thread: native_thread.NativeThread | None = None
        self._started_s = 0.0

    def postpone(self, now_s: float) -> None:
        """Note that the watcher has run. A new thread at each look would cost too much."""
        if now_s - self._started_s > ASK_AFTER_S / 4:
            self.close()
            sleep = native_thread.libc.usleep, round(1.25e6 * ASK_AFTER_S)
            self._thread = native_thread.NativeThread([sleep], self._calls)
            self._started_s = now_s

    def close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.close()


class _InterpreterProbe:
    """Finds out whether the main thread runs Python code, without running any in it.

    CPython makes a *pending call* between two instructions of the main thread. Here this call is
    `sem_post` of the C library, so neither a debugger nor the compiler of torch sees it.
    """

    def __init__(self) -> None:
        self._library = ctypes.PyDLL(None)
        self._semaphore = (ctypes.c_int64 * 8)()  # larger than any sem_t
        self._library.sem_init(self._semaphore, 0, 0)
        self._is_pending = False

    def has_run(self) -> bool:
        """Return whether the main thread may have run an instruction since the last call."""
        if self._is_pending and self._library.sem_trywait(self._semaphore) != 0:
            return False
        error = ctypes.pythonapi.Py_AddPendingCall(self._library.sem_post, self._semaphore)
        self._is_pending = not error
        return True
