"""Replaces the exchange of gradients in `DistributedDataParallel` (DDP).

While a train function runs, DDP neither broadcasts the parameters nor creates its reducer, for two
reasons. The constructor of DDP broadcasts the parameters of rank 0, and this would overwrite the
state that a surviving rank has. And the reducer of DDP rebuilds its buckets after the first
step. This changes the order of the sums, so a run with a recovery would have other bits than a run
without. The class itself stays the same, so `isinstance`, subclasses, and frameworks that create
the module themselves keep working.
"""

from __future__ import annotations

import functools
import types
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from resilient.errors import ConfigError

_init = DistributedDataParallel.__init__
_forward = DistributedDataParallel.forward
_make_reducer = DistributedDataParallel._ddp_init_helper


@dataclass(frozen=True, eq=False)
class _Exchange:
    """The function that averages the gradients during one call of the train function."""

    world_size: int
    add: Callable[[Any], object]


_exchange: _Exchange | None = None


def replace_reducer(world_size: int, add: Callable[[Any], object]) -> None:
    """Replace DDP's reducer for all modules that are created from now on.

    Args:
        world_size: the number of ranks, over all of which DDP has to average.
        add: is called with each module that is wrapped. From then on, it averages the gradients.
    """
    global _exchange
    _exchange = _Exchange(world_size, add)
    DistributedDataParallel.__init__ = _init_without_reducer  # type: ignore[method-assign]
    DistributedDataParallel._ddp_init_helper = _use_exchange  # type: ignore[method-assign]
    DistributedDataParallel.forward = _forward_without_reducer  # type: ignore[method-assign]


def restore_reducer() -> None:
    """Restore the original DistributedDataParallel. Modules made before cannot be used any more."""
    global _exchange
    _exchange = None
    DistributedDataParallel.__init__ = _init  # type: ignore[method-assign]
    DistributedDataParallel._ddp_init_helper = _make_reducer  # type: ignore[method-assign]
    DistributedDataParallel.forward = _forward  # type: ignore[method-assign]


def unwrap(value: Any) -> Any:
    """Return the module in a DDP module, and everything else as it is."""
    return value.module if isinstance(value, DistributedDataParallel) else value


@functools.wraps(_init)
def _init_without_reducer(self: Any, module: nn.Module, *args: Any, **kwargs: Any) -> None:
    """Call the constructor of DDP without the broadcast, and refuse options that need DDP's own
    reducer."""
    exchange = _exchange
    assert exchange is not None
    group, mesh = kwargs.get("process_group"), kwargs.get("device_mesh")
    if group is not None and dist.get_world_size(group) != exchange.world_size:
        _refuse("a process_group= that does not contain all ranks")
    if mesh is not None and mesh.size() != exchange.world_size:
        _refuse("a device_mesh= that does not contain all ranks")
    for name in ("mixed_precision", "delay_all_reduce_named_params"):
        if kwargs.get(name) is not None:
            _refuse(f"{name}=")
    if getattr(module, "_ddp_params_and_buffers_to_ignore", None):
        _refuse("a list of parameters to ignore")
    _init(self, module, *args, **{**kwargs, "init_sync": False})
    if self._use_python_reducer:
        _refuse('torch._dynamo.config.optimize_ddp = "python_reducer"')
    self.forward_sync_buffers = False  # buffers are exchanged with the gradients
    exchange.add(module)


@functools.wraps(_forward)
def _forward_without_reducer(self: Any, *inputs: Any, **kwargs: Any) -> Any:
    """Call the module. In the usual case, skip what DDP does for its reducer and the profiler."""
    if (
        torch.compiler.is_compiling()
        or torch.autograd.profiler._is_profiler_enabled
        or type(self) is not DistributedDataParallel
        or getattr(self.reducer, "_exchange", None) is not _exchange
        or self.find_unused_parameters
        or self.static_graph
    ):
        return _forward(self, *inputs, **kwargs)
    if self.device_ids or not self._lazy_init_ran:
        inputs, kwargs = self._pre_forward(*inputs, **kwargs)  # moves them to the device
    # A compiled module looks at this attribute, and splits its graph between the buckets.
    outer = DistributedDataParallel._active_ddp_module
    DistributedDataParallel._active_ddp_module = self
    try:
        return self.module(*inputs, **kwargs)
    finally:
        DistributedDataParallel._active_ddp_module = outer


def _use_exchange(self: Any, *args: Any, **kwargs: Any) -> None:
    """Take the place of the method in which DDP creates its reducer and its logger."""
    assert _exchange is not None
    self._passing_sync_batchnorm_handle(self.module)
    self.reducer = self.logger = _Reducer(_exchange)


def _refuse(what: str) -> NoReturn:
    raise ConfigError(
        f"DistributedDataParallel does not support {what} inside a function with @resilient.train. "
        "Remove it"
    )


_REFUSED = {
    "_set_comm_hook_name": "register_comm_hook()",
    "_set_uneven_input_join": "join()",
}
"""Maps a method of DDP's reducer or logger to the public call that uses it, for the error
message."""


class _Reducer:
    """Takes the place of DDP's reducer and of its logger. It exchanges nothing."""

    def __init__(self, exchange: _Exchange) -> None:
        self._exchange = exchange

    def prepare_for_forward(self) -> None:
        """Check that the module belongs to this call of the train function. DDP calls this method
        at the beginning of each forward pass that is followed by a backward pass."""
        if self._exchange is not _exchange:
            raise ConfigError(
                "this DistributedDataParallel module belongs to an earlier call of the train "
                "function. Create it inside the train function"
            )

    def _rebuild_buckets(self) -> bool:
        return False

    def prepare_for_backward(self, outputs: Any) -> None:
        pass

    def set_runtime_stats_and_log(self) -> None:
        pass

    def set_error_and_log(self, error: str) -> None:
        pass

    def _delay_all_reduce(self) -> None:
        pass

    def _set_static_graph(self) -> None:
        pass

    def _get_ddp_logging_data(self) -> Any:
        return types.SimpleNamespace(strs_map={}, ints_map={})

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        _refuse(_REFUSED.get(name, f"the call of {name}()"))
