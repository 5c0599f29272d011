"""Encodes messages whose texts may contain bytes that are not text."""

from collections.abc import Callable
from typing import Any

import msgspec

_encoder = msgspec.msgpack.Encoder()


def serialize(value: object, dump: Callable[[Any], bytes] = _encoder.encode) -> bytes:
    """Return `dump(value)`, with the characters escaped that UTF-8 does not have."""
    try:
        return dump(value)
    except UnicodeEncodeError:
        # The name of a file or the output of a process may contain bytes that are not text.
        return dump(_printable(value))


def _printable(value: Any) -> Any:
    """Escape everything in the texts that is not a valid character, such as a lone surrogate."""
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, msgspec.Struct):
        return type(value)(**_printable(msgspec.structs.asdict(value)))
    if isinstance(value, dict):
        return {_printable(key): _printable(item) for key, item in value.items()}
    if isinstance(value, list | tuple | frozenset):
        return getattr(value, "_make", type(value))(map(_printable, value))
    return value
