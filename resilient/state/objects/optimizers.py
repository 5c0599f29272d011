"""Gives a torch optimizer the interface `Protectable`.

The state tensors are not copied. All other values rarely change between two commits. So
`state_dict` only checks whether they are still the same objects, which takes about a microsecond.

When a rank that has survived a fault restores its state, the new optimizer uses the old state
tensors. They are copied only if they do not fit.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, islice
from operator import is_, methodcaller
from typing import Any

import torch
from msgspec import structs
from torch import Tensor
from torch.optim import Optimizer

from resilient.errors import ConfigError
from resilient.state.encoding import Node, dtype_of, pack, unpack
from resilient.state.manifest import Entry, OptimizerMetadata, ParameterGroup, Scope, entry_of
from resilient.state.objects.protectable import Protectable, Replicated
from resilient.state.objects.shard import OptimizerView
from resilient.state.snapshot import StateSnapshot, Tensors
from resilient.torch_private.tensors import is_dtensor, local_tensor

OTHER_ORDER = (
    "has its parameters in another order than on another rank or before the fault: pass them to "
    "the optimizer in the order of the model, and not as a set"
)

_ONLY_DICTS = frozenset({dict})
_values_of = methodcaller("values")
_IMMUTABLE = (type(None), bool, int, float, str, bytes)


class ProtectedOptimizer(Protectable):
    """A protected optimizer. Its `tensors` are its state tensors.

    It creates them only in its first step, so a restore cannot write into them. `write_state`
    gives them to the optimizer instead.

    Attributes:
        keeper: the optimizer that has the state; see `keeper_of`.
        params: the parameters of all groups.
        names: their names. Some optimizers depend on their order, so it must not change.
        first_groups: copies of the parameter groups at `job.protect`.
        entries: of the state tensors.
    """

    def __init__(self, name: str, optimizer: Optimizer) -> None:
        self.name = name
        self.optimizer, self.keeper = optimizer, keeper_of(optimizer)
        self.names: list[str] = []
        self.first_groups = list(map(_copy_of, optimizer.param_groups))
        self._tensors: Tensors = {}
        self.entries: dict[str, Entry] = {}
        self._indexes: dict[str, int] = {}  # in `params`, by name
        # All values of the state at the last `state_dict`. None: they must be encoded again.
        self._values: list[Any] | None = None
        self._state: dict[str, Node] = {}
        self._other_state: Node = {}
        self._group_values: list[list[Any] | None] = []
        self._group_nodes: list[Node] = []
        self._names_by_group: list[list[str]] = []
        self._is_regrouped = False
        self._groups: list[ParameterGroup] = []
        self.look_again()

    def look_again(self) -> None:
        """Accept the current parameter groups. Call `set_names` afterwards."""
        groups = self.optimizer.param_groups
        self.params: list[Tensor] = [param for group in groups for param in group["params"]]
        self._sizes = self._read_sizes()
        self._values, self._group_values = None, []

    def set_names(self, names: list[str]) -> None:
        self.names, self._indexes = names, {name: index for index, name in enumerate(names)}

    @property
    def order(self) -> int:
        """A checksum of `names`."""
        return zlib.crc32("\n".join(self.names).encode())

    def has_new_groups(self) -> bool:
        """Return whether groups or their parameters have changed since `look_again`."""
        params = chain.from_iterable(group["params"] for group in self.optimizer.param_groups)
        return self._read_sizes() != self._sizes or not all(map(is_, params, self.params))

    def is_regrouped(self) -> bool:
        """Return whether a group of `first_groups` is gone, or has other parameters now."""
        first, now = (
            [list(map(id, group["params"])) for group in groups]
            for groups in (self.first_groups, self.optimizer.param_groups)
        )
        return first != now[: len(first)]

    def _read_sizes(self) -> list[int]:
        return [len(group["params"]) for group in self.optimizer.param_groups]

    def drop_added(self) -> None:
        """Return to the groups and the parameters that the optimizer had at `protect`."""
        groups = self.optimizer.param_groups
        del groups[len(self.first_groups) :]
        groups += map(_copy_of, self.first_groups[len(groups) :])
        for group, first in zip(groups, self.first_groups, strict=True):
            group["params"][:] = first["params"]

    def tensors(self) -> Tensors:
        """Return the tensors to which the last `state_dict` refers, by names such as
        "optimizer.state.model.weight.exp_avg". It is the same dict until a tensor is replaced."""
        return self._tensors

    def state_dict(self) -> OptimizerMetadata:
        """Return the encoded hyperparameters and state, with names in place of the tensors."""
        groups = self._read_groups()
        states = self.keeper.state.values()
        simple = _ONLY_DICTS.issuperset(map(type, states))
        values = list(chain.from_iterable(map(_values_of, states))) if simple else []
        old = self._values
        if not simple or old is None or len(old) != len(values) or not all(map(is_, old, values)):
            self._read_state()
            simple = simple and all(isinstance(v, (*_IMMUTABLE, Tensor)) for v in values)
            self._values = values if simple else None
        return OptimizerMetadata(groups, self._is_regrouped, self._state, self._other_state)

    def _read_state(self) -> None:
        """Encode the state, and describe the tensors that are new."""
        tensors: Tensors = {}
        other: dict[Any, Any] = {}
        keys, entries, by_parameter = {}, {}, {}

        def put(parameter: str, key: str, tensor: Tensor) -> str:
            if id(tensor) not in keys:
                while key in tensors:
                    key += "'"  # {"a": {"b": x}, "a.b": y}
                keys[id(tensor)], tensors[key] = key, tensor
                is_new = not _is_alike(self._tensors.get(key), tensor)
                entries[key] = (
                    self._describe(key, tensor, parameter) if is_new else self.entries[key]
                )
            return keys[id(tensor)]

        names, path = dict(zip(map(id, self.params), self.names, strict=True)), f"{self.name}.state"
        for owner, state in self.keeper.state.items():
            if not isinstance(owner, Tensor):
                other[owner] = state
            elif name := names.get(id(owner)):
                by_parameter[name] = pack(state, f"{path}.{name}", partial(put, name))
        self._state, self._other_state = by_parameter, pack(other, path, partial(put, ""))
        self._tensors, self.entries = tensors, entries

    def _describe(self, key: str, tensor: Tensor, parameter: str) -> Entry:
        """Return the entry of a state tensor.

        If its parameter is a DTensor, only a tensor with the same placement is known to have the
        same elements. Any other one belongs to its shard.
        """
        if not parameter:
            return entry_of(key, local_tensor(tensor), "states")
        param = self.params[self._indexes[parameter]]
        is_like = _placement_of(tensor) == _placement_of(param)
        is_like &= not is_counter(key, tensor.shape)
        scope = Scope.OWN if is_dtensor(param) and not is_like else Scope.SHARED
        entry = entry_of(key, tensor if is_like else local_tensor(tensor), "states", scope)
        order = () if is_dtensor(tensor) else _unusual_order(tensor, local_tensor(param))
        return structs.replace(
            entry, parameter=parameter, is_like_parameter=is_like, dim_order=order
        )

    def _read_groups(self) -> list[ParameterGroup]:
        """Return the encoded hyperparameters. Schedulers change them, so they are compared at each
        call. Only the parameter groups that have changed are encoded again."""
        groups = self.optimizer.param_groups
        if len(self._group_values) != len(groups):
            self._group_values = [None] * len(groups)
            self._group_nodes = [None] * len(groups)
            names = iter(self.names)
            self._names_by_group = [list(islice(names, len(its["params"]))) for its in groups]
            self._is_regrouped = self.is_regrouped()
        changed = False
        for index, group in enumerate(groups):
            values = list(group.values())
            old = self._group_values[index]
            if old is not None and len(old) == len(values) and all(map(is_, old, values)):
                continue
            changed = True
            path = f"{self.name}.param_groups.{index}"
            rest = _without_params(group)
            self._group_nodes[index] = pack(_numbers(rest), path, _refuse)
            flat = [
                item
                for value in rest.values()
                for item in (value if type(value) is tuple else (value,))
            ]
            immutable = all(isinstance(item, _IMMUTABLE) for item in flat)
            self._group_values[index] = values if immutable else None
        if changed:  # create a new list, because snapshots refer to the old one
            self._groups = list(map(ParameterGroup, self._group_nodes, self._names_by_group))
        return self._groups

    def check(self, metadata: OptimizerMetadata) -> None:
        """Raise ConfigError if this state belongs to an optimizer with other parameter groups."""
        sizes = self._read_sizes()
        saved = [len(group.parameters) for group in metadata.groups]
        if sizes != saved:
            raise ConfigError(
                f"{self.name} has parameter groups of {sizes} parameters, the state to be restored "
                f"{saved}: make the same groups, of parameters of the protected modules"
            )
        if metadata.parameters != self.names:
            raise ConfigError(f"{self.name} {OTHER_ORDER}")

    def place(self, key: str, entry: Entry, tensor: Tensor | None = None) -> Tensor:
        """Return the local part of a state tensor, on the right device and with the right
        strides.

        The result is `tensor` itself if it fits, or else a copy. It has the device and the memory
        format of its parameter, unless the entry has a `dim_order`. But as in
        `Optimizer.load_state_dict`, a `step` counter that was on the CPU usually stays there.

        Args:
            key: the name of the tensor, see `tensors`.
            tensor: None: return a tensor with uninitialised memory.
        """
        if (index := self._indexes.get(entry.parameter)) is None:
            return entry.empty() if tensor is None else tensor
        shape, dtype = entry.local_shape, dtype_of(entry.dtype)
        if tensor is not None:
            shape, dtype = (*tensor.shape,), tensor.dtype
        param = local_tensor(self.params[index])
        device = param.device
        if entry.device == "cpu" and key.endswith(".step") and not self._steps_on_device(index):
            device = torch.device("cpu")
        like = torch.empty(shape, device="meta")
        if entry.dim_order and not (entry.is_like_parameter and is_dtensor(self.params[index])):
            like = torch.empty_permuted(shape, entry.dim_order, device="meta")
        elif tuple(shape) == tuple(param.shape):
            like = torch.empty_like(param, device="meta")
        if tensor is not None and (tensor.device, tensor.stride()) == (device, like.stride()):
            return tensor
        empty = torch.empty_strided(shape, like.stride(), dtype=dtype, device=device)
        return empty if tensor is None else empty.copy_(tensor)

    def new_tensor(self, key: str, entry: Entry) -> Tensor:
        """Return an uninitialised state tensor that fits the current sharding of its parameter."""
        if not entry.is_like_parameter:
            return self.place(key, entry)
        return torch.empty_like(self._param_of(entry), dtype=dtype_of(entry.dtype)).detach()

    def _param_of(self, entry: Entry) -> Tensor:
        return self.params[self._indexes[entry.parameter]]

    def _steps_on_device(self, index: int) -> bool:
        """Return whether the optimizer keeps the `step` counter of this parameter on its device."""
        for group in self.optimizer.param_groups:
            if index < len(group["params"]):
                return bool(group.get("capturable") or group.get("fused"))
            index -= len(group["params"])
        return False

    def load_state_dict(self, state: OptimizerMetadata) -> None:
        """Restore the hyperparameters. Call this after all schedulers are restored, because their
        `load_state_dict` may have changed the learning rate."""
        saved = [unpack(group.hyperparameters, _no_tensor) for group in state.groups]
        self.set_hyperparameters(saved)

    def hyperparameters(self) -> list[dict[str, Any]]:
        """Return the parameter groups without their parameters, and with numbers for tensors."""
        return [_numbers(_without_params(group)) for group in self.optimizer.param_groups]

    def set_hyperparameters(self, groups: list[dict[str, Any]]) -> None:
        """Restore a result of `hyperparameters`."""
        for group, saved in zip(self.optimizer.param_groups, groups, strict=True):
            for key, value in saved.items():
                old = group.get(key)
                if isinstance(old, Tensor):
                    with torch.no_grad():
                        old.fill_(value)
                else:
                    group[key] = value

    def restore(self, snapshot: StateSnapshot) -> None:
        """Restore the hyperparameters and the state. The optimizer uses the memory of the tensors
        in the snapshot itself if it fits."""

        def get(parameter: str, key: str, device: str) -> Tensor:
            if is_dtensor(tensor := snapshot.states[key]):
                return tensor
            entry = snapshot.entries[key]
            local = self.place(key, entry, tensor)
            if not entry.is_like_parameter or not is_dtensor(self._param_of(entry)):
                return local
            sharded = self.new_tensor(key, entry)
            local_tensor(sharded).set_(local)
            return sharded

        self.load_state_dict(metadata := snapshot.metadata.optimizers[self.name])
        self.write_state(metadata, get)

    def write_state(
        self, metadata: OptimizerMetadata, get: Callable[[str, str, str], Tensor]
    ) -> None:
        """Replace the state of the optimizer.

        Args:
            get: returns each tensor, given the name of its parameter and the arguments of `Get`.
        """
        state = self.keeper.state
        state.clear()
        for name, node in metadata.state.items():
            state[self.params[self._indexes[name]]] = unpack(node, partial(get, name))
        state.update(unpack(metadata.other_state, partial(get, "")))
        self._values = None


def is_counter(key: str, shape: Sequence[int]) -> bool:
    """Return whether a tensor of the optimizer state is the number of steps."""
    return not shape and key.endswith(".step")


def _is_alike(old: Any, new: Any) -> bool:
    """Return whether a tensor can keep the entry of the one that it has replaced. This must be
    quick, because some optimizers replace all of their tensors in each step."""
    if old is new or type(old) is not type(new):
        return old is new
    if is_dtensor(new) and (
        old.device_mesh is not new.device_mesh or old.placements != new.placements
    ):
        return False
    if old.layout is new.layout is torch.strided and old.stride() != new.stride():
        return False
    return (old.shape, old.dtype, old.device) == (new.shape, new.dtype, new.device)


def _unusual_order(tensor: Tensor, param: Tensor) -> tuple[int, ...]:
    """Return `Entry.dim_order`. For example, `torch.linalg.qr` returns its result by columns."""
    if not tensor.layout is param.layout is torch.strided:
        return ()
    strides, has_its_shape = tensor.stride(), tensor.shape == param.shape
    is_plain = tensor.is_contiguous() and (param.is_contiguous() or not has_its_shape)
    if is_plain or (has_its_shape and strides == param.stride()) or 0 in strides:
        return ()
    return tuple(sorted(range(tensor.dim()), key=lambda dim: -strides[dim]))


def _placement_of(tensor: Any) -> tuple[Any, ...]:
    """Return a value that is equal for tensors of which each rank has the same elements."""
    if not is_dtensor(tensor):
        return (tensor.shape,)
    axes = zip(tensor.placements, tensor.device_mesh.shape, strict=True)
    return tensor.shape, tensor.device_mesh, *(its for its, size in axes if size > 1)


def keeper_of(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that has the state of this one, which is usually the same.

    An optimizer that must gather its state before `state_dict()`, as ZeRO does, keeps it in an
    inner optimizer. The inner one has only the parameters that this rank updates.

    Raises:
        ConfigError: there is no inner optimizer.
    """
    if not hasattr(optimizer, "consolidate_state_dict"):
        return optimizer
    for inner in vars(optimizer).values():
        if isinstance(inner, Optimizer):
            return inner
    raise ConfigError(
        f"{type(optimizer).__name__} has no torch optimizer for the parameters of this rank: "
        "remove overlap_with_ddp=True, or use another optimizer"
    )


class KeptGradients(Replicated):
    """Knows which parameters have a gradient after `zero_grad(set_to_none=False)`.

    An optimizer skips a parameter without a gradient, but applies its momentum and its weight decay
    if the gradient is zero. So these parameters get zeros again after a fault.
    """

    NAME = "job.gradients"

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        # The gradients behind a view are buffers of its framework.
        self._optimizers = [its for its in optimizers if not isinstance(its, OptimizerView)]
        self._has_marked = False

    def _params(self) -> list[Tensor]:
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        return [param for group in groups for param in group["params"]]

    def state_dict(self) -> dict[str, Any]:
        grads = [param.grad for param in self._params()]
        first = next((grad for grad in grads if grad is not None), None)
        if first is None:
            return {"are_kept": b""}
        # A script that drops its gradients at the beginning of a step needs no zeros. A mark shows
        # this, because `Module.to` cannot swap a gradient to which a weak reference exists.
        is_kept = not self._has_marked or "_was_committed" in vars(first)
        self._has_marked = vars(first)["_was_committed"] = True
        flags = (grad is not None and not grad.is_sparse for grad in grads)
        return {"are_kept": bytes(flags) if is_kept else b""}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for param, is_kept in zip(self._params(), state["are_kept"], strict=False):
            if is_kept and param.grad is None:
                param.grad = torch.zeros_like(param, dtype=param.grad_dtype)


def _copy_of(group: dict[str, Any]) -> dict[str, Any]:
    return {**group, "params": list(group["params"])}


def _without_params(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}


def _numbers(group: dict[str, Any]) -> dict[str, Any]:
    """Replace tensors with one element by numbers, for example the learning rate of a capturable
    optimizer. `load_state_dict` writes the number back into the tensor."""
    return {
        key: value.item() if isinstance(value, Tensor) and value.numel() == 1 else value
        for key, value in group.items()
    }


def _refuse(path: str, tensor: Tensor) -> str:
    """Raise ConfigError, because a hyperparameter is a tensor with several elements."""
    raise ConfigError(f"{path} is a tensor, which cannot be saved as a hyperparameter: use numbers")


def _no_tensor(key: str, kind: str) -> Tensor:
    raise ConfigError(f"{key} must not be a tensor")
