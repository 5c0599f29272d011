"""Finds the adapters of the frameworks that the script has imported."""

from __future__ import annotations

import functools
import pkgutil
import sys
from importlib.metadata import entry_points
from typing import Any

from resilient.adapter.base import Adapter, CallPlace, Program
from resilient.errors import ConfigError
from resilient.imports import when_imported
from resilient.state.objects.nested import with_parts

REGISTERED = [
    # Other packages come first, so that they can adapt their subclasses of a known trainer.
    *sorted((its.name, its.value) for its in entry_points(group="resilient.adapters")),
    # These three must also prepare a train function that imports its framework itself.
    ("torch", "resilient.frameworks.fabric:LightningSupport"),
    ("torch", "resilient.frameworks.accelerate:AccelerateSupport"),
    ("torch", "resilient.frameworks.vllm_server:VllmSupport"),
    ("deepspeed", "resilient.frameworks.deepspeed:DeepSpeedSupport"),
    ("torchtitan.trainer", "resilient.frameworks.torchtitan:TitanSupport"),
    ("llamafactory.train.callbacks", "resilient.frameworks.programs:LlamaFactorySupport"),
    ("megatron.core.optimizer", "resilient.frameworks.megatron.core:MegatronCoreSupport"),
    ("megatron.training.training", "resilient.frameworks.megatron.pretraining:MegatronLmSupport"),
    ("swift.arguments.sft_args", "resilient.frameworks.programs:SwiftSupport"),
]
"""The module that activates each adapter, and its class. The search reads many files, so the zygote
makes it once for all workers."""


def active() -> list[Adapter]:
    """Return the adapters whose modules are imported."""
    return [_create(kind) for module, kind in REGISTERED if sys.modules.get(module) is not None]


@functools.cache
def _create(kind: str) -> Adapter:
    try:
        adapter: Adapter = pkgutil.resolve_name(kind)()
    except (ImportError, AttributeError) as error:
        return _Unusable(f"the adapter {kind} cannot be loaded ({error})")
    return adapter


class _Unusable(Adapter):
    """Refuses the job at its set-up. An error at any other moment would end the worker."""

    def __init__(self, problem: str) -> None:
        self._advice = f"{problem}: install a release of its framework that it supports"

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        raise ConfigError(self._advice)

    def matches(self, trainer: Any) -> bool:
        raise ConfigError(self._advice)


def begin_call(place: CallPlace) -> None:
    for adapter in active():
        adapter.begin_call(place)


def attach(program: Program) -> None:
    def attach_one(kind: str, module: Any) -> None:
        _create(kind).attach(program)

    for module, kind in REGISTERED:
        when_imported(module, functools.partial(attach_one, kind))


def accept_kept_loaders() -> None:
    for adapter in active():
        adapter.accept_kept_loaders()


def need_new_process() -> bool:
    return any(adapter.needs_new_process() for adapter in active())


def why_unfit() -> str:
    return next(filter(None, (adapter.why_unfit() for adapter in active())), "")


def declare(objects: dict[str, Any]) -> dict[str, Any]:
    """Return the protected objects with the shards of all adapters, and with their parts."""
    for adapter in active():
        objects = adapter.declare(objects)
    return with_parts(objects)


def unwrap(value: Any, first_world_size: int) -> Any:
    for adapter in active():
        value = adapter.unwrap(value, first_world_size)
    return value


def of_trainer(trainer: Any) -> Adapter:
    """Return the adapter for an argument of `job.adapt`, or raise ConfigError."""
    for adapter in active():
        if adapter.matches(trainer):
            return adapter
    raise ConfigError(
        f"job.adapt() does not support {type(trainer).__name__}: pass the Trainer of transformers "
        "or of lightning"
    )
