"""Gives a torch optimizer the interface `Protectable`.

**The content of an optimizer chooses how it is kept, and never its class.** The job reads its
groups, its `state` and its attributes, and uses neither `state_dict()` nor `load_state_dict()`.
These methods may copy, convert or gather the tensors. optimizer_values.py takes the values apart,
and optimizer_attributes.py says which attributes are state.

The state tensors are not copied. All other values rarely change between two checkpoints. So
`state_dict` only checks whether they are still the same objects.

**A restore writes into what the set-up has made, if the saved optimizer still had that object.**
So the views and addresses that the set-up has taken stay valid. For the rest of the state, a rank
that has survived a fault uses its old tensors. They are copied only if they do not fit.
"""

import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from inspect import iscode, isfunction, unwrap
from itertools import chain, compress, islice, repeat
from operator import is_
from typing import Any, NamedTuple, NoReturn

import numpy
import torch
from msgspec import structs
from torch import Tensor, UntypedStorage
from torch.optim import Optimizer

from resilient.core.state.encoding import (
    Node,
    Put,
    dtype_of,
    encode,
    pack,
    unpack,
    wait_if_pinned,
)
from resilient.core.state.fingerprint import with_checksums
from resilient.core.state.manifest import (
    Entry,
    Metadata,
    OptimizerMetadata,
    ParameterGroup,
    Scope,
    entry_of,
)
from resilient.core.state.objects.nested import SEPARATOR
from resilient.core.state.objects.optimizer_attributes import (
    OptimizerAttributes,
    driven_by,
    mutables_in,
    put_back,
)
from resilient.core.state.objects.optimizer_values import (
    ContainerWatch,
    GetTensor,
    KnownNames,
    TensorPlace,
    ValueReader,
    packages_of,
    placement_of,
    shared_storages,
    unpacked,
)
from resilient.core.state.objects.protectable import Protectable, Replicated
from resilient.core.state.objects.shard import OptimizerView
from resilient.core.state.objects.walk import ATOMS
from resilient.core.state.snapshot import StateSnapshot, Tensors, local_of, on_device
from resilient.core.state.tensor_memory import take_over
from resilient.core.torch_private.tensors import complete_optimizer, is_dtensor, local_tensor
from resilient.errors import ConfigError

OTHER_ORDER = (
    "has its parameters in another order than on another rank or before the fault: pass them to "
    "the optimizer in the order of the model, and not as a set"
)

_IMMUTABLE = (type(None), bool, int, float, str, bytes)
_MUTABLE = (list, dict, set, deque, numpy.ndarray)


class _FoundTensors(NamedTuple):
    """Tensors and their entries by key, and the keys by the id of the tensor."""

    tensors: Tensors
    entries: dict[str, Entry]
    keys: dict[int, str]


class ProtectedOptimizer(Protectable):
    """A protected optimizer. Its `tensors` are its state tensors.

    It usually creates them only in its first step, so a restore cannot write into them.
    `write_state` gives them to the optimizer instead.

    Attributes:
        keeper: the optimizer that has the state; see `keeper_of`.
        params: the parameters of all groups.
        names: their names. Some optimizers depend on their order, so it must not change.
        first_groups: copies of the parameter groups at `job.protect`.
        entries: of the state tensors.
        attributes: those of the keeper, after `find_attributes`.

    Args:
        parameters, names: all protected parameters by name, and their names by id.
        is_sharded: the job has a mesh.
    """

    attributes: OptimizerAttributes

    def __init__(
        self,
        name: str,
        optimizer: Optimizer,
        parameters: Mapping[str, Tensor],
        names: Mapping[int, str],
        *,
        is_sharded: bool,
    ) -> None:
        self.name, self._is_sharded = name, is_sharded
        self.optimizer, self.keeper = optimizer, keeper_of(optimizer)
        self.names: list[str] = []
        self.first_groups = list(map(_copy_of, optimizer.param_groups))
        self._tensors: Tensors = {}
        self.entries: dict[str, Entry] = {}
        self._indexes: dict[str, int] = {}  # in `params`, by name
        self._holder = optimizer.inner if isinstance(optimizer, OptimizerView) else self.keeper
        self._known = KnownNames(parameters, names, packages_of(type(self._holder)))
        self._has_own_state = self._has_own_groups = True
        self._no_state: dict[Any, Any] = {}
        self._in_groups: dict[str, Any] = {}  # the state in the groups, by keys such as "0.step"
        self._read_from: Any = None  # the `state` that was read last. None: read it again.
        self._state_watch, self._attribute_watch = ContainerWatch(), ContainerWatch()
        self._of_state = _FoundTensors({}, {}, {})
        self._attribute_nodes: dict[str, Node] = {}
        self._has_views = False
        self._state: dict[str, Node] = {}
        self._other_state: Node = {}
        # The objects in the state that the set-up has made, by their paths at that time. Each one
        # is forgotten when the optimizer has dropped it.
        self._made: dict[str, Any] = {}
        self._made_as: dict[str, str] = {}
        self._group_values: list[list[Any] | None] = []
        self._group_nodes: list[Node] = []
        self._names_by_group: list[list[str]] = []
        self._is_regrouped = False
        self._deleted: list[list[str]] = []  # as restored. The optimizer may outlive its call.
        self._groups: list[ParameterGroup] = []
        self.accept_groups()

    def accept_groups(self) -> None:
        """Accept the current parameter groups. Call `set_names` afterwards."""
        groups = self.optimizer.param_groups
        self.params: list[Tensor] = [param for group in groups for param in group["params"]]
        self._sizes = self._read_sizes()
        self._read_from, self._group_values = None, []

    def find_attributes(
        self,
        others: Sequence[ProtectedOptimizer],
        foreign: Mapping[int, Any],
        before: ProtectedOptimizer | None,
    ) -> None:
        """Note what the set-up has made, after all parameters have their names.

        Args:
            others: the optimizers after this one. A wrapper may show their state as its own.
            foreign: see `OptimizerAttributes`.
            before: this optimizer earlier in the same call of the train function.
        """
        state, groups = self.keeper.state, self.optimizer.param_groups
        is_stable = state is self.keeper.state  # a property may join the states of several
        self._has_own_state = is_stable and not any(state is other.keeper.state for other in others)
        self._has_own_groups = not any(groups is other.optimizer.param_groups for other in others)
        if before is not None:
            self.attributes, self._in_groups = before.attributes, before._in_groups
            self._made, self._deleted = before._made, before._deleted
            return
        self._read_state({})
        self._made, self._read_from = self._of_state.tensors | self._mutables(), None
        self._read_state_in_groups()
        roots = {self.name: self._holder, f"{self.name}.param_groups": self._in_groups}
        values = (value for group in groups for value in group.values())
        rates = {id(value) for value in values if isinstance(value, Tensor) and value.numel() == 1}
        self.attributes = OptimizerAttributes(
            roots, self._known, {**dict.fromkeys(rates), **foreign}
        )

    def made_parts(self) -> list[Any]:
        """Return the objects of the set-up into which a restore writes."""
        anchors, filled = self.attributes.anchors.values(), self.attributes.filled
        return [*self._made.values(), *(anchor for anchor in anchors if id(anchor) in filled)]

    def _mutables(self) -> dict[str, Any]:
        found = mutables_in(self.state, f"{self.name}.state", self._known)
        return {path: value for path, value, *_ in found}

    @property
    def state(self) -> dict[Any, Any]:
        """The `state` of the keeper, unless this belongs to another protected optimizer."""
        return self.keeper.state if self._has_own_state else self._no_state

    def set_names(self, names: list[str]) -> None:
        self.names, self._indexes = names, {name: index for index, name in enumerate(names)}

    @property
    def order(self) -> int:
        """A checksum of `names`."""
        return zlib.crc32("\n".join(self.names).encode())

    def has_new_groups(self) -> bool:
        """Return whether groups or their parameters have changed since `accept_groups`."""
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
            for key, value in first.items():  # the code that deletes a key may run again
                group.setdefault(key, value)

    def tensors(self) -> Tensors:
        """Return the tensors to which the last `state_dict` refers, by names such as
        "optimizer.state.model.weight.exp_avg". It is the same dict until a tensor is replaced."""
        return self._tensors

    def state_dict(self) -> OptimizerMetadata:
        """Return the encoded hyperparameters and state, with names in place of the tensors."""
        groups = self._read_groups()
        watches = self._state_watch, self._attribute_watch
        is_new_state, are_new_attributes = (w.is_blind or w.has_changed() for w in watches)
        is_new_state |= self._read_from is not self.state
        if is_new_state or are_new_attributes:
            self._read({}, with_state=is_new_state)
            has_more = len(self._tensors) > len(self._of_state.tensors)
            if has_more and (bases := shared_storages(self._tensors.values())):
                self._read(bases, with_state=True)
        nodes = self._state, self._other_state, self._attribute_nodes, self._made_as
        return OptimizerMetadata(groups, self._is_regrouped, *nodes)

    def _read(self, bases: Mapping[UntypedStorage, Tensor], *, with_state: bool) -> None:
        """Encode the attributes and the state, and describe the tensors that are new.

        Args:
            bases: see `ValueReader`.
        """
        if with_state or self._has_views:
            self._read_state(bases)
        found = _FoundTensors(*map(dict, self._of_state))  # type: ignore[arg-type]
        self._attribute_nodes, self._attribute_watch = self.attributes.read(
            self._known, bases, lambda places: self._put(found, places, is_attribute=True)
        )
        self._tensors, self.entries, self._has_views = found.tensors, found.entries, bool(bases)

    def _read_state(self, bases: Mapping[UntypedStorage, Tensor]) -> None:
        found, reader = _FoundTensors({}, {}, {}), ValueReader(self._known, bases)
        put = self._put(found, reader.places, is_attribute=False)
        names, path = dict(zip(map(id, self.params), self.names, strict=True)), f"{self.name}.state"
        other, by_parameter = {}, {}
        for owner, state in self.state.items():
            if not isinstance(owner, Tensor):
                other[owner] = state
            elif name := names.get(id(owner)):
                below = f"{path}.{name}"
                by_parameter[name] = pack(reader.plain(state, below, name), below, put)
        self._state, self._other_state = by_parameter, pack(reader.plain(other, path), path, put)
        reader.watch.add(self.state)
        reader.watch.begin()
        self._of_state, self._state_watch, self._read_from = found, reader.watch, self.state
        now = self._mutables() if self._made else {}
        paths = {id(value): path for path, value in self._made.items()}
        self._made_as = {
            path: paths[id(value)] for path, value in now.items() if id(value) in paths
        }
        kept = {*found.keys, *map(id, now.values())}
        self._made = {path: value for path, value in self._made.items() if id(value) in kept}

    def _put(
        self, found: _FoundTensors, places: Mapping[int, TensorPlace], *, is_attribute: bool
    ) -> Put:
        """Return a function that gives each tensor one key, and adds the tensor to `found`."""
        paths = {id(value): path for path, value in self._made.items()}

        def put(_: str, tensor: Tensor) -> str:
            if id(tensor) not in found.keys:
                key = (place := places[id(tensor)]).path
                if is_attribute and place.parameter not in key:
                    key += f".{place.parameter}"  # each pipeline stage may have such a path
                while key in found.tensors:
                    key += "'"  # {"a": {"b": x}, "a.b": y}
                found.keys[id(tensor)], found.tensors[key] = key, tensor
                entry, made_as = self.entries.get(key), paths.get(id(tensor), "")
                is_known = _is_alike(self._tensors.get(key), tensor)
                if entry is None or not is_known or entry.made_as != made_as:
                    entry = self._describe(key, tensor, place)
                    entry = structs.replace(entry, is_attribute=is_attribute, made_as=made_as)
                found.entries[key] = entry
            return found.keys[id(tensor)]

        return put

    def checksums_of(self, param: Tensor) -> Node:
        """Return the state of a parameter as a node, with checksums in place of its tensors."""
        return with_checksums(ValueReader(self._known, {}).plain(self.state.get(param), "state"))

    def _describe(self, key: str, tensor: Tensor, place: TensorPlace) -> Entry:
        """Return the entry of a state tensor.

        If its parameter is a DTensor, only a tensor with the same placement is known to have the
        same elements. Any other one belongs to its shard.
        """
        local = local_tensor(tensor)
        if not place.parameter:
            entry = entry_of(key, local, "states", Scope.OWN if self._is_sharded else Scope.SHARED)
            return structs.replace(entry, dim_order=_unusual_order(local, torch.empty(0)))
        param = self._known.parameters[place.parameter]
        is_like = placement_of(tensor) == placement_of(param)
        is_like &= not place.is_inner and not is_counter(key, tensor.shape)
        scope = Scope.OWN if is_dtensor(param) and not is_like else Scope.SHARED
        return structs.replace(
            entry_of(key, tensor if is_like else local, "states", scope),
            parameter=place.parameter,
            is_like_parameter=is_like,
            is_offloaded=local.is_cpu and not local_tensor(param).is_cpu,
            dim_order=() if is_dtensor(tensor) else _unusual_order(tensor, local_tensor(param)),
        )

    def _split(self, index: int, group: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the hyperparameters of a group, and the values with tensors or objects, which are
        kept like attributes.

        A tensor with one element is a hyperparameter if the set-up has made it, such as the
        learning rate of a capturable optimizer. A restore writes its number into that tensor. A
        container or an array of the set-up is in both results, so that it is restored in place.
        """
        first = self.first_groups[index] if index < len(self.first_groups) else {}
        numbers, state = {}, {}
        for key, value in group.items():
            if isinstance(value, Tensor):
                is_state = value.numel() != 1 or not isinstance(first.get(key), Tensor)
            else:
                is_state = key != "params" and not _is_hyperparameter(value)
            if is_state:
                state[key] = value
            elif key != "params":
                numbers[key] = value
                if isinstance(value, _MUTABLE) and value is first.get(key):
                    state[key] = value
        return numbers, state

    def _read_state_in_groups(self) -> None:
        self._in_groups.clear()
        for index, group in enumerate(self.optimizer.param_groups):
            self._note_state_in(index, self._split(index, group)[1])

    def _note_state_in(self, index: int, state: dict[str, Any]) -> None:
        prefix, known = f"{index}.", self._in_groups
        now = {f"{prefix}{key}": value for key, value in state.items() if self._has_own_groups}
        for key in [key for key in known if key.startswith(prefix) and key not in now]:
            del known[key]
        known.update(now)

    def _read_groups(self) -> list[ParameterGroup]:
        """Return the encoded hyperparameters. Schedulers change them, so they are compared at each
        call. Only the parameter groups that have changed are encoded again."""
        groups = self.optimizer.param_groups
        if len(self._group_values) != len(groups):
            self._group_values = [None] * len(groups)
            self._group_nodes = [None] * len(groups)
            names = iter(self.names)
            self._names_by_group = [list(islice(names, len(group["params"]))) for group in groups]
            self._is_regrouped = self.is_regrouped()
            self._in_groups.clear()
        changed = False
        for index, group in enumerate(groups):
            values = [*group, *group.values()]
            old = self._group_values[index]
            if old is not None and len(old) == len(values) and all(map(is_, old, values)):
                continue
            changed = True
            path = f"{self.name}.param_groups.{index}"
            numbers, state = self._split(index, group)
            wait_if_pinned(numbers.values())
            self._group_nodes[index] = pack(_as_numbers(numbers), path, _no_tensor)
            self._note_state_in(index, state)
            flat = [
                item
                for value in map(group.get, numbers)
                for item in (value if type(value) is tuple else (value,))
            ]
            immutable = all(isinstance(item, _IMMUTABLE) for item in flat)
            self._group_values[index] = values if immutable else None
        if changed:  # create a new list, because snapshots refer to the old one
            columns = self._group_nodes, self._names_by_group, self._deleted_keys()
            self._groups = list(map(ParameterGroup, *columns))
        return self._groups

    def _deleted_keys(self) -> Iterator[list[str]]:
        """Yield `ParameterGroup.deleted` for each group."""
        firsts = chain(self.first_groups, repeat(getattr(self.optimizer, "defaults", {})))
        restored = chain(self._deleted, repeat([]))
        for group, first, old in zip(self.optimizer.param_groups, firsts, restored, strict=False):
            gone = {*first, *old}.difference(group)
            yield sorted(key for key in gone if type(key) is str)

    @property
    def reads_world_size(self) -> bool:
        """Whether the optimizer may compute values from the number of ranks, which would be wrong
        on another number. Nothing else shows how a value was computed."""
        return bool(self._known.packages) and _mentions_world_size(type(self._holder))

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

    def made_for(self, entry: Entry) -> Tensor | None:
        """Return the tensor of the set-up into which a saved tensor is written, or None."""
        made = self._made.get(entry.made_as)
        if not isinstance(made, Tensor) or (local := local_tensor(made)).layout != torch.strided:
            return None
        param = self._known.parameters.get(entry.parameter)
        if entry.is_like_parameter and param is not None:
            fits = placement_of(made) == placement_of(param)
        else:
            fits = local.shape == entry.local_shape
        fits &= (local.dtype, local.device.type) == (dtype_of(entry.dtype), entry.device)
        return made if fits and 0 not in local.stride() else None

    def place(self, key: str, entry: Entry, tensor: Tensor | None = None) -> Tensor:
        """Return the local part of a state tensor, on the right device and with the right
        strides.

        The result is `tensor` itself if it fits, or else a copy. It has the device and the memory
        format of its parameter, unless the entry says otherwise. As in `Optimizer.load_state_dict`,
        a `step` counter that was on the CPU usually stays there.

        Args:
            key: the name of the tensor, see `tensors`.
            tensor: None: return memory for the values, which may be that of `made_for`.
        """
        shape, dtype = entry.local_shape, dtype_of(entry.dtype)
        if tensor is not None:
            shape, dtype = (*tensor.shape,), tensor.dtype
        elif (made := self.made_for(entry)) is not None and local_tensor(made).shape == shape:
            return local_of(made)
        param = self._known.parameters.get(entry.parameter)
        device = self._device_for(key, entry, param)
        like = torch.empty(shape, device="meta")
        if entry.dim_order and not (entry.is_like_parameter and is_dtensor(param)):
            like = torch.empty_permuted(shape, entry.dim_order, device="meta")
        elif param is not None and shape == local_tensor(param).shape:
            like = torch.empty_like(local_tensor(param), device="meta")
        if tensor is not None and (tensor.device, tensor.stride()) == (device, like.stride()):
            return tensor
        empty = torch.empty_strided(shape, like.stride(), dtype=dtype, device=device)
        return empty if tensor is None else empty.copy_(tensor)

    def _device_for(self, key: str, entry: Entry, param: Tensor | None) -> torch.device:
        if param is None:
            return on_device(torch.empty(0, device="cpu"), entry.device).device
        is_on_host = entry.is_offloaded
        if entry.device == "cpu" and key.endswith(".step") and entry.parameter in self._indexes:
            is_on_host = not self._steps_on_device(self._indexes[entry.parameter])
        device: torch.device = torch.device("cpu") if is_on_host else local_tensor(param).device
        return device

    def new_tensor(self, key: str, entry: Entry) -> Tensor:
        """Return an uninitialised state tensor that fits the current sharding of its parameter."""
        if (made := self.made_for(entry)) is not None:
            return made
        if not entry.is_like_parameter or not is_dtensor(self._param_of(entry)):
            return self.place(key, entry)
        return torch.empty_like(self._param_of(entry), dtype=dtype_of(entry.dtype)).detach()

    def _param_of(self, entry: Entry) -> Tensor:
        return self._known.parameters[entry.parameter]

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
        self._deleted = [group.deleted for group in state.groups]
        for group, keys in zip(self.optimizer.param_groups, self._deleted, strict=True):
            for key in keys:
                group.pop(key, None)

    def hyperparameters(self) -> list[dict[str, Any]]:
        """Return the parameter groups without parameters and state, with numbers for tensors."""
        groups = enumerate(self.optimizer.param_groups)
        return [_as_numbers(self._split(*pair)[0]) for pair in groups]

    def set_hyperparameters(self, groups: list[dict[str, Any]]) -> None:
        """Restore a result of `hyperparameters`."""
        for index, (group, saved) in enumerate(
            zip(self.optimizer.param_groups, groups, strict=True)
        ):
            first = self.first_groups[index] if index < len(self.first_groups) else {}
            for key, value in saved.items():
                old = group.get(key)
                if isinstance(old, Tensor) and isinstance(first.get(key), Tensor):
                    with torch.no_grad():
                        old.fill_(value)
                elif not (isinstance(old, _MUTABLE) and _is_equal(old, value)):
                    group[key] = value

    def restore(self, snapshot: StateSnapshot) -> None:
        """Restore the hyperparameters and the state. Apart from `made_for`, the optimizer uses
        the memory of the tensors in the snapshot itself if it fits."""
        # An optimizer that outlives the call has its old tensors in the set-up, under any key.
        in_place = set(map(id, self._made.values()))

        def get(parameter: str, key: str, device: str) -> Tensor:
            if is_dtensor(tensor := snapshot.states[key]) or id(tensor) in in_place:
                return tensor
            entry = snapshot.entries[key]
            if (made := self.made_for(entry)) is not None:
                take_over(made, tensor)
                return made
            local = self.place(key, entry, tensor)
            if not entry.is_like_parameter or not is_dtensor(self._param_of(entry)):
                return local
            sharded = self.new_tensor(key, entry)
            local_tensor(sharded).set_(local)
            return sharded

        self.load_state_dict(metadata := snapshot.metadata.optimizers[self.name])
        self.write_state(metadata, get, snapshot.states)

    def write_state(self, metadata: OptimizerMetadata, get: GetTensor, values: Tensors) -> None:
        """Replace the state and the attributes of the optimizer.

        Args:
            values: see `OptimizerAttributes.write`.
        """
        groups = self.optimizer.param_groups
        self._read_state_in_groups()
        old = set(self._in_groups)
        builder = self.attributes.write(metadata.attributes, self._known, get, values)
        for path in sorted(old | self._in_groups.keys()):
            index, _, key = path.partition(".")
            if path in self._in_groups:
                groups[int(index)][key] = self._in_groups[path]
            elif key not in unpack(metadata.groups[int(index)].hyperparameters, _no_tensor):
                del groups[int(index)][key]
        (state := self.state).clear()
        for name, node in metadata.state.items():
            state[self.params[self._indexes[name]]] = builder.build(unpacked(node), name)
        state.update(builder.build(unpacked(metadata.other_state)))
        made = {
            path: self._made[old] for path, old in metadata.made_as.items() if old in self._made
        }
        if made:
            put_back(state, f"{self.name}.state", self._known, made)
        self._read_from, self._group_values = None, []


def _as_numbers(values: dict[str, Any]) -> dict[str, Any]:
    return {k: value.item() if isinstance(value, Tensor) else value for k, value in values.items()}


def undivided_values(metadata: Metadata) -> dict[str, Node]:
    """Return the state of the optimizers that is not listed by parameter, by path."""
    values: dict[str, Node] = {}
    for name, saved in metadata.optimizers.items():
        values |= saved.attributes
        if saved.other_state:
            values[f"{name}.state"] = saved.other_state
    return values


def hyperparameters_in(metadata: Metadata) -> dict[str, Node]:
    """Return the numbers and strings in the parameter groups of the optimizers, by path."""
    return {
        f"{name}.param_groups.{index}.{key}": pack(value, "", _no_tensor)
        for name, saved in metadata.optimizers.items()
        for index, group in enumerate(saved.groups)
        for key, value in unpack(group.hyperparameters, _no_tensor).items()
        if key != "param_names"  # torch keeps these for messages, and each stage has its own
    }


def values_by_parameter(metadata: Metadata) -> dict[str, Node]:
    """Return the state of each parameter by path, with None in place of each tensor."""
    values: dict[str, Node] = {}
    forget: Any = lambda key, device: None  # noqa: E731
    for name, saved in metadata.optimizers.items():
        for parameter, node in saved.state.items():
            path, state = f"{name}.state.{parameter}", unpack(node, forget)
            for key, value in state.items() if isinstance(state, dict) else [("", state)]:
                values[f"{path}.{key}".rstrip(".")] = pack(value, path, _no_tensor)
    return values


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


def with_driven(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects, and the optimizers that these drive, such as the one in a Lookahead.

    Such an optimizer gets a name like "optimizer/base", unless it has one. Its hooks show a step
    even if the script calls it directly, or if its wrapper runs no hooks.
    """
    found, todo = dict(objects), list(objects.items())
    for name, value in todo:
        if not isinstance(value, Optimizer):
            continue
        complete_optimizer(value)
        if keeper_of(value) is value:
            for path, inner in driven_by(value).items():
                if not any(inner is other for other in found.values()):
                    todo.append((key := f"{name}{path.replace('.', SEPARATOR)}", inner))
                    found[key] = inner
    return found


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

    The state has one flag for each parameter of the optimizers, so each pipeline stage has its own.
    """

    NAME = "job.gradients"

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        # The gradients behind a view are buffers of its framework.
        self._optimizers = [
            one
            for one in {id(one): one for one in optimizers}.values()
            if not isinstance(one, OptimizerView)
        ]
        self._marked: set[int] = set()  # the optimizers that had gradients at an earlier checkpoint

    @classmethod
    def names_in(cls, metadata: Metadata) -> list[str]:
        """Return the parameters that have a gradient in the saved state of a job without views."""
        names = (name for saved in metadata.optimizers.values() for name in saved.parameters)
        return list(compress(names, metadata.objects.get(cls.NAME, {}).get("are_kept", b"")))

    @classmethod
    def with_flags(cls, metadata: Metadata, flags: Iterable[bool]) -> Metadata:
        """Return a saved state with the flags of other parameters."""
        objects = metadata.objects | {cls.NAME: {"are_kept": bytes(flags)}}
        return structs.replace(metadata, objects=objects)

    def _params(self) -> list[Tensor]:
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        return [param for group in groups for param in group["params"]]

    def state_dict(self) -> dict[str, Any]:
        return {"are_kept": b"".join(map(self._flags_of, self._optimizers)).rstrip(b"\0")}

    def _flags_of(self, optimizer: Optimizer) -> bytes:
        grads = [param.grad for group in optimizer.param_groups for param in group["params"]]
        if not (marks := [vars(grad) for grad in grads if grad is not None]):
            return bytes(len(grads))
        # A script that drops its gradients at the beginning of a step needs no zeros. A mark shows
        # this, because `Module.to` cannot swap a gradient to which a weak reference exists.
        is_kept = id(optimizer) not in self._marked or "_was_committed" in chain(*marks)
        for mark in marks:
            mark["_was_committed"] = True
        self._marked.add(id(optimizer))
        return bytes([is_kept and grad is not None and not grad.is_sparse for grad in grads])

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for param, is_kept in zip(self._params(), state["are_kept"], strict=False):
            if is_kept and param.grad is None:
                param.grad = torch.zeros_like(param, dtype=param.grad_dtype)


def _mentions_world_size(kind: type) -> bool:
    """Return whether a method other than the constructor has a name for the number of ranks.

    An optimizer that also asks for its rank, as Muon does, is taken to divide only its work.
    """
    members = (item for base in kind.__mro__ for item in vars(base).items())
    methods = (value for name, value in members if name != "__init__" and isfunction(value))
    todo = [getattr(unwrap(method), "__code__", None) for method in methods]
    for code in filter(iscode, todo):
        todo += code.co_consts + code.co_names + code.co_freevars
    words = " ".join(word for word in todo if type(word) is str and word.isidentifier()).lower()
    return "world_size" in words and "rank" not in words


def _copy_of(group: dict[str, Any]) -> dict[str, Any]:
    return {**group, "params": list(group["params"])}


def _is_hyperparameter(value: Any) -> bool:
    """Return whether a value consists only of numbers and strings."""
    items = value if type(value) in (tuple, list) else (value,)
    if ATOMS.issuperset(map(type, items)):
        return True
    with suppress(ConfigError):
        pack(value, "", _no_tensor)
        return True
    return False


def _is_equal(one: Any, other: Any) -> bool:
    """Return whether a value is equal to a hyperparameter."""
    with suppress(ConfigError):
        return encode(pack(one, "", _no_tensor)) == encode(pack(other, "", _no_tensor))
    return False


def _no_tensor(key: str, _: object) -> NoReturn:
    raise ConfigError(f"{key} must not be a tensor")
