"""Repeats and undoes what `torch.nn.utils.prune` does to a module.

It renames a parameter such as `weight` to `weight_orig`, adds the buffer `weight_mask`, and lets a
hook put their product into the attribute `weight` before each forward pass. In the state, **the
parameter keeps the name that it had at `job.protect`,** so the state fits a new process. The
product is kept like a buffer, because the next pruning chooses by the one of the last forward pass.
Writing it makes the parameter a pruned one.
"""

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

from torch import Tensor, nn

from resilient.core.patches import around, patch
from resilient.core.torch_private.tensors import (
    forward_pre_hooks,
    module_buffers,
    module_dicts,
    pruning_hooks,
)

SUFFIX = " (pruned)"
"""Follows the name of a parameter in the name of its product."""


class Product(NamedTuple):
    """The location of the product of a parameter and its mask. It is used like a `BufferSlot`."""

    owner: nn.Module
    attribute: str

    def get(self) -> Tensor | None:
        return vars(self.owner).get(self.attribute)

    def set(self, tensor: Tensor) -> None:
        owner, name = self
        if name not in pruning_hooks(owner):
            from torch.nn.utils import prune

            mask = module_buffers(owner).get(f"{name}_mask")
            prune.identity(owner, name)
            if mask is not None:  # it was restored first
                module_buffers(owner)[f"{name}_mask"] = mask
        setattr(owner, name, tensor)

    def write(self, saved: Tensor) -> None:
        device = next(self.owner.parameters(recurse=False)).device
        self.set(saved.detach().to(device, copy=True))


def undo(owner: nn.Module, name: str, order: Sequence[str]) -> None:
    """Remove the mask of a parameter. Unlike `prune.remove`, this leaves its values as they are.

    Args:
        order: the names that the parameters of the module had at first.
    """
    del forward_pre_hooks(owner)[pruning_hooks(owner)[name]]
    del vars(owner)[name], module_buffers(owner)[f"{name}_mask"]
    params = module_dicts(owner)[0]
    params[name] = params.pop(f"{name}_orig")
    if params.keys() == set(order):
        params.update({key: params.pop(key) for key in order})


def allow_second_removal(until: ExitStack) -> None:
    """Let code that runs again remove a mask which the restored model lacks already."""

    def remove(below: Any, module: nn.Module, name: str) -> Any:
        is_removed = isinstance(getattr(module, name, None), nn.Parameter)
        return module if is_removed else below(module, name)

    if (prune := sys.modules.get("torch.nn.utils.prune")) is not None:
        patch(prune, "remove", around(remove), until=until)
