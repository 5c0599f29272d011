"""Gives the gradients of each microbatch the right weight, before they are averaged.

DDP and FSDP2 average over the ranks, and give each rank the same weight. But the microbatches can
have different sizes. So the gradient of each parameter is first multiplied by a factor. For a
microbatch with n of the N samples of the global batch, and w ranks, this factor is w * n / N. The
sum over all microbatches is then the gradient of the whole batch. Padding gets the factor 0. On
the first number of ranks, each real batch has the factor 1, and no gradient has a hook.

The factor cannot be applied to the gradients of module outputs instead. If one module used the
output of another one, the parameters of the latter would get the factor twice.

An expert computes with the tokens of other replicas, whose factors may be other ones. So a job that
may have experts gives the factor to the *loss*, which is each single number at which a backward
pass begins. This misses a gradient that a module adds by itself, as for a hidden auxiliary loss.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.autograd.graph import get_gradient_edge

from resilient.core.torch_private.tensors import (
    change_first_gradients,
    is_dtensor,
    local_tensor,
    with_local_tensor,
)


class LossWeights:
    """Applies the weights to the gradients of modules, during one generation.

    Attributes:
        weighs_losses: the losses get the factor, and not the parameters.
        may_weigh_twice: a batch has had a further loss, which may contain a weighted gradient.

    Args:
        world_size: number of the ranks that average gradients.
    """

    def __init__(self, world_size: int) -> None:
        self._factor, self._world_size = 1.0, world_size
        self.weighs_losses = self.may_weigh_twice = False
        self._reaches_input: bool | None = None
        self._patches: ExitStack | None = None
        self._has_missed = False  # a backward pass has begun without a loss
        self._has_scaled = False  # since the last call of `weigh`
        self._handles: list[Any] = []
        self._weighed: dict[int, Any] = {}  # id of a parameter -> the object that has its hook
        self._waiting: list[tuple[nn.Parameter, bool]] = []  # without a hook yet, with `is_stage`

    def add(self, module: nn.Module, *, is_stage: bool = False) -> None:
        """Add a module that FSDP2 has not sharded.

        Args:
            is_stage: it may belong to a pipeline. Some schedules compute the gradients with
                `torch.autograd.grad`, whose results otherwise get no weight.
        """
        known = {*self._weighed, *(id(param) for param, _ in self._waiting)}
        new = (param for param in module.parameters() if id(param) not in known)
        self._waiting += [(param, is_stage) for param in new if param.requires_grad]

    def add_sharded(self, module: nn.Module) -> None:
        """Add a module, after `fully_shard` and before its first forward pass."""
        from torch.distributed.fsdp import FSDPModule

        # Autograd uses the gathered parameters of FSDP2. A hook of FSDP2 sets them at the beginning
        # of the forward pass of each sharded module, before this hook. They are the same objects
        # each time.
        hook = torch.compiler.disable(self._weigh_parameters)
        for part in module.modules():
            if part is module or isinstance(part, FSDPModule):
                self._handles.append(part.register_forward_pre_hook(hook))

    @property
    def is_unused(self) -> bool:
        """Whether hooks still wait for the first gradient with the newest weight."""
        return bool(self._weighed or self._patches) and self._factor != 1.0 and not self._has_scaled

    @property
    def has_missed(self) -> bool:
        """Whether a backward pass has needed the newest weight, but no loss has got it."""
        return self._has_missed and not self._has_scaled

    def weigh(self, num_samples: float, num_global: float) -> None:
        """Set the weight for the next backward pass.

        Args:
            num_samples: number of samples in the microbatch.
            num_global: number of samples in the global batch.
        """
        share, self._has_scaled = self._world_size * num_samples, False
        self._factor = 1.0 if share == num_global else share / num_global
        self._has_missed = False
        if self.weighs_losses:
            if self._factor != 1.0 and self._patches is None:
                self._patches = ExitStack()
                change_first_gradients(self._scale_losses, self._patches)
            return
        if self._factor != 1.0:
            self.hook_now()

    def hook_now(self) -> None:
        """Register the hooks that otherwise wait for the first factor that is not 1."""
        while self._waiting and not self.weighs_losses:
            param, is_stage = self._waiting.pop()
            # The script may have frozen the parameter for a while, as GANs do with their critic.
            requires_grad = param.requires_grad
            param.requires_grad_(True)
            if is_stage:
                self._handles.append(param.register_hook(self._scale))
            else:
                node = self._weighed[id(param)] = get_gradient_edge(param).node
                self._handles.append(node.register_prehook(lambda grads: (self._scale(*grads),)))
            param.requires_grad_(requires_grad)

    def _weigh_parameters(self, module: nn.Module, args: Any) -> None:
        """Register hooks for the gradients of the parameters that this module uses now."""
        if self._factor == 1.0 or self.weighs_losses:
            return
        # Parameters of a submodule may not be gathered yet. Autograd does not use these shards, so
        # their hooks never run, and no gradient is multiplied twice.
        for param in module.parameters():
            if param.requires_grad and id(param) not in self._weighed:
                self._weighed[id(param)] = param
                self._handles.append(param.register_hook(self._scale))

    def _scale_losses(
        self, outputs: Sequence[Any], gradients: Sequence[Any], accumulates: bool
    ) -> Sequence[Any]:
        self._has_missed = self._factor != 1.0
        if not accumulates:  # the result may go into a loss, as with a gradient penalty
            return gradients
        if self._factor != 1.0 and _is_of_loss(gradients[0]):
            self.may_weigh_twice |= self._has_scaled and bool(self._reaches_input)
            if self._reaches_input is None:  # the first weighted loss stands for all
                self._reaches_input = _reaches_input(outputs[0])
        return [self._scale(one) if _is_of_loss(one) else one for one in gradients]

    @contextmanager
    def by_hand(self) -> Iterator[float]:
        """Yield the factor that the caller must give to its losses, which get no other one."""
        if not self.weighs_losses:
            yield 1.0
            return
        factor, self._factor, self._has_scaled = self._factor, 1.0, True
        try:
            yield factor
        finally:
            self._factor = factor

    def _scale(self, grad: Any) -> Any:
        """Return the gradient, multiplied by the factor."""
        if self._factor == 1.0 or grad is None:
            return grad
        self._has_scaled = True
        # A product of a DTensor itself would first add up partial sums over the ranks, and a
        # product with 0 would not remove infinite values.
        local = local_tensor(grad)
        scaled = local * self._factor if self._factor else torch.zeros_like(local)
        return with_local_tensor(grad, scaled) if is_dtensor(grad) else scaled

    def settle(self) -> None:
        """End the step, because a later backward pass may use data that is not from the loader."""
        self._factor, self._has_missed = 1.0, False

    def detach(self) -> None:
        """Remove all hooks, because the generation has ended."""
        for handle in self._handles:
            handle.remove()
        if self._patches is not None:
            self._patches.close()
        self._handles, self._weighed, self._waiting, self._patches = [], {}, [], None


def _is_of_loss(gradient: Any) -> bool:
    return gradient is not None and gradient.shape in ((), (1,))


def _reaches_input(loss: Any) -> bool:
    """Return whether the backward pass of a loss fills the `grad` of another tensor than a
    parameter."""
    seen, nodes = set(), [getattr(loss, "grad_fn", None)]
    while nodes:
        if (node := nodes.pop()) is not None and node not in seen:
            seen.add(node)
            nodes += [following for following, _ in node.next_functions]
    leaves = (node.variable for node in seen if hasattr(node, "variable"))
    return not all(isinstance(leaf, nn.Parameter) for leaf in leaves)
