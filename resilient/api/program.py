"""Runs the main module of a program as the train function, for `resilient-run --adapt`.

The program has no `Job`. So each adapter watches its framework from the import on, and calls
`job.adapt` when a trainer begins to train. A main module cannot run twice in one process, so every
rank gets a new process after a fault. Each further trainer begins a further training.

If the ranks step an optimizer and no trainer is in sight, the program has a loop of its own. It
then leaves the runtime where it stands, and goes on as an unmodified script.
"""

import linecache
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from resilient.adapter import Program
from resilient.adapter import registry as adapters
from resilient.api.job import Job, call_of
from resilient.api.train import runs_under_check, train
from resilient.core import extensions
from resilient.core.devices import groups
from resilient.core.loop.epochs import AlreadyReturned
from resilient.core.process import failure
from resilient.core.process.script.own_steps import OWN_STEPS, only_creates_state
from resilient.core.torch_private.step_hooks import call_after_steps
from resilient.errors import ConfigError, DeviceFault
from resilient.notices import warn

_WITH_TRAINERS = (
    *("transformers.trainer", "lightning.pytorch", "pytorch_lightning"),
    "megatron.training.training",
)
_NO_PROGRAMS = "resilient", "resilient_run", "torch", "accelerate", "deepspeed", "lightning"
_NAMES_TRAINER = re.compile(r"Trainer|\bpretrain\(")


class _EndedUnmodified(BaseException):
    """Carries the end of a program that has left the runtime past the frames of the worker."""

    def __init__(self, error: BaseException | None) -> None:
        self.error = error


def run(execute: Callable[[], object]) -> None:
    """Call a function that executes the main module, as the train function of this process."""

    def main(job: Any) -> None:
        trainers = _Trainers(job)
        if (call := call_of(job)) is None:
            adapters.attach(Program(trainers.adapt, 0, lambda name, choose: None))
        else:
            adapters.attach(Program(trainers.adapt, call.place.step, call.choose_once))
        with call_after_steps(trainers.note_step):
            try:
                execute()
            except BaseException as error:
                if trainers.has_left:
                    raise _EndedUnmodified(error) from None
                if not _is_success(error):
                    raise
        if trainers.has_left:
            raise _EndedUnmodified(None)

    try:
        _finish(_call(main))
    except BaseException as error:
        failure.strip_own_frames(error)
        raise


def _call(main: Callable[[Any], None]) -> _EndedUnmodified | None:
    try:
        train(main)()
    except _EndedUnmodified as ended:
        return ended
    return None


def _finish(ended: _EndedUnmodified | None) -> None:
    """End a program that has left the runtime as it has ended itself."""
    if ended is None:
        return
    if ended.error is not None and not _is_success(ended.error):
        raise ended.error
    with suppress(DeviceFault):  # the script's own call has left the default group alone
        groups.leave(orderly=True)


def _is_success(error: BaseException) -> bool:
    return isinstance(error, SystemExit) and not error.code  # as after `sys.exit(main())`


class _Trainers:
    """The trainers that the program has begun to train with.

    has_left: the program goes on as an unmodified script.
    """

    def __init__(self, job: Any) -> None:
        self._job = job
        self._has_begun = self._has_stepped = self.has_left = False

    def adapt(self, trainer: Any, settings: Mapping[str, Any]) -> None:
        if self.has_left:
            warn(
                "late trainer",
                "this trainer is not protected, because the script has trained without one before "
                "it was imported. Import the Trainer at the top of the script",
            )
            return
        if self._has_begun and runs_under_check():
            raise AlreadyReturned  # `resilient check` compares only the first training
        if extensions.is_installed("trainings"):
            from resilient.ext.trainings.calls import Call
            from resilient.ext.trainings.jobs import SEQUENCE

            described = Call.of(type(trainer).__name__, settings)
            if call := SEQUENCE.begin_trainer(described, is_first=not self._has_begun):
                self._job = Job(call)
        elif self._has_begun:
            raise ConfigError("the program has a second trainer, but the job can run only one")
        self._has_begun = True
        self._job.adapt(trainer)

    def note_step(self, optimizer: Any) -> None:
        if self._has_begun or self._has_stepped or only_creates_state():
            return
        self._has_stepped = True
        if self._may_leave():
            from resilient.ext.trainings.jobs import SEQUENCE

            self.has_left = SEQUENCE.go_on_unmodified()
        if self.has_left:
            OWN_STEPS.leave_train_function(optimizer)
            return
        warn(
            "steps before a trainer",
            "an optimizer steps before a Trainer of Hugging Face or Lightning has begun, so a "
            "fault starts the script again. If no such trainer follows, remove --adapt",
        )

    def _may_leave(self) -> bool:
        """Return whether the job has no state of a trainer, and expects none."""
        call = call_of(self._job)
        if call is None or call.place.step or runs_under_check():
            return False
        return extensions.is_installed("trainings") and not _may_begin_trainer()


def _may_begin_trainer() -> bool:
    """Return whether a trainer is imported, and the running code of the program names one."""
    if any(module in sys.modules for module, _ in adapters.OF_OTHER_PACKAGES):
        return True
    if not any(module in sys.modules for module in _WITH_TRAINERS):
        return False
    files = {
        frame.f_code.co_filename
        for frame, _ in traceback.walk_stack(sys._getframe())
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NO_PROGRAMS
    }
    return any(_NAMES_TRAINER.search("".join(linecache.getlines(file))) for file in files)
