"""Lets a waiting worker run the train function for one step that is thrown away (`--rehearse`).

Afterwards the process has everything that a first call leaves behind, above all the code of
`torch.compile` and the context of its GPU. So it replaces a rank as fast as a survivor continues.

* **The job cannot notice it.** The process groups only pretend to communicate. The call has its own
  `ProcessContext`, without an agent, checkpoints or metrics, and ends before an optimizer makes
  its update.
* **Nothing of the rehearsed rank stays,** because the worker may get another one. The groups and
  the meshes end as after a generation. Compiled code stays only if it fits any rank.
* **An order ends it,** wherever the script is. So a recovery does not wait for its step.
"""

import gc
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from resilient.core.devices import groups, nccl
from resilient.core.devices.device import free_memory
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.mesh import watch_meshes
from resilient.core.imports import user_line
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import NoAgent, ProcessContext
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.patches import around, patch
from resilient.core.protocol import wire
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE, ResumeKind, ResumePoint
from resilient.core.protocol.page import Page
from resilient.core.state.protect import Protected
from resilient.core.state.training.closures import before_update
from resilient.core.stderr import one_line, say
from resilient.core.torch_private import ddp
from resilient.errors import ConfigError, Interrupted
from resilient.ext.rehearsal.messages import Rehearsal
from resilient.ext.rehearsal.torch_private import join_fake_group, keeping_only_portable_code

_END_SIGNAL = signal.SIGRTMIN + 6
_LOOK_EVERY_S = 0.02


class Rehearsed(NamedTuple):
    """A rehearsal that this process has made, and the device that it has used."""

    order: Rehearsal
    device: torch.device

    def has_other_device(self, start: wire.Start) -> bool:
        """Return whether this process holds the GPU of another rank, which only an exec frees."""
        return self.device.type != "cpu" and start.local_rank != self.order.local_rank

    def forget_other_stage(self, start: wire.Start) -> None:
        """Drop the compiled code if it is that of another stage of a pipeline. Torch would compile
        for variable shapes if it saw other ones now, and such kernels may give other bits."""
        if _stage_of(start) != _stage_of(self.order):
            torch.compiler.reset()


def _stage_of(place: wire.Start | Rehearsal) -> int:
    return place.rank * place.mesh[0] // place.world_size if place.mesh else 0


class _Director(NoAgent):
    """Ends the rehearsal after its step, or as soon as an order is waiting."""

    def __init__(self, has_order: Callable[[], bool]) -> None:
        super().__init__()
        self._has_order, self._is_over = has_order, False

    def is_aborted(self, generation: int) -> bool:
        return self._is_over or self._has_order()

    def end(self) -> NoReturn:
        self._is_over = True
        raise Interrupted("the rehearsal is over")

    def play(self, function: Callable[[TrainCall], None], call: TrainCall) -> None:
        """Call the train function. A signal ends it for an order, because it may compile for
        minutes, or wait for something that only a real rank would do."""
        has_ended, thread_id = threading.Event(), threading.get_ident()

        def interrupt(signum: int, frame: FrameType | None) -> None:
            if _may_interrupt(frame, function):
                self.end()

        def watch() -> None:
            while not has_ended.wait(_LOOK_EVERY_S):
                if self._has_order():
                    signal.pthread_kill(thread_id, _END_SIGNAL)

        with ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                signal.signal(_END_SIGNAL, interrupt)
                watcher = threading.Thread(target=watch, name="resilient-rehearsal", daemon=True)
                watcher.start()
                stack.callback(watcher.join)
                stack.callback(has_ended.set)
            stack.enter_context(
                register_optimizer_step_pre_hook(before_update(lambda _: self.end()))
            )
            function(call)


def _may_interrupt(frame: FrameType | None, function: Callable[..., None]) -> bool:
    """Return whether this frame is inside the function, and an exception would leave nothing half
    done there that outlives the call: an import, a mode of torch, or a patch of ours."""
    if isinstance(sys.exc_info()[1], Interrupted):  # the script is cleaning up already
        return False
    for outer, _ in traceback.walk_stack(frame):
        package = outer.f_globals.get("__name__", "").partition(".")[0]
        if outer.f_code.co_name in ("_find_and_load", "__enter__", "__exit__"):
            return False
        if outer is frame and package in ("resilient", "contextlib"):
            return False
        if outer.f_code is function.__code__:
            return True
    return False


class _UntilFirstStep(CallExtension):
    """Exchanges no gradients, and ends the rehearsal after its first step."""

    def __init__(self, end: Callable[[], None]) -> None:
        self._end = end

    def before_loop(self, objects: Objects) -> None:
        ddp.exchange_nothing()

    def after_step(self) -> None:
        self._end()  # a step may have no optimizer step


class _RehearsedCall(TrainCall):
    """A call that protects its state as if it were the only rank, because no other rank answers."""

    is_dry_run = True

    def restore(self, objects: dict[str, Any], mesh: Any) -> int:
        point = self.generation_context.resume_point
        if mesh is not None:
            objects = {}  # a shard can only be protected together with the other shards
        return self.context.protected.protect(objects, resume_point=point, rank=0, world_size=1)


def _receive_ones(receive: Any, group: Any, tensors: list[torch.Tensor], *args: Any) -> Any:
    """Fill a message, which the fake group would leave unwritten. For the stage of a pipeline, a
    one means that the other stages know their shapes."""
    for tensor in tensors:
        tensor.detach().fill_(1)
    return receive(group, tensors, *args)


def _refuse_objects(*args: Any, **kwargs: Any) -> NoReturn:
    raise ConfigError(
        "no other rank can send an object. A PipelineStage needs input_args= and output_args="
    )


def rehearse(
    function: Callable[[TrainCall], None],
    order: Rehearsal,
    has_order: Callable[[], bool],
    make_state: Callable[[Page], Protected],
    real: ProcessContext,
) -> Rehearsed:
    """Call the train function up to its first optimizer step. An error of the function only prints
    a line. If the process cannot be put back in order, as after an error of a kernel, it ends.

    Args:
        real: the context of this process, which stays as it is.
    """
    os.environ.update(order.environment)
    try:
        device = torch.device("cpu")
        if order.may_use_device:
            device = groups.pick_device(order.local_rank)
        if device.type == "cuda":
            nccl.set_up()  # the script may start NCCL, which reads its variables only once
        _call(function, order, device, _Director(has_order), make_state, real)
        if device.type == "cpu":
            gc.collect()  # a waiting worker must not keep the model
        else:
            torch.accelerator.synchronize(device)
            free_memory(device, all_of_it=True)
    except Exception as error:
        say(f"a new process takes the place of this one after its rehearsal: {_text_of(error)}")
        os._exit(DEVICE_LOST_EXIT_CODE)
    return Rehearsed(order, device)


def _call(
    function: Callable[[TrainCall], None],
    order: Rehearsal,
    device: torch.device,
    director: _Director,
    make_state: Callable[[Page], Protected],
    real: ProcessContext,
) -> None:
    context = ProcessContext(
        director,
        make_state(director.page),
        first_world_size=order.first_world_size,
        parallel=real.parallel,
        options=real.options,
    )
    generation = GenerationContext(
        order.generation,
        order.rank,
        order.local_rank,
        order.world_size,
        ResumePoint(ResumeKind.INITIAL, 0),
        axes=real.axes_of(order.mesh),
    )
    generators, excepthook = context.random_state.read(), sys.excepthook
    watch_meshes()
    join_fake_group(order.rank, order.world_size)
    patch(sys, "excepthook", lambda _: excepthook)  # torch has added the rank to it
    call = _RehearsedCall(context, generation, device)
    call.extensions.add(_UntilFirstStep(director.end))
    with keeping_only_portable_code(), ExitStack() as patches:
        patch(dist.ProcessGroup, "recv", around(_receive_ones), until=patches)
        patch(dist, "recv_object_list", lambda _: _refuse_objects, until=patches)
        try:
            director.play(function, call)
        except Interrupted:
            pass
        except Exception as error:
            say(f"a rehearsal has ended at {user_line(error)}, without harm: {_text_of(error)}")
    call.close(is_interrupted=True)
    context.streams.close()
    groups.leave()
    director.page.close()
    context.random_state.write(generators)


def _text_of(error: Exception) -> str:
    return one_line(f"{type(error).__name__}: {error}")
