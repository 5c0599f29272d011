"""Causes the faults of `--inject` in the steps, and records these for `resilient check`."""

from contextlib import ExitStack

import torch
from torch import Tensor

from resilient.core.devices.device import is_capturing
from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.state.training.closures import before_update
from resilient.ext.inject.injector import Injector


class InjectionPoints(CallExtension):
    """Shows the injector the points that one call of the train function reaches."""

    def __init__(self, call: TrainCall, injector: Injector) -> None:
        self._call, self._steps, self._injector = call, call.steps, injector
        self._hooks = ExitStack()

    def reached(self, point: str) -> None:
        steps, injector, device = self._steps, self._injector, self._call.device
        if point == "loop":
            injector.reached_loop(steps.step)
        if point not in injector.points:
            return
        if injector.is_due(point, steps.step):
            steps.votes.settle()  # the fault must find the device at this point, too
            if device.type != "cpu" and not is_capturing(device):
                torch.accelerator.current_stream(device).synchronize()
        injector.reached(point, steps.step, self._call.context.protected)

    def begin_training(self, objects: Objects) -> None:
        points = self._injector.points
        for optimizer in self._steps.optimizers:
            if "optimizer" in points:
                inject = before_update(lambda _: self.reached("optimizer"))
                self._hooks.enter_context(optimizer.register_step_pre_hook(inject))
            if "after-step" in points:
                hook = optimizer.register_step_post_hook(lambda *_: self.reached("after-step"))
                self._hooks.enter_context(hook)
        if "backward" in points:
            self._call.local_gradients.add(self._spoil, changes=True)

    def _spoil(self, name: str, gradient: Tensor) -> Tensor:
        return self._injector.spoil(gradient, self._call.context.step)

    def close(self) -> None:
        self._hooks.close()
