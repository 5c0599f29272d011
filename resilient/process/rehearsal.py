"""Lets a spare run the train function for one step whose results are thrown away (`--rehearse`).

Afterwards the process has everything that a first call leaves behind, above all the code of
`torch.compile`. So it replaces a rank as fast as a survivor continues.

The spare acts as the last rank, because scripts let rank 0 write their files. Its process group
only pretends to communicate. The call has its own `ProcessContext`, without an agent, checkpoints
or metrics, and ends before an optimizer changes anything. So the job cannot notice it.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from resilient.devices import groups
from resilient.devices.generation import GenerationContext
from resilient.devices.mesh import is_fully_sharded, watch_meshes
from resilient.errors import ConfigError, Interrupted
from resilient.imports import user_line
from resilient.loop.call import TrainCall
from resilient.loop.context import NoAgent, ProcessContext
from resilient.loop.injector import Injector
from resilient.patches import patch
from resilient.protocol import wire
from resilient.protocol.model import ResumeKind, ResumePoint
from resilient.protocol.page import Page
from resilient.state.protect import Protected
from resilient.stderr import one_line, say
from resilient.torch_private import ddp
from resilient.torch_private.names import REHEARSAL
from resilient.torch_private.process_groups import join_fake_group


class _Director(NoAgent):
    """Ends the rehearsal after its step, or at the next call of the job if an order is waiting."""

    def __init__(self, has_order: Callable[[], bool]) -> None:
        super().__init__()
        self._has_order, self._is_over = has_order, False

    def is_aborted(self, generation: int) -> bool:
        return self._is_over or self._has_order()

    def end(self) -> NoReturn:
        self._is_over = True
        raise Interrupted("the rehearsal is over")

    def before_optimizer(self, optimizer: Any, args: Any, kwargs: Any) -> NoReturn:
        if closure := kwargs.get("closure") or next(iter(args[1:]), None):
            with torch.enable_grad():
                closure()  # it runs the forward and the backward pass
        self.end()


class _RehearsedCall(TrainCall):
    """A call that protects its state as if it were the only rank, because no other rank answers."""

    is_rehearsal = True
    end: Callable[[], None]

    def protect(self, objects: dict[str, Any], **options: Any) -> None:
        if is_fully_sharded(objects.values(), self.generation_context.world_size):
            raise ConfigError("--rehearse does not support FSDP2")
        super().protect(objects, **options)
        ddp.exchange_nothing()
        self.steps.after_commit.insert(0, self.end)  # a step may have no optimizer step

    def _restore(self, objects: dict[str, Any], mesh: Any) -> int:
        point = self.generation_context.resume_point
        return self.context.protected.protect(objects, resume_point=point, rank=0, world_size=1)


def rehearse(
    function: Callable[[TrainCall], None],
    order: wire.Rehearsal,
    has_order: Callable[[], bool],
    make_state: Callable[[Page], Protected],
    exact: bool,
) -> None:
    """Call the train function up to its first optimizer step. An error only prints a line."""
    if not REHEARSAL.is_usable():
        return
    director = _Director(has_order)
    context = ProcessContext(director, make_state(director.page), Injector(None), exact=exact)
    context.first_world_size = order.first_world_size
    os.environ.update(order.environment)
    place = [int(order.environment[name]) for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]
    rank, local_rank, world_size = place
    generation = GenerationContext(
        order.generation, rank, local_rank, world_size, ResumePoint(ResumeKind.INITIAL, 0)
    )
    generators, excepthook = context.random_state.read(), sys.excepthook
    watch_meshes()
    join_fake_group(rank, world_size)
    patch(sys, "excepthook", lambda _: excepthook)  # torch has added the rank to it
    call = _RehearsedCall(context, generation, torch.device("cpu"))
    call.end = director.end
    try:
        with register_optimizer_step_pre_hook(director.before_optimizer):
            function(call)
    except Interrupted:
        pass
    except Exception as error:
        what = one_line(f"{type(error).__name__}: {error}")
        say(f"the rehearsal of a spare has ended at {user_line(error)}, without harm: {what}")
    call.close(is_interrupted=True)
    context.streams.close()
    groups.leave()
    director.page.close()
    context.random_state.write(generators)
    del call, context
    gc.collect()  # a waiting spare must not keep the model
