"""Finds gradients that a script carries from one step into the next one. No restore has them.

Most scripts have gradients at a commit, but clear them before the next backward pass. Only the next
step shows whether a script does. So the gradients of the first commits of a call are watched. One
is carried if no backward pass finds it cleared before its optimizer steps, or, without an
optimizer, before the next commit.
"""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from resilient.core.patches import around, patch
from resilient.core.torch_private.tensors import local_tensor

_NUM_WATCHED_STEPS = 2


class CarriedGradients:
    """The gradients of one call of the train function.

    Attributes:
        carried: the paths of those that have outlived their step.

    Args:
        objects: the protected objects, among which the optimizers are.
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        self.carried: set[str] = set()
        self._optimizers = [value for value in objects if isinstance(value, Optimizer)]
        self._open: dict[str, Tensor] = {}  # the parameters whose gradient is not cleared yet
        self._watching = ExitStack()
        self._num_commits, self._has_looked = 0, False

    def commit(self, params: Mapping[str, Tensor]) -> None:
        """End a step. `params` are all parameters by path."""
        self._num_commits += 1
        if self._open:
            self._judge(None)
        if not self._open:
            self._watching.close()
        if self._num_commits > _NUM_WATCHED_STEPS:
            return
        found = {f"{path}.grad": param for path, param in params.items() if param.grad is not None}
        if found and not self._open:
            # No hook of a parameter of FSDP2 runs before its gradient is added to the old one.
            patch(torch.autograd, "backward", around(self._backward), until=self._watching)
            for optimizer in self._optimizers:
                self._watching.enter_context(optimizer.register_step_post_hook(self._judge))
        self._open, self._has_looked = self._open | found, False

    def close(self) -> None:
        """End the watch. A gradient that the interrupted step has not cleared counts as carried."""
        if self._has_looked:
            self.carried.update(self._open)
        self._open = {}
        self._watching.close()

    def _backward(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        self._open = {path: param for path, param in self._open.items() if _any_bit(param)}
        self._has_looked = True
        return below(*args, **kwargs)

    def _judge(self, optimizer: Optimizer | None, *_: Any) -> None:
        """Note that an optimizer has used its open gradients. None stands for the end of a step,
        and for the parameters without an optimizer."""
        optimizers = self._optimizers if optimizer is None else [optimizer]
        groups = (group for one in optimizers for group in one.param_groups)
        stepped = {id(param) for group in groups for param in group["params"]}
        for path, param in list(self._open.items()):
            if (id(param) in stepped) == (optimizer is not None):
                del self._open[path]
                if self._has_looked:  # else the script assigns its gradients
                    self.carried.add(path)


def _any_bit(param: Tensor) -> bool | Tensor:
    """Return whether a parameter has a dense gradient in which a bit is set."""
    grad = local_tensor(param.grad)
    if grad is None or grad.layout is not torch.strided:
        return False
    if grad.is_cuda and torch.cuda.is_current_stream_capturing():
        return False
    numbers = torch.view_as_real(grad.resolve_conj()) if grad.is_complex() else grad
    return torch.any(numbers.detach().view(getattr(torch, f"int{8 * numbers.itemsize}")))
