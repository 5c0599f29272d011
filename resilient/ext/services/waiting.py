"""The work behind `job.wait`: a wait whose time and errors belong to a service, and to no rank.

The training thread waits in short slices. After each slice, it looks for an abort, and adds the
time to its progress page. The agent reads the page, so a wait sends no message. Only a time that
grows excuses a rank (hang_detector.py), so a process that freezes in a wait still hangs.

An error of the future gets the name of the service as an attribute. If it ends the train function,
the job treats it as an outage, unless its class is that of a bug (`ErrorInfo.is_transient`).

A wait ignores a pause, because this rank cannot know whether the others have committed their step.
A stop aborts the generation when the time of its pause is over.
"""

import math
import os
import sys
import threading
import time
from concurrent import futures
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from resilient.core.devices import timeouts
from resilient.core.patches import around, patch
from resilient.core.protocol.activity import QUANTUM_S
from resilient.errors import ConfigError, Interrupted
from resilient.ext.services.messages import WaitSettings
from resilient.ext.services.page_rows import ServiceRows
from resilient.ext.services.worker import ServicesWorker, blame_service
from resilient.notices import warn

if TYPE_CHECKING:
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.steps import Steps


SLICE_S = 0.02
MAX_NAME_BYTES = 100


class ServiceWaits:
    """The calls of `job.wait` in one call of the train function."""

    def __init__(self, context: ProcessContext, steps: Steps, caller: tuple[int, int]) -> None:
        self._context, self._steps = context, steps
        self._caller, self._abandoned = caller, context.extensions[ServicesWorker].abandoned
        self._patches = ExitStack()

    def wait[Result](
        self, future: futures.Future[Result], name: str, timeout_s: float | None
    ) -> Result:
        """See `Job.wait`."""
        self._check_call(future, name, timeout_s)
        if future.done():
            self._steps.check()
        page = self._context.page
        row = ServiceRows(page).row_of(name)
        ServiceRows(page).count(row, num_waits=1)
        try:
            if not future.done():
                limit_s = (
                    timeout_s or WaitSettings.of(self._context.settings).wait_timeout_s or math.inf
                )
                self._block(future, name, row, limit_s)
            return future.result()
        except Exception as error:
            blame_service(error, name)
            ServiceRows(page).count(row, num_errors=1)
            raise

    def _check_call(self, future: object, name: object, timeout_s: object) -> None:
        if not isinstance(future, futures.Future):
            raise ConfigError(
                f"job.wait() takes a concurrent.futures.Future, not {type(future).__name__}: use "
                "ThreadPoolExecutor.submit() or asyncio.run_coroutine_threadsafe()"
            )
        is_text = isinstance(name, str) and name.isprintable()
        if not is_text or not 0 < len(str(name).encode()) <= MAX_NAME_BYTES:
            raise ConfigError(f'job.wait(name={name!r}): give a short name, such as "reward"')
        if timeout_s is not None and not (isinstance(timeout_s, int | float) and timeout_s > 0):
            raise ConfigError(f"job.wait(timeout_s={timeout_s!r}): give seconds above 0")
        if (os.getpid(), threading.get_ident()) != self._caller:  # it would hide each real hang
            raise ConfigError(
                "only the thread of the train function may call job.wait(): write future.result() "
                "in other threads and in data workers"
            )

    def _block(self, future: futures.Future[Any], name: str, row: int, limit_s: float) -> None:
        """Wait until the future is done. Raise Interrupted or TimeoutError otherwise."""
        page, clock, waited_s = self._context.page, self._steps.clock, 0.0
        # In a section, the signal of an abort could raise while the lock of the future is held.
        client = self._context.client
        was_interruptible, client.is_interruptible = client.is_interruptible, False
        is_measured, last_ns = clock.begin_wait(), time.monotonic_ns()
        try:
            while not future.done():
                self._steps.check()
                if waited_s >= limit_s:
                    raise TimeoutError(f"the service {name} has not answered in {limit_s:g} s")
                futures.wait([future], SLICE_S)
                now_ns = time.monotonic_ns()
                ServiceRows(page).count(row, waited_ns=now_ns - last_ns)
                # A job that the scheduler has suspended must not find its limit used up.
                waited_s += min((now_ns - last_ns) / 1e9, QUANTUM_S)
                ServiceRows(page).show_wait(row, waited_s, limit_s)
                last_ns = now_ns
        except (Interrupted, TimeoutError) as error:
            self._abandon(future, name)
            if isinstance(error, Interrupted):
                self._explain_abort(name, row, waited_s)
            raise
        finally:
            ServiceRows(page).show_wait(row, 0.0, math.inf)
            if is_measured:
                clock.end_wait()
            client.is_interruptible = was_interruptible

    def _abandon(self, future: futures.Future[Any], name: str) -> None:
        """Let the exception pass `with ThreadPoolExecutor()`, which would wait for the future."""

        def shutdown(below: Any, executor: Any, wait: bool = True, **options: Any) -> None:
            is_leaving = isinstance(sys.exc_info()[1], Interrupted | TimeoutError)
            below(executor, wait and not is_leaving, **options)

        self._abandoned[future] = name
        self._patches.close()
        patch(futures.ThreadPoolExecutor, "shutdown", around(shutdown), until=self._patches)

    def _explain_abort(self, name: str, row: int, waited_s: float) -> None:
        """Take the blame for a timeout of torch, and say if the wait costs the state."""
        # The other ranks may have entered their collective before this wait began.
        if waited_s >= (timeout_s := timeouts.shortest_of_torch_s()) / 2:
            self._steps.votes.cause_of_abort = error = TimeoutError(
                f"the service {name} has not answered in {waited_s:.0f} s, and a process group of "
                f"the script has a timeout of {timeout_s:g} s"
            )
            blame_service(error, name)
            ServiceRows(self._context.page).count(row, num_errors=1)
        if self._steps.is_made and self._steps.optimizers:
            warn(
                f"interrupted wait for {name}",
                f"the wait for the service {name} was interrupted between optimizer.step() and the "
                "end of its step, which has no checkpoint. To repeat no steps, wait at the "
                "beginning of the next step, or in job.every()",
            )

    def finish(self) -> None:
        """Name the requests that may keep this process from ending."""
        names = {name for future, name in self._abandoned.items() if future.running()}
        for name in sorted(names):
            warn(
                f"old request to {name}",
                f"an old request to the service {name} still runs, and Python waits for its thread "
                "at the end of the script. Give the request a timeout",
            )

    def close(self) -> None:
        self._patches.close()
