"""Finds out when a backward pass reaches a module, and when this pass ends.

An autograd hook of each parameter reports that its gradient is there. `BackwardHooks` is the base
class of everything that needs this. `DdpWatch` only watches how torch exchanges the gradients.
"""

import functools
from collections.abc import Callable
from operator import attrgetter
from types import NoneType

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from resilient.core.devices.step_clock import StepClock
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.torch_private import waits
from resilient.core.torch_private.ddp import check_exchanged
from resilient.core.torch_private.tensors import call_after_backward, current_backward, running_node
from resilient.errors import ConfigError

_NUM_FULL_STEPS, _ELEMENTS_PER_HOOK = 4, 1 << 22
"""After its first steps, a `DdpWatch` keeps one hook for so many elements. An abort ends the
backward pass at the next one."""


class BackwardHooks:
    """Follows the backward passes of one module during one generation.

    Attributes:
        ids: identities of the parameters that are trained.
        has_exchanged: this rank has received the gradients of all ranks in the current step.
        check: is called at each gradient, and can end the backward pass with an exception.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.has_exchanged = False
        self.check: Callable[[], None] | None = None
        # The last parameter comes first. This is roughly the order in which the gradients arrive.
        trained = [named for named in module.named_parameters() if named[1].requires_grad][::-1]
        self._names = [name for name, _ in trained]
        self._params = [param for _, param in trained]
        self.ids = frozenset(map(id, self._params))
        self._is_open = False  # a backward pass that counts has begun, and is not complete
        self._backward = -1  # autograd's number of the newest backward pass
        self._before_step = -1  # this number at the first microbatch of the step
        self._seen = bytearray(len(self._params))  # 1: the gradient has arrived
        self._unhooked = bytes(self._seen)  # 1: the parameter has lost its hook
        self._earlier: list[nn.Parameter] = []  # have gradients of earlier microbatches
        self._handles = [
            param.register_post_accumulate_grad_hook(functools.partial(self._hook, index))
            for index, param in enumerate(self._params)
        ]

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        """Prepare the backward pass of the microbatch with this index among those of this rank."""
        self._is_open = False  # an exception may have interrupted the last backward pass
        if not index:
            self._before_step, self._earlier = self._backward, []
        elif self._backward != self._before_step:  # else the script reads ahead, and may clear them
            self._earlier = [param for param in self._params if param.grad is not None]

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        """Complete the gradients. Every rank calls this before a protected optimizer steps."""
        self._earlier = []

    def settle(self) -> None:
        """End the step before its commit."""
        self.has_exchanged, self._earlier = False, []

    def detach(self) -> None:
        """Remove the hooks. Parameters and gradients stay."""
        for handle in self._handles:
            handle.remove()
        self._handles, self._is_open = [], False
        self.check = None

    def has_any_of(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the optimizer trains a parameter of this module."""
        groups = optimizer.param_groups
        return not all(self.ids.isdisjoint(map(id, group["params"])) for group in groups)

    # ------------------------------------------------------------ in the backward pass

    def _counts(self) -> bool:
        """Return whether the subclass must handle the running backward pass."""
        raise NotImplementedError

    def _begin(self) -> None:
        """Handle the beginning of a backward pass that counts."""
        self._is_open = True
        self._seen[:] = self._unhooked

    def _receive(self, index: int) -> None:
        """Handle the gradient of the parameter with this index."""
        self._seen[index] = 1

    def _finish(self) -> None:
        """Handle the end of the backward pass. Some parameters may have got no gradient."""
        raise NotImplementedError

    def _hook(self, index: int, _: torch.Tensor) -> None:
        if self.check is not None:
            self.check()
        backward = current_backward()
        if backward != self._backward:
            self._backward = backward
            self._enter_backward()
        if self._is_open:
            self._receive(index)

    def _enter_backward(self) -> None:
        """Handle the first gradient of a backward pass. With reentrant activation checkpointing,
        the pass can be nested in another one.

        Raises:
            ConfigError: the script has cleared the gradients of earlier microbatches of this step.
        """
        if NoneType in map(type, map(attrgetter("grad"), self._earlier)):
            raise ConfigError(
                "gradients were cleared between the batches of one step, which loses those of the "
                "batches before: call zero_grad() after optimizer.step()"
            )
        if self._counts():
            if not self._is_open:
                self._begin()
            call_after_backward(self._backward_ended)

    def _backward_ended(self) -> None:
        # After a nested pass, the outer one continues, and computes the other gradients.
        if self._is_open and (running_node() is None or all(self._seen)):
            self._is_open = False
            self._finish()


class DdpWatch(BackwardHooks):
    """Notes when torch's DDP exchanges the gradients of a module, and how long it waits for them.

    Autograd runs the hook of a parameter before that of DDP's reducer. So the reducer sends nothing
    before `_begin`, and begins to wait only after `_finish`.

    A hook takes as long as a small kernel. If DDP demands a gradient for each parameter, a few
    hooks show each pass, so the watch removes most of them after its first steps.
    """

    def __init__(self, ddp: DistributedDataParallel, clock: StepClock) -> None:
        super().__init__(ddp.module)
        self._ddp, self._clock = ddp, clock
        self.is_local = False  # the newest backward pass has run in `no_sync()`
        self._num_steps = 0
        self._order: list[int] = []  # of the gradients in the newest pass that has counted

    def settle(self) -> None:
        super().settle()
        self._num_steps += 1
        is_whole = len(self._order) == len(self._params) and not self._ddp.find_unused_parameters
        if self._num_steps == _NUM_FULL_STEPS and is_whole:
            self._remove_most_hooks()

    def _remove_most_hooks(self) -> None:
        """Keep the hooks of the first and the last gradient, and some in between."""
        unhooked, num_elements = bytearray(len(self._params)), 0
        for index in self._order[1:-1]:
            num_elements += self._params[index].numel()
            if num_elements < _ELEMENTS_PER_HOOK:
                self._handles[index].remove()
                unhooked[index] = 1
            else:
                num_elements = 0
        self._unhooked = bytes(unhooked)

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        # Torch reports unused parameters only in the next step. A recovery would hide this error
        # each time, and the job would go on with gradients that are not averaged.
        super().flush(optimizer)
        check_exchanged(self._ddp)

    def _enter_backward(self) -> None:
        self.is_local, waits.is_reducer_waiting = not self._counts(), False
        super()._enter_backward()

    def _counts(self) -> bool:
        # Both are False if the forward pass and the backward pass run in `no_sync()`.
        return bool(self._ddp.require_forward_param_sync or self._ddp.require_backward_grad_sync)

    def _begin(self) -> None:
        super()._begin()
        self.has_exchanged, self._order = False, []

    def _receive(self, index: int) -> None:
        self._seen[index] = 1
        self._order.append(index)

    def _finish(self) -> None:
        self._clock.begin_wait()
        waits.is_reducer_waiting = True
        call_after_backward(self._reducer_returned)  # it does not run if the reducer raises

    def _reducer_returned(self) -> None:
        self.has_exchanged = True
        waits.is_reducer_waiting = False
        self._clock.end_wait()
