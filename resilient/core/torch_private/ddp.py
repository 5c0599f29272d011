"""Lets torch's `DistributedDataParallel` (DDP) take part in a job that recovers from faults.

DDP exchanges the gradients with its own reducer. While a train function runs, three things differ:

* The constructor broadcasts only those tensors of rank 0 that the caller chooses. After a fault,
  the broadcast is usually wasted, and it could overwrite the state that a surviving rank has.
* After a fault, the reducer gets the buckets of its predecessor; see gradients/bucket_order.py.
* The reducer ends with the generation, because the parameters may live longer than their group.

The class itself stays the same, so `isinstance`, subclasses, and frameworks that create the module
themselves keep working.
"""

import json
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.distributed import utils
from torch.nn.parallel import DistributedDataParallel

from resilient.core.patches import around, patch
from resilient.core.torch_private import waits
from resilient.core.torch_private.tensors import unwrapped
from resilient.errors import ConfigError

Send = Callable[[list[Tensor]], None]

POSITIONS = {"process_group": 6, "delay_all_reduce_named_params": 12, "mixed_precision": 14}
"""The places of some arguments of the constructor. A library's patch may hide its signature."""

_FIRST_ARGUMENTS = (
    *("module", "device_ids", "output_device", "dim", "broadcast_buffers", "init_sync"),
    *("process_group", "bucket_cap_mb", "find_unused_parameters"),
)
_OF_PROCESS = ("device_ids", "output_device", "init_sync")
_ORDER = "rebuilt_per_bucket_param_indices"
_DEFAULT_SAMPLE_RATE = 100  # of DDP's statistics; torch has no method that returns the rate


class _ReducerInputs(NamedTuple):
    """The parameters of a reducer, with the facts about each index."""

    params: list[Tensor]
    is_sparse: list[bool]
    names: dict[int, str]


_generation = ExitStack()
_in_constructor: set[int] = set()  # the ids of modules
_with_reducer: weakref.WeakKeyDictionary[Any, _ReducerInputs] = weakref.WeakKeyDictionary()
"""The modules that exchange gradients. These include copies, which run no constructor."""
_options: weakref.WeakKeyDictionary[Any, dict[str, Any]] = weakref.WeakKeyDictionary()


def begin_generation(
    *,
    begin: Callable[[], None],
    broadcast: Callable[[list[Tensor], Any, Send], None],
    waiting: Callable[[], AbstractContextManager[None]],
    add: Callable[[DistributedDataParallel], object],
    group: Callable[[], Any] = lambda: None,
) -> None:
    """Change all DDP modules that are created from now on.

    Args:
        begin: is called at the beginning of each constructor.
        broadcast: gets the tensors that a constructor is about to broadcast, their process group,
            and the function that broadcasts tensors.
        waiting: returns the context of each broadcast of buffers, which waits for other ranks.
        add: is called with each new DDP module.
        group: returns the process group of a module that names none, or None for that of all ranks.
            The constructor still gives all ranks the same weights.
    """

    def sync(send: Any, ranks: Any, tensors: list[Tensor], *options: Any) -> None:
        ranks = torch.distributed.group.WORLD if ranks is group() else ranks
        broadcast(tensors, ranks, lambda chosen: send(ranks, chosen, *options))

    def init(construct: Any, self: Any, /, *args: Any, **kwargs: Any) -> None:
        positional = {name: args[place] for name, place in POSITIONS.items() if place < len(args)}
        for name in ("mixed_precision", "delay_all_reduce_named_params"):
            if (positional | kwargs).get(name) is not None:
                _refuse(f"{name}=")  # its hooks cannot be removed from the module
        begin()
        if "process_group" not in positional and group() is not None:
            kwargs["process_group"] = kwargs.get("process_group") or group()
        with ExitStack() as constructor:
            _in_constructor.add(id(self))
            constructor.callback(_in_constructor.discard, id(self))
            patch(utils, "_sync_params_and_buffers", around(sync), until=constructor)
            construct(self, *args, **kwargs)
        if self._use_python_reducer:
            _refuse('torch._dynamo.config.optimize_ddp = "python_reducer"')
        _options[self] = {
            name: value
            for name, value in (dict(zip(_FIRST_ARGUMENTS, args, strict=False)) | kwargs).items()
            if isinstance(value, int | float | list) and name not in _OF_PROCESS
        }
        add(self)

    @torch._disable_dynamo
    def sync_buffers(send: Any, self: Any) -> None:
        with waiting():
            send(self)

    _generation.close()
    kind = DistributedDataParallel
    patch(kind, "__init__", around(init), until=_generation)
    patch(kind, "_ddp_init_helper", around(_make_reducer), until=_generation)
    patch(kind, "_sync_buffers", around(sync_buffers), until=_generation)
    waits.never_compile(kind._sync_buffers, with_callees=False)  # all stand-ins have this code


def describe_wrapper(module: DistributedDataParallel) -> str:
    """Return the arguments of `wrap_again` for a new DDP module, as JSON."""
    are_trained = "".join(f"{param.requires_grad:d}" for param in module.parameters())
    return json.dumps([are_trained, _options[module]], sort_keys=True)


def wrap_again(module: Any, are_trained: str, options: dict[str, Any], *, num_hooks: int) -> None:
    """Turn a DDP module into a new wrapper of its model, without a collective.

    Args:
        are_trained: has a 1 for each parameter whose gradients are averaged.
        num_hooks: the number of its communication hooks, which it takes from its present form.
    """
    hooks, params = comm_hooks_of(module), list(module.parameters())
    flags, was_training = [param.requires_grad for param in params], module.training
    if module in _with_reducer:
        module.reducer._remove_autograd_hooks()
    for param, flag in zip(params, are_trained, strict=True):
        param.requires_grad_(flag == "1")
    DistributedDataParallel.__init__(
        module, module.module, module.device_ids, module.output_device, init_sync=False, **options
    )
    module.training = was_training
    for param, was_trained in zip(params, flags, strict=True):
        param.requires_grad_(was_trained)
    if num_hooks > len(hooks):
        _remove_reducer(
            module,
            "the loop has wrapped this model in DistributedDataParallel again, with a hook for its "
            "communication. Do so in each later epoch, too, because a recovery begins there",
        )
        return
    for hook, state in hooks[:num_hooks]:
        module.register_comm_hook(state, hook)


def comm_hooks_of(module: DistributedDataParallel) -> list[tuple[Any, Any]]:
    """Return the functions and the states that the script has given to `register_comm_hook`."""
    return list(module._comm_hooks)


def may_join() -> bool:
    """Return whether a rank may wait in `join()` of a DDP module while other ranks train on."""
    configs = (module._join_config for module in _with_reducer)
    return any(config.enable and not config.throw_on_early_termination for config in configs)


def watch_joins(notice: Callable[[], None]) -> None:
    """Call `notice` in `join()` for each backward pass of the other ranks in this generation."""

    def match(usual: Any, module: Any) -> None:
        notice()
        usual(module)

    patch(
        DistributedDataParallel, "_match_all_reduce_for_bwd_pass", around(match), until=_generation
    )


def _make_reducer(
    make: Any,
    self: Any,
    params: list[Any],
    is_sparse: list[bool],
    names: dict[int, str],
    static_graph: bool,
) -> None:
    is_copy = "_has_rebuilt_buckets" in vars(self)
    if id(self) not in _in_constructor and not is_copy:
        raise ConfigError(
            "a library has replaced the constructor of DistributedDataParallel, and bypasses the "
            "one of resilient: let it make its patch before the train function is called"
        )
    make(self, params, is_sparse, names, static_graph)
    _with_reducer[self] = _ReducerInputs(params, is_sparse, names)


def reduced_parameters(module: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters whose gradients the module averages. An *order* has their indices."""
    return _with_reducer[module].params if module in _with_reducer else []


def has_traced_static_graph(module: Any) -> bool:
    """Return whether a module with `static_graph=True` has made its first backward pass."""
    return bool(module.static_graph and module._static_graph_delay_allreduce_enqueued)


def rebuild_buckets(module: Any) -> list[int]:
    """Fill the buckets in the order of the arrivals, as the next forward pass would. Collective,
    if this is due.

    Returns:
        The order in the buckets, or [] while these are provisional.
    """
    if module not in _with_reducer:
        return []
    module._has_rebuilt_buckets |= module.reducer._rebuild_buckets()
    if not module._has_rebuilt_buckets:
        return []
    # Only the statistics show the order without a copy of all buckets, and only in some passes.
    module.logger.set_runtime_stats_and_log()
    if _ORDER not in module._get_ddp_logging_data():
        module._set_ddp_runtime_logging_sample_rate(1)
        module.logger.set_runtime_stats_and_log()
        module._set_ddp_runtime_logging_sample_rate(_DEFAULT_SAMPLE_RATE)
    return list(map(int, module._get_ddp_logging_data().get(_ORDER, "").replace(",", "").split()))


def fill_buckets(module: Any, order: list[int]) -> None:
    """Give a module a new reducer, whose final buckets have this order. Collective.

    A reducer can fill its buckets without a backward pass only in the order of its parameters.
    """
    inputs = _with_reducer.pop(module)  # after an error, the module has no reducer to remove
    params = [inputs.params[index] for index in order]
    is_sparse = [inputs.is_sparse[index] for index in order]
    names = {place: inputs.names[index] for place, index in enumerate(order) if inputs.names}
    with _requiring_gradients(params):
        # The old buckets go first, because the device may have no room for both. Autograd's nodes
        # must outlive the old reducer, because they have the streams of the set-up.
        edges = [get_gradient_edge(param) for param in params]
        module.reducer._remove_autograd_hooks()
        module.reducer = module.logger = None
        module._ddp_init_helper(params, is_sparse, names, module.static_graph)
        del edges
    _with_reducer[module] = inputs
    if module.static_graph:
        module.static_graph = False
        with warnings.catch_warnings():  # the constructor has given them
            warnings.simplefilter("ignore")
            module._set_static_graph()
    for hook, state in comm_hooks_of(module):
        torch.distributed._register_comm_hook(module.reducer, state, hook)
    module.reducer._push_all_rebuilt_params()
    module._has_rebuilt_buckets = module.reducer._rebuild_buckets()


@contextmanager
def _requiring_gradients(params: list[Tensor]) -> Iterator[None]:
    """Unfreeze the parameters during the block. A reducer crashes if it gets a frozen one."""
    frozen = [param.requires_grad_(True) for param in params if not param.requires_grad]
    try:
        yield
    finally:
        for param in frozen:
            param.requires_grad_(False)


def end_generation() -> None:
    """End the patches of the class. Its modules can still compute, but not be trained any more."""
    _generation.close()
    for module in list(_with_reducer):
        _remove_reducer(
            module,
            "this DistributedDataParallel module belongs to an earlier call of the train function. "
            "Create it inside the train function",
        )


def forget_modules() -> None:
    """Let the present modules keep their reducers, because their group outlives the generation."""
    _with_reducer.clear()


def modules() -> list[DistributedDataParallel]:
    """Return the DDP modules of this generation that exchange gradients."""
    return list(_with_reducer)


def wrappers_in(parts: Mapping[str, Any]) -> dict[str, DistributedDataParallel]:
    """Return the DDP modules around these modules, by their paths with the suffix "(DDP)"."""
    wrappers = {id(unwrapped(wrapper)): wrapper for wrapper in modules()}
    found = ((path, wrappers.get(id(part))) for path, part in parts.items())
    return {f"{path}.(DDP)".lstrip("."): value for path, value in found if value is not None}


def comm_hook_states() -> list[Any]:
    """Return the states that the script has given to `register_comm_hook` in this generation."""
    return [state for module in _with_reducer for _, state in comm_hooks_of(module)]


def exchange_nothing() -> None:
    """Let the reducers keep their own gradients, because a fake process group returns no result."""

    def keep(state: None, bucket: Any) -> Any:
        future: Any = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    for module in _with_reducer:
        with suppress(RuntimeError):  # the script has registered a hook
            torch.distributed._register_comm_hook(module.reducer, None, keep)


def bypass_reducer(module: DistributedDataParallel) -> None:
    """Make a DDP module only call the module in it, because `exact=True` has its own reducer."""
    if any(name in module.parameters_to_ignore for name, _ in module.module.named_parameters()):
        raise ConfigError("exact=True averages all gradients: let DDP ignore no parameter")
    _remove_reducer(module, "exact=True does not support register_comm_hook() and join() of DDP")
    module._use_python_reducer = True


def _remove_reducer(module: Any, message: str) -> None:
    """Free the buckets, and remove the hooks from the parameters."""
    _with_reducer.pop(module, None)
    module.reducer._remove_autograd_hooks()
    module.reducer = module.logger = _MissingReducer(message)
    module.forward_sync_buffers = module.find_unused_parameters = module.static_graph = False


def check_exchanged(module: DistributedDataParallel) -> None:
    """Raise torch's RuntimeError if the reducer still waits for the gradient of a parameter."""
    module._check_reducer_finalized()


def unwrap(value: Any) -> Any:
    """Return the module in a DDP module, and everything else as it is."""
    return value.module if isinstance(value, DistributedDataParallel) else value


def _refuse(what: str) -> NoReturn:
    raise ConfigError(
        f"DistributedDataParallel does not support {what} inside a function with @resilient.train. "
        "Remove it"
    )


class _MissingReducer:
    """Takes the place of DDP's reducer and of its logger. Any use raises a ConfigError."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(name) if name.startswith("__") else ConfigError(self._message)
