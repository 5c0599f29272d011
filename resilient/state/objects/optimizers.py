"""Reads the state of a torch optimizer at each commit, and writes it back after a fault.

`read` does not copy the state tensors, but returns references to them. All other values rarely
change between two commits. So `read` only checks whether they are still the same objects, which
takes about a microsecond.

When a rank that has survived a fault restores its state, the new optimizer uses the old state
tensors. They are copied only if they do not fit.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, islice
from operator import is_, methodcaller
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from resilient.errors import ConfigError
from resilient.state.encoding import Node, pack, unpack
from resilient.state.objects.plain import Replicated
from resilient.state.snapshot import StateSnapshot, Tensors
from resilient.torch_private.tensors import is_dtensor, local_tensor

OTHER_ORDER = (
    "has its parameters in another order than on another rank or before the fault: pass them to "
    "the optimizer in the order of the model, and not as a set"
)

_ONLY_DICTS = frozenset({dict})
_values_of = methodcaller("values")
_IMMUTABLE = (type(None), bool, int, float, str, bytes)


class OptimizerEntry:
    """A protected optimizer.

    Attributes:
        keeper: the optimizer that has the state; see `keeper_of`.
        params: the parameters of all groups.
        names: their names. The optimizer state refers to parameters by position, so their order
            must not change.
        first_groups: copies of the parameter groups at `job.protect`.
        states: the state tensors by name, such as "optimizer.state.0.exp_avg".
    """

    def __init__(self, name: str, optimizer: Optimizer) -> None:
        self.name = name
        self.optimizer, self.keeper = optimizer, keeper_of(optimizer)
        self.names: list[str] = []
        self.first_groups = list(map(_copy_of, optimizer.param_groups))
        self.states: Tensors = {}
        # All values of the state at the last `read`. None: the next `read` must encode them again.
        self._values: list[Any] | None = None
        self._state_node: Node = None
        self._group_values: list[list[Any] | None] = []
        self._group_nodes: list[Node] = []
        self._names_by_group: list[list[str]] = []
        self._is_regrouped = False
        self._groups_node: Node = None
        self.look_again()

    def look_again(self) -> None:
        """Accept the current parameter groups. The caller must set `names` again."""
        groups = self.optimizer.param_groups
        self.params: list[Tensor] = [param for group in groups for param in group["params"]]
        self._sizes = self._read_sizes()
        self._values, self._group_values = None, []

    @property
    def order(self) -> int:
        """A checksum of `names`."""
        return _order_of(self.names)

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

    def read(self) -> Node:
        """Return the encoded hyperparameters and state. Tensors are replaced by their names in
        `states`.

        If a tensor was replaced since the last call, `states` becomes a new object. Otherwise, it
        stays the same object.
        """
        groups = self._read_groups()
        states = self.keeper.state.values()
        simple = _ONLY_DICTS.issuperset(map(type, states))
        values = list(chain.from_iterable(map(_values_of, states))) if simple else []
        old = self._values
        if simple and old is not None and len(old) == len(values) and all(map(is_, old, values)):
            return [groups, self._state_node]
        simple = simple and all(isinstance(v, (*_IMMUTABLE, Tensor)) for v in values)
        self._values = values if simple else None
        self.states, keys = {}, {}

        def put(key: str, tensor: Tensor) -> str:
            if id(tensor) not in keys:
                keys[id(tensor)] = key
                self.states[key] = tensor
            return keys[id(tensor)]

        indexes = {id(param): index for index, param in enumerate(self.params)}
        node: list[Any] = []
        for owner, state in self.keeper.state.items():
            index = indexes.get(id(owner)) if isinstance(owner, Tensor) else owner
            if index is not None:
                path = f"{self.name}.state.{index}"
                node.append([pack(index, path, put), pack(state, path, put)])
        self._state_node = node
        return [groups, node]

    def _read_groups(self) -> list[Node]:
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
            self._groups_node = [list(self._group_nodes), self._names_by_group, self._is_regrouped]
        return self._groups_node

    def check(self, node: Node) -> None:
        """Raise ConfigError if this state belongs to an optimizer with other parameter groups."""
        sizes = self._read_sizes()
        saved = list(map(len, names_of(node)))
        if sizes != saved:
            raise ConfigError(
                f"{self.name} has parameter groups of {sizes} parameters, the state to be restored "
                f"{saved}: make the same groups, of parameters of the protected modules"
            )
        if _order_of(chain.from_iterable(names_of(node))) != self.order:
            # Otherwise, a parameter would get the state of another one.
            raise ConfigError(f"{self.name} {OTHER_ORDER}")

    def place(
        self, key: str, tensor: Tensor | None, dtype: torch.dtype, shape: Any, kind: str
    ) -> Tensor:
        """Return the local part of a state tensor, on the right device and with the right
        strides.

        The result is `tensor` itself if it fits, or else a copy. It has the device and the memory
        format of its parameter. But as in `Optimizer.load_state_dict`, a `step` counter that was on
        the CPU usually stays there.

        Args:
            key: the name of the tensor, see `states`.
            tensor: None: return a tensor with uninitialised memory.
            kind: the type of the device on which the tensor was saved.
        """
        parts = key.removeprefix(f"{self.name}.state.").split(".")
        index = int(parts[0]) if parts[0].isdigit() else -1
        if not 0 <= index < len(self.params):
            return tensor if tensor is not None else torch.empty(shape, dtype=dtype)
        param = local_tensor(self.params[index])
        device = param.device
        if kind == "cpu" and parts[-1] == "step" and not self._steps_on_device(index):
            device = torch.device("cpu")
        like = torch.empty(shape, device="meta")
        if tuple(shape) == tuple(param.shape):
            like = torch.empty_like(param, device="meta")
        if tensor is not None and (tensor.device, tensor.stride()) == (device, like.stride()):
            return tensor
        empty = torch.empty_strided(shape, like.stride(), dtype=dtype, device=device)
        return empty if tensor is None else empty.copy_(tensor)

    def _steps_on_device(self, index: int) -> bool:
        """Return whether the optimizer keeps the `step` counter of this parameter on its device."""
        for group in self.optimizer.param_groups:
            if index < len(group["params"]):
                return bool(group.get("capturable") or group.get("fused"))
            index -= len(group["params"])
        return False

    def write_groups(self, node: Node) -> None:
        """Restore the hyperparameters. Call this after all schedulers are restored, because their
        `load_state_dict` may have changed the learning rate."""
        self.set_hyperparameters([unpack(saved, _no_tensor) for saved in groups_of(node)])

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

    def write_state(self, node: Node, states: Tensors, shapes: Mapping[str, Any]) -> None:
        """Restore the optimizer state. The optimizer uses the memory of the tensors in `states`
        itself if it fits.

        Args:
            shapes: see `Placement.shapes`. With the shape of its parameter, a tensor is sharded
                like this parameter.
        """

        def get(key: str, kind: str) -> Tensor:
            if is_dtensor(tensor := states[key]):
                return tensor
            local = self.place(key, tensor, tensor.dtype, tensor.shape, kind)
            if key not in shapes or shapes[key] != tuple(owner.shape):
                return local
            sharded = torch.empty_like(owner, dtype=local.dtype)
            local_tensor(sharded).set_(local)
            return sharded

        owner: Any
        self.keeper.state.clear()
        for index_node, state in node[1]:
            index = unpack(index_node, _no_tensor)
            owner = self.params[index] if isinstance(index, int) else index
            self.keeper.state[owner] = unpack(state, get)
        self._values = None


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


def was_regrouped(node: Node) -> bool:
    """Return whether the script has changed the parameters of a group during the training.
    Otherwise, other parameters mean that it builds another optimizer now."""
    return bool(node[0][2])


def groups_of(node: Node) -> list[Node]:
    """Return the hyperparameters of each parameter group from the result of
    `OptimizerEntry.read`."""
    return node[0][0]  # type: ignore[no-any-return]


def label_of(optimizer: str, param: str, slot: str) -> str:
    """Return the name of a value in the optimizer state, such as "model.weight/exp_avg of adam".

    Several optimizers may train one parameter. Its name is everything before the last slash.
    """
    return f"{param}/{slot} of {optimizer.replace('/', '.')}"


def labels_of(snapshot: StateSnapshot) -> dict[str, str]:
    """Return the `label_of` each tensor of the optimizer state, which depends on no position."""
    params: dict[str, list[str]] = {}
    labels = {}
    for key in snapshot.states:
        name, _, rest = key.partition(".state.")
        index, _, slot = rest.partition(".")
        if name not in params:
            params[name] = list(chain.from_iterable(names_of(snapshot.tree[name])))
        labels[key] = label_of(name, params[name][int(index)], slot)
    return labels


def names_of(node: Node) -> list[list[str]]:
    """Return the names of the parameters of each group from the result of `OptimizerEntry.read`."""
    return node[0][1]  # type: ignore[no-any-return]


class KeptGradients(Replicated):
    """Knows which parameters have a gradient after `zero_grad(set_to_none=False)`.

    An optimizer skips a parameter without a gradient, but applies its momentum and its weight decay
    if the gradient is zero. So these parameters get zeros again after a fault.
    """

    NAME = "job.gradients"

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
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


def _order_of(names: Iterable[str]) -> int:
    return zlib.crc32("\n".join(names).encode())


def _copy_of(group: dict[str, Any]) -> dict[str, Any]:
    return group | {"params": list(group["params"])}


def _without_params(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}


def _numbers(group: dict[str, Any]) -> dict[str, Any]:
    """Replace tensors with one element by numbers, for example the learning rate of a capturable
    optimizer. `write_groups` writes the number back into the tensor."""
    return {
        key: value.item() if isinstance(value, Tensor) and value.numel() == 1 else value
        for key, value in group.items()
    }


def _refuse(path: str, tensor: Tensor) -> str:
    """Raise ConfigError, because a hyperparameter is a tensor with several elements."""
    raise ConfigError(f"{path} is a tensor, which cannot be saved as a hyperparameter: use numbers")


def _no_tensor(key: str, kind: str) -> Tensor:
    raise ConfigError(f"{key} must not be a tensor")
