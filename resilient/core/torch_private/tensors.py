"""Functions around private names of tensors, modules, optimizers, gradient scalers and the backward
pass."""

import functools
import os
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import repeat
from operator import attrgetter
from types import CellType
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import Variable
from torch.utils import _python_dispatch, _pytree

from resilient.core.patches import around, patch

tree_leaves, tree_map = _pytree.tree_leaves, _pytree.tree_map
"""The functions for values in nested containers. They have no public name in torch 2.13."""

# ---------------------------------------------------------------- tensors

version_of: Callable[[Tensor], int] = attrgetter("_version")
"""Return a number that grows at each write to the memory of the tensor, also through a view."""

is_traceable_wrapper_subclass = _python_dispatch.is_traceable_wrapper_subclass
"""Return whether the value is a tensor that consists of other tensors, and can list them."""


def new_wrapper(kind: Any, shape: Any, strides: Any, dtype: torch.dtype, device: Any) -> Tensor:
    """Return a tensor of a subclass without memory and attributes. No code of this class runs."""
    return Tensor._make_wrapper_subclass(kind, shape, strides, dtype=dtype, device=device)


def is_wrapper(tensor: Tensor) -> bool:
    """Return whether a tensor has no memory of its own, so that its attributes have its values."""
    return has_own_dispatch(tensor) and not Tensor.data_ptr(tensor)


def has_own_dispatch(tensor: Tensor) -> bool:
    """Return whether the class of a tensor carries out the operations, so that its memory may have
    nothing to do with its values."""
    return type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__


def is_dtensor(value: Any) -> bool:
    """Return whether the value is a DTensor, without importing the module of DTensor."""
    return isinstance(value, Tensor) and hasattr(value, "_local_tensor")


_inner_names: dict[type, str] = {}


def look_into(kind: type, name: str) -> None:
    """Let the job protect the DTensors whose local parts are wrappers of this class.

    Args:
        name: the attribute with a plain tensor of the same shape and dtype. This tensor must be the
            whole state of the wrapper.
    """
    _inner_names[kind] = name


def _inner_tensor(tensor: Any) -> Any:
    for kind, name in _inner_names.items():
        if isinstance(tensor, kind):
            return getattr(tensor, name)
    return tensor


def local_tensor(tensor: Any) -> Any:
    """Return the part of a DTensor on this rank, and any other tensor as it is.

    Unlike `DTensor.to_local()`, this works after the process groups of the mesh are gone, and it
    returns the same object each time. It also removes the wrappers of `look_into`.
    """
    local = getattr(tensor, "_local_tensor", tensor)
    return _inner_tensor(local) if _inner_names else local


def local_tensors(tensors: Collection[Any]) -> list[Any]:
    """Return the `local_tensor` of each tensor, without a loop in Python."""
    found = map(getattr, tensors, repeat("_local_tensor"), tensors)
    return list(map(_inner_tensor, found) if _inner_names else found)


def with_local_tensor(like: Any, local: Tensor) -> Any:
    """Return a DTensor with the placement of `like` that has this very tensor as its local part.

    `DTensor.from_local()` would make a view of it.
    """
    from torch.distributed.tensor import DTensor

    return DTensor(local, like._spec, requires_grad=False)


def split_factor_of(placement: Any) -> int | None:
    """Return the split factor of a placement that FSDP creates for a tensor-parallel parameter, 1
    for a plain `Shard`, and None for every other placement."""
    from torch.distributed.tensor.placement_types import Shard, _StridedShard

    if isinstance(placement, _StridedShard):
        return int(placement.split_factor)
    return 1 if type(placement) is Shard else None


def num_storage_uses(tensor: Tensor) -> int:
    """Return how many tensors share the memory of this one, including views in C++."""
    return int(torch._C._storage_Use_Count(tensor.untyped_storage()._cdata))


def mark_memory(tensor: Tensor) -> int:
    """Mark the memory of a tensor until somebody asks for write access to it, in whatever way.

    The mark is torch's copy-on-write flag. The lazy clone is dropped at once, so a write only
    clears the flag. Nothing is copied, and the address stays the same.

    Returns:
        A number for this memory. 0: it takes no mark, because it belongs to a file or to NumPy.
    """
    local = local_tensor(tensor)
    if local.layout is not torch.strided or not local.untyped_storage().resizable():
        return 0
    try:
        local.detach()._lazy_clone()
    except RuntimeError:  # the memory comes from another allocator, such as shared memory
        return 0
    return int(local.untyped_storage()._cdata)


def take_marks(tensors: list[Tensor]) -> list[int]:
    """Remove the marks of `mark_memory`. Return the number of each one, or 0 if it was gone."""
    parts = list(map(local_tensor, tensors))
    is_marked = torch._C._is_cow_tensor  # type: ignore[attr-defined]
    marks = [part.untyped_storage()._cdata * is_marked(part) for part in parts]
    for part in parts:
        part.data_ptr()  # this asks for write access
    return marks


# ---------------------------------------------------------------- modules, optimizers and scalers


def unwrapped(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module inside wrappers of DDP, FSDP1, `torch.compile` and checkpointing."""
    if isinstance(module, torch.nn.parallel.DistributedDataParallel):
        return unwrapped(module.module)
    for name in ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"):
        if name in module._modules and (inner := module._modules[name]) is not None:
            return unwrapped(inner)
    return module


def submodules(
    module: nn.Module, path: str = "", *, remove_duplicate: bool = True
) -> dict[str, nn.Module]:
    """Return `named_modules()`, with the paths that the modules would have without wrappers.

    So a path does not depend on DDP, `torch.compile` or activation checkpointing, just like those
    of `torch.distributed.checkpoint.state_dict`. The path of a wrapper ends with its class.
    """
    paths = _bare_paths(module, path)
    found = module.named_modules(remove_duplicate=remove_duplicate)
    return {paths.get(raw, raw): inner for raw, inner in found}


def parameters_in(module: nn.Module) -> Iterator[tuple[str, nn.Parameter]]:
    """Yield each parameter under all of its names, with the paths of `submodules`."""
    # The method of a wrapper for activation checkpointing changes the names by itself.
    kind, paths = (
        type(module) if unwrapped(module) is module else nn.Module,
        _bare_paths(module, ""),
    )
    for name, param in kind.named_parameters(module, remove_duplicate=False):
        raw, _, attribute = name.rpartition(".")
        yield f"{paths.get(raw, raw)}.{attribute}".removeprefix("."), param


def saved_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of `state_dict()` themselves, with the names of `submodules`."""
    saved = module.state_dict(keep_vars=True).items()
    return {key.replace("_orig_mod.", ""): one for key, one in saved if isinstance(one, Tensor)}


def _bare_paths(top: nn.Module, path: str) -> dict[str, str]:
    """Return the path of `submodules` for each path of `named_modules()`."""
    found: dict[str, tuple[str, nn.Module]] = {}
    paths: dict[str, str] = {}
    for raw, module in top.named_modules(remove_duplicate=False):
        parent, _, name = raw.rpartition(".")
        inner = unwrapped(module)
        above, its_inner = found.get(parent, (path, inner))
        bare = above if inner is its_inner else f"{paths[parent]}.{name}".removeprefix(".")
        found[raw] = bare, inner
        paths[raw] = bare if inner is module else f"{bare}.<{type(module).__name__}>"
    return paths


module_buffers: Callable[[nn.Module], dict[str, Tensor | None]] = attrgetter("_buffers")
"""Return the dictionary in which the module itself, without its children, has its buffers."""


def module_dicts(module: nn.Module) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the dictionaries in which the module has its own parameters and its children."""
    return module._parameters, module._modules


def forward_hooks(module: nn.Module) -> tuple[dict[int, Any], dict[int, Any]]:
    """Return the dictionaries with the hooks that run before and after the module's forward."""
    return module._forward_pre_hooks, module._forward_hooks


def hook_tables(owner: nn.Module | torch.optim.Optimizer) -> list[dict[int, Any]]:
    """Return the dictionaries with the hooks of a module or an optimizer that a step runs."""
    names = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"
    return [vars(owner)[name] for name in (*names, *_HOOK_TABLES[:2]) if name in vars(owner)]


def global_hooks() -> tuple[dict[int, Any], ...]:
    """Return the dictionaries with the hooks that run around the forward of every module."""
    return nn.modules.module._global_forward_pre_hooks, nn.modules.module._global_forward_hooks


def all_global_hooks() -> dict[str, dict[int, Any]]:
    """Return torch's tables of the hooks for all modules and for all optimizers, by their names."""
    modules = nn.modules.module, sys.modules["torch.optim.optimizer"]
    tables = (
        item for inner in modules for item in vars(inner).items() if isinstance(item[1], dict)
    )
    return {name: table for name, table in tables if "global" in name and "hooks" in name}


def sparse_parts(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and the values of a sparse tensor by reference. To coalesce them first
    would change the order of later sums."""
    return tensor._indices(), tensor._values()


tensor_hooks = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
"""Return the two dictionaries with the hooks of a tensor. Each is None before its first hook."""


def scripted_names(module: Any) -> list[str]:
    """Return the attributes that a module of TorchScript keeps in C++, besides its tensors."""
    if not isinstance(module, torch.jit.RecursiveScriptModule):
        return []
    names = vars(module)["_concrete_type"].get_attributes()
    return [
        name for name in names if name not in module._parameters and name not in module._buffers
    ]


def derived_attributes(module: nn.Module) -> list[str]:
    """Return the attributes that torch derives from the parameters of a module by itself."""
    names = ["_flat_weights", "_flat_weight_refs"] if isinstance(module, nn.RNNBase) else []
    names += ["_c"] if isinstance(module, torch.jit.ScriptModule) else []  # its twin in C++
    # FSDP2 keeps its bookkeeping under these names, which end with a random number.
    names += [name for name in vars(module) if name.startswith("__composable_api_state_key")]
    return names + [
        getattr(hook, "_tensor_name", getattr(hook, "name", ""))
        for hook in module._forward_pre_hooks.values()  # of pruning, weight norm and spectral norm
        if any(kind.__module__.startswith("torch.nn.utils.") for kind in type(hook).__mro__)
    ]


def forward_pre_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the hooks that run before the forward pass of a module, by reference."""
    return module._forward_pre_hooks


def pruning_hooks(module: nn.Module) -> dict[str, int]:
    """Return the key in `forward_pre_hooks` for each name whose mask torch applies as usual."""
    kind: Any = getattr(sys.modules.get("torch.nn.utils.prune"), "BasePruningMethod", ())
    return {
        hook._tensor_name: key
        for key, hook in module._forward_pre_hooks.items()
        if isinstance(hook, kind)
        and (type(hook).__call__, type(hook).apply_mask) == (kind.__call__, kind.apply_mask)
    }


def is_saved(module: nn.Module, name: str) -> bool:
    """Return whether `module.state_dict()` contains the parameter or buffer with this name."""
    return name not in module._non_persistent_buffers_set


def has_own_saving(module: nn.Module) -> bool:
    """Return whether a hook or a method of this module may change the keys of its `state_dict()`.

    Those with which torch hides its wrappers do not count. None of them is called.
    """
    methods = (getattr(module, name, None) for name in ("state_dict", "_save_to_state_dict"))
    functions = [*filter(None, methods), *vars(module).get("_state_dict_hooks", {}).values()]
    origins = (str(getattr(getattr(one, "func", one), "__module__", "")) for one in functions)
    known: tuple[str, ...] = "torch.nn.", "torch.distributed.", "torch.jit.", "torch._dynamo."
    if isinstance(flags := vars(module).get("_persistent"), dict) and not any(flags.values()):
        known += ("torchmetrics.metric",)  # a metric adds only its persistent states
    return not all(origin.startswith(known) for origin in origins)


_HOOK_TABLES = (
    *("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"),
    *("_optimizer_state_dict_pre_hooks", "_optimizer_state_dict_post_hooks"),
    *("_optimizer_load_state_dict_pre_hooks", "_optimizer_load_state_dict_post_hooks"),
)

OPTIMIZER_BOOKKEEPING = frozenset(
    {
        *_HOOK_TABLES,
        *("_zero_grad_profile_name", "_warned_capturable_if_run_uncaptured", "_opt_called"),
        *("grad_scale", "found_inf"),
    }
)
"""The attributes that torch, its schedulers and its gradient scalers give to an optimizer."""


def runs_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the method `step` of the class runs the hooks of an optimizer."""
    return bool(getattr(type(optimizer).step, "hooked", False))


def complete_optimizer(optimizer: torch.optim.Optimizer) -> None:
    """Give an optimizer the tables that it lacks if it has not called the constructor of torch."""
    for name in (*_HOOK_TABLES, "defaults", "state"):
        if not hasattr(optimizer, name):
            setattr(optimizer, name, OrderedDict())


def mark_as_stepped(optimizer: torch.optim.Optimizer) -> None:
    """Tell learning rate schedulers that the optimizer has already made a step.

    After a fault, `scheduler.step()` can come before the first `optimizer.step()` of the new call.
    Torch would warn about this order.
    """
    optimizer._opt_called = True  # type: ignore[attr-defined]


def update_cell_of(optimizer: torch.optim.Optimizer) -> CellType | None:
    """Return the cell with the function that `optimizer.step` calls between its hooks, or None.

    A patch of the method itself would miss the callers that have bound it, as Accelerate does.
    """
    code = torch.optim.Optimizer.profile_hook_step(lambda: None).__code__
    step: Any = type(optimizer).step
    while step is not None and getattr(step, "__code__", None) is not code:
        step = getattr(step, "__wrapped__", None)
    return step and dict(zip(code.co_freevars, step.__closure__, strict=True)).get("func")


def scale_of(scaler: torch.amp.GradScaler) -> Tensor | None:
    """Return the scale, or None if the scaler has not scaled a loss yet."""
    scale: Tensor | None = getattr(scaler, "_scale", None)
    return scale


def init_scale(scaler: torch.amp.GradScaler) -> None:
    """Create the scale, as the scaler does when it scales its first loss."""
    if scaler.is_enabled() and scaler._scale is None:
        scaler._lazy_init_scale_growth_tracker(torch.device(scaler._device))


def scaler_state(scaler: torch.amp.GradScaler) -> dict[str, Any]:
    """Return `scaler.state_dict()` with tensors instead of numbers, without waiting for the device.

    `load_state_dict` accepts the result.
    """
    if not scaler.is_enabled():
        return {}
    scale, tracker = scaler._scale, scaler._growth_tracker
    return {
        "scale": scaler._init_scale if scale is None else scale,
        "growth_factor": scaler.get_growth_factor(),
        "backoff_factor": scaler.get_backoff_factor(),
        "growth_interval": scaler.get_growth_interval(),
        "_growth_tracker": scaler._init_growth_tracker if tracker is None else tracker,
    }


# ---------------------------------------------------------------- the backward pass

count_nodes: Callable[[], int] = torch._C._autograd._get_sequence_nr
"""Return the number of autograd nodes that this thread has created."""

current_backward: Callable[[], int] = torch._C._current_graph_task_id
"""Return the number of the backward pass that calls this hook. A nested one has its own number."""


def change_first_gradients(
    change: Callable[[Sequence[Any], Sequence[Any], bool], Sequence[Any]], until: ExitStack
) -> None:
    """Pass the gradients with which each outermost backward pass begins through a function.

    Args:
        change: gets the outputs, their gradients, and False for `torch.autograd.grad`.
    """

    def run(below: Any, outputs: Any, gradients: Any, *args: Any, **kwargs: Any) -> Any:
        if current_backward() < 0:
            gradients = tuple(change(outputs, gradients, bool(kwargs.get("accumulate_grad"))))
        return below(outputs, gradients, *args, **kwargs)

    patch(torch.autograd, "_engine_run_backward", around(run), until=until)


def see_first_outputs(see: Callable[[Sequence[Any]], None]) -> Callable[..., Any]:
    """Show a function the outputs at which each outermost backward pass begins, for the rest of the
    process. Return the function that takes the place of torch's."""

    def wrap(below: Any) -> Any:
        @functools.wraps(below)
        def run(outputs: Any, *args: Any, **kwargs: Any) -> Any:
            if current_backward() < 0:
                see(outputs)
            return below(outputs, *args, **kwargs)

        return run

    patch(torch.autograd, "_engine_run_backward", wrap)
    return torch.autograd._engine_run_backward  # type: ignore[attr-defined]


running_node: Callable[[], Any] = torch._C._current_autograd_node
"""Return the node of the graph that autograd executes now on this thread, or None."""

call_after_backward: Callable[[Callable[[], None]], None] = (
    Variable._execution_engine.queue_callback
)
"""Call a function at the end of the running backward pass. Only a hook may use this."""


@contextmanager
def deterministic_kernels() -> Iterator[None]:
    """Let torch use deterministic kernels for a while, and warn if an operation has none.

    If the user has already enabled deterministic algorithms, this changes nothing.

    `torch.use_deterministic_algorithms(True, warn_only=True)` imports torch's compiler, which takes
    a second. Memory is not filled, because this takes time, too.
    """
    if torch.are_deterministic_algorithms_enabled():
        yield
        return
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    benchmark, torch.backends.cudnn.benchmark = torch.backends.cudnn.benchmark, False
    fills = torch._C._get_deterministic_fill_uninitialized_memory()
    torch._C._set_deterministic_algorithms(True, warn_only=True)
    torch._C._set_deterministic_fill_uninitialized_memory(False)
    try:
        yield
    finally:
        torch._C._set_deterministic_algorithms(False)
        torch._C._set_deterministic_fill_uninitialized_memory(fills)
        torch.backends.cudnn.benchmark = benchmark


def assert_on_device(condition: Tensor) -> None:
    """Let the device fail with an assertion if the condition is zero. Does not wait for it."""
    torch._assert_async(condition)


def sharded_parameters(module: nn.Module) -> Iterator[tuple[str, nn.Parameter]]:
    """Make FSDP put its shards back into the module, and return all names with their parameters.

    After a forward pass without a backward pass, such as an evaluation, the module still has the
    gathered parameters of FSDP. These are not trained, and FSDP frees their memory later.
    """
    for part in fsdp_modules(module):
        part.reshard()
    return parameters_in(module)


def flat_parameters(module: nn.Module) -> list[Any]:
    """Return the parameters into which FSDP1 has joined those of a module."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    wrappers: list[Any] = [part for part in module.modules() if isinstance(part, kind)]
    return [wrapper._handle.flat_param for wrapper in wrappers if wrapper._handle]


def flat_views(module: nn.Module) -> list[str]:
    """Return the attributes that FSDP1 has put in place of the parameters of a module. They are
    views of a gathered parameter, which has no memory between two steps."""
    tensors = (item for item in vars(module).items() if isinstance(item[1], Tensor))
    return [name for name, tensor in tensors if hasattr(tensor._base, "_is_flat_param")]


def is_flattened(param: Tensor) -> bool:
    """Return whether FSDP1 keeps the values of a parameter in a partition."""
    return hasattr(param, "_fsdp_flattened")


def fsdp_modules(module: nn.Module) -> list[Any]:
    """Return the parts of a module for which the script has called `fully_shard`."""
    # The import is slow, and a script that uses FSDP has already made it.
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [part for part in module.modules() if isinstance(part, kind)]


def fsdp_parameters(module: nn.Module) -> list[nn.Parameter]:
    """Return the sharded parameters that FSDP gathers, and not those that it ignores."""
    states = (part._get_fsdp_state() for part in fsdp_modules(module))
    groups = (group for state in states for group in state._fsdp_param_groups)
    return [param.sharded_param for group in groups for param in group.fsdp_params]


def is_profiling() -> bool:
    """Return whether a profiler records the operations of this thread."""
    return torch.autograd._profiler_enabled()


# ---------------------------------------------------------------- modes and storages


@contextmanager
def unobserved() -> Iterator[None]:
    """Run operators so that no mode, tracer or transform sees them."""
    tracer = torch._C._get_tracing_state()
    torch._C._set_tracing_state(None)  # type: ignore[attr-defined]
    try:
        with (
            torch._C.DisableTorchFunction(),
            torch._C._DisableTorchDispatch(),
            torch._C._DisableFuncTorch(),
        ):
            yield
    finally:
        torch._C._set_tracing_state(tracer)  # type: ignore[attr-defined]


def plain_storage(value: Any) -> torch.UntypedStorage | None:
    """Return the storage of an ordinary dense tensor, and None for any other value."""
    if type(value) not in (Tensor, nn.Parameter) or torch._C._functorch.is_functorch_wrapped_tensor(
        value
    ):
        return None
    with torch._C.DisableTorchFunction():
        is_dense = value.layout is torch.strided and not value.is_nested
        return value.untyped_storage() if is_dense else None
