"""Shows the agent the steps of an unmodified script, which has no train function to commit them.

The steps of its optimizers are the heartbeat. At the first one, rank 0 also says from where the
script has resumed, so that the report can count the repeated steps.

Importing this module imports no torch, because the interpreter of `PYTHON_EXEC` may have none.
"""

import os
import sys
import time
import traceback
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from resilient.core import imports
from resilient.core.patches import around, patch
from resilient.core.process.script import first_step, preamble
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.page import Page
from resilient.core.stderr import say
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.process.script.own_waits import OwnWaits


class OwnSteps:
    """Follows the optimizers of this process."""

    _handover: startup.Handover
    _page: Page

    def __init__(self) -> None:
        self._saved_unix_s: float | None = None  # of the newest loaded file. 0: there is none
        self._pid, self._has_stepped, self._has_left_train_function = 0, False, False
        self._stepped: WeakValueDictionary[int, Any] = WeakValueDictionary()  # in this step
        self._waits: OwnWaits | None = None
        self._set_up = ExitStack()
        self._waived: set[str] = set()

    def begin(self, handover: startup.Handover) -> None:
        """Begin to watch, before the script runs."""
        import torch

        from resilient.core.torch_private.step_hooks import call_after_steps

        self._handover, self._page, self._pid = handover, Page(handover.page_fd), os.getpid()
        self._waived = first_step.waived_settings()
        call_after_steps(self._after_step)
        if os.environ.get("RANK") == "0" and os.environ.get("TORCHELASTIC_RESTART_COUNT") != "0":
            patch(torch, "load", around(self._load), until=self._set_up)
            preamble.call_at_end(self._set_up.close)

    def _note_checkpoint(self, file: Any) -> None:
        """Note that the script loads this path or open file."""
        with suppress(OSError, TypeError, ValueError):  # such as a buffer in memory
            changed_s = os.stat(file.fileno() if hasattr(file, "fileno") else file).st_mtime
            self._saved_unix_s = max(changed_s, self._saved_unix_s or 0.0)

    def leave_train_function(self, optimizer: Any) -> None:
        """Go on as an unmodified script, whose first step this optimizer has just made."""
        self._has_left_train_function, self._has_stepped = True, False
        self._stepped.clear()
        self._after_step(optimizer)

    @property
    def _is_unmodified(self) -> bool:
        return self._has_left_train_function or startup.HANDOVER in os.environ

    def _load(self, load: Any, *args: Any, **kwargs: Any) -> Any:
        loaded = load(*args, **kwargs)
        self._note_checkpoint(args[0] if args else kwargs["f"])
        return loaded

    def _after_step(self, optimizer: Any) -> None:
        if not self._has_stepped and only_creates_state():
            return
        # Several optimizers may take part in a step, and one may wrap another one.
        if self._stepped and id(optimizer) not in self._stepped:
            self._stepped[id(optimizer)] = optimizer
            self._page.progress()
            return
        if len(self._stepped) != 1:
            self._stepped = WeakValueDictionary({id(optimizer): optimizer})
        if self._waits is not None and self._is_unmodified:
            self._waits.end_step(self._page.ticks + 1)
        elif self._waits is not None:  # these steps were part of a preamble
            self._waits.close()
            self._waits = None
        self._page.tick()
        if not self._has_stepped:
            self._has_stepped = True
            self._set_up.close()
            self._check_first_step()
            if self._is_unmodified and os.getpid() == self._pid:
                self._after_first_step(optimizer)

    def _check_first_step(self) -> None:
        try:
            first_step.look(self._waived)
        except ConfigError as error:
            if not self._is_unmodified:
                raise
            say(str(error))  # no train function turns the error into a refusal
            raise SystemExit(2) from None

    def _after_first_step(self, optimizer: Any) -> None:
        import torch.distributed as dist

        if os.environ.get("RANK") == "0":
            if (chosen := os.environ.get(startup.RESUMED_FROM)) == "":
                self._saved_unix_s = 0.0
            elif chosen:
                self._note_checkpoint(chosen)
            age_s = None if self._saved_unix_s is None else time.time() - self._saved_unix_s
            self._send(ev.ScriptStepped(wire.SELF, _restored_steps(optimizer), age_s))
        if dist.is_initialized() and dist.get_world_size() > 1:
            from resilient.core.process.script.own_waits import OwnWaits

            self._waits = OwnWaits(self._page, optimizer)
        if self._handover.local_rank == 0:
            self._send(wire.Imported(*imports.report()))

    def _send(self, message: wire.Message) -> None:
        with suppress(OSError):  # the training does not depend on these messages
            os.write(self._handover.socket_fd, wire.encode(message))


OWN_STEPS = OwnSteps()


def only_creates_state() -> bool:
    """Return whether the running step is the one with which torch prepares to load an optimizer."""
    modules = (
        frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())
    )
    return "torch.distributed.checkpoint.state_dict" in modules


def _restored_steps(optimizer: Any) -> int:
    """Return the steps that an optimizer has counted before the last one, or 0. SGD counts none."""
    with suppress(Exception):  # its state may have any form, and a CUDA graph allows no read
        if not sys.modules["torch"].cuda.is_initialized() or not _is_capturing():
            return max(0, *(int(state["step"]) - 1 for state in optimizer.state.values()))
    return 0


def _is_capturing() -> bool:
    return bool(sys.modules["torch"].cuda.is_current_stream_capturing())
