"""Finds gradients that a script carries from one step into the next one. No restore has them.

Most scripts have gradients at a commit, but clear them before the next backward pass. Only the
next step shows whether a script does. So the smallest gradients serve as *witnesses*: some for each
optimizer, and some for the parameters without an optimizer. A witness is carried if no backward
pass finds it cleared before its optimizer steps.

In the first steps of a call, all gradients of the optimizers are witnesses, so the line comes
early. After a restore, each witness that had a content is filled with -0.0. Adding to this number
changes no bit, and a decay keeps it, while `zero_()` does not.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from itertools import compress, islice, repeat
from operator import attrgetter, is_not
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from resilient.patches import around, patch
from resilient.state.encoding import bytes_or_hole
from resilient.torch_private.tensors import local_tensor

CARRIED = "the script carries its gradients from one step into the next one"

OpenWitnesses = list[tuple[list[str], Any]]
"""Paths, each time with a hole of one byte. They have a content unless it is 0; see record.py."""

_NUM_WATCHED_STEPS = 2
_MAX_FURTHER, _MAX_ELEMENTS = 31, 1 << 18  # the witnesses after the first one of an optimizer
_WAS_SEEN = "_was_witness"  # `Module.to` cannot swap a gradient to which a weak reference exists


class CarriedGradients:
    """The witnesses of one call of the train function.

    Attributes:
        carried: the reason for the path of each gradient that has outlived its step.
        open_witnesses: the rest of the last result of `commit`, which only the device knows.

    Args:
        params: by path.
        objects: the protected objects, among which the optimizers are.
    """

    def __init__(self, params: Mapping[str, Tensor], objects: Iterable[Any]) -> None:
        self.carried: dict[str, str] = {}
        self.open_witnesses: OpenWitnesses = []
        self._optimizers = [value for value in objects if isinstance(value, Optimizer)]
        self._open: dict[str, Tensor] = {}  # the parameters whose witness is not cleared yet
        self._last: set[str] = set()  # the newest result of `commit`
        self._is_witness: dict[str, bool] = {}  # see `_further`
        self._watching = ExitStack()
        self._num_commits, self._has_looked = 0, False
        self.follow(params)

    def follow(self, params: Mapping[str, Tensor]) -> None:
        """Sort the parameters by their optimizers, and put the smallest ones first."""
        stepped_by = {
            id(param): optimizer
            for optimizer in self._optimizers
            for group in optimizer.param_groups
            for param in group["params"]
        }
        self._groups: dict[Optimizer | None, dict[str, Tensor]] = {}
        for path, param in sorted(params.items(), key=lambda item: local_tensor(item[1]).numel()):
            if local_tensor(param).numel():
                self._groups.setdefault(stepped_by.get(id(param)), {})[f"{path}.grad"] = param

    def commit(self) -> Iterable[str]:
        """Return the paths of the witnesses that have a content at the end of a step.

        A gradient is read only if the script may have cleared it in place: it is older than this
        step, or the last one was empty. Only the first commits of a call wait for the result.
        """
        self._judge(None)
        self._num_commits += 1
        found: set[str] = set()
        self.open_witnesses = []
        for params in self._groups.values():
            has_gradient = map(is_not, map(attrgetter("grad"), params.values()), repeat(None))
            for path, param in (rest := compress(params.items(), has_gradient)):
                grad: Any = param.grad
                if grad.layout is not torch.strided:
                    continue
                is_new = path in self._last and _WAS_SEEN not in vars(grad)
                flag, further = is_new or _any_bit(param), islice(rest, _MAX_FURTHER)
                is_late = self._num_commits > _NUM_WATCHED_STEPS
                if is_late and isinstance(flag, Tensor) and not flag.is_cpu:
                    paths = [path, *self._further(further)]
                    self.open_witnesses.append((paths, bytes_or_hole(flag)))
                elif flag:
                    found.update([path], self._further(further))
                vars(grad)[_WAS_SEEN] = True
                break
        self._last = found
        self._watch_first_steps()
        return found

    def _watch_first_steps(self) -> None:
        if self._num_commits <= _NUM_WATCHED_STEPS:
            # Without an optimizer, a gradient is seldom used. So only a restore names its loss.
            stepped = (params for key, params in self._groups.items() if key is not None)
            items = (item for params in stepped for item in params.items())
            self._watch({path: param for path, param in items if param.grad is not None})

    def _further(self, params: Iterable[tuple[str, Tensor]]) -> list[str]:
        """Return those of these gradients that are small, and had a content at their first commit.

        Only the first commits of a call read them, so that no later step waits for the device.
        """
        paths = []
        for path, param in params:
            if path not in self._is_witness and self._num_commits <= _NUM_WATCHED_STEPS:
                is_small = local_tensor(param).numel() <= _MAX_ELEMENTS
                self._is_witness[path] = is_small and bool(_any_bit(param))
            paths.append(path)
        return list(filter(self._is_witness.get, paths))

    def expect(self, paths: Iterable[str]) -> None:
        """Find out whether the script misses the gradients for which `commit` gave these paths."""
        found = {k: params[k] for k in paths for params in self._groups.values() if k in params}
        for param in found.values():
            param.grad = torch.zeros_like(param, dtype=param.grad_dtype)
            local_tensor(param.grad).neg_()
        self._watch(found)

    def close(self) -> None:
        self._open = {}
        self._watching.close()

    def _watch(self, witnesses: dict[str, Tensor]) -> None:
        if witnesses and not self._open:
            # No hook of a parameter of FSDP2 runs before its gradient is added to the old one.
            patch(torch.autograd, "backward", around(self._backward), until=self._watching)
            for optimizer in self._optimizers:
                self._watching.enter_context(optimizer.register_step_post_hook(self._judge))
        self._open, self._has_looked = self._open | witnesses, False

    def _backward(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        self._open = {path: param for path, param in self._open.items() if _any_bit(param)}
        self._has_looked = True
        return below(*args, **kwargs)

    def _judge(self, optimizer: Optimizer | None, *_: Any) -> None:
        """Note that the open witnesses of an optimizer have been used. None: a step ends."""
        for path in self._groups.get(optimizer, {}).keys() & self._open.keys():
            del self._open[path]
            if self._has_looked:  # else the script assigns its gradients
                self.carried[path] = CARRIED
        if optimizer is None and not self._open:
            self.close()


def _any_bit(param: Tensor) -> bool | Tensor:
    """Return whether a parameter has a dense gradient in which a bit is set."""
    grad = local_tensor(param.grad)
    if grad is None or grad.layout is not torch.strided:
        return False
    if grad.is_cuda and torch.cuda.is_current_stream_capturing():
        return False
    numbers = torch.view_as_real(grad.resolve_conj()) if grad.is_complex() else grad
    return torch.any(numbers.detach().view(getattr(torch, f"int{8 * numbers.itemsize}")))
