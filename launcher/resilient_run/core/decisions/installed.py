"""The type with which msgspec decodes what the extensions add to the state of the decisions.

An extension defines these subclasses of `Extra` in resilient_run/ext/NAME/messages.py. They import
the state in turn. So write `installed.Extras` in an annotation, and do not import the name.
"""

from typing import TYPE_CHECKING, Any, TypeAlias

from resilient.core import extensions
from resilient.core.protocol.installed import extras_type, subclasses
from resilient.core.protocol.messages import Extra

if TYPE_CHECKING:
    Extras: TypeAlias = tuple[Extra[Any], ...]
else:

    def __getattr__(name: str) -> Any:
        if name != "Extras":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        modules = extensions.modules(extensions.LAUNCHER, "messages")
        return globals().setdefault(name, extras_type(subclasses(Extra, modules)))
