"""Names for the tensors of the protected modules, for other objects that refer to these tensors.

An average of the weights may keep `param.detach()`, or use `param` or `id(param)` as a key. A copy
of such an *alias* would not follow the model after a restore. So the saved state has its name.
"""

from collections.abc import Iterable, Mapping
from itertools import chain
from operator import is_, methodcaller
from typing import Any

from torch import Tensor, nn

from resilient.core.torch_private.tensors import (
    module_buffers,
    module_dicts,
    plain_storage,
    submodules,
)
from resilient.errors import ConfigError

_ITSELF, _DETACHED, _ID = "<resilient.tensor> ", "<resilient.detached> ", "<resilient.id> "
_values_of = methodcaller("values")
_Place = tuple[nn.Module, str]  # a submodule, and the name of its attribute


class Aliases:
    """Converts between the aliases of parameters and buffers, and their names.

    Args:
        objects: the protected objects by name. Only the modules count.
    """

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._modules = {
            name: value for name, value in objects.items() if isinstance(value, nn.Module)
        }
        self.follow_modules()

    def follow_modules(self) -> None:
        """Find all tensors, because the script may have replaced parameters or submodules."""
        modules = self._modules.items()
        self._owners = [pair for name, top in modules for pair in submodules(top, name).items()]
        self._buffer_dicts = [module_buffers(owner) for _, owner in self._owners]
        self._parameters = self._entries_in(module_dicts(owner)[0] for _, owner in self._owners)
        self._make_tables()

    def follow_buffers(self) -> None:
        """Find the new buffers. A module may replace them in each step, so this must be cheap."""
        buffers = self._read_buffers()
        if len(buffers) != len(self._buffers) or not all(map(is_, buffers, self._buffers)):
            self._make_tables()

    def _read_buffers(self) -> list[Any]:
        return list(chain.from_iterable(map(_values_of, filter(None, self._buffer_dicts))))

    def _entries_in(self, dicts: Iterable[Any]) -> list[tuple[str, _Place, int, int]]:
        """Return the key, the place, the id and the storage of each tensor of the submodules."""
        return [
            (f"{path}.{attribute}", (owner, attribute), id(tensor), storage_of(tensor))
            for (path, owner), tensors in zip(self._owners, dicts, strict=True)
            for attribute, tensor in tensors.items()
            if tensor is not None
        ]

    def _make_tables(self) -> None:
        self._buffers = self._read_buffers()
        self._places: dict[str, _Place] = {}
        self._by_id: dict[int, str] = {}
        self._by_storage: dict[int, list[str]] = {}
        for key, place, number, storage in self._parameters + self._entries_in(self._buffer_dicts):
            self._places[key] = place
            self._by_id.setdefault(number, key)
            if storage:
                self._by_storage.setdefault(storage, []).append(key)

    def _tensor_at(self, key: str) -> Any:
        owner, attribute = self._places[key]
        return getattr(owner, attribute, None)

    def name_of(self, value: Any) -> str | None:
        """Return the name of a value if it is an alias of a whole tensor."""
        for key in self._by_storage.get(storage := storage_of(value), ()):
            tensor = self._tensor_at(key)
            if storage_of(tensor) == storage and _form_of(tensor) == _form_of(value):
                return (_ITSELF if tensor is value else _DETACHED) + key
        return None

    def around(self, value: Any) -> list[tuple[str, Tensor]]:
        """Return the tensors that have the storage of a value, each after its name."""
        keys = self._by_storage.get(storage_of(value), ())
        return [(_ITSELF + key, self._tensor_at(key)) for key in keys]

    def tensor_named(self, name: str) -> Tensor | None:
        """Return the tensor for a name of `around`, or None for any other name."""
        is_known = name.startswith(_ITSELF) and key_of_alias(name) in self._places
        return self._tensor_at(key_of_alias(name)) if is_known else None

    def path_of_module(self, module: nn.Module) -> str | None:
        """Return the path of a protected module or of one of its submodules, or None."""
        return next((path for path, owner in self._owners if owner is module), None)

    def module_at(self, path: str) -> nn.Module | None:
        return next((owner for own, owner in self._owners if own == path), None)

    def name_keys(self, items: dict[Any, Any]) -> dict[Any, Any]:
        """Return the items with a name in place of each key that is an alias."""

        def name(key: Any) -> Any:
            form, number = (_ID, key) if type(key) is int else (_ITSELF, id(key))
            is_alias = number in self._by_id and isinstance(key, (int, Tensor))
            return form + self._by_id[number] if is_alias else key

        has_only_texts = {str}.issuperset(map(type, items))
        return items if has_only_texts else {name(key): value for key, value in items.items()}

    def find(self, name: Any) -> Any:
        """Return the alias with this name. Any other key is returned as it is.

        Raises:
            ConfigError: this rank has no such tensor.
        """
        if type(name) is not str or not name.startswith((_ITSELF, _DETACHED, _ID)):
            return name
        if (key := key_of_alias(name)) not in self._places:
            raise ConfigError(
                f"a protected object refers to {key}, which this rank does not have any more: let "
                "the object keep the names of tensors instead"
            )
        tensor = self._tensor_at(key)
        if name.startswith(_ID):
            return id(tensor)
        return tensor.detach() if name.startswith(_DETACHED) else tensor


NO_ALIASES = Aliases({})


def key_of_alias(name: str) -> str:
    """Return the key of the tensor for the name of an alias, such as "model.head.weight"."""
    return name.partition(" ")[2]


def storage_of(value: Any) -> int:
    """Return the id of the storage of a plain tensor, or 0. Its address changes in `take_over`."""
    storage = plain_storage(value)
    return 0 if storage is None else id(storage)


def _form_of(tensor: Any) -> tuple[Any, ...]:
    return tensor.dtype, tensor.shape, tensor.stride(), tensor.storage_offset()
