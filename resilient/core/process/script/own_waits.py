"""Shows the agent when a rank of an unmodified script waits for the other ranks.

The watcher finds the waits that do not end, and the clock shows which rank is slow.
"""

from typing import Any

import torch
import torch.distributed as dist

from resilient.core.devices.device import is_capturing
from resilient.core.devices.step_clock import StepClock
from resilient.core.process.watcher import Watcher
from resilient.core.protocol.page import Page
from resilient.core.torch_private.tensors import call_after_backward


class OwnWaits:
    """Watches the calling thread from the first step of an optimizer on."""

    def __init__(self, page: Page, optimizer: Any) -> None:
        Watcher(page, is_unmodified=True)
        params = [param for group in optimizer.param_groups for param in group["params"]]
        trained = [param for param in params if param.grad is not None] or params
        self._device = _device_of(trained)
        self._clock = StepClock(page, self._device, dist.get_world_size())
        # DDP waits in C++, in the last callback of the backward pass. It queues this callback only
        # when it has all gradients, so the hook of any one parameter can queue another one before.
        plain = (param for param in reversed(trained) if type(param) is torch.nn.Parameter)
        last = next((param for param in plain if param.requires_grad and param.is_leaf), None)
        self._hook = None if last is None else last.register_post_accumulate_grad_hook(self._note)

    def end_step(self, step: int) -> None:
        """Write the times of a step to the page. step: the number of steps, with this one."""
        if not is_capturing(self._device):
            self._clock.commit(step)

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def _note(self, _: torch.Tensor) -> None:
        if not torch.compiler.is_compiling():
            call_after_backward(self._before_reducer)

    def _before_reducer(self) -> None:
        if self._clock.begin_wait():
            call_after_backward(self._clock.end_wait)


def _device_of(params: list[torch.Tensor]) -> torch.device:
    """Return the device on which the rank computes. Its optimizer may keep copies on the CPU."""
    if torch.cuda.is_initialized():
        current = torch.device("cuda", torch.cuda.current_device())
        return next((param.device for param in params if param.is_cuda), current)
    return torch.device("cpu")
