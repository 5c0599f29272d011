"""Finds the adapters of the frameworks that the script has imported."""

import functools
import pkgutil
import sys
from collections.abc import Callable, Collection
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any, cast

from torch import nn

from resilient.adapter.base import Adapter, CallPlace, Program
from resilient.core.data.base import BaseLoader
from resilient.core.data.interfaces import Hooks
from resilient.core.imports import when_imported
from resilient.core.state.manifest import ModelFiles
from resilient.core.state.objects.nested import with_parts
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.adapter.loop import Loop
    from resilient.core.data.loader import JobLoader

_IMPORTED_IN_CALLS = [
    ("lightning.fabric", "resilient.frameworks.lightning.support:LightningSupport"),
    ("lightning_fabric", "resilient.frameworks.lightning.support:LightningSupport"),
    ("accelerate", "resilient.frameworks.huggingface_support:HuggingFaceSupport"),
    ("transformers.trainer", "resilient.frameworks.huggingface_support:HuggingFaceSupport"),
    ("trl", "resilient.frameworks.vllm_server:VllmSupport"),
    ("vllm", "resilient.frameworks.vllm_server:VllmSupport"),
]
"""The adapters that also serve a train function which imports their framework itself. They join the
call at the end of this import."""

OF_OTHER_PACKAGES = sorted(
    (entry.name, entry.value) for entry in entry_points(group="resilient.adapters")
)

_DEEPSPEED = "deepspeed", "resilient.frameworks.deepspeed.support:DeepSpeedSupport"
"""This one joins a call in the same way, but it can be created only after that import."""

REGISTERED = [
    # Other packages come first, so that they can adapt their subclasses of a known trainer.
    *OF_OTHER_PACKAGES,
    *_IMPORTED_IN_CALLS,
    _DEEPSPEED,
    ("transformers.modeling_utils", "resilient.frameworks.pretrained:PretrainedSupport"),
    ("torchtitan.trainer", "resilient.frameworks.torchtitan:TitanSupport"),
    ("llamafactory.train.callbacks", "resilient.frameworks.programs:LlamaFactorySupport"),
    ("megatron.core.optimizer", "resilient.frameworks.megatron.core:MegatronCoreSupport"),
    ("megatron.training.training", "resilient.frameworks.megatron.pretraining:MegatronLmSupport"),
    ("swift.arguments.sft_args", "resilient.frameworks.programs:SwiftSupport"),
]
"""The module that activates each adapter, and its class. The search reads many files, so the zygote
makes it once for all workers."""

_FSDP1 = "resilient.frameworks.fsdp1:Fsdp1Support"
"""Torch imports FSDP1 by itself, so only a protected wrapper activates this one."""

_has_fsdp1 = False

_place: Callable[[], CallPlace] | None = None
"""Returns that of the call of the train function in progress."""

_begun: set[str] = set()
"""The classes of the adapters that know of this call."""


def active() -> list[Adapter]:
    """Return the adapters whose modules are imported."""
    return [_create(kind) for kind in _active_kinds()]


def _active_kinds() -> list[str]:
    kinds = (kind for module, kind in REGISTERED if sys.modules.get(module) is not None)
    return list(dict.fromkeys([*kinds, _FSDP1] if _has_fsdp1 else kinds))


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


def begin_call(place: CallPlace, create_loop: Callable[[], Loop] | None = None) -> None:
    """Tell the adapters of a call. create_loop: gives the first of them `CallPlace.loop`."""
    global _place
    _place = functools.cache(lambda: place._replace(loop=create_loop()) if create_loop else place)
    _begun.clear()
    for kind in _active_kinds():
        _join_call(kind)
    _watch_imports()


def _join_call(kind: str, module: object = None) -> None:
    if _place is not None and kind not in _begun:
        _begun.add(kind)
        _create(kind).begin_call(_place())


@functools.cache
def _watch_imports() -> None:
    for module, kind in (*_IMPORTED_IN_CALLS, _DEEPSPEED):
        when_imported(module, functools.partial(_join_call, kind))


def end_call() -> None:
    global _place
    _place = None
    for adapter in active():
        adapter.end_call()


def attach(program: Program) -> None:
    def attach_one(kind: str, module: object = None) -> None:
        _create(kind).attach(program)

    # The import of a trainer can contain that of its framework, and it would be too late then to
    # wait for its end.
    early = dict.fromkeys(kind for _, kind in _IMPORTED_IN_CALLS)
    for module, kind in REGISTERED:
        if kind not in early:
            when_imported(module, functools.partial(attach_one, kind))
    for kind in early:
        attach_one(kind)


def add_loader(loader: BaseLoader, hooks: Hooks) -> None:
    """Prepare the frameworks for a result of `job.loader`."""
    if loader.is_kept:
        accept_kept_loaders()
        return
    for adapter in active():
        adapter.add_loader(cast("JobLoader", loader), hooks)


def accept_kept_loaders() -> None:
    for adapter in active():
        adapter.accept_kept_loaders()


def need_new_process() -> bool:
    return any(adapter.needs_new_process() for adapter in active())


def why_unfit() -> str:
    return next(filter(None, (adapter.why_unfit() for adapter in active())), "")


def declare(objects: dict[str, Any]) -> dict[str, Any]:
    """Return the protected objects with the shards of all adapters, and with their parts."""
    global _has_fsdp1
    wrapper = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    modules = (value for value in objects.values() if isinstance(value, nn.Module))
    _has_fsdp1 |= any(isinstance(one, wrapper) for module in modules for one in module.modules())
    for adapter in active():
        objects = adapter.declare(objects)
    return with_parts(objects)


def find_models(module: nn.Module, keys: Collection[str]) -> dict[str, ModelFiles]:
    return next(filter(None, (adapter.find_models(module, keys) for adapter in active())), {})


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
