"""The types with which msgspec decodes the messages of the kernel and of the installed extensions.

For mypy, `installed.Event` is the base class of all events. At run time, it is the union of its
subclasses, because msgspec decodes only the classes that a type names. Use these names in each
struct that is decoded, and for each decoder.

A union is made when it is first used, which imports the messages of the extensions. These import
the structs of the kernel in turn. So write `installed.Extras` in an annotation, which msgspec
evaluates only when it builds a decoder, and do not import the name.
"""

import importlib
from collections.abc import Iterable
from types import ModuleType
from typing import TYPE_CHECKING, Any, TypeAlias, Union

from resilient.core import extensions
from resilient.core.protocol import messages


def subclasses[Base](
    base: type[Base], modules: Iterable[ModuleType] | None = None
) -> list[type[Base]]:
    """Return the subclasses that these modules define, without those that are only base classes.

    Args:
        modules: by default, all modules of the library that have messages.
    """
    if modules is None:
        names = "events", "wire", "storage"
        kernel = [importlib.import_module(f"{__package__}.{name}") for name in names]
        modules = [*kernel, *extensions.modules(extensions.LIBRARY, "messages")]
    found = [
        value
        for module in modules
        for value in vars(module).values()
        if isinstance(value, type) and value.__module__ == module.__name__
        if issubclass(value, base)
    ]
    return [kind for kind in found if not kind.__subclasses__()]


def extras_type(kinds: Iterable[type]) -> Any:
    """Return the type of a field `extras` that may have values of these classes."""
    members = tuple(kinds)
    return tuple[Union[members], ...] if members else tuple[()]  # type: ignore[valid-type]


if TYPE_CHECKING:
    Event: TypeAlias = messages.Event
    EventOrRemark: TypeAlias = messages.Event | messages.Remark
    Effect: TypeAlias = messages.Effect
    FromWorker: TypeAlias = messages.FromWorker
    FromAgent: TypeAlias = messages.FromAgent
    Extras: TypeAlias = tuple[messages.Extra[Any], ...]
else:

    def __getattr__(name: str) -> Any:
        if name == "Extras":
            found = extras_type(subclasses(messages.Extra))
        elif name == "EventOrRemark":
            found = Union[(*subclasses(messages.Event), *subclasses(messages.Remark))]
        elif name in ("Event", "Effect", "FromWorker", "FromAgent"):
            found = Union[tuple(subclasses(vars(messages)[name]))]
        else:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, found)
