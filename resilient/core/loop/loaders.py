"""Creates the loaders of `job.loader`, protects them, and releases them at the end of the call."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader

from resilient.adapter import registry as adapters
from resilient.core import on_demand
from resilient.core.data import libraries
from resilient.core.data.base import BaseLoader, LoaderContext
from resilient.core.data.processes import FirstPasses
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.batch_hooks import NOTHING_PROTECTED, BatchHooks, LoaderLinks
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.epochs import Epochs
from resilient.core.loop.extension import Objects
from resilient.core.loop.steps import Steps
from resilient.core.state.objects.nested import SEPARATOR
from resilient.core.state.objects.plain import State
from resilient.core.state.objects.walk import ATOMS
from resilient.core.torch_private import ddp
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.data.libraries import library_states
    from resilient.core.data.streams.shards import Shards
else:
    library_states = on_demand.module("resilient.core.data.libraries.library_states")


class Loaders:
    """The loaders of one call of the train function.

    Attributes:
        links: what the hooks of all loaders share.

    Args:
        handled: see `LoaderLinks`.
    """

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        steps: Steps,
        epochs: Epochs,
        *,
        handled: set[str],
    ) -> None:
        self._context, self._generation_context = context, generation_context
        self._rank_state = context.protected.rank_state
        self._changes, self._live = context.protected.changes, context.protected.live
        self._replay = context.protected.replay
        self._steps, self._epochs = steps, epochs
        self._of_set_up: list[BatchHooks] = []
        self._of_loop = WeakSet[BatchHooks]()  # the data of an old epoch must not stay in memory
        self._has_requested_batch = False
        self._first_passes = FirstPasses(
            lambda: not steps.is_protected or epochs.are_ahead,
            self._is_in_protected,
            lambda: steps.has_loaders and not epochs.loaders,
            lambda: steps.step,
            handled,
        )
        self.links = LoaderLinks(self._at_request, self._first_passes, handled)

    @property
    def protected(self) -> list[BatchHooks]:
        """The hooks of the loaders that the script has passed to `job.protect`."""
        return [hooks for hooks in self._of_set_up if hooks.protected]

    def create[Loader: BaseLoader](
        self, kind: Callable[..., Loader], saved_objects: Objects, *arguments: Any, **options: Any
    ) -> Loader:
        """Create a loader of this class, and connect it with the steps."""
        context, generation_context = self._context, self._generation_context
        hooks = BatchHooks(self._steps, self._epochs, context, generation_context, self.links)
        hooks.trains = not self.protected
        own_shards: Shards | None = {} if self._epochs.loaders else None  # they end with the epoch

        def claim_shards() -> "Shards":
            return context.streams.claim(hooks.name) if own_shards is None else own_shards

        of_job = LoaderContext(
            hooks,
            generation_context.replica,
            generation_context.is_first_of_replica,
            next(
                (first.first_world_size for first in self._epochs.loaders), context.first_world_size
            ),
            saved_objects,
            claim_shards,
            self._changes.note if generation_context.resume_point.is_start else None,
            is_shared=generation_context.replica[1] < generation_context.world_size,
            rank=generation_context.rank,
            world_size=generation_context.world_size,
        )
        loader = hooks.loader = kind(of_job, *arguments, **options)
        adapters.add_loader(loader, hooks)
        with_seeds = _loaders_with_seeds(saved_objects) if saved_objects else ()
        if isinstance(loader, DataLoader) and len(self._of_set_up) in with_seeds:
            self._first_passes.note_drawn(loader)
        if self._epochs.loaders:
            self._of_loop.add(hooks)
            self._epochs.new_loaders.add(hooks)
        else:
            self._of_set_up.append(hooks)
        return loader

    # ------------------------------------------------------------ in `job.protect`

    def name(self, objects: Objects) -> int:
        """Protect the loaders among these objects. Return the number of ranks that they serve."""
        names = {id(value): name for name, value in objects.items()}
        for hooks in self._of_set_up:
            hooks.name = names.get(id(hooks.loader), "")
        loaders = [hooks.loader for hooks in self.protected]
        for hooks in self._of_set_up:
            hooks.trains = hooks.protected or not loaders
        self._steps.has_loaders = bool(loaders)
        # A framework has its own loop over the epochs.
        self._epochs.loaders = [loader for loader in loaders if not loader.is_of_framework]
        num_ranks = self._context.first_world_size
        for loader in self._epochs.loaders:
            loader.end_epoch()  # the script may have read batches from it
            num_ranks = loader.first_world_size
        if len(self._epochs.loaders) > 1:
            for hooks in self.protected:
                hooks.passes.join(self._epochs.passes, hooks.name, hooks)
        return num_ranks

    def watch_data(self, objects: Objects) -> Objects:
        """Return the objects that keep what the training changes in its loaders."""
        holders = (vars(value) if isinstance(value, State) else value for value in objects.values())
        inner = (value for holder in holders if type(holder) is dict for value in holder.values())
        by_id = {
            id(one): one for one in (*objects.values(), *inner) if type(one) not in (*ATOMS, tuple)
        }
        by_id[id(torch.default_generator)] = torch.default_generator
        self._first_passes.protected, self._epochs.new_loaders.protected = set(by_id), by_id
        found: Objects = {FirstPasses.NAME: self._first_passes}
        for hooks in self._of_set_up:
            if hooks.protected:
                hooks.loader.watch_writes(hooks.name, by_id)
                found[f"{hooks.name}{SEPARATOR}writes"] = hooks.writes
        return found

    def check_resize(self) -> None:
        """Let the job keep its size if a protected loader can serve no other one."""
        for hooks in self._of_set_up:
            if hooks.protected and (why := hooks.loader.why_fixed()):
                hooks.keep_size(f"{hooks.name} {why}")

    def compare_data(self) -> None:
        """Refuse data that differs between the ranks, or keep the size for it. Collective."""
        for hooks in self.protected if self._generation_context.has_peers else ():
            hooks.loader.compare_data()

    def begin_training(self) -> None:
        """Let the protected loaders go to their restored positions."""
        ddp.watch_joins(self._wait_in_join)
        for hooks in self.protected:
            hooks.loader.begin_training(hooks.name, is_over=self._epochs.has_returned)

    # ------------------------------------------------------------ in the loop

    def _at_request(self) -> None:
        """Handle the first request for a protected batch.

        Raises:
            ConfigError: the script has changed parameters since `protect`.
        """
        if self._has_requested_batch:
            return
        self._has_requested_batch = True
        is_first_call = self._generation_context.generation == 0 and not self._epochs.are_restored
        if is_first_call and not self._live.is_untouched():
            raise ConfigError(
                "parameters were changed between job.protect() and the first batch. After a "
                "fault, this code would overwrite trained parameters. Initialise or load the "
                "parameters before job.protect()"
            )
        if not self._epochs.loaders:  # else `Epochs` does this
            self._replay.rewind_rng()

    def _wait_in_join(self) -> None:
        """Follow a backward pass of other ranks, or raise ConfigError if they would need a vote."""
        if not any(hooks.has_extra_batches for hooks in (*self._of_set_up, *self._of_loop)):
            raise ConfigError(
                "this rank waits in join() of DDP, which works only directly after an optimizer "
                "step, in a loop over your own loader that job.loader() keeps. Give each rank "
                "whole steps and at least one of them, or pass throw_on_early_termination=True"
            )
        self._steps.check()
        self._context.page.progress()

    def _is_in_protected(self, loader: DataLoader) -> bool:
        """Return whether a protected loader reads this one."""
        watched = [hooks.writes for hooks in (*self._of_set_up, *self._of_loop) if hooks.protected]
        parts = (part for writes in watched for part in writes.watch.parts.values())
        return any(writes.is_reading for writes in watched) or any(part is loader for part in parts)

    def check_protected(self) -> None:
        """Raise ConfigError if the train function has returned after an unprotected training."""
        if self.links.num_early_batches and not self._steps.is_protected:
            raise ConfigError(NOTHING_PROTECTED)

    def close(self, *, is_interrupted: bool) -> None:
        """Release all loaders.

        Args:
            is_interrupted: the train function will be called again.
        """
        for hooks in (*self._of_set_up, *self._of_loop):
            hooks.loader.release()
        self._epochs.new_loaders.close()
        self._epochs.passes.close()
        self._first_passes.close(is_interrupted=is_interrupted)
        if libraries.need_preparation():
            library_states.end_call(is_interrupted=is_interrupted)
        self._rank_state.before_record.clear()
        self._of_set_up, self._epochs.loaders, self.links.inputs = [], [], None


def _loaders_with_seeds(saved_objects: Objects) -> list[int]:
    """Return the loaders whose data workers have drawn their seeds, if an old format lists them."""
    from resilient import migration

    return migration.read_loaders(saved_objects)
