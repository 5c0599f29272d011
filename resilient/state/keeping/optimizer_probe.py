"""Names the state that the own `state_dict()` of an optimizer takes from outside of the optimizer.

Such state may be in a closure, a global variable, a class, an attribute of a parameter or an object
in C++. The job keeps none of these. To find them, it makes a *twin* of the optimizer. The twin has
a copy of all that the job keeps, with one element in place of each tensor. It shares everything
else with the optimizer. Nobody trains the twin. **So if the `state_dict()` of the twin changes, a
value has changed that the job does not keep.**

The method never runs on the optimizer itself, so it may convert or change the state as it likes.
What this module finds only chooses a line.
"""

from __future__ import annotations

import copy
import io
import pickle
from collections import deque
from collections.abc import Collection, Iterator
from functools import cache
from types import MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from resilient.state.fingerprint import checksum, digest_of
from resilient.state.objects.optimizer_attributes import is_helper
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.values import is_generator
from resilient.state.objects.walk import ATOMS, attributes_of
from resilient.torch_private.interception import plain_storage
from resilient.torch_private.tensors import (
    OPTIMIZER_BOOKKEEPING,
    TorchDispatchMode,
    has_own_dispatch,
    has_state_dict_hooks,
    local_tensor,
    tree_leaves,
    written_arguments,
)

MAX_NEW_BYTES = 16 << 20
"""A call of `state_dict()` is ended when it has made more bytes, because a GPU may be full."""

_ADVICE = "Keep such state in attributes of the optimizer, or in an object for job.protect()"


class _Unsafe(Exception):
    """The method of a twin is about to do something that could change or end the training."""


class _Harmless(TorchDispatchMode):
    """Lets code write only to `own` and to new tensors, and ends it at anything costly."""

    def __init__(self, own: list[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._own = _storages_in(own)
        self._num_bytes = 0

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if "c10d" in function.namespace:
            raise _Unsafe("uses a collective")
        tensors = (leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor))
        if not function.is_view and any(map(has_own_dispatch, tensors)):  # this hides its operators
            raise _Unsafe("computes with a subclass of Tensor")
        if torch.Tag.nondeterministic_seeded in function.tags:
            raise _Unsafe("draws random numbers")
        if not _storages_in(written_arguments(function, args, kwargs)) <= self._own:
            raise _Unsafe("writes to a tensor outside of the optimizer")
        result = function(*args, **kwargs)
        new = _storages_in(result) - _storages_in((args, kwargs)) - {None}
        self._own |= new
        self._num_bytes += sum(storage.nbytes() for storage in new)
        if self._num_bytes > MAX_NEW_BYTES:
            raise _Unsafe("copies large tensors from outside of the optimizer")
        return result


class _KeepsParameters(TorchFunctionMode):
    """Refuses `parameter.data = ...`, which is no operator."""

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if function == Tensor.data.__set__ and isinstance(args[0], torch.nn.Parameter):  # type: ignore[attr-defined]
            raise _Unsafe("writes to a tensor outside of the optimizer")
        return function(*args, **kwargs or {})


def _storages_in(tree: Any) -> set[Any]:
    tensors = (leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor))
    return {plain_storage(local_tensor(tensor)) for tensor in tensors}


@cache
def _without_finalizer(kind: type) -> type:
    """Return a subclass whose objects free nothing, because a twin shares what they would free."""
    return type(kind.__name__, (kind,), {"__del__": lambda _: None})


class _Twin:
    """A new twin of an optimizer.

    Attributes:
        tensors: those that only the twin has.

    Args:
        parameters: the protected parameters, which the twin shares.
        foreign: see `OptimizerAttributes`.
    """

    def __init__(
        self, optimizer: Optimizer, parameters: Collection[Tensor], foreign: Collection[int]
    ) -> None:
        self._original, self._foreign = optimizer, foreign
        self._made: dict[int, Any] = {id(param): param for param in parameters}
        self.tensors: list[Tensor] = []
        self.optimizer: Optimizer = self._of(optimizer)

    def _of(self, value: Any) -> Any:
        if type(value) in ATOMS or id(value) in self._made:
            return self._made.get(id(value), value)
        if type(value) in (tuple, set, frozenset):
            return type(value)(map(self._of, value))
        if isinstance(value, (dict, list, deque)):
            return self._of_container(value)
        if isinstance(value, Tensor):
            shape = [min(size, 1) for size in value.shape]
            self._made[id(value)] = torch.ones(shape, dtype=value.dtype, device="cpu")
            self.tensors.append(self._made[id(value)])
        elif isinstance(value, numpy.ndarray) or is_generator(value):
            self._made[id(value)] = copy.deepcopy(value)
        elif is_helper(value, self._original, self._foreign):
            return self._of_object(value)
        return self._made.get(id(value), self._bound(value))

    def _of_container(self, value: Any) -> Any:
        twin = self._made[id(value)] = copy.copy(value)
        twin.clear()
        if isinstance(value, dict):
            for key, item in value.items():
                twin[self._of(key)] = self._of(item)
        else:
            twin.extend(map(self._of, value))
        return twin

    def _of_object(self, value: Any) -> Any:
        kind: Any = type(value)
        kind = _without_finalizer(kind) if hasattr(kind, "__del__") else kind
        base = SimpleNamespace if isinstance(value, SimpleNamespace) else object
        twin = self._made[id(value)] = base.__new__(kind)
        for name, part in attributes_of(value).items():
            if name in OPTIMIZER_BOOKKEEPING and isinstance(part, dict):  # hooks are not kept
                copied = type(part)({key: self._bound(hook) for key, hook in part.items()})
            else:
                copied = self._of(part)
            if isinstance(getattr(kind, name, None), MemberDescriptorType):
                object.__setattr__(twin, name, copied)
            else:
                vars(twin)[name] = copied  # a property may have the same name
        return twin

    def _bound(self, value: Any) -> Any:
        """Return a value itself, or the method of the twin for a method of a copied object."""
        is_method = type(value) is MethodType and id(value.__self__) in self._made
        return MethodType(value.__func__, self._made[id(value.__self__)]) if is_method else value


def _leaves_of(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, (dict, list, tuple)):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for index, (key, item) in enumerate(items):
            yield from _leaves_of(item, f"{path}[{(key if type(key) in ATOMS else index)!r}]")
    else:
        yield path, value


class _Digester(pickle.Pickler):
    """Sees in any value what `torch.save` would see. Nobody loads these bytes.

    Args:
        kept: the storages of the parameters, whose changes mean nothing.
    """

    def __init__(self, kept: Collection[Any]) -> None:
        self._file, self._kept = io.BytesIO(), kept
        super().__init__(self._file)

    def persistent_id(self, value: Any) -> Any:
        if not isinstance(value, Tensor):
            return None
        is_kept = plain_storage(local_tensor(value)) in self._kept
        return 0 if is_kept else checksum(value) if value.numel() != 1 else repr(value.item())

    def digest(self, value: Any) -> int:
        self._file.seek(0)
        self._file.truncate()
        self.clear_memo()
        self.dump(value)
        return digest_of(self._file.getvalue())


def _has_own_format(optimizer: Optimizer) -> bool:
    method = getattr(optimizer.state_dict, "__func__", None)
    return method is not Optimizer.state_dict or has_state_dict_hooks(optimizer)


class StateDictProbe:
    """Looks for the outside state of a restored optimizer, in one call of the train function.

    Args:
        parameters: all protected parameters. A script may replace some, so the probe keeps none.
    """

    def __init__(self, entry: ProtectedOptimizer, parameters: Collection[Tensor]) -> None:
        self._name, self._optimizer = f"{entry.name}.state_dict()", entry.attributes.optimizer
        self._foreign = entry.attributes.foreign
        self._last: tuple[Optimizer, dict[str, int]] | None = None  # a twin, and its digests
        self._has_spoken = False
        self.look(0, parameters)

    def look(self, num_commits: int, parameters: Collection[Tensor]) -> list[str]:
        """Return a line if outside state has changed, or if the job cannot find this out.

        This looks after the restore and after the commits 1, 2, 4, 8 and so on.
        """
        is_due = num_commits.bit_count() <= 1 and not self._has_spoken
        if not is_due or not _has_own_format(self._optimizer):
            return []
        last, self._last = self._last, None
        try:
            if last is not None:
                before, now = last[1], self._read(last[0], parameters)
                if changed := [path for path in before | now if before.get(path) != now.get(path)]:
                    return self._say(
                        f"the training changes {', '.join(changed[:3])} outside of the optimizer, "
                        "and a fault does not call load_state_dict()"
                    )
            twin = _Twin(self._optimizer, parameters, self._foreign).optimizer
            self._last = twin, self._read(twin, parameters)
        except Exception as error:  # plain torch would not have called the method
            if num_commits:  # it may need the state of a first step
                reason = str(error) if type(error) is _Unsafe else f"raises {type(error).__name__}"
                return self._say(
                    f"a fault does not restore what {self._name} may take from outside of the "
                    f"optimizer. The job cannot look for this, because its trial call {reason}"
                )
        return []

    def _say(self, text: str) -> list[str]:
        self._has_spoken = True
        return [f"{text}. {_ADVICE}"]

    def _read(self, twin: Optimizer, parameters: Collection[Tensor]) -> dict[str, int]:
        """Return a digest of each value in the `state_dict()` of a twin, by path."""
        fresh = _Twin(twin, parameters, self._foreign)  # the method may change its optimizer
        with _KeepsParameters(), _Harmless(fresh.tensors):
            result = fresh.optimizer.state_dict()
        digester = _Digester(_storages_in(list(parameters)) - {None})
        return {path: digester.digest(leaf) for path, leaf in _leaves_of(result, self._name)}
