"""The private names of torch with which this extension intercepts calls, and exchanges memory.

If a release lacks one of them, `FILLS` is off, and the job computes the same.
"""

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn, overrides

from resilient.core.patches import around, patch
from resilient.core.private_names import Feature

_C: Any = torch._C

FILLS = Feature(
    "each recovery initialises the weights again, which takes longer",
    {
        "torch:_C": "_construct_storage_from_data_pointer "
        "_get_tracing_state _len_torch_dispatch_stack _len_torch_function_stack "
        "_pop_torch_function_stack _push_on_torch_function_stack _set_throw_on_mutable_data_ptr",
        "torch:UntypedStorage": "_swap_data_ptr_",
        "torch.nn.init:": "_no_grad_trunc_normal_",
        "torch.nn.modules.module:": "_has_any_global_hook",
        "torch/_dynamo/eval_frame": "_callback_from_stance",
    },
)

# ---------------------------------------------------------------- the mode


def intercept(mode: overrides.TorchFunctionMode, before_model: Callable[[], None]) -> ExitStack:
    """Enter a mode, which also sees `trunc_normal_` as one call. Closing the result leaves it.

    Args:
        before_model: is called before this thread runs a module or compiled code. It must close the
            result. Under a mode, attention layers choose other kernels, and the compiler would make
            the mode a part of its code.
    """
    from torch._dynamo import eval_frame  # it is slow to import, but every optimizer needs it

    thread = threading.get_ident()

    def warn(*_: Any) -> None:
        if threading.get_ident() == thread:
            before_model()

    def enter_compiled(from_stance: Any, callback: Any) -> Any:
        if callback is not None:  # None turns the compiler off
            warn()
        return from_stance(callback)

    def has_hook(has_any_hook: Any) -> Any:
        warn()  # a compiled module asks this, and would warn about the hook below
        return has_any_hook()

    with ExitStack() as stack:
        patch(eval_frame, "_callback_from_stance", around(enter_compiled), until=stack)
        patch(nn.modules.module, "_has_any_global_hook", around(has_hook), until=stack)
        patch(nn.init, "_no_grad_trunc_normal_", _as_one_call, until=stack)
        stack.enter_context(nn.modules.module.register_module_forward_pre_hook(warn))
        _C._push_on_torch_function_stack(mode)
        stack.callback(leave, mode)
        return stack.pop_all()


def _as_one_call(truncated: Any) -> Any:
    def trunc_normal_(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        if type(tensor) in (Tensor, nn.Parameter) and overrides.has_torch_function((tensor,)):
            return overrides.handle_torch_function(trunc_normal_, [tensor], tensor, *args, **kwargs)
        return truncated(tensor, *args, **kwargs)

    return trunc_normal_


def leave(mode: overrides.TorchFunctionMode) -> None:
    """Remove a mode if it is active. The script may have entered other modes after it."""
    modes = [_C._pop_torch_function_stack() for _ in range(_C._len_torch_function_stack())]
    for other in reversed(modes):
        if other is not mode:
            _C._push_on_torch_function_stack(other)


def is_traced() -> bool:
    """Return whether something records or changes the operators that this thread runs."""
    return bool(_C._get_tracing_state() or _C._len_torch_dispatch_stack())


# ---------------------------------------------------------------- the memory of a storage


def remove_memory(tensor: Tensor, message: str) -> None:
    """Free the memory of a tensor and of its views. Their shapes stay, and further views work.

    Any access to the values then raises a RuntimeError, with this message if torch was built for
    GPUs. In other builds, some operators that only read crash instead, at the address 0.
    """
    storage = tensor.untyped_storage()
    nothing = _C._construct_storage_from_data_pointer(0, storage.device, storage.nbytes())
    swap_memory(storage, nothing)
    _C._set_throw_on_mutable_data_ptr(tensor)
    if hasattr(_C, "_set_storage_data_ptr_access_error_msg"):
        _C._set_storage_data_ptr_access_error_msg(storage._cdata, message)


def swap_memory(one: UntypedStorage, other: UntypedStorage) -> None:
    """Exchange the memory of two storages of the same size, for all tensors that use them."""
    one._swap_data_ptr_(other)  # type: ignore[attr-defined]
