"""Calls the train function, and decides whether this process may do so again.

A second call must begin like the first call of a new process. If this process cannot be set back
that far, a new one takes over its state and its order (new_process.py).
"""

import os
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Protocol

from resilient.adapter import registry as adapters
from resilient.core.devices import nccl
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process import exits, new_process
from resilient.core.process.agent_client import AgentClient
from resilient.core.process.extension import WorkerExtension
from resilient.core.process.process import Process
from resilient.core.process.script import preamble
from resilient.core.process.training import TrainingSpec
from resilient.core.protocol import startup, wire
from resilient.core.setup import profilers
from resilient.core.setup.initial_globals import InitialGlobals
from resilient.core.stderr import say
from resilient.core.torch_private import compiler
from resilient.core.torch_private.names import RECOMPILE_LIMITS
from resilient.core.torch_private.tensors import is_profiling


class Admission(Protocol):
    """Decides whether a process takes part in a generation."""

    def renew_if_needed(self, context: ProcessContext, start: wire.Start) -> None:
        """Leave the order to a new process, unless this one may carry it out."""

    def check(self, start: wire.Start) -> None:
        """Raise the error with which this process answers the order, if it cannot take part."""


class Caller:
    """The calls of one train function in this process. It is the usual `Admission`.

    Attributes:
        initial_globals: the values with which each call begins. None: this process calls the train
            function only once.
        can_start_again: a new process could take over from this one.
        has_entered: a call has come to `job.protect`, or only an abort prevented this.
    """

    def __init__(self, process: Process, training: TrainingSpec) -> None:
        self._client, self._function = process.client, training.function
        self._calls_once = startup.read_settings().new_processes
        self.initial_globals: InitialGlobals | None = None
        if training.script is not None and not self._calls_once:
            self.initial_globals = InitialGlobals(*training.script)
        self.can_start_again = bool(process.client.handover.directory)
        self.has_entered = False
        self._has_called = process.device is not None and _is_for_one_call()
        self._was_profiling = is_profiling()

    def call(self, call: TrainCall, extensions: Sequence[WorkerExtension]) -> None:
        """Call the train function once."""
        step = call.generation_context.resume_point.step
        with ExitStack() as stack:
            if self._has_called and RECOMPILE_LIMITS.is_usable():
                compiler.renew_recompile_limits(stack)
            if step:
                profilers.allow_missed_starts(step, stack)
            self._has_called = True
            call.initial_globals = self.initial_globals
            if self.initial_globals is not None:
                stack.enter_context(self.initial_globals.calling())
            for extension in extensions:
                stack.enter_context(extension.calling(call))
            self._function(call)

    def renew_if_needed(self, context: ProcessContext, start: wire.Start) -> None:
        is_spent = self._has_called and (self._calls_once or _is_for_one_call())
        extensions = context.extensions.all(WorkerExtension)
        answers = [extension.switch_to(start) for extension in extensions]
        is_unfit = is_spent or not all(answers)
        is_stuck = is_unfit or not self._set_back(context, start) or self._has_leftovers(start)
        if is_stuck and self.can_start_again:
            self.can_start_again = new_process.start_again(self._client, context, start)
        if is_unfit and not self.can_start_again:
            if is_spent:
                exits.give_up_rank("the train function must not run twice in one process")
            # For the other reasons, the function may try it, and its error ends the job.
            self._set_back(context, start)

    def check(self, start: wire.Start) -> None:
        if not self.can_start_again:
            preamble.check(start)

    def _has_leftovers(self, start: wire.Start) -> bool:
        """Return whether the preamble or a call may have left something that must not stay."""
        if is_profiling() and not self._was_profiling:  # the trace would grow for ever
            return True
        if preamble.is_stale(start) or (start.in_new_process and self.has_entered):
            return True
        if self._has_called and (reason := adapters.why_unfit()):
            say(f"rank {start.rank} needs a new process, because {reason}")
            return True
        return False

    def _set_back(self, context: ProcessContext, start: wire.Start) -> bool:
        """Undo what the last call has changed, and return whether all of it could be undone."""
        if self.initial_globals is None:
            return True
        path = self.initial_globals.set_back()
        if self.initial_globals.has_set_back:
            context.streams.close()  # an open source may depend on these objects
        if self.initial_globals.is_unsure:
            say(
                f"rank {start.rank} needs a new process, because {path} is too large to be "
                "compared with its first value, or cannot be read. To avoid this delay, map large "
                "data from a file, as numpy.memmap does"
            )
        elif path:
            say(
                f"rank {start.rank} needs a new process, because the train function has changed "
                f"{path}, which cannot be set back. To avoid this delay, change it before the "
                "train function is called, or create it there"
            )
        return not path


def _is_for_one_call() -> bool:
    """Return whether a library keeps what belongs to the other ranks beyond a generation.

    For example, torch keeps the workspaces of symmetric memory by the name of their group.
    """
    return nccl.aborts.ends_process or adapters.need_new_process()


class FailedPreamble:
    """The `Admission` of a new process whose preamble has raised an error.

    The error answers the first order. For the next one, a further process takes over the state.
    """

    def __init__(self, client: AgentClient, error: Exception) -> None:
        self._client, self._error = client, error
        self._inherited_fds = [os.dup(fd) for fd in client.handover.continuation[:2]]
        self._first_rank: int | None = None

    def renew_if_needed(self, context: ProcessContext, start: wire.Start) -> None:
        if self._first_rank is None:
            self._first_rank = start.rank
            return
        if start.rank != self._first_rank:  # the rest of the preamble may seed with the rank
            context.first_random_state = None
        new_process.start_again(
            self._client,
            context,
            start,
            inherited_fds=self._inherited_fds,
        )

    def check(self, start: wire.Start) -> None:
        raise self._error
