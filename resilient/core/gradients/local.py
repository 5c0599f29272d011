"""Shows each gradient as this rank has computed it, before DDP or FSDP2 averages it.

After the average, a wrong value is on all ranks, and nobody can tell where it came from.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from resilient.core.torch_private.tensors import (
    fsdp_modules,
    is_dtensor,
    local_tensor,
    parameters_in,
    submodules,
    with_local_tensor,
)

See = Callable[[str, Tensor], Tensor]
"""Gets the name of a parameter and this rank's part of its gradient, and returns the tensor with
which the backward pass goes on."""


class GradientObservers:
    """Shares one set of hooks among several observers. The hooks exist only while there is one.

    Attributes:
        modules: the protected modules, by name.
        before_hooking: is called before the hooks are added, to register others ahead of them.

    Args:
        is_training: returns whether the running backward pass belongs to a step.
    """

    def __init__(self, is_training: Callable[[], bool]) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.before_hooking: Callable[[], None] | None = None
        self._is_training = is_training
        self._observers: list[See] = []
        self._hooks: LocalGradients | None = None

    def add(self, see: See, *, changes: bool = False) -> None:
        """Show each further gradient to an observer. One that changes them comes first."""
        if see not in self._observers:
            self._observers.insert(0 if changes else len(self._observers), see)
        if self._hooks is None:
            if self.before_hooking is not None:
                self.before_hooking()
            self._hooks = LocalGradients(self.modules, self._see)

    def remove(self, see: See) -> None:
        if see in self._observers:
            self._observers.remove(see)
        if not self._observers and self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    def _see(self, name: str, gradient: Tensor) -> Tensor:
        if self._is_training():
            for see in self._observers:
                gradient = see(name, gradient)
        return gradient

    def close(self) -> None:
        for see in self._observers.copy():
            self.remove(see)
        self.modules, self.before_hooking = {}, None


class LocalGradients:
    """Hooks on the parameters of some modules. They are outside of compiled code, so they change no
    kernel and no bit.

    Args:
        modules: by their names.
    """

    def __init__(self, modules: Mapping[str, nn.Module], see: See) -> None:
        self._see = see
        self._handles: list[Any] = []
        self._hooked: set[Tensor] = set()
        for name, module in modules.items():
            self._hook_parameters(name, module)
            # FSDP2 puts the parameters that autograd uses into a module only for its passes.
            sharded = set(fsdp_modules(module))
            for path, part in submodules(module, name).items():
                if part in sharded:
                    hook = torch.compiler.disable(partial(self._hook_parameters, path))
                    self._handles.append(part.register_forward_pre_hook(hook))

    def _hook_parameters(self, path: str, module: nn.Module, *_: Any) -> None:
        for name, param in parameters_in(module):
            is_trained = param.requires_grad and not nn.parameter.is_lazy(param)
            if is_trained and param not in self._hooked:
                self._hooked.add(param)
                self._handles.append(param.register_hook(partial(self._pass, f"{path}.{name}")))

    def _pass(self, name: str, grad: Any) -> Any:
        local = local_tensor(grad)
        if grad is None or (new := self._see(name, local)) is local:
            return None
        return with_local_tensor(grad, new) if is_dtensor(grad) else new

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
        self._handles, self._hooked = [], set()
