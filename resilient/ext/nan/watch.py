"""Watches a step closely, to see where a value begins that is not finite.

A watched step must have the bits of an ordinary one. So the hooks only read, and do not look into
compiled code. They wait for the device after each module and each gradient, which is slow.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from resilient.core.devices.device import is_capturing
from resilient.core.devices.generation import GenerationContext
from resilient.core.state.encoding import decode, encode
from resilient.core.state.gather import gather, is_equal_on_all_ranks
from resilient.core.torch_private.tensors import submodules, tree_leaves
from resilient.ext.nan.finite import FINITE, INFINITE, grade_of
from resilient.ext.nan.messages import Poison, WrongStep
from resilient.ext.nan.origin import Sighting, find_origin


class StepWatch:
    """The watch over the steps of this rank, until `close`.

    Args:
        modules: the protected modules, by name.
        describe_batch: returns the current batch of this rank in words.
    """

    def __init__(
        self,
        modules: Mapping[str, nn.Module],
        generation_context: GenerationContext,
        device: torch.device,
        describe_batch: Callable[[], str],
    ) -> None:
        self._context, self._device = generation_context, device
        self._describe_batch = describe_batch
        parts = (pair for name, top in modules.items() for pair in submodules(top, name).items())
        self._names = {id(part): path for path, part in parts}
        self._seen = Sighting()
        # A hook of the model itself would also get into its copies, and into pickles of it.
        self._hook = register_module_forward_hook(self._see_output)

    def _see_output(self, module: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        if torch.compiler.is_compiling() or self._seen.first or not torch.is_grad_enabled():
            return
        if not is_capturing(self._device) and grade_of(*tree_leaves(output)) >= INFINITE:
            side = "output" if grade_of(*inputs[:1]) == FINITE else "input"
            self._note(f"the {side} of {self._names.get(id(module), type(module).__name__)}")

    def see_gradient(self, name: str, gradient: Tensor) -> None:
        """Look at a gradient of this rank before it is averaged."""
        if not self._seen.in_gradient and grade_of(gradient) != FINITE:
            if not self._seen.first:
                self._note(f"the gradient of {name}")
            self._seen = self._seen._replace(in_gradient=True)

    def _note(self, tensor: str) -> None:
        # The rank draws its number before it passes the value on. The clocks of two nodes could
        # not give this order.
        group: Any = dist.group.WORLD
        has_stages = self._context.sizes[0] > 1
        turn = group.get_group_store().add("watch/turn", 1) if has_stages else 0
        self._seen = Sighting(tensor, self._describe_batch(), turn)

    def end_step(self, step: int, poison: Poison | None) -> WrongStep | None:
        """Return the step if it has left poison on any rank, and begin the next one. Collective."""
        seen = [self._seen._replace(in_state=poison.tensor if poison else "")]
        self._seen = Sighting()
        if self._context.has_peers and (not is_equal_on_all_ranks(int(bool(poison))) or poison):
            seen = [decode(data, Sighting) for data in gather(encode(seen[0]), None)]
        is_wrong = any(report.in_state for report in seen)
        return find_origin(step, seen, self._context.sizes) if is_wrong else None

    def close(self) -> None:
        self._hook.remove()
