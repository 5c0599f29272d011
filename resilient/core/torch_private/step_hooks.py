"""Follows the steps of all optimizers, also in a script that compiles them."""

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from resilient.core.torch_private.waits import never_compile


def call_after_steps(function: Callable[[Any], None]) -> RemovableHandle:
    """Call a function with the optimizer after each step, and keep the compiler out of it.

    The steps in a graph that must not break, as with `fullgraph=True`, are left out.
    """

    def hook(optimizer: Any, *_: Any) -> None:
        if torch.compiler.is_dynamo_compiling():
            if _must_not_break():
                return
            torch._dynamo.graph_break()
        function(optimizer)

    never_compile(hook, with_callees=True)
    return register_optimizer_step_post_hook(hook)


def _must_not_break() -> bool:
    tracer = sys.modules["torch._dynamo.symbolic_convert"].InstructionTranslator.current_tx()
    return bool(tracer.one_graph or tracer.error_on_graph_break)


# `torch.compiler.assume_constant_result` does this, too, but would import the compiler.
_must_not_break._dynamo_marked_constant = True  # type: ignore[attr-defined]
