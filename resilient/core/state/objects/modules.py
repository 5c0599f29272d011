"""Gives a torch module the interface `Protectable`, and finds its buffers.

The tensors are read directly, and not through the module's own `state_dict()`. So no hook of the
module runs, FSDP gathers nothing, and a surviving rank copies nothing.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, compress, repeat
from operator import is_not, methodcaller
from typing import Any, NamedTuple

from torch import Tensor, nn

from resilient.core.state.manifest import EXTRA_STATE, NOT_STORED
from resilient.core.state.objects import pruning
from resilient.core.state.objects.protectable import Protectable
from resilient.core.torch_private.tensors import (
    has_own_saving,
    is_dtensor,
    is_saved,
    local_tensor,
    module_buffers,
    module_dicts,
    pruning_hooks,
    sharded_parameters,
    submodules,
    unwrapped,
)


class BufferSlot(NamedTuple):
    """The location of a buffer. It is looked up each time, because scripts may replace the
    tensor."""

    owner: nn.Module
    attribute: str

    def get(self) -> Tensor | None:
        return module_buffers(self.owner).get(self.attribute)

    def set(self, tensor: Tensor) -> None:
        module_buffers(self.owner)[self.attribute] = tensor

    def write(self, saved: Tensor) -> None:
        """Give the buffer these values, in place if it has the right shape and dtype."""
        mine = local_tensor(self.get())
        if mine is None or mine.shape != saved.shape or mine.dtype != saved.dtype:
            like = next(self.owner.parameters(), saved) if mine is None else mine
            self.set(saved.detach().to(like.device, copy=True))
        elif mine.data_ptr() != saved.data_ptr() or mine.device != saved.device:
            mine.copy_(saved)


type Slot = BufferSlot | pruning.Product


class ProtectedModule(Protectable):
    """A protected module. Its `tensors` are its parameters, and its `state_dict` has the results of
    `get_extra_state()`. A forward pass changes the `buffers`, so each checkpoint copies them.

    Attributes:
        with_extra_state: the submodules that have such a state, by their keys in `state_dict`.

    Args:
        earlier: the other modules so far. A shared submodule belongs to the first one.
        before: the same module earlier in this call of the train function.
    """

    def __init__(
        self,
        module: nn.Module,
        earlier: Iterable[ProtectedModule] = (),
        before: ProtectedModule | None = None,
    ) -> None:
        self._module = module
        self._parameters = dict(sharded_parameters(module))
        self._submodules = submodules(module)
        self._first_names: list[str] = before._first_names if before else list(self._parameters)
        if before is not None:
            self._keep_first_names()
        owners = self._submodules.values()
        self._parameter_dicts, self._child_dicts = zip(*map(module_dicts, owners), strict=True)
        self._buffer_dicts = list(map(module_buffers, owners))
        self._parts, self._in_modules = self._read_parts(), _values_in(self._parameter_dicts)
        self.with_extra_state: dict[str, nn.Module] = {}
        taken = {id(owner) for other in earlier for owner in other.with_extra_state.values()}
        for path, owner in self._submodules.items():
            has_extra = type(owner).get_extra_state is not nn.Module.get_extra_state
            if has_extra and id(owner) not in taken:
                taken.add(id(owner))
                self.with_extra_state[f"{path}.{EXTRA_STATE}"] = owner

    def _pruned_later(self) -> list[tuple[str, pruning.Product]]:
        """Return the parameters that were pruned after `job.protect`, by their first names."""
        found = [
            (f"{path}.{name}".removeprefix("."), pruning.Product(owner, name))
            for path, owner in submodules(self._module, remove_duplicate=False).items()
            for name in pruning_hooks(owner)
        ]
        first = set(self._first_names) if found else ()
        return [(name, product) for name, product in found if name in first]

    def _keep_first_names(self) -> None:
        params = self._parameters
        if pruned := self._pruned_later():
            params |= {name: params.pop(f"{name}_orig") for name, _ in pruned}
            self._parameters = {k: params[k] for k in self._first_names if k in params} | params

    def undo_pruning(self, kept: Collection[Slot | None]) -> None:
        """Undo the pruning since `job.protect`, except for these products."""
        undone = {product: name for name, product in self._pruned_later() if product not in kept}
        for product, name in undone.items():
            paths = (first.rpartition(".") for first in self._first_names)
            order = [last for path, _, last in paths if path == name.rpartition(".")[0]]
            pruning.undo(*product, order)

    def tensors(self) -> Mapping[str, Tensor]:
        return self._parameters

    def state_dict(self) -> dict[str, Any]:
        return {key: owner.get_extra_state() for key, owner in self.with_extra_state.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for key, value in state.items():
            self.with_extra_state[key].set_extra_state(value)

    def buffers(self) -> Iterator[tuple[str, Slot]]:
        """Yield the path and the location of each registered buffer, and of each product."""
        for path, owner in self._submodules.items():
            for attribute, _ in module_buffers(owner).items():  # noqa: PERF102 (TorchScript)
                yield f"{path}.{attribute}" if path else attribute, BufferSlot(owner, attribute)
            for name in pruning_hooks(owner):
                if not is_dtensor((product := pruning.Product(owner, name)).get()):
                    yield f"{path}.{name}{pruning.SUFFIX}".removeprefix("."), product

    def find_buffer(self, path: str) -> Slot | None:
        """Find a buffer that the module has registered as None, or registers in its first
        forward."""
        owner: Any = self._module
        *parents, attribute = path.split(".")
        for parent in parents:
            if not isinstance(owner := getattr(unwrapped(owner), parent, None), nn.Module):
                return None
        owner, name = unwrapped(owner), attribute.removesuffix(pruning.SUFFIX)
        if name != attribute:
            return pruning.Product(owner, name) if hasattr(owner, name) else None
        if attribute not in module_buffers(owner):
            if getattr(owner, attribute, None) is not None:
                return None
            if hasattr(owner, attribute):
                delattr(owner, attribute)
            owner.register_buffer(attribute, None)
        return BufferSlot(owner, attribute)

    def has_new_parts(self) -> bool:
        """Return whether the module has other parameters, other children or more buffers now.

        This runs in each step, so only the parameters that differ are looked at in Python. FSDP2
        also exchanges a shard for its gathered form, but that one is not on the same mesh.
        """
        old, new = self._in_modules, _values_in(self._parameter_dicts)
        if len(old) != len(new) or self._read_parts() != self._parts:
            return True
        exchanged = compress(zip(old, new, strict=True), map(is_not, old, new))
        return any(_mesh_of(before) == _mesh_of(now) for before, now in exchanged)

    def _read_parts(self) -> tuple[int, list[tuple[str, nn.Module]]]:
        """Return the number of buffers in all submodules, and their children."""
        children = chain.from_iterable(map(methodcaller("items"), filter(None, self._child_dicts)))
        return sum(map(is_not, _values_in(self._buffer_dicts), repeat(None))), list(children)

    def saved_names(self, names: Mapping[int, str]) -> dict[str, str]:
        """Return a name for each key of the unwrapped module's own `state_dict()`; see
        `Manifest.state_dicts`.

        Args:
            names: the name of each tensor by its id, and of each extra state by that of its module.
        """
        return dict(_state_dict_names("", self._module, names))


def _values_in(dicts: Iterable[Any]) -> list[Any]:
    return list(chain.from_iterable(map(methodcaller("values"), filter(None, dicts))))


def _mesh_of(tensor: Tensor | None) -> Any:
    return getattr(tensor, "device_mesh", None)


def _state_dict_names(
    prefix: str, module: nn.Module, names: Mapping[int, str]
) -> Iterator[tuple[str, str]]:
    """Map the keys of the unwrapped module to names; see `ProtectedModule.saved_names`."""
    outer, module = module, unwrapped(module)
    if has_own_saving(outer) or has_own_saving(module):
        yield f"{prefix}*", NOT_STORED
    own = module.named_parameters(recurse=False, remove_duplicate=False)
    for attribute, tensor in [*own, *module_buffers(module).items()]:
        if id(tensor) in names and is_saved(module, attribute):
            yield prefix + attribute, names[id(tensor)]
    if id(module) in names:
        yield prefix + EXTRA_STATE, names[id(module)]
    for attribute, child in module_dicts(module)[1].items():  # named_children() omits second names
        if child is not None:
            yield from _state_dict_names(f"{prefix}{attribute}.", child, names)
