"""Restores the gradients that a script carries from one step into the next one.

Most scripts have gradients at the end of a step, but clear them before the next backward pass. A
copy of those would double the size of each checkpoint. Only the next step shows whether a script
clears them, so some checkpoints begin a *watch*: the first ones of a call, and each one in whose
step an optimizer has not stepped. A gradient is *carried* if no backward pass finds it cleared
before its optimizer steps, or, without an optimizer, before the next checkpoint. All later
checkpoints have it.

A checkpoint says whether it lacks gradients that were under watch. If a job continues from it, and
then finds that they are carried, it ends.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.core.patches import around, patch
from resilient.core.state.encoding import contents_of
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.plain import MAX_SMALL_BYTES, Fields
from resilient.core.state.objects.shard import shards_in
from resilient.core.torch_private.tensors import local_tensor, parameters_in
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError

NAME = "(gradients)"
"""The name of the gradients among the protected objects."""

_NUM_WATCHED = 2  # checkpoints of each call
SAVED, LACKING = "saved", "lacking"  # the fields


class CarriedGradients(Fields):
    """The gradients of one call of the train function.

    Args:
        objects: the protected objects by name.
        handled: the arguments of `job.mark_handled`.
        step: returns the number of steps that have ended.
    """

    def __init__(
        self, objects: Mapping[str, Any], handled: Collection[str], step: Callable[[], int]
    ) -> None:
        self._objects, self._handled, self._step = objects, handled, step
        self._optimizers = [value for value in objects.values() if isinstance(value, Optimizer)]
        self._carried: dict[str, Tensor] = {}  # the parameters by path, like the next two
        self._open: dict[str, Tensor] = {}  # their gradients are not cleared yet
        self._saved: dict[str, Tensor] = {}  # the newest checkpoint has these of them
        self._lacking: list[str] = []  # and lacks these
        self._lost: Collection[str] = ()  # those that the restored checkpoint has lacked
        self._watch, self._hooks = ExitStack(), ExitStack()
        self._num_checkpoints, self._has_looked = 0, False
        self._updates: dict[int, int] = {}  # the newest step of each optimizer, by its id
        for optimizer in self._optimizers if self._optimizers[1:] else ():
            self._hooks.enter_context(optimizer.register_step_post_hook(self._note_update))

    def _note_update(self, optimizer: Optimizer, *_: Any) -> None:
        self._updates[id(optimizer)] = self._step() + 1

    def begin_checkpoint(self, step: int) -> None:
        """Decide which gradients the checkpoint of a step that has ended gets.

        Raises:
            ConfigError: the job has continued without carried gradients.
        """
        self._num_checkpoints += 1
        if self._open:
            self._judge(None)
        if lost := self._carried.keys() & self._lost:
            raise ConfigError(
                f"the script carries {min(lost)} from one step into the next one, but the job has "
                "continued from a checkpoint that was taken before this was known. Clear the "
                "gradients after each optimizer step, or begin the training again. If nothing uses "
                f'them, call job.mark_handled("{min(lost).partition(".")[0]}")'
            )
        self._lost = [
            path for path in self._lost if path in self._open or self._num_checkpoints < 3
        ]
        # A wrapper has the parameters of its inner optimizer, and only one of them may run hooks.
        updated = _ids_in([one for one in self._optimizers if self._updates.get(id(one)) == step])
        idle = [one for one in self._optimizers if updated and updated.isdisjoint(_ids_in([one]))]
        waiting = self._with_gradients(idle, with_modules=False) if idle else {}
        is_small = sum(local_tensor(param).nbytes for param in waiting.values()) <= MAX_SMALL_BYTES
        self._saved = waiting if is_small else {}
        if self._num_checkpoints <= _NUM_WATCHED:
            waiting = self._with_gradients(self._optimizers, with_modules=True)
        self._open, self._has_looked = self._open | waiting, False
        self._lacking = sorted(self._open.keys() - self._saved.keys())
        self._watch.close()
        if self._open:
            # No hook of a parameter of FSDP2 runs before its gradient is added to the old one.
            patch(torch.autograd, "backward", around(self._backward), until=self._watch)
            for optimizer in self._optimizers:
                self._watch.enter_context(optimizer.register_step_post_hook(self._judge))

    def _with_gradients(self, optimizers: list[Optimizer], *, with_modules: bool) -> dict[str, Any]:
        """Return the parameters with a gradient of which it is not known that it is carried."""
        stepped = _ids_in(optimizers)
        return {
            path: param
            for path, param in self._parameters().items()
            if param.grad is not None and (with_modules or id(param) in stepped)
            if path not in self._carried and not is_within(path, self._handled)
        }

    def _parameters(self) -> dict[str, Tensor]:
        """Return the parameters of the modules and optimizers, by the paths of their gradients."""
        found: dict[int, tuple[str, Tensor]] = {}
        # The framework of a shard keeps its own things in the gradients.
        for name, value in () if shards_in(self._objects) else self._objects.items():
            if isinstance(value, nn.Module):
                params = parameters_in(value)
                found |= {id(param): (f"{name}.{path}.grad", param) for path, param in params}
            elif isinstance(value, Optimizer):
                trained = (param for group in value.param_groups for param in group["params"])
                for index, param in enumerate(trained):
                    found.setdefault(id(param), (f"{name}.param.{index}.grad", param))
        return dict(found.values())

    def _backward(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        flags = {path: _any_bit(param) for path, param in self._open.items()}
        found = {path: flag for path, flag in flags.items() if flag is not None}
        are_set = contents_of(found.values())  # this waits only once for the device
        self._open = {k: self._open[k] for k, data in zip(found, are_set, strict=True) if any(data)}
        self._has_looked = True
        return below(*args, **kwargs)

    def _judge(self, optimizer: Optimizer | None, *_: Any) -> None:
        """Note that an optimizer has used its open gradients. None stands for a checkpoint, and for
        the parameters without an optimizer."""
        stepped = _ids_in(self._optimizers if optimizer is None else [optimizer])
        for path, param in list(self._open.items()):
            if (id(param) in stepped) == (optimizer is not None):
                del self._open[path]
                if self._has_looked:  # else the script assigns its gradients
                    self._carried[path] = param

    def read(self) -> dict[str, Any]:
        params = sorted((self._saved | self._carried).items())
        grads = {path: local_tensor(one.grad) for path, one in params if one.grad is not None}
        fields = {SAVED: {"grads": grads, "carried": sorted(self._carried)}} if params else {}
        return fields | ({LACKING: self._lacking} if self._lacking else {})

    def write(self, values: dict[str, Any]) -> None:
        if not self._num_checkpoints:
            self._lost = self._lacking = values.get(LACKING, self._lacking)
        if (saved := values.get(SAVED)) is None:
            return
        params = self._parameters()
        self._carried |= {path: params[path] for path in saved["carried"] if path in params}
        self._saved = {path: params[path] for path in saved["grads"] if path in params}
        for path, param in self._saved.items():
            if local_tensor(param).shape != saved["grads"][path].shape:
                raise ConfigError(
                    f"the script carries {path} from one step into the next one, and its shards "
                    "cannot follow another number of ranks: keep the size of the job"
                )
            if param.grad is None:
                param.grad = torch.zeros_like(param)
            local_tensor(param.grad).detach().copy_(saved["grads"][path])

    def close(self) -> None:
        self._watch.close()
        self._hooks.close()


def _ids_in(optimizers: list[Optimizer]) -> set[int]:
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return {id(param) for group in groups for param in group["params"]}


def _any_bit(param: Tensor) -> Tensor | None:
    """Return whether a bit is set in the gradient of a parameter, or None without a dense one."""
    grad = local_tensor(param.grad)
    if grad is None or grad.layout is not torch.strided:
        return None
    if grad.is_cuda and torch.cuda.is_current_stream_capturing():
        return None
    numbers = torch.view_as_real(grad.resolve_conj()) if grad.is_complex() else grad
    return torch.any(numbers.detach().view(getattr(torch, f"int{8 * numbers.itemsize}")))


for _hook in (CarriedGradients._note_update, CarriedGradients._judge):  # a step may be compiled
    never_compile(_hook, with_callees=True)
