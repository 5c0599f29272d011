"""Keeps the batches of DeepSpeed's steps the same, across faults and on any number of ranks.

A built loader divides each global batch among the present ranks, and weights their gradients. Each
rank still gets as many batches in a step as at first. So **DeepSpeed must compute its sizes for the
first number of ranks.** Then no size has to divide the global batch. The same holds for the numbers
that Accelerate and the `Trainer` put into the configuration.
"""

import functools
from contextlib import ExitStack, suppress
from dataclasses import replace
from inspect import signature
from operator import length_hint
from typing import Any

from deepspeed.runtime.config import DeepSpeedConfig
from torch import Tensor

from resilient.adapter import ConfigError, Loop, around, patch, when_imported
from resilient.adapter.data import AnyFrameworkLoader, Indexed, JobLoader, KeptLoader

_resized: Loop | None = None
"""The call in progress, if it has another number of ranks than the training had at first."""


def follow(loop: Loop | None) -> None:
    """Let the configurations of this call have the sizes of the first number of ranks."""
    global _resized
    _resized = loop if loop and loop.first_world_size != loop.world_size else None
    if _resized is not None:
        _patch_configurations()


@functools.cache
def _patch_configurations() -> None:
    def patch_method(kind: type, name: str, function: Any) -> None:
        def method(*args: Any, **kwargs: Any) -> Any:
            if _resized is None:
                return below(*args, **kwargs)
            return function(below, _resized, *args, **kwargs)

        below = patch(kind, name, lambda below: functools.wraps(below)(method))

    patch_method(DeepSpeedConfig, "_configure_train_batch_size", _configure)
    when_imported(
        "accelerate.accelerator",
        lambda module: patch_method(module.Accelerator, "prepare", _prepare),
    )
    when_imported(
        "transformers.integrations.deepspeed",
        lambda module: patch_method(
            module.HfTrainerDeepSpeedConfig, "trainer_config_finalize", _finalize
        ),
    )


def _configure(below: Any, loop: Loop, config: Any) -> None:
    """Complete the batch sizes for the first number of ranks. If they do not fit it, the script or
    its framework has computed them for the present number."""
    given = dict(vars(config))
    with suppress(AssertionError):
        config.world_size = loop.first_world_size
        below(config)
        config.world_size = given["world_size"]
        return
    vars(config).update(given)
    below(config)


def _prepare(below: Any, loop: Loop, accelerator: Any, *objects: Any, **options: Any) -> Any:
    """Replaces `Accelerator.prepare`, which divides the length of a schedule by the ranks."""
    with ExitStack() as undo:
        for value in objects:
            is_dummy = type(value).__name__ == "DummyScheduler" and not accelerator.split_batches
            if is_dummy and (total := value.total_num_steps):
                undo.callback(setattr, value, "total_num_steps", total)
                value.total_num_steps = -(-total // loop.first_world_size) * loop.world_size
        return below(accelerator, *objects, **options)


def _finalize(below: Any, loop: Loop, config: Any, args: Any, *more: Any, **options: Any) -> Any:
    """Let the `Trainer` accept a `train_batch_size` that was right on the first number of ranks."""
    per_rank = args.per_device_train_batch_size * args.gradient_accumulation_steps
    if config.get_value("train_batch_size") == per_rank * loop.first_world_size:
        config.mismatches = [
            line for line in config.mismatches if "ds train_batch_size" not in line
        ]
    return below(config, args, *more, **options)


def allow_other_sizes(engine: Any, objects: dict[str, Any], loop: Loop) -> None:
    """Let the job keep its size if this engine would train otherwise on another one.

    Raises:
        ConfigError: the job has another size already.
    """
    loader, config = _built_loader(objects), engine._config
    obstacles = {
        "DeepSpeed adds up the gradients of the ranks: remove gradient_allreduce_op": (
            getattr(config, "gradient_allreduce_op", "") == "sum"
        ),
        "only a built loader can keep the train_batch_size of DeepSpeed: pass the data set to "
        "job.loader()": loader is None and "train_batch_size" in config._param_dict,
    }
    for why in filter(obstacles.get, obstacles):
        if _resized is not None:
            raise ConfigError(f"the job needs {loop.first_world_size} ranks, because {why}")
        loop.keep_size(why)
    if _resized is not None:  # the engine counts its samples with this method
        patch(engine, "train_batch_size", lambda _: lambda: _samples_in_step(engine, loader))
    _check_first_state(engine.optimizer, loop)


def _built_loader(objects: dict[str, Any]) -> JobLoader | None:
    return next((value for value in objects.values() if isinstance(value, JobLoader)), None)


def _samples_in_step(engine: Any, loader: JobLoader | None) -> int:
    if loader is None:
        per_round = engine.train_micro_batch_size_per_gpu() * engine.dp_world_size
    elif loader.batch_size:
        division = loader.source.division
        per_round = division.global_batch_size // division.accumulate
    else:
        return int(engine._config.train_batch_size)
    return int(per_round * engine.gradient_accumulation_steps())


def needs_old_accumulation(engine: Any, objects: dict[str, Any]) -> bool:
    """Return whether another accumulation than the saved one would change the global batch. After
    a resize, the loader keeps the samples of each of its own steps, which may be shorter."""
    loader = _built_loader(objects)
    if _resized is None or loader is None:
        return False
    return bool(loader.source.division.accumulate != engine.gradient_accumulation_steps())


def _check_first_state(zero: Any, loop: Loop) -> None:
    """Let the job keep its size if the optimizer creates state that fits only its partition, as the
    scales of an optimizer with 8 bits do. Only the first update shows this."""
    is_checked = False

    def step(below: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_checked
        result = below(*args, **kwargs)
        states = {} if is_checked else zero.optimizer.state
        is_checked |= any(states.values())
        unfit = (
            key
            for flat, state in states.items()
            for key, value in state.items()
            if isinstance(value, Tensor) and value.shape != flat.shape and key != "step"
        )
        if key := next(unfit, None):
            kind = type(zero.optimizer).__name__
            loop.keep_size(f"{kind} has {key} for a whole partition, and not for each element")
        return result

    patch(zero, "step", around(step))


def check_accumulation(engine: Any, objects: dict[str, Any]) -> None:
    """Raise ConfigError if the engine would carry gradients into the next epoch. No state has
    these. Iterable data gets padding instead."""
    size = engine.gradient_accumulation_steps()
    if engine._is_gradient_accumulation_boundary is not None:  # the script ends the steps itself
        return
    for name, loader in objects.items():
        if not isinstance(loader, JobLoader | KeptLoader) or isinstance(loader, AnyFrameworkLoader):
            continue
        if _accelerate_ends_epochs(loader):
            continue
        if isinstance(loader, KeptLoader):
            loader.update_size = size  # it may have no length, or another one in each epoch
        if isinstance(loader, KeptLoader) or isinstance(loader.source, Indexed):
            if length_hint(loader) % size:
                raise ConfigError(
                    f"{name} has {len(loader)} batches, so DeepSpeed would carry gradients "
                    f"into the next epoch, where a fault loses them: use a multiple of {size}, "
                    "or call engine.set_gradient_accumulation_boundary(loader.step_due) "
                    "before job.protect() and before each forward pass"
                )
        elif loader.source.num_per_step % size:  # iterable data is padded to a multiple of this
            raise ConfigError(
                f"{name} may end within an accumulation of DeepSpeed, whose gradients a fault "
                f"would lose: pass accumulate={size} to job.loader()"
            )
        else:
            loader.source.division = replace(loader.source.division, fills_steps=True)


def _accelerate_ends_epochs(loader: Any) -> bool:
    """Return whether Accelerate makes its engine step after the last batch of this loader."""
    if isinstance(loader, KeptLoader):
        state = getattr(loader.iterable, "gradient_state", None)
    else:
        accelerator = getattr(loader.wrapper, "accelerator", None)
        state = isinstance(loader.source, Indexed) and getattr(accelerator, "gradient_state", None)
    if not state or not state.sync_with_dataloader:
        return False
    from accelerate.state import AcceleratorState
    from accelerate.utils import DeepSpeedEngineWrapper

    # Older releases let the engine count the batches.
    tells_engine = "sync_gradients" in signature(DeepSpeedEngineWrapper.backward).parameters
    return tells_engine and AcceleratorState().deepspeed_plugin is not None
