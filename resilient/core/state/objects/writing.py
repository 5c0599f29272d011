"""Writes a variable or the elements of an object.

No code of the object runs, because its class may give an assignment another meaning.
"""

from collections.abc import Iterable
from contextlib import suppress
from types import CellType, FunctionType, MemberDescriptorType
from typing import Any

from resilient.core.state.objects.walk import base_of

DELETED: Any = "<resilient.deleted>"
"""Stands for the value of a variable that does not exist, also in a checkpoint."""


def set_variable(owner: Any, name: str, value: Any) -> None:
    """Assign or delete one of the names of `variables_of`."""
    kind = type(owner)
    if kind is FunctionType and name in (names := owner.__code__.co_freevars):
        owner, name, kind = owner.__closure__[names.index(name)], "cell_contents", CellType
    slot = next((vars(above)[name] for above in kind.__mro__ if name in vars(above)), None)
    if issubclass(kind, (type, FunctionType, CellType)) or type(slot) is MemberDescriptorType:
        base: Any = type if issubclass(kind, type) else object
        if not _is_deleted(value):
            base.__setattr__(owner, name, value)
            return
        with suppress(AttributeError, ValueError):  # it is deleted already
            base.__delattr__(owner, name)
    else:
        set_item(object.__getattribute__(owner, "__dict__"), name, value)


def set_item(table: dict[Any, Any], key: Any, value: Any) -> None:
    """Assign or delete an item of any dict."""
    base = base_of(type(table))
    if not _is_deleted(value):
        base.__setitem__(table, key, value)
    elif base.__contains__(table, key):
        base.__delitem__(table, key)


def set_elements(container: Any, elements: Iterable[Any]) -> None:
    """Replace the content of a list, a deque, a set or a dict. A dict takes pairs."""
    base = base_of(type(container))
    base.clear(container)
    if issubclass(base, dict):
        for key, value in elements:
            base.__setitem__(container, key, value)
    else:
        (base.update if base is set else base.extend)(container, elements)


def _is_deleted(value: Any) -> bool:
    return type(value) is str and value == DELETED
