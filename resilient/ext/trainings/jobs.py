"""Takes a worker process from the job of one training to that of the next.

sequence.py knows the results of the trainings. This module speaks to the agent about them.
"""

import functools
import gc
import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from resilient.core import on_demand
from resilient.core.data import libraries
from resilient.core.devices import timeouts
from resilient.core.devices.meeting import all_arrive
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process import exits, run, worker
from resilient.core.process.agent_client import AgentClient
from resilient.core.process.generation import RankGeneration, connect_to_store
from resilient.core.process.process import Process, connect, is_before_training
from resilient.core.process.script import preamble
from resilient.core.process.training import TrainingSpec
from resilient.core.process.worker import WorkerLoop
from resilient.core.protocol import startup, wire
from resilient.core.torch_private import ddp
from resilient.errors import ConfigError, Interrupted, UnsupportedFormat
from resilient.ext.trainings.calls import Call
from resilient.ext.trainings.early_return import EarlyReturn
from resilient.ext.trainings.messages import NextTraining, TrainingAsked
from resilient.ext.trainings.sequence import IN_TRAINER, Behind, Trainings

if TYPE_CHECKING:
    from resilient.core.data.libraries import library_states
else:
    library_states = on_demand.module("resilient.core.data.libraries.library_states")

_ARRIVAL_S = 30.0


class TrainingSequence:
    """The calls of train functions in this process.

    Attributes:
        must_stop: the newest training has finished before its `job.stop` took effect.
    """

    def __init__(self) -> None:
        self.trainings = Trainings()
        self.must_stop = False
        self._first_store: tuple[str, int] | None = None

    def note_call(self, fn: Any, arguments: dict[str, Any]) -> ConfigError | None:
        """Call `Trainings.begin`, if this is a worker that is in no other training."""
        is_first_job = is_before_training()
        if not (is_first_job or _is_between_trainings()):
            return None
        if startup.read_settings().adapts:  # its trainings begin with its trainers
            return None
        if isinstance(fn, functools.partial):
            arguments = {**arguments, "partial": fn}
        call = Call.of(getattr(fn, "__name__", type(fn).__name__), arguments)
        try:
            return self.trainings.begin(call, is_first_job=is_first_job)
        except UnsupportedFormat as error:
            return error

    def is_past_training(self) -> bool:
        """Return whether this is a new worker whose call belongs to a finished training."""
        return is_before_training() and self.trainings.is_at_finished

    def take_result(self) -> Any:
        """Return the value of a finished training, or else wait until the script starts again."""
        is_program = startup.read_settings().adapts
        result = Behind(1, IN_TRAINER) if is_program else self.trainings.take_result()
        if type(result) is not Behind:
            return result
        preamble.end()
        process = connect()
        assert process is not None
        WorkerLoop(process, TrainingSpec(), _WithoutResult(process.client, result)).run()
        sys.exit(0)  # the job has finished without this process

    def run(self, training: TrainingSpec) -> WorkerLoop | None:
        """Run a training like `run.run`, in a job of its own if it is not the first one."""
        if (process := connect()) is not None and _is_between_trainings():
            self._wait_for_next_job(process)
        return run.run(training)

    def call_or_repeat(self, call: TrainCall, function: Callable[[], Any]) -> Any:
        """Call the train function. If it has returned from within its loop before, it ends at this
        loop with `AlreadyReturned` and the same value."""
        early = EarlyReturn(self.trainings.num_passed + 1, call.generation_context.rank)
        call.epochs.at_skipped_loop = lambda: early.repeat(call.steps.step, call.device)
        value = function()
        if call.epochs.may_have_returned and not call.is_dry_run:
            early.note(call.steps.step + call.steps.is_made, value)
        early.compare(value)
        return value

    def end(self, value: Any, finished: WorkerLoop) -> Any:
        """Note the result of the training that has just returned, and return it for the script."""
        return self.trainings.end(value, finished.context.step, finished.caller.initial_globals)

    def _wait_for_next_job(self, process: Process, *, is_unmodified: bool = False) -> None:
        """Ask for the next training, and take the settings of its job."""
        client = process.client
        gc.collect()
        number = self.trainings.num_passed + 1 + is_unmodified
        client.send(TrainingAsked(wire.SELF, number, is_unmodified=is_unmodified))
        order = client.next_order()
        while isinstance(order, wire.Import | wire.ReturnFromMain):  # a new leader repeats the end
            order = client.next_order()
        if not isinstance(order, NextTraining):
            exits.end_at_once(order.exit_code if isinstance(order, wire.EndScript) else 1)
        client.stop()
        client.forget_generations()
        process.has_finished = False
        os.environ.update(order.environment)
        self.trainings.num_passed = startup.read_settings().job_number - 1

    # ------------------------------------------------------------ the trainers of a program

    def begin_trainer(self, trainer: Call, *, is_first: bool) -> TrainCall | None:
        """Begin the training of a trainer. A further trainer ends the job in progress.

        The process keeps its groups, because the objects of the script have them.

        Returns:
            The call in the next job, or None if the trainer belongs to the job in progress.

        Raises:
            BaseException: as a train function does. The worker handles it.
        """
        if (running := worker.running()) is None:
            return None
        if not is_first:
            _finish_early(running)
            self.trainings.end(None, running.context.step, None)
        refusal = self.trainings.begin(trainer, is_first_job=False)
        if is_first and self.trainings.num_passed:  # the program has left out this job's training
            _finish_early(running)
        call = self._enter_next_job(running) if self.trainings.num_passed else None
        if refusal is not None:  # only a job that runs can report it
            raise refusal
        return call

    def go_on_unmodified(self) -> bool:
        """End the job of a program without a trainer, and go on in the job of an unmodified script.

        Returns:
            False if other ranks have not come here, so that the job in progress goes on.

        Raises:
            BaseException: as a train function does. The worker handles it.
        """
        running = worker.running()
        if running is None or startup.read_settings().job_number > 1 or not _all_arrive(running):
            return False
        process, timeout = running.process, timeouts.of_default_group()
        ddp.forget_modules()
        _finish_early(running)
        self._wait_for_next_job(process, is_unmodified=True)
        process.has_left = True
        process.client.restore_signals()
        if dist.group.WORLD is not None:  # the agent no longer enforces this timeout
            dist.group.WORLD.set_timeout(timeout)
        return True

    def _enter_next_job(self, running: WorkerLoop) -> TrainCall:
        """Return the call of the next job's first generation."""
        assert running.generation is not None
        process, last = running.process, running.generation.start
        self._wait_for_next_job(process)
        running.create_state()
        running.open(reports=True)
        start = running.wait_for_start()
        running.generation = RankGeneration(process, running.context, start)
        if (start.rank, start.world_size) != (last.rank, last.world_size):
            running.caller.renew_if_needed(running.context, start)  # it will lack a result
        running.generation.enter()
        running.device.unseeded = frozenset()
        call = running.generation.join(running.device, init_process_group=True)
        # A new group of this process still waits in the store of the default group.
        self._first_store = self._first_store or (last.store_host, last.store_port)
        process.client.enter(start.generation, self._first_store, start.world_size)
        call.seed_generators((), start.seed)
        if libraries.need_preparation():
            library_states.begin_call(call.steps.check)
        return call


SEQUENCE = TrainingSequence()


def _is_between_trainings() -> bool:
    if (process := connect()) is None or process.pid != os.getpid():
        return False
    return process.has_finished and worker.running() is None


def _all_arrive(running: WorkerLoop) -> bool:
    """Return whether all ranks call this within `_ARRIVAL_S`. They all get the same answer."""
    assert running.generation is not None
    start = running.generation.start
    check = functools.partial(running.context.check, start.generation)
    store = connect_to_store(running.process.client, start, check)
    wait = functools.partial(running.context.wait, start.generation)
    return all_arrive(store, "unmodified", start.world_size, _ARRIVAL_S, wait)


def _finish_early(running: WorkerLoop) -> None:
    """Finish the job in progress within its call."""
    assert running.generation is not None
    running.context.client.is_interruptible = False
    running.generation.finish()
    running.generation.leave()
    if isinstance(order := running.serve(), wire.EndScript):
        exits.end_at_once(order.exit_code)
    running.close(has_finished=True)


class _WithoutResult:
    """The `Admission` of a worker that lacks the result of an earlier training.

    The worker enters no generation, but it can write the state of the job to disk.
    """

    def __init__(self, client: AgentClient, behind: Behind) -> None:
        self._client, self._request = client, TrainingAsked(wire.SELF, *behind)
        client.send(self._request)

    def renew_if_needed(self, context: ProcessContext, start: wire.Start) -> None:
        pass

    def check(self, start: wire.Start) -> None:
        self._client.send(self._request)  # the leader may be a new one
        self._client.wait_abort(start.generation, threading.TIMEOUT_MAX)
        raise Interrupted("the job has interrupted this rank")
