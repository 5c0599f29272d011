"""Names for the tensors of the protected modules, for other objects that refer to these tensors.

An average of the weights may keep `param.detach()`, or use `param` or `id(param)` as a key. A copy
of such an *alias* would not follow the model after a restore. So the saved state has its name.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from resilient.errors import ConfigError
from resilient.torch_private.interception import plain_storage

_ITSELF, _DETACHED, _ID = "<resilient.tensor> ", "<resilient.detached> ", "<resilient.id> "


class Aliases:
    """Converts between the aliases of parameters and buffers, and their names.

    Args:
        objects: the protected objects by name. Only the modules count.
    """

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._places: dict[str, tuple[nn.Module, str]] = {}  # a script may replace the tensor
        self._by_id: dict[int, str] = {}
        self._by_storage: dict[int, list[str]] = {}
        for name, value in objects.items():
            if isinstance(value, nn.Module):
                for path, owner in value.named_modules(prefix=name):
                    self._add(path, owner)

    def _add(self, path: str, owner: nn.Module) -> None:
        own = [*owner.named_parameters(recurse=False), *owner.named_buffers(recurse=False)]
        for attribute, tensor in own:
            self._places[key := f"{path}.{attribute}"] = owner, attribute
            self._by_id.setdefault(id(tensor), key)
            if storage := storage_of(tensor):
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

    def name_keys(self, items: dict[Any, Any]) -> dict[Any, Any]:
        """Return the items with a name in place of each key that is an alias."""

        def name(key: Any) -> Any:
            form, number = (_ID, key) if type(key) is int else (_ITSELF, id(key))
            is_alias = number in self._by_id and isinstance(key, (int, Tensor))
            return form + self._by_id[number] if is_alias else key

        has_only_texts = {str}.issuperset(map(type, items))
        return items if has_only_texts else {name(key): its for key, its in items.items()}

    def find(self, name: Any) -> Any:
        """Return the alias with this name. Any other key is returned as it is.

        Raises:
            ConfigError: this rank has no such tensor.
        """
        if type(name) is not str or not name.startswith((_ITSELF, _DETACHED, _ID)):
            return name
        if (key := name.partition(" ")[2]) not in self._places:
            raise ConfigError(
                f"a protected object refers to {key}, which this rank does not have any more: let "
                "the object keep the names of tensors instead"
            )
        tensor = self._tensor_at(key)
        if name.startswith(_ID):
            return id(tensor)
        return tensor.detach() if name.startswith(_DETACHED) else tensor


NO_ALIASES = Aliases({})


def storage_of(value: Any) -> int:
    """Return the id of the storage of a plain tensor, or 0. Its address changes in `take_over`."""
    storage = plain_storage(value)
    return 0 if storage is None else id(storage)


def _form_of(tensor: Any) -> tuple[Any, ...]:
    return tensor.dtype, tensor.shape, tensor.stride(), tensor.storage_offset()
