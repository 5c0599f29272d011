"""Accelerate in a train function: its loop runs unchanged, with a loader of the job.

Accelerate keeps the number of ranks in the process, and gives wrappers to the script. Nothing here
imports it: a script that does not use it pays nothing.

Accelerate divides a DataLoader in `Accelerator.prepare`. For a loader of the job, it divides a
DataLoader with the same arguments, and the loader of the job takes the sampler of the result.
For a kept loader, Accelerate prepares the script's own loader as usual.
"""

import functools
import gc
import os
import shutil
import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from resilient.adapter import (
    Adapter,
    CallPlace,
    ConfigError,
    Loop,
    Program,
    Replicated,
    note_timeout,
    patch,
    require,
    when_imported,
)
from resilient.adapter.data import (
    Division,
    EpochSampler,
    FrameworkLoader,
    Hooks,
    Indexed,
    JobLoader,
    StandIn,
    arguments_of,
)
from resilient.frameworks.directories import absolute, follow
from resilient.frameworks.names import (
    ACCELERATE,
    ARGUMENTS,
    require_release,
)
from resilient.frameworks.stand_ins import preparing_inside, put_back

_accelerators: list[Any] = []
"""The accelerators of the current call of the train function that number their saves."""


class AccelerateSupport(Adapter):
    """The adapter of Accelerate."""

    def begin_call(self, place: CallPlace) -> None:
        _forget_ranks(place.device)
        _renew_arguments()

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        for value in objects.values():
            if isinstance(value, JobLoader) and not isinstance(value, FrameworkLoader):
                _check_length(value)
        return objects

    def unwrap(self, value: Any, first_world_size: int) -> Any:
        return _unwrap(value, first_world_size)

    def own_objects(self, loop: Loop) -> dict[str, Any]:
        return _numbered_saves(loop)

    def add_loader(self, loader: JobLoader, hooks: Hooks) -> None:
        _watch(loader, hooks)

    def accept_kept_loaders(self) -> None:
        if (accelerate := sys.modules.get("accelerate")) is not None:
            _accept_job_loaders(accelerate.Accelerator)
            _find_accelerators(accelerate.Accelerator)

    def attach(self, program: Program) -> None:
        when_imported("accelerate.state", lambda module: _note_timeouts(module.PartialState))


def _forget_ranks(device: torch.device) -> None:
    """Make Accelerate forget the ranks of the last generation.

    Without ACCELERATE_USE_CPU, Accelerate runs each rank as a separate job on a machine without a
    GPU.
    """
    if device.type == "cpu":
        os.environ["ACCELERATE_USE_CPU"] = "true"
    if (state := sys.modules.get("accelerate.state")) is not None:
        require(ACCELERATE)
    if _early_arguments():
        require(ARGUMENTS)
    _accelerators.clear()
    if state is not None:
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()
        _note_timeouts(state.PartialState)
        _watch_saves(sys.modules["accelerate"].Accelerator)


@functools.cache
def _early_arguments() -> list[Any]:
    """Return the `TrainingArguments` that the preamble has created. Call this first before the
    first call of the train function."""
    module, state = map(sys.modules.get, ("transformers.training_args", "accelerate.state"))
    if module is None or state is None or not state.PartialState._shared_state:
        return []  # each of them fills this state, so most scripts are spared the search
    return [
        value for value in gc.get_objects() if issubclass(type(value), module.TrainingArguments)
    ]


def is_early(args: Any) -> bool:
    """Return whether the preamble has created these `TrainingArguments`."""
    return any(value is args for value in _early_arguments())


def _renew_arguments() -> None:
    """Let the `TrainingArguments` of the preamble find the device and the ranks of this generation.
    They have those of the first generation, or none at all in a spare."""
    for args in _early_arguments():
        vars(args).pop("_setup_devices", None)
        _ = args.device


@functools.cache
def _note_timeouts(kind: Any) -> None:
    """Note `InitProcessGroupKwargs.timeout` and `TrainingArguments.ddp_timeout`. Accelerate drops
    them, because the default group exists already."""

    def note_and_init(state: Any, *args: Any, **kwargs: Any) -> None:
        note_timeout(kwargs.get("timeout"))
        original(state, *args, **kwargs)

    original = patch(kind, "__init__", lambda below: functools.wraps(below)(note_and_init))


@functools.cache
def _watch_saves(kind: Any) -> None:
    """Change the class, because a script may pass `accelerator.save_state` to `job.every`."""

    def init_and_note(accelerator: Any, *args: Any, **kwargs: Any) -> None:
        create(accelerator, *args, **kwargs)
        _note_accelerator(accelerator)

    def save_state(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        if before_save := vars(accelerator).get("before_save"):  # see `_NumberedSaves`
            before_save(accelerator)
        return save(accelerator, *args, **kwargs)

    create = patch(kind, "__init__", lambda below: functools.wraps(below)(init_and_note))
    save = patch(kind, "save_state", lambda below: functools.wraps(below)(save_state))


def _find_accelerators(kind: Any) -> None:
    """Note the accelerators that exist, if the train function itself has imported Accelerate."""
    if not _watch_saves.cache_info().currsize:
        _watch_saves(kind)
        for value in gc.get_objects():
            if issubclass(type(value), kind):
                _note_accelerator(value)


def _note_accelerator(accelerator: Any) -> None:
    is_numbered = accelerator.project_configuration.automatic_checkpoint_naming
    if is_numbered and accelerator not in _accelerators:
        _accelerators.append(accelerator)


def _numbered_saves(loop: Loop) -> dict[str, Any]:
    """Return the objects that protect the numbering of `save_state`, by name. Collective."""
    found = {}
    for number, accelerator in enumerate(_accelerators):
        name = f"job.save_state{number}"
        if place := loop.choose_once(name, functools.partial(_choose_project, accelerator)):
            found[name] = _NumberedSaves(accelerator, place, is_repeated=loop.is_repeated)
    _accelerators.clear()  # their models must not outlive the call
    return found


def _choose_project(accelerator: Any, earlier: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return the directory of the project, and the saves in it that are older than the training."""
    if accelerator.project_dir is None:
        return None
    directory = absolute(accelerator.project_dir)
    if earlier is not None and earlier["directory"] == directory:
        return earlier
    saves = os.path.join(directory, "checkpoints")
    return {"directory": directory, "older": os.listdir(saves) if os.path.isdir(saves) else []}


class _NumberedSaves(Replicated):
    """The number of the next `save_state` with `automatic_checkpoint_naming`; see directories.py.

    Args:
        place: a result of `_choose_project`.
    """

    def __init__(self, accelerator: Any, place: dict[str, Any], *, is_repeated: bool) -> None:
        project = self._project = accelerator.project_configuration
        project.project_dir = follow(project.project_dir, place["directory"])
        self._older, self._has_continued = place["older"], False
        if is_repeated:
            accelerator.before_save = self._make_room

    def _make_room(self, accelerator: Any) -> None:
        """Remove the first attempt of the next save. Accelerate would refuse its number."""
        project = self._project
        while self._has_continued and f"checkpoint_{project.iteration}" in self._older:
            project.iteration += 1  # the training has come to another directory, or has gone back
        name = f"checkpoint_{project.iteration}"
        writes = accelerator.is_main_process or (
            project.save_on_each_node and accelerator.is_local_main_process
        )
        if writes and name not in self._older:
            path = os.path.join(project.project_dir, "checkpoints", name)
            shutil.rmtree(path, ignore_errors=True)
        accelerator.wait_for_everyone()

    def state_dict(self) -> dict[str, Any]:
        return {"iteration": self._project.iteration}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._project.iteration, self._has_continued = state["iteration"], state["iteration"] > 0


def _watch(loader: JobLoader, hooks: Hooks) -> None:
    """Let `Accelerator.prepare` handle a new loader, if the script has imported Accelerate."""
    accelerate = sys.modules.get("accelerate")
    if accelerate is None:
        return
    require(ACCELERATE)  # the train function itself may have imported it
    loader.wrapper = _Preparation(loader, hooks)
    _accept_job_loaders(accelerate.Accelerator)


@functools.cache
def _accept_job_loaders(kind: Any) -> None:
    def prepare_data_loader(accelerator: Any, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(data_loader, StandIn):
            prepared = original(accelerator, data_loader.iterable, *args, **kwargs)
            return put_back(data_loader, prepared)
        if not isinstance(data_loader, JobLoader):
            return original(accelerator, data_loader, *args, **kwargs)
        prepare(data_loader, accelerator)
        return data_loader

    original = patch(
        kind, "prepare_data_loader", lambda below: functools.wraps(below)(prepare_data_loader)
    )
    patch(kind, "prepare", preparing_inside)


def prepare(loader: JobLoader, accelerator: Any) -> None:
    """Give a loader the order that it would have with Accelerate."""
    assert isinstance(loader.wrapper, _Preparation)
    loader.wrapper.prepare(accelerator)
    # The train function itself may have imported Accelerate.
    _watch_saves(sys.modules["accelerate"].Accelerator)
    _note_accelerator(accelerator)


def _check_length(loader: JobLoader) -> None:
    """Raise ConfigError if the script has read the undivided length, and has never divided it."""
    wrapper = loader.wrapper
    if isinstance(wrapper, _Preparation) and wrapper.accelerator is None and wrapper.was_whole:
        raise ConfigError(
            "with an Accelerator, len(loader) is that of the whole data until the loader is "
            "prepared: pass the loader to accelerator.prepare() before job.protect()"
        )


class _Preparation:
    """Implements `loader.Wrapper`.

    Attributes:
        accelerator: it has prepared the loader.
        was_whole, was_divided: the script has read such a length, and the two lengths differ.
    """

    def __init__(self, loader: JobLoader, hooks: Hooks) -> None:
        self.accelerator: Any = None
        self.was_whole = self.was_divided = False
        self._loader, self._hooks = loader, hooks
        self._shard: Any = None  # Accelerate's loader for the current number of ranks

    def _plain(self, batch_size: int | None = None) -> DataLoader:
        """Return the loader that the script would have created without the job."""
        dataset, size, options = arguments_of(self._loader)
        if isinstance(options.get("sampler"), EpochSampler):
            options["shuffle"] = options.pop("sampler").shuffle
        return DataLoader(dataset, batch_size or size, **options)

    def length(self, usual: int) -> int:
        if self.accelerator is not None:
            return usual if self._hooks.trains else len(self._shard)
        is_divided = hasattr(self._loader.sampler, "rank")  # by the script
        is_divided &= not isinstance(self._loader.sampler, EpochSampler)
        if self._hooks.protected or not self._hooks.trains or is_divided:
            return usual
        whole = len(self._plain())
        if not sys.modules["accelerate.state"].AcceleratorState._shared_state:
            self.was_divided |= whole != usual
            return usual
        self.was_whole |= whole != usual
        return whole

    def prepare(self, accelerator: Any) -> None:
        if self.was_divided:
            raise ConfigError(
                "len(loader) was read before the Accelerator existed, so it was already divided "
                "among the ranks: create the Accelerator first"
            )
        is_new, self.accelerator = self.accelerator is None, accelerator
        source = self._loader.source
        if is_new and isinstance(source, Indexed):
            self._shard = self._divide(self._plain())
            source.follow(self._for_training)
            self._loader.would_read_ahead = True

    def _for_training(self, division: Division) -> Any:
        """Return Accelerate's loader for the number of ranks with which the training began."""
        plain = self._plain(division.batch_size)
        if (division.num_shards, plain.batch_size) == (
            division.num_replicas,
            self._loader.batch_size,
        ):
            return self._shard
        with torch.random.fork_rng(devices=[]):
            index = division.replica if division.num_shards == division.num_replicas else 0
            return self._divide(plain, num_processes=division.num_shards or 1, process_index=index)

    def _divide(self, plain: DataLoader, **place: int) -> Any:
        accelerator = self.accelerator
        return sys.modules["accelerate.data_loader"].prepare_data_loader(
            plain,
            accelerator.device,
            split_batches=accelerator.split_batches,
            put_on_device=accelerator.device_placement,
            rng_types=accelerator.rng_types.copy(),
            dispatch_batches=False,
            even_batches=accelerator.even_batches,
            use_seedable_sampler=accelerator.use_seedable_sampler,
            data_seed=accelerator.dataloader_config.data_seed,
            **place,
        )

    def evaluation(self) -> Iterator[Any] | None:
        return None if self._shard is None or self._hooks.protected else iter(self._shard)

    def wrap(self, batches: Iterator[Any]) -> Iterator[Any]:
        return batches if self.accelerator is None else self._on_device(batches)

    def _on_device(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Move the batches to the device, and tell Accelerate which one is the last of the epoch.
        `Accelerator.accumulate` ends a step there, even if the step has fewer batches."""
        send, shard = sys.modules["accelerate.utils"].send_to_device, self._shard
        if shard is not None:
            shard.begin()
        for batch in batches:
            if shard is not None:
                shard.end_of_dataloader = self._loader.is_last_batch
            is_placed = self.accelerator.device_placement
            yield send(batch, self.accelerator.device, non_blocking=True) if is_placed else batch
        if shard is not None:
            shard.end()


def _unwrap(value: Any, first_world_size: int) -> Any:
    """Return the optimizer or scheduler in a wrapper of Accelerate, and everything else as it is.

    Accelerate's schedulers make as many steps for each optimizer step as there are ranks. The
    learning rate must not depend on lost ranks, so this number becomes `first_world_size`.
    """
    accelerate = sys.modules.get("accelerate")
    if accelerate is None:
        return value
    if isinstance(value, accelerate.optimizer.AcceleratedOptimizer):
        require_release("accelerate")
        return value.optimizer
    if not isinstance(value, accelerate.scheduler.AcceleratedScheduler):
        return value
    scheduler = value.scheduler
    if value.step_with_optimizer and not value.split_batches:
        value.split_batches = True  # so that Accelerate calls step() once
        value.scheduler = _Repeated(scheduler, first_world_size)
    return scheduler


class _Repeated:
    """A scheduler that makes several steps for each call of `step`."""

    def __init__(self, scheduler: Any, num_steps: int) -> None:
        self._scheduler, self._num_steps = scheduler, num_steps

    def step(self, *args: Any, **kwargs: Any) -> None:
        total = getattr(self._scheduler, "total_steps", None)  # OneCycleLR refuses further steps
        for _ in range(self._num_steps):
            if total is None or self._scheduler.last_epoch < total:
                self._scheduler.step(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)

    def __setattr__(self, name: str, value: Any) -> None:
        owner = self if name in ("_scheduler", "_num_steps") else self._scheduler
        object.__setattr__(owner, name, value)
