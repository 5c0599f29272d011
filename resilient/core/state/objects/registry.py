"""Reads and writes the state of the protected objects, such as modules, optimizers and scalers.

The state that all replicas share is read through one interface, `Protectable`. The loaders and the
objects of a script implement it themselves. modules.py and optimizers.py add it to those of torch.
This module gives each tensor one name, even with tied weights or a module that has two names. All
other objects may differ between the ranks, so `RankState` reads them.
"""

from collections import ChainMap
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import reduce
from operator import attrgetter, or_
from typing import Any

import torch
from msgspec import structs
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset

from resilient.core.state.encoding import Node, check_tensor, dtype_of, pack, unpack
from resilient.core.state.manifest import Entry, MadeAs, Metadata, Scope, entry_of
from resilient.core.state.objects import pruning
from resilient.core.state.objects.modules import ProtectedModule, Slot
from resilient.core.state.objects.optimizer_attributes import driven_by
from resilient.core.state.objects.optimizers import ProtectedOptimizer, with_driven
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.protectable import (
    Protectable,
    Replicated,
    check_methods,
    tensors_of,
)
from resilient.core.state.objects.schedulers import ProtectedScheduler
from resilient.core.state.objects.shard import derived_ids, ranges_in, shards_in
from resilient.core.state.objects.values import why_too_large
from resilient.core.state.owners import object_of
from resilient.core.state.parts import Part, as_part
from resilient.core.state.snapshot import (
    StateSnapshot,
    Tensors,
    local_of,
    on_device,
)
from resilient.core.state.tensor_memory import allocate, take_over
from resilient.core.torch_private.tensors import (
    flat_parameters,
    init_scale,
    is_dtensor,
    is_flattened,
    local_tensor,
    runs_step_hooks,
    scaler_state,
)
from resilient.errors import ConfigError

_form_of = attrgetter("shape", "dtype")
_REPLICATED = (LRScheduler, torch.amp.GradScaler, Protectable)
"""Objects whose state is equal on all ranks."""


class _Scaler(Protectable):
    """A protected gradient scaler. Reading it does not wait for the device."""

    def __init__(self, scaler: torch.amp.GradScaler) -> None:
        self._scaler = scaler

    def state_dict(self) -> dict[str, Any]:
        return scaler_state(self._scaler)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        numbers = {
            k: value.item() if isinstance(value, Tensor) else value for k, value in state.items()
        }
        self._scaler.load_state_dict(numbers)


class ProtectedObjects:
    """All objects that were passed to `protect()`, sorted by kind.

    Attributes:
        parameters: each parameter once, under its first name. The parameters of modules come before
            the tensors of `declared`, and those that only an optimizer has come last.
        declared: the `Protectable` objects of the script, by name.
        shards: those of them that are a `Shard`.
        entries: of the parameters, and of the buffers as they were at `job.protect`.
        aliases: for each further name of a tied parameter, its name in `parameters`.
        ranges: see `Manifest`.
        of_rank: the objects that may differ between the ranks, by name.
        of_some: the names of the objects that only some ranks have, now or in the state to be
            restored; see owners.py. A part may have or lack them.

    Args:
        sharded: DTensors are allowed.
        before: the same objects earlier in this call of the train function.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        *,
        sharded: bool = False,
        of_some: Iterable[str] = (),
        before: ProtectedObjects | None = None,
    ) -> None:
        self.of_some, objects = set(of_some), objects if before else with_driven(objects)
        # A tensor gets its first name, which must be the same on all ranks.
        self.objects = dict(sorted(objects.items(), key=lambda item: item[0] in self.of_some))
        self.is_sharded = sharded
        self.shards = shards_in(objects)
        self.parameters: Tensors = {}
        self.aliases: dict[str, str] = {}
        self._names: dict[int, str] = {}  # of parameters, by id
        self.optimizers: list[ProtectedOptimizer] = []
        self.scalers: list[torch.amp.GradScaler] = []
        self.of_rank: dict[str, Any] = {}
        self._modules: dict[str, ProtectedModule] = {}
        self._buffers: dict[str, Slot] = {}
        self._others: list[tuple[str, Protectable]] = []
        self._unlimited: set[str] = set()  # what a checkpoint holds must continue
        self.schedulers: dict[str, ProtectedScheduler] = {}
        self._claimed = derived_ids(objects)
        self._derived: Tensors = {}  # those that an optimizer has, as with FSDP1
        for name, value in self.objects.items():
            if isinstance(value, nn.Module):
                self._add_module(name, value, before)
        self.declared: dict[str, Protectable] = {
            name: value
            for name, value in self.objects.items()
            if isinstance(value, Protectable) and not isinstance(value, Replicated)
        }
        for name, value in self.declared.items():
            check_methods(name, value)
            self._add_parameters(name, value)
        self._declared_ids = self._read_declared()
        for name, value in self.objects.items():
            if not isinstance(value, nn.Module):
                self._add_other(name, value, before)
        # An optimizer restores the parameters that it trains.
        self.of_rank = {k: v for k, v in self.of_rank.items() if id(v) not in self._claimed}
        self._check_groups()
        self._name_trained()
        self._find_attributes(before)
        self.entries: dict[str, Entry] = self._describe(before)
        self.ranges = ranges_in(self.objects, self._names)
        forms = {key: _form_of(param) for key, param in self.parameters.items()}
        self._first_forms: dict[str, Any] = forms | before._first_forms if before else forms

    def _describe(self, before: ProtectedObjects | None) -> dict[str, Entry]:
        params = (param for entry in self.optimizers for param in entry.params)
        trained = {id(param) for param in params if param.requires_grad}
        entries = {
            key: structs.replace(
                entry_of(key, param, "parameters"), is_frozen=id(param) not in trained
            )
            for key, param in self.parameters.items()
        }
        if before is not None:
            return before.entries | entries
        for key, buffer in self.read_buffers().items():
            entry = entry_of(key, buffer, "buffers")
            entries[key] = entry if entry.axes else structs.replace(entry, scope=Scope.ANY)
        return entries

    def _name_trained(self) -> None:
        """Name the parameters of each optimizer."""
        for entry in self.optimizers:
            entry.set_names([self._names[id(param)] for param in entry.params])

    def _find_attributes(self, before: ProtectedObjects | None) -> None:
        """Let each optimizer note its attributes, except for the other protected objects."""
        modules = (value for value in self.objects.values() if isinstance(value, nn.Module))
        parts = (part for module in modules for part in module.modules())
        foreign = dict.fromkeys([*self._claimed, *map(id, parts)])
        foreign |= {id(value): value for value in (*self.objects.values(), *self._in_optimizers)}
        for index, entry in enumerate(self.optimizers):
            old = before.optimizers[index] if before else None
            entry.find_attributes(self.optimizers[index + 1 :], foreign, old)

    @property
    def _in_optimizers(self) -> list[Any]:
        """The containers in the optimizers that a script may use."""
        return [
            part
            for optimizer in self.hooked
            for part in (optimizer.param_groups, *optimizer.param_groups, optimizer.state)
        ]

    @property
    def hooked(self) -> list[Optimizer]:
        """Every optimizer whose step makes the state dirty."""
        return [entry.optimizer for entry in self.optimizers]

    @property
    def made_as(self) -> MadeAs:
        """`Metadata.made_as` for the last result of `read_objects`."""
        return {k: v for entry in self.schedulers.values() for k, v in entry.made_as.items()}

    @property
    def extra_states(self) -> list[str]:
        """The key in `Metadata.objects` of each module with `get_extra_state()`."""
        modules = self._modules.items()
        return [f"{name}.{key}" for name, module in modules for key in module.with_extra_state]

    def is_outdated(self) -> bool:
        """Return whether an optimizer has other groups now, or a module has other parts."""
        has_new_groups = any(entry.has_new_groups() for entry in self.optimizers)
        return has_new_groups or self.has_new_parts()

    def has_new_parts(self) -> bool:
        """Return whether an object has other parameters, other children or more buffers now."""
        if self.declared and self._read_declared() != self._declared_ids:
            return True
        return any(module.has_new_parts() for module in self._modules.values())

    def _read_declared(self) -> list[tuple[str, int]]:
        return [(k, id(t)) for value in self.declared.values() for k, t in value.tensors().items()]

    # ------------------------------------------------------------ registering

    def _add_module(self, name: str, module: nn.Module, before: ProtectedObjects | None) -> None:
        if not self._claimed.issuperset(map(id, flat_parameters(module))):
            raise ConfigError(
                f"{name} has FSDP1 (FullyShardedDataParallel), but lies inside another object: "
                "pass this module itself to job.protect()"
            )
        old = before._modules[name] if before else None
        self._modules[name] = ProtectedModule(module, self._modules.values(), old)
        self._add_parameters(name, self._modules[name])
        for path, slot in self._modules[name].buffers():
            if (buffer := slot.get()) is not None and id(buffer) not in self._claimed:
                self._check(buffer, key := f"{name}.{path}")
                self._claimed.add(id(buffer))
                self._buffers[key] = slot

    def _add_parameters(self, name: str, value: Protectable) -> None:
        for path, tensor in tensors_of(name, value).items():
            key = f"{name}.{path}"
            if id(tensor) not in self._claimed:
                self._check(tensor, key)
                self._claimed.add(id(tensor))
                self._names[id(tensor)], self.parameters[key] = key, tensor
            elif self._names.get(id(tensor), key) != key:
                self.aliases[key] = self._names[id(tensor)]

    def _add_other(self, name: str, value: Any, before: ProtectedObjects | None) -> None:
        if name in self.of_some and isinstance(value, _REPLICATED) and not self.is_sharded:
            raise ConfigError(
                f"only some ranks protect {name}, but a {type(value).__name__} is the same on all "
                "ranks: create and protect it on every rank"
            )
        if isinstance(value, Optimizer):
            self._add_optimizer(name, value, before)
            return
        if hasattr(value, "param_groups") and callable(getattr(value, "step", None)):
            raise ConfigError(
                f"job.protect({name}=...) has the type {type(value).__name__}, an optimizer "
                "without torch's step hooks: protect the torch.optim.Optimizer that it drives"
            )
        data = value.dataset if isinstance(value, DataLoader) else value
        if isinstance(data, IterableDataset) and not isinstance(value, _REPLICATED):
            raise ConfigError(
                f"job.protect({name}=...) cannot check that iterable data continues with the right "
                f"sample: write {name} = job.loader({name}), and read it within job.epochs()"
            )
        if isinstance(value, torch.amp.GradScaler):
            self.scalers.append(value)
            self._others.append((name, _Scaler(value)))
        elif isinstance(value, LRScheduler):
            old = before.schedulers[name] if before else None
            self.schedulers[name] = old or ProtectedScheduler(name, value, self._names)
            self._others.append((name, self.schedulers[name]))
        elif isinstance(value, Protectable):
            self._others.append((name, value))
        else:
            self.of_rank[name] = value

    def _add_optimizer(
        self, name: str, optimizer: Optimizer, before: ProtectedObjects | None
    ) -> None:
        if not runs_step_hooks(optimizer) and not driven_by(optimizer):
            raise ConfigError(
                f"job.protect({name}=...) has the type {type(optimizer).__name__}, whose step() "
                "runs no torch step hooks: call torch.optim.Optimizer.__init__() in it"
            )
        if any(other is optimizer for other in self.hooked):
            return  # given twice under two names
        known = ChainMap(self.parameters, self._derived) if self.shards else self.parameters
        entry = ProtectedOptimizer(name, optimizer, known, self._names, is_sharded=self.is_sharded)
        if before is not None:
            entry.first_groups = before.optimizers[len(self.optimizers)].first_groups
        self.optimizers.append(entry)
        # A new process has the parameters of the first groups, whatever the script does later.
        for index, param in enumerate(p for group in entry.first_groups for p in group["params"]):
            key = f"{name}.param.{index}"
            self._check(param, key)
            if id(param) not in self._claimed:
                self._claimed.add(id(param))
                self._names[id(param)] = key
                self.parameters[key] = param
            elif (
                id(param) not in self._names
            ):  # its shard has the values, but its state needs a name
                self._names[id(param)], self._derived[key] = key, param

    def _check_groups(self) -> None:
        """Raise ConfigError if `fit_groups` could not give a new optimizer its current groups."""
        for entry in self.optimizers:
            name, groups = entry.name, entry.optimizer.param_groups
            for param in entry.params:
                if id(param) not in self._names:
                    raise ConfigError(
                        f"{name} has got a parameter of shape {tuple(param.shape)} that no "
                        "protected module has, so a fault would lose it: create it in a module "
                        "before job.protect(), and protect this module"
                    )
            # A restore would give each list its own new group, so a scheduler would miss one.
            lists = (other.param_groups for other in self.hooked)
            of_others = {id(group) for other in lists if other is not groups for group in other}
            is_shared = not of_others.isdisjoint(map(id, groups[len(entry.first_groups) :]))
            if is_shared or (entry.is_regrouped() and entry.keeper is not entry.optimizer):
                raise ConfigError(
                    f"the parameter groups of {name} have changed, which a recovery cannot repeat "
                    f"for a {type(entry.optimizer).__name__}: give it all parameters before "
                    "job.protect(), and freeze them with requires_grad_(False)"
                )

    def check_sharded_buffers(self, before: ProtectedObjects) -> None:
        """Raise ConfigError if a new process would not know how a buffer is sharded."""
        for key, buffer in self.read_buffers().items():
            if key not in before._buffers and is_dtensor(buffer):
                raise ConfigError(
                    f"the buffer {key} is a DTensor that was created after job.protect(), which a "
                    "recovery cannot repeat: create it before"
                )

    def check_same_parameters(self, before: ProtectedObjects) -> None:
        """Raise ConfigError if a new process would lack a parameter, or have another one."""
        old, new = (
            {(key, param.dtype, param.shape) for key, param in registry.parameters.items()}
            for registry in (before, self)
        )
        if not (changed := sorted(key for key, _, _ in old ^ new)):
            return
        if old < new:
            for key, param in before.parameters.items():
                if self._names.get(id(param)) in changed:  # only its optimizer still has it
                    raise ConfigError(
                        f"{key} was replaced after job.protect(), but an optimizer was built with "
                        "the old tensor, which a recovery cannot repeat: copy the new values into "
                        "it"
                    )
        raise ConfigError(
            f"{changed[0]} was added, removed or resized after job.protect(), which a recovery "
            "cannot repeat: create all parameters before job.protect()"
        )

    def check_forms(self) -> None:
        """Raise ConfigError if a parameter would not fit the one that the set-up creates."""
        for key, param in self.parameters.items():
            first, now = self._first_forms[key], _form_of(param)
            if first == now or not isinstance(param, nn.Parameter):
                continue
            # DeepSpeed empties the parameters that it has divided, and FSDP1 makes them views.
            if 0 not in (*first[0], *now[0]) and not is_flattened(param):
                raise ConfigError(
                    f"{key} has got another shape or type after job.protect(), which a recovery "
                    "cannot repeat: convert it before job.protect(), or convert a copy"
                )

    def _check(self, tensor: Tensor, key: str) -> None:
        check_tensor(tensor, key)
        if not (self.is_sharded or self.shards) and hasattr(tensor, "device_mesh"):
            raise ConfigError(
                f"{key} is a {type(tensor).__name__}, but FSDP2 alone has not sharded the model: "
                "say which meshes are allowed, with parallel= or mesh= of @resilient.train"
            )

    # ------------------------------------------------------------ reading

    def read_tensors(self, *, with_optimizers: bool = True) -> StateSnapshot:
        """Return the current state of the modules and of the optimizers, by reference."""
        optimizers = self.optimizers if with_optimizers else []
        metadata = Metadata(
            optimizers={optimizer.name: optimizer.state_dict() for optimizer in optimizers}
        )
        states = {
            key: tensor for optimizer in optimizers for key, tensor in optimizer.tensors().items()
        }
        tensors = self.parameters, self.read_buffers(), states
        return StateSnapshot(0, metadata, *tensors, entries=self.all_entries())

    def all_entries(self) -> Mapping[str, Entry]:
        """Return `entries`, and those of the optimizer state that was read last."""
        return reduce(or_, (optimizer.entries for optimizer in self.optimizers), self.entries)

    def read_objects(self) -> tuple[dict[str, Node], Tensors]:
        """Read the state of everything except modules and optimizers.

        Returns:
            A node for each name, and copies of the tensors. An object in `of_rank` has the node
            None, so that a restore notices if it is missing.
        """
        nodes: dict[str, Node] = dict.fromkeys(self.of_rank)
        copies: Tensors = {}

        def put(key: str, tensor: Tensor) -> str:
            while key in copies:
                key += "'"  # {"a": {"b": x}, "a.b": y}
            copies[key] = tensor.detach().clone()
            return key

        for name, module in self._modules.items():
            for key, state in module.state_dict().items():
                nodes[f"{name}.{key}"] = pack(state, f"{name}.{key}", put)
        for name, value in self._others:
            nodes[name] = pack(state := value.state_dict(), name, put)  # this refuses a cycle
            is_limited = name in self.declared and name not in self._unlimited
            if is_limited and (why := why_too_large(state, f"{name}.state_dict()")):
                raise ConfigError(why)
        return nodes, copies

    def replicated(self) -> list[Any]:
        """Return the objects that this class restores, and the parts of them that scripts use."""
        found = [value for name, value in self.objects.items() if name not in self.of_rank]
        found += self._in_optimizers
        return [*found, *self.parameters.values(), *self.read_buffers().values()]

    def read_schedules(self) -> dict[str, Any]:
        """Return the states of the schedulers and the hyperparameters of the optimizers, by
        reference."""
        found = {name: scheduler.state_dict() for name, scheduler in self.schedulers.items()}
        return found | {entry.name: entry.hyperparameters() for entry in self.optimizers}

    def write_schedules(self, schedules: Mapping[str, Any]) -> None:
        """Return to an earlier result of `read_schedules`, until the next call of `restore`."""
        for name, value in self._others:
            if name in schedules:
                value.load_state_dict(schedules[name])
        for entry in self.optimizers:
            if entry.name in schedules:  # a later start may have added it
                del entry.optimizer.param_groups[len(schedules[entry.name]) :]
                entry.set_hyperparameters(schedules[entry.name])

    def state_dict_names(self) -> dict[str, dict[str, str]]:
        """Return the keys of each module's `state_dict()`, and the names of these tensors here.

        The keys are those of the module without wrappers (DistributedDataParallel, torch.compile),
        since the wrappers are not there for inference. A single parameter has the key "".
        """
        tensors = {**self.parameters, **self.read_buffers()}
        names = {id(tensor): name for name, tensor in tensors.items()}
        found = {
            k: {"": names[id(value)]} for k, value in self.objects.items() if id(value) in names
        }
        for name, module in self._modules.items():
            names |= {id(owner): f"{name}.{k}" for k, owner in module.with_extra_state.items()}
        for name, value in self.declared.items():
            for key, tensor in value.tensors().items():
                found.setdefault(name, {})[str(key)] = names.get(id(tensor), f"{name}.{key}")
        return found | {name: module.saved_names(names) for name, module in self._modules.items()}

    def read_buffers(self) -> Tensors:
        """Return the current buffers, without copying them."""
        return {
            key: tensor for key, slot in self._buffers.items() if (tensor := slot.get()) is not None
        }

    # ------------------------------------------------------------ writing

    def begin_scales(self) -> None:
        """Initialize the scale of each scaler, which normally happens at its first loss.

        So the state of a scaler consists of the same tensors in every step.
        """
        for scaler in self.scalers:
            init_scale(scaler)

    def check(self, snapshot: StateSnapshot) -> None:
        """Raise a ConfigError that names the differences, if the snapshot does not fit the
        objects."""
        for key, tensor in snapshot.parameters.items():
            self.check_parameter(key, tensor.dtype, local_tensor(tensor).shape)
        for key in self.parameters:
            if key not in snapshot.parameters:
                raise ConfigError(
                    f"{key} is not in the state to be restored: build the same model at each entry"
                )
        self.check_names(snapshot.metadata)
        self.fit_groups(snapshot.metadata)
        for entry in self.optimizers:
            entry.check(snapshot.metadata.optimizers[entry.name])

    def fit_objects(self, part: Part) -> tuple[Part, list[str]]:
        """Return a part of a checkpoint with the objects that the script protects now, as far as
        this loses no weights and no optimizer. Also return the changes in words."""
        first, (objects, copies) = self.read_tensors(), self.read_objects()
        first.metadata = structs.replace(first.metadata, objects=objects, made_as=self.made_as)
        first.others = copies
        saved, entries = part.metadata.names, part.manifest.entries
        # Another rank may get this part; see `with_first_values`.
        new = self._of_all(objects.keys() - saved)
        if not self.is_sharded and not part.manifest.placement.has_mesh:  # else it has only pieces
            having = set(map(object_of, self.parameters)) - part.manifest.state_dicts.keys()
            # A job without a checkpoint directory lists no modules.
            having -= set(map(object_of, [*part.snapshot().parameters, *part.manifest.aliases]))
            new |= self._of_all(filter(self.has_own_name, having))
            new |= first.metadata.optimizers.keys() - saved
        with_state = {object_of(key) for key, entry in entries.items() if entry.kind == "states"}
        gone = self._of_all(saved - objects.keys() - self.objects.keys() - with_state)
        # The parameters that only an optimizer has are weights, too.
        first.parameters = {
            k: param for k, param in first.parameters.items() if self.has_own_name(k)
        }
        first.buffers, weights = {}, part.snapshot().parameters
        added = as_part(first, part.manifest).select(lambda key: is_within(key, new))
        part = part.select(lambda key: key in weights or not is_within(key, gone))
        changes = [f"{name} is new" for name in sorted(new)]
        changes += [f"{name} is not protected any more" for name in sorted(gone)]
        return part.together_with(added), changes

    def load_optimizer(self, name: str, part: Part) -> Part:
        """Pass an object of a part to `load_state_dict()` of the optimizer with the same name.
        Return the part with this optimizer in place of the object."""
        self.objects[name].load_state_dict(self._unpack(part.snapshot(), name))
        loaded = self.read_tensors()
        loaded.parameters, loaded.buffers, weights = {}, {}, part.snapshot().parameters
        added = as_part(loaded, part.manifest).select(lambda key: object_of(key) == name)
        return part.select(lambda key: key in weights or object_of(key) != name).together_with(
            added
        )

    def has_own_name(self, key: str) -> bool:
        """Return whether a parameter has a name in its object, and not only a position."""
        return isinstance(self.objects.get(object_of(key)), (nn.Module, Protectable))

    def _of_all(self, keys: Iterable[str]) -> set[str]:
        """Return the keys that belong to objects of all ranks."""
        return {key for key in keys if object_of(key) not in self.of_some}

    def with_first_values(self, snapshot: StateSnapshot) -> StateSnapshot:
        """Return the snapshot with the current parameters of the modules that only some ranks have,
        if it lacks these modules."""
        lacking = self.of_some.difference(map(object_of, snapshot.parameters))
        first = {
            k: param.detach() for k, param in self.parameters.items() if object_of(k) in lacking
        }
        return replace(snapshot, parameters=snapshot.parameters | first)

    def check_names(self, metadata: Metadata) -> None:
        """Raise ConfigError if a state belongs to other objects than these."""
        names = self._of_all(metadata.names)
        mine = {name for name, _ in self._others} | {entry.name for entry in self.optimizers}
        mine = self._of_all([*mine, *self.extra_states, *self.of_rank])
        if names != mine:
            raise ConfigError(
                f"job.protect() was given {', '.join(sorted(mine)) or 'nothing'} beside modules, "
                f"the state to be restored holds {', '.join(sorted(names)) or 'nothing'}: protect "
                "the same objects at each entry"
            )
        optimizers = {optimizer.name for optimizer in self.optimizers}
        if changed := self._of_all(metadata.optimizers.keys() ^ optimizers):
            raise ConfigError(
                f"{min(changed)} is another kind of object than in the state to be restored: "
                "protect the same objects at each entry"
            )

    def fit_groups(self, metadata: Metadata) -> None:
        """Give the optimizers the groups and parameters that were added after `protect`."""
        params = self.parameters | {a: self.parameters[name] for a, name in self.aliases.items()}
        for entry in self.optimizers:
            groups, old = entry.optimizer.param_groups, metadata.optimizers[entry.name]
            entry.drop_added()
            # An inner optimizer learns only of a whole group, and only through the outer one.
            is_plain = entry.keeper is entry.optimizer
            for index, names in enumerate(group.parameters for group in old.groups):
                if not params.keys() >= set(names):  # `ProtectedOptimizer.check` refuses the state
                    break
                saved = [params[name] for name in names]
                if index >= len(groups):
                    add = groups.append if is_plain else entry.optimizer.add_param_group
                    add({"params": saved})
                elif is_plain and old.was_regrouped:
                    groups[index]["params"][:] = saved
            if is_plain and old.was_regrouped:
                del groups[len(old.groups) :]
            entry.accept_groups()
        self._name_trained()

    def set_buffer(self, key: str, tensor: Tensor) -> None:
        """Create or replace a buffer, unless another pipeline stage has its module."""
        if slot := self._find_buffer(key):
            slot.set(tensor)

    def undo_pruning(self, buffers: Iterable[str] = ()) -> None:
        """Undo each pruning since `job.protect` that a state with these buffers does not have."""
        kept = {self._find_buffer(key) for key in buffers if key.endswith(pruning.SUFFIX)}
        for module in self._modules.values():
            module.undo_pruning(kept)

    def check_parameter(self, key: str, dtype: torch.dtype, shape: Any) -> Tensor:
        """Return the local tensor of a parameter. Raise ConfigError if it has another form."""
        param = self.parameters.get(key)
        if param is None:
            raise ConfigError(
                f"the state to be restored holds {key}, which the protected objects lack: build "
                "the same model at each entry"
            )
        param = local_tensor(param)
        if tuple(param.shape) != tuple(shape) or param.dtype != dtype:
            raise ConfigError(
                f"{key} is {tuple(param.shape)} of {param.dtype}, in the state to be restored "
                f"{tuple(shape)} of {dtype}: build the same model at each entry"
            )
        return param

    def memory_for(self, key: str, entry: Entry) -> Tensor:
        """Return the tensor into which a received tensor is written.

        Parameters and buffers are written in place. Optimizer state that the set-up has not made
        gets new memory, which `restore` passes to the optimizer.
        """
        dtype, shape = dtype_of(entry.dtype), entry.local_shape
        if entry.kind == "parameters" and object_of(key) in self.objects:  # else see `of_some`
            return allocate(self.check_parameter(key, dtype, shape)).detach()
        if entry.kind == "buffers":
            mine = local_tensor(self.read_buffers().get(key))
            if mine is not None and mine.shape == shape and mine.dtype == dtype:
                return local_of(mine)
        if entry.kind == "states":
            for optimizer in self.optimizers:
                if key.startswith(f"{optimizer.name}."):
                    return optimizer.place(key, entry)
        return entry.empty()

    def restore(self, snapshot: StateSnapshot) -> None:
        """Load the snapshot into the objects. Tensors that are already in place are not copied.

        Raises:
            ConfigError: the snapshot belongs to other objects. Nothing was written.
        """
        self.check(snapshot)
        slots = self._slots_for(snapshot.buffers)
        with torch.no_grad():
            for key, param in self.parameters.items():
                take_over(param, snapshot.parameters[key])
            for key, slot in slots.items():
                slot.write(snapshot.buffers[key])
        for name, module in self._modules.items():
            saved = snapshot.metadata.objects
            keys = [key for key in module.with_extra_state if f"{name}.{key}" in saved]
            module.load_state_dict({key: self._unpack(snapshot, f"{name}.{key}") for key in keys})
        for entry in self.optimizers:
            entry.restore(snapshot)
        self.restore_others(snapshot)

    def restore_others(self, snapshot: StateSnapshot) -> None:
        """Restore the hyperparameters, and objects such as schedulers."""
        for scheduler in self.schedulers.values():
            scheduler.made_as = snapshot.metadata.made_as
        for name, value in self._others:
            state = self._unpack(snapshot, name)
            if name in self.declared and why_too_large(state, name):
                self._unlimited.add(name)
            value.load_state_dict(state)
        for entry in self.optimizers:
            entry.load_state_dict(snapshot.metadata.optimizers[entry.name])

    def _unpack(self, snapshot: StateSnapshot, name: str) -> Any:
        # The object may keep a tensor and write to it, so it gets a copy.
        others, node = snapshot.others, snapshot.metadata.objects[name]
        return unpack(node, lambda key, kind: on_device(others[key].clone(), kind))

    def _slots_for(self, saved: Tensors) -> dict[str, Slot]:
        for key in saved:
            if self._find_buffer(key) is None:
                raise ConfigError(
                    f"the state to be restored holds the buffer {key}, which the protected "
                    "objects lack: build the same model at each entry"
                )
        return {key: self._buffers[key] for key in saved}

    def _find_buffer(self, key: str) -> Slot | None:
        """Return the location of a buffer, also if its module has not created it yet."""
        name, _, path = key.partition(".")
        is_late = key not in self._buffers and name in self._modules
        if is_late and (slot := self._modules[name].find_buffer(path)):
            self._buffers[key] = slot
        return self._buffers.get(key)
