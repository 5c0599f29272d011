"""Converts between structs and the JSON of a journal, in which no struct has a field `extras`.

The fields that an extension adds to a struct stand among those of the struct itself. So the journal
does not depend on which part of the program defines a field.

Both directions change decoded JSON in place. The types tell where a holder can be, so the large
parts of a record, such as the runs of a plan, are not visited.
"""

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple, get_args

import msgspec

from resilient.core import extensions
from resilient.core.protocol import installed
from resilient.core.protocol.messages import Extra


class _Added(NamedTuple):
    """A subclass of `Extra`. defaults: the JSON of each of its fields."""

    tag: str
    layout: _Layout
    defaults: dict[str, Any]


class _Layout(NamedTuple):
    """The places in the JSON of a struct at which extensions have fields.

    Attributes:
        inner: for each field that can contain a holder, the layouts of its structs by their tags.
    """

    added: tuple[_Added, ...]
    inner: dict[str, dict[object, _Layout]]
    is_holder: bool
    omits_defaults: bool


def encode(value: msgspec.Struct) -> bytes:
    """Return a struct as one line of JSON, without the newline."""
    plain = msgspec.to_builtins(value)
    _flatten(plain, _layout_of(type(value)))
    return msgspec.json.encode(plain)


def nested(line: bytes, kind: type[msgspec.Struct]) -> bytes:
    """Return a line in the form that msgspec decodes to this struct."""
    plain = msgspec.json.decode(line)
    return msgspec.json.encode(plain) if _gather(plain, _layout_of(kind)) else line


def _flatten(plain: dict[str, Any], layout: _Layout) -> None:
    for child, child_layout in _children(plain, layout):
        _flatten(child, child_layout)
    if not layout.is_holder:
        return
    by_tag = {value.pop("type"): value for value in plain.pop("extras", ())}
    for tag, added_layout, defaults in layout.added:
        fields = by_tag.get(tag, {})
        _flatten(fields, added_layout)
        plain.update(fields if layout.omits_defaults else defaults | fields)


def _gather(plain: dict[str, Any], layout: _Layout) -> bool:
    """Fill the fields `extras`, and return whether any of them has got a value."""
    changes = [_gather(child, child_layout) for child, child_layout in _children(plain, layout)]
    for tag, added_layout, defaults in layout.added:
        fields = {
            name: plain[name]
            for name, default in defaults.items()
            if plain.get(name, default) != default
        }
        if fields:
            _gather(fields, added_layout)
            plain.setdefault("extras", []).append({"type": tag, **fields})
            changes.append(True)
    return any(changes)


def _children(plain: dict[str, Any], layout: _Layout) -> Iterator[tuple[dict[str, Any], _Layout]]:
    """Yield the structs in the fields of this one that are holders, or can contain one."""
    for name, by_tag in layout.inner.items():
        value = plain.get(name)
        for child in value if isinstance(value, list | tuple) else [value]:
            if isinstance(child, dict) and (found := by_tag.get(child.get("type"))):
                yield child, found


@functools.cache
def _layout_of(kind: type[msgspec.Struct]) -> _Layout:
    inner = {}
    for field in msgspec.structs.fields(kind):
        if field.name != "extras" and (by_tag := _layouts_in(field.type)):
            inner[field.encode_name] = by_tag
    is_holder = "extras" in kind.__struct_fields__
    return _Layout(_added_to(kind), inner, is_holder, kind.__struct_config__.omit_defaults)


def _layouts_in(hint: Any) -> dict[object, _Layout]:
    """Return the layouts of the structs in a field that are holders, or can contain one."""
    if members := get_args(hint):  # a union or a tuple
        return {tag: layout for member in members for tag, layout in _layouts_in(member).items()}
    if not (isinstance(hint, type) and issubclass(hint, msgspec.Struct)):
        return {}
    layout = _layout_of(hint)
    return {hint.__struct_config__.tag: layout} if layout.is_holder or layout.inner else {}


def _added_to(holder: type) -> tuple[_Added, ...]:
    """Return the classes that add fields to a struct, in the order of its field `extras`."""
    kinds = [kind for kind in _extra_classes() if holder in kind.holders()]
    return tuple(_Added(kind.__name__, _layout_of(kind), _defaults_of(kind)) for kind in kinds)


@functools.cache
def _extra_classes() -> list[type[Extra[Any]]]:
    of_launcher = installed.subclasses(Extra, extensions.modules(extensions.LAUNCHER, "messages"))
    return sorted([*installed.subclasses(Extra), *of_launcher], key=lambda kind: kind.__name__)


def _defaults_of(kind: type[Extra[Any]]) -> dict[str, Any]:
    data = msgspec.json.encode(msgspec.structs.asdict(kind()))
    return msgspec.json.decode(data, type=dict[str, Any])
