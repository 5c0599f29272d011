"""Replaces each protected engine of DeepSpeed by its `Shard`.

DeepSpeed keeps process groups, counters and whole modules in private global variables. So no
process runs it twice, and each generation builds its engine for its own number of ranks.
"""

from typing import Any

import deepspeed
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from resilient.adapter import Adapter, CallPlace, ConfigError, Loop
from resilient.frameworks.deepspeed import batches
from resilient.frameworks.deepspeed.settings import check_engine
from resilient.frameworks.deepspeed.shard import EngineShard

_WRAPPERS = {"DeepSpeedOptimizerWrapper": "optimizer", "DeepSpeedSchedulerWrapper": "scheduler"}


class DeepSpeedSupport(Adapter):
    """Lets `job.protect` take an engine."""

    _loop: Loop | None = None

    def begin_call(self, place: CallPlace) -> None:
        self._loop = place.loop
        batches.follow(place.loop)

    def end_call(self) -> None:
        self._loop = None
        batches.follow(None)

    def needs_new_process(self) -> bool:
        return deepspeed.comm.comm.cdb is not None  # Accelerate also imports it without a use

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        engines = {
            k: value for k, value in objects.items() if isinstance(value, deepspeed.DeepSpeedEngine)
        }
        for engine in engines.values():
            check_engine(engine)
            batches.check_accumulation(engine, objects)
            if self._loop is not None:
                batches.allow_other_sizes(engine, objects, self._loop)
        inside = {id(part) for engine in engines.values() for part in _parts_of(engine)}
        rest = {name: value for name, value in objects.items() if id(_inner(value)) not in inside}
        for name in sorted(rest.keys() - engines.keys()):
            _check_other(name, rest[name])
        driven = [value.optimizer for value in rest.values() if isinstance(value, LRScheduler)]
        wrappers = [wrapper for wrapper in driven if _inner(wrapper) is not wrapper]
        return rest | {
            name: EngineShard(
                name,
                engine,
                wrappers,
                keeps_accumulation=batches.needs_old_accumulation(engine, objects),
            )
            for name, engine in engines.items()
        }


def _inner(value: Any) -> Any:
    """Return the part of an engine in a wrapper of Accelerate, and everything else as it is."""
    name = _WRAPPERS.get(type(value).__name__)
    return value if name is None else getattr(value, name)


def _parts_of(engine: Any) -> list[Any]:
    return [engine.module, engine.optimizer, engine.optimizer.optimizer, engine.lr_scheduler]


def _check_other(name: str, value: Any) -> None:
    """Raise ConfigError if an object belongs to an engine that is not protected."""
    if type(value).__module__ == "accelerate.utils.deepspeed":
        raise ConfigError(
            f"{name} belongs to an engine of DeepSpeed: pass the model, the optimizer and the "
            "scheduler to job.protect() as accelerator.prepare() has returned them"
        )
    params = value.parameters() if isinstance(value, nn.Module) else ()
    is_divided = any(hasattr(param, "ds_id") or hasattr(param, "_hp_mapping") for param in params)
    if is_divided or type(value).__name__.startswith("DeepSpeedZeroOptimizer"):
        raise ConfigError(
            f"{name} belongs to an engine of DeepSpeed: write job.protect(engine=engine, "
            "loader=loader), with the first result of deepspeed.initialize()"
        )
