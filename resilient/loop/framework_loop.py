"""Gives the adapters of frameworks their view of a call of the train function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader

from resilient import frameworks
from resilient.data.loader import FrameworkLoader
from resilient.errors import ConfigError
from resilient.loop.call import TrainCall
from resilient.loop.sections import Section
from resilient.state.objects.settings import differences


def adapt(call: TrainCall, trainer: Any, objects: dict[str, Any]) -> None:
    """See `Job.adapt`."""
    call.steps.check()
    if call.context.exact or call.generation_context.mesh is not None:
        what = "exact=True" if call.context.exact else "parallel="
        raise ConfigError(f"job.adapt() does not support {what}")
    frameworks.adapt(FrameworkLoop(call, objects), trainer)


class FrameworkLoop:
    """Implements `frameworks.loop.Loop`, which describes the methods.

    Args:
        objects: the script protects these together with those of the framework.
    """

    def __init__(self, call: TrainCall, objects: dict[str, Any]) -> None:
        self.device, self.world_size = call.device, call.generation_context.world_size
        self.is_start = call.generation_context.resume_point.is_start
        self.is_repeated = call.is_repeated
        call.steps.sections.are_repeated = True
        self._call, self._steps, self._objects = call, call.steps, objects

    @property
    def first_world_size(self) -> int:
        return self._call.first_world_size

    @property
    def step(self) -> int:
        return self._steps.step

    @property
    def num_epochs(self) -> int:
        return self._call.epochs.num_ended

    @property
    def is_step_made(self) -> bool:
        return self._steps.is_made

    @property
    def is_after_batches(self) -> bool:
        return self._steps.is_after_batches

    def choose_once(self, name: str, choose: Callable[[Any], Any]) -> Any:
        return self._call.choose_once(name, choose)

    def make_loader(self, plain: DataLoader, *, accumulate: int, seed: int) -> FrameworkLoader:
        if plain.batch_sampler is None:
            raise ConfigError("job.adapt() needs a training DataLoader with a batch_size")
        return self._call.loader(FrameworkLoader, plain, None, accumulate=accumulate, seed=seed)

    def skip_to(self, loader: FrameworkLoader, epoch: int, num_steps: int) -> None:
        self._call.epochs.num_ended = epoch
        loader.skip_to(num_steps)

    def protect(self, objects: dict[str, Any]) -> None:
        for name in objects.keys() & self._objects.keys():
            raise ConfigError(f"job.adapt() uses the name {name} itself: choose another one")
        self._call.protect(objects | self._objects)

    def show_total(self, num_steps: int) -> None:
        self._call.context.page.set_total_steps(num_steps)

    def note_changes(self, before: dict[str, Any], now: dict[str, Any]) -> None:
        self._call.context.protected.changes.note(differences(before, now))

    def keep_settings(self) -> None:
        self._call.context.protected.changes.keep_settings()

    def rewind(self) -> None:
        self._call.context.protected.replay.rewind_small_state()

    def commit(self) -> None:
        self._call.commit()

    def check_finite(self) -> None:
        self._steps.check_finite()

    def verify(self) -> None:
        self._call.monitors.verify()

    def begin_section(self, name: str, *, may_write: bool = True) -> Section:
        return self._steps.sections.begin(name, may_write=may_write)

    def end_batches(self) -> None:
        self._steps.end_batches()

    def end_epoch(self, loader: FrameworkLoader, *, is_cut_short: bool) -> None:
        epochs = self._call.epochs

        def advance() -> None:
            if not is_cut_short:
                epochs.num_ended += 1
                loader.end_epoch()

        self._steps.end_epoch(advance)

    def end_training(self) -> None:
        self._call.result.end_loop()
