"""Gives the adapters of frameworks their view of a call of the train function."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from resilient.adapter import registry as adapters
from resilient.api.features import is_exact, services_of
from resilient.core.data.kinds import is_standard, plain_sampler_of
from resilient.core.devices import nccl
from resilient.core.loop.call import TrainCall
from resilient.core.loop.protect import protect
from resilient.core.loop.sections import Section
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import ResumeKind
from resilient.core.state.training.settings import differences
from resilient.core.stderr import say
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.adapter.kept import AnyFrameworkLoader, KeptFrameworkLoader
    from resilient.core.data.loader import FrameworkLoader


def adapt(call: TrainCall, trainer: Any, objects: dict[str, Any], rebuild: bool | None) -> None:
    """See `Job.adapt`."""
    call.steps.check()
    adapter = adapters.of_trainer(trainer)
    takes_mesh = adapter.takes_mesh and call.context.has_own_mesh
    if is_exact(call) or (call.generation_context.mesh is not None and not takes_mesh):
        what = "mesh=" if call.context.has_own_mesh else "parallel="
        what = "exact=True" if is_exact(call) else what
        raise ConfigError(f"job.adapt() does not support {what}")
    call.leave_out(trainer)
    adapter.adapt(FrameworkLoop(call, objects, rebuild), trainer)


class FrameworkLoop:
    """Implements `adapter.Loop`, which describes the methods.

    Args:
        objects: the script protects these together with those of the framework.
        rebuild: see `Job.adapt`.
    """

    def __init__(
        self, call: TrainCall, objects: dict[str, Any], rebuild: bool | None = None
    ) -> None:
        self._rebuild = rebuild
        self.device, self.world_size = call.device, call.generation_context.world_size
        self.is_start = call.generation_context.resume_point.is_start
        self.is_repeated = call.is_repeated
        self.resizing_option = call.context.resizing_option
        self.has_mesh = call.context.has_own_mesh
        self.is_rehearsal = call.is_dry_run
        self._call, self._steps, self._objects = call, call.steps, objects
        self._changes = call.context.protected.changes
        self._replay = call.context.protected.replay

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

    @property
    def goes_back(self) -> bool:
        kind = self._call.generation_context.resume_point.kind
        return self._call.goes_back and kind is not ResumeKind.INITIAL

    def choose_once(self, name: str, choose: Callable[[Any], Any]) -> Any:
        return self._call.choose_once(name, choose)

    def rebuilds(self, loader: Any, *, is_same: bool = False) -> bool:
        from resilient import migration

        if self._rebuild is not None:
            return self._rebuild
        if migration.has_built_loader(self._call.saved_objects.get("loader")):
            return True  # a kept loader could not continue from this position
        is_whole = type(plain_sampler_of(loader)) in (RandomSampler, SequentialSampler)
        if is_whole and 1 in (self.world_size, self.first_world_size):
            return True
        return is_same or is_standard(loader, self._call.generation_context.replica)

    def keep_loader(
        self, loader: Any, *, accumulate: int, is_divided: bool
    ) -> "KeptFrameworkLoader":
        from resilient.adapter.kept import KeptFrameworkLoader

        num_replicas = 1 if is_divided or self._rebuild is False else None
        return self._call.loader(
            KeptFrameworkLoader, loader, accumulate=accumulate, num_replicas=num_replicas
        )

    def make_loader(self, plain: DataLoader, *, accumulate: int, seed: int) -> "FrameworkLoader":
        from resilient.core.data.loader import FrameworkLoader

        if getattr(plain, "batch_sampler", None) is None:
            raise ConfigError(
                "job.adapt() can rebuild only a DataLoader with a batch_size: remove rebuild=True"
            )
        return self._call.loader(FrameworkLoader, plain, None, accumulate=accumulate, seed=seed)

    def skip_to(self, loader: "AnyFrameworkLoader", epoch: int, num_steps: int) -> None:
        self._call.epochs.num_ended = epoch
        loader.skip_to(num_steps)

    def use_checkpoints(self, newest_step: int, load: Callable[[], int]) -> None:
        call, place = self._call, self._call.generation_context
        point = place.resume_point
        self._steps.has_own_checkpoints = True
        is_newer = (
            point.kind is ResumeKind.DURABLE and newest_step > point.step and not self.goes_back
        )
        if point.kind is not ResumeKind.INITIAL and not is_newer:
            return
        for extension in call.extensions:
            extension.use_first_weights()
        step, self.is_start = load(), False
        place.resume_point = replace(point, kind=ResumeKind.INITIAL, step=step, is_start=False)
        if step and place.rank == 0:
            say(f"continuing from the framework's own checkpoint of step {step}")

    def copy_to_memory(self) -> None:
        self._steps.take_checkpoint()

    def protect(self, objects: dict[str, Any]) -> None:
        for name in objects.keys() & self._objects.keys():
            raise ConfigError(f"job.adapt() uses the name {name} itself: choose another one")
        protect(self._call, objects | self._objects, lambda: FrameworkLoop(self._call, {}))

    def leave_out(self, *objects: Any) -> None:
        self._call.leave_out(*objects)

    def keep_size(self, why: str) -> None:
        # A job of a fixed size reports this, too, because a standby node may have more slots.
        context, generation = self._call.context, self._call.generation_context.generation
        context.client.send(ev.SizeFixed(wire.SELF, generation, why * context.may_resize))

    def end_at_abort(self, back_end: str) -> None:
        nccl.aborts.end_process_instead(back_end)

    def changing_service(self, port: int) -> AbstractContextManager[None]:
        return services_of(self._call).orders.changing(port)

    def aborting_too(self, abort: Callable[[], None]) -> AbstractContextManager[None]:
        return nccl.aborts.including(abort)

    def wait(self, future: Future[Any], *, name: str) -> Any:
        return services_of(self._call).waits.wait(future, name, None)

    def show_total(self, num_steps: int) -> None:
        self._call.context.page.set_total_steps(num_steps)

    def note_changes(self, before: dict[str, Any], now: dict[str, Any]) -> None:
        self._changes.note(differences(before, now))

    def keep_settings(self) -> None:
        self._changes.keep_settings()

    def rewind(self) -> None:
        self._replay.rewind_small_state()

    def commit(self, *, is_needed: bool = True) -> None:
        self._call.commit(is_needed=is_needed)

    def check_finite(self) -> None:
        self._steps.check_state()

    def verify(self) -> None:
        self._steps.prepare_save()

    def begin_section(self, name: str, *, may_write: bool = True) -> Section:
        return self._steps.sections.begin(name, may_write=may_write)

    def end_batches(self) -> None:
        self._steps.end_batches()

    def end_epoch(self, loader: "AnyFrameworkLoader", *, is_cut_short: bool) -> None:
        epochs = self._call.epochs

        def advance(_: bool) -> None:
            if not is_cut_short:
                epochs.num_ended += 1
                loader.end_epoch()

        self._steps.end_epoch(advance)

    def end_training(self) -> None:
        self._call.epochs.end_loop(is_sure=True)
