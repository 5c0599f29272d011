"""Describes the stored forms of this release, as they are declared and as they are written."""

import ast
import importlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

import resilient
from resilient.core.state.small_state.record import StateDigest
from resilient.migration import FORMAT_VERSION

PATH = Path(__file__).parent / "testdata" / f"format-{FORMAT_VERSION}" / "forms.txt"

STORED_TYPES = {
    "core.state.disk.checkpoint_files": ["FileIndex"],
    "core.state.manifest": ["Manifest", "Metadata"],
    "core.state.small_state.record": ["RankRecord"],
    "core.files.known": ["KnownFile"],
    "core.data.beside.passes": ["_SavedPass"],
    "core.data.indexed": ["_Own"],
    "core.data.sampling": ["DrawStart"],
    "core.data.streams.stream": ["_Record"],
    "core.data.reader": ["PassLog", "_Bookmark"],
    "ext.trainings.sequence": ["_ResultFile", "_LastCall"],
    "ext.trainings.early_return": ["_Returned"],
    "ext.script_checks.first_step.originals": ["CheckpointNotes", "StoredOriginals"],
    "ext.nan.messages": ["Spike"],
}
"""The types that are encoded as a whole, by their modules. The types inside them count, too."""

_STATE_METHODS = ("state_dict", "identity", "_identity")


def declared() -> list[str]:
    """Return a line for each stored type, and one with the keys of each `state_dict()`."""
    lines: dict[str, str] = {}
    for module, names in STORED_TYPES.items():
        for name in names:
            kind = getattr(importlib.import_module(f"resilient.{module}"), name)
            _describe(inspect.type_info(kind), lines)
    return sorted([*lines.values(), *_state_keys()])


def _describe(kind: Any, lines: dict[str, str]) -> str:
    """Return the name of a type, and add a line for each class in it."""
    if isinstance(kind, inspect.Metadata):
        return _describe(kind.type, lines)
    if isinstance(kind, inspect.LiteralType):
        return " | ".join(map(repr, kind.values))
    if not hasattr(kind, "cls"):
        single = (getattr(kind, f"{part}_type", None) for part in ("item", "key", "value"))
        parts = *filter(None, single), *getattr(kind, "types", getattr(kind, "item_types", ()))
        inner = ", ".join(_describe(part, lines) for part in parts)
        return type(kind).__name__.removesuffix("Type") + f"[{inner}]" * bool(inner)
    name: str = kind.cls.__name__
    if name not in lines:
        lines[name] = ""
        if isinstance(kind, inspect.EnumType):
            fields = [repr(member.value) for member in kind.cls]
        else:
            fields = [f"{one.encode_name}: {_describe(one.type, lines)}" for one in kind.fields]
        lines[name] = f"{name}: {'; '.join(fields)}"
    return name


def _state_keys() -> Iterator[str]:
    """Read the source, because the adapters cannot be imported without their frameworks."""
    for path in Path(resilient.__file__).parent.rglob("*.py"):
        for kind in (n for n in ast.parse(path.read_text()).body if isinstance(n, ast.ClassDef)):
            for method in (n for n in kind.body if getattr(n, "name", "") in _STATE_METHODS):
                dicts = (node for node in ast.walk(method) if isinstance(node, ast.Dict))
                if keys := sorted(ast.unparse(key) for one in dicts for key in one.keys if key):
                    yield f"{kind.name}.{method.name}: {', '.join(keys)}"  # type: ignore[attr-defined]


def form_of(value: Any) -> Any:
    """Return a decoded value with the name of a type in place of each number and each text. Bytes
    that are an encoded container are decoded, too."""
    if isinstance(value, bytes):
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            if isinstance(inner := msgspec.msgpack.decode(value), (list, dict)):
                return form_of(inner)
    if isinstance(value, dict):
        return {key: form_of(part) for key, part in value.items()}
    if not isinstance(value, list):
        return type(value).__name__
    form, digest = list(map(form_of, value)), ["int"] * len(StateDigest._fields)
    # A record may have any number of digests, and earlier releases have written two.
    return [digest] if form == [digest, digest] else form
