"""Counts how often torch reads, writes and allocates a state of a given size."""

from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class Passes(TorchDispatchMode):
    """The bytes that the operators of this thread touch, in multiples of `unit_bytes`.

    Views and messages touch none.
    """

    def __init__(self, unit_bytes: int) -> None:
        super().__init__()
        self.num_read = self.num_written = self.num_allocated = 0.0
        self._unit_bytes = unit_bytes

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.__name__
        if func.is_view or func.namespace == "c10d" or name.startswith(("set_", "_lazy_clone")):
            return result
        if func._schema.is_mutable:
            self.num_written += self._size(args[0])
            self.num_read += self._size(args[1:])
        else:
            self.num_allocated += self._size(result)
            self.num_read += 0 if "empty" in name else self._size(args)
        return result

    def _size(self, values: Any) -> float:
        tensors = (its for its in tree_leaves(values) if isinstance(its, Tensor))
        local = (getattr(its, "_local_tensor", its) for its in tensors)
        return sum(its.nbytes for its in local if not its.is_meta) / self._unit_bytes
