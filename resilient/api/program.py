"""Runs the main module of a program as the train function, for `resilient-run --adapt`.

The program has no `Job`. So each adapter watches its framework from the import on, and calls
`job.adapt` when a trainer begins to train. A main module cannot run twice in one process, so every
rank gets a new process after a fault. Each further trainer begins a further training.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from resilient.adapter import Program
from resilient.adapter import registry as adapters
from resilient.api.job import Job, call_of
from resilient.api.train import runs_under_check, train
from resilient.core import extensions
from resilient.core.loop.epochs import AlreadyReturned
from resilient.core.process import failure
from resilient.errors import ConfigError
from resilient.notices import warn


def run(execute: Callable[[], object]) -> None:
    """Call a function that executes the main module, as the train function of this process."""

    def main(job: Any) -> None:
        trainers = _Trainers(job)
        if (call := call_of(job)) is None:
            adapters.attach(Program(trainers.adapt, 0, lambda name, choose: None))
        else:
            adapters.attach(Program(trainers.adapt, call.place.step, call.choose_once))
        with register_optimizer_step_pre_hook(trainers.note_step):
            try:
                execute()
            except SystemExit as end:
                if end.code:  # `sys.exit(main())` is the usual end of a program
                    raise

    try:
        train(main)()
    except BaseException as error:
        failure.strip_own_frames(error)
        raise


class _Trainers:
    """The trainers that the program has begun to train with."""

    def __init__(self, job: Any) -> None:
        self._job = job
        self._has_begun = False

    def adapt(self, trainer: Any, settings: Mapping[str, Any]) -> None:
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

    def note_step(self, *_: Any) -> None:
        if not self._has_begun:
            warn(
                "no trainer",
                "an optimizer steps outside of the Trainer of Hugging Face or Lightning, so this "
                "job only restarts: a fault loses all steps, and --checkpoint-dir and --inject "
                "have no effect. Convert the loop with @resilient.train and job.protect()",
            )
