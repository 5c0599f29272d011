"""Turns what an earlier release has stored into the form of today. No other module knows old forms.

`FORMAT_VERSION` covers everything in a checkpoint. Each function takes the bytes of a file and the
version with which they were written, and returns the bytes that this release would have written.
Nothing here touches a file or imports torch.
"""

from __future__ import annotations

import msgspec

from resilient.errors import UnsupportedFormat

FORMAT_VERSION = 7
OLDEST_VERSION = 5


class _Versioned(msgspec.Struct):
    version: int


def version_in(data: bytes) -> int:
    """Return the format version of a JSON file, whatever else the file contains.

    Raises:
        UnsupportedFormat: this release cannot read this version.
        msgspec.DecodeError: the file has no version, so it is damaged.
    """
    version = msgspec.json.decode(data, type=_Versioned).version
    check_version(version)
    return version


def check_version(version: int) -> None:
    """Raise UnsupportedFormat if this release cannot read a format version."""
    if OLDEST_VERSION <= version <= FORMAT_VERSION:
        return
    way_out = (
        "upgrade resilient to the release that wrote it, or to a later one"
        if version > FORMAT_VERSION
        else "use the release of resilient that wrote it"
    )
    raise UnsupportedFormat(
        f"it has format version {version}, and this release reads versions {OLDEST_VERSION} to "
        f"{FORMAT_VERSION}: {way_out}"
    )


def manifest(data: bytes, version: int) -> bytes:
    """Migrate the JSON of a `Manifest`."""
    if version >= 6:
        return data
    value = msgspec.json.decode(data)
    placement = value["placement"]
    placement["components"] = [{key: placement.pop(key) for key in ("division", "num_shards")}]
    return msgspec.json.encode(value)


def metadata(data: bytes, version: int) -> bytes:
    """Migrate the MessagePack of a `Metadata`."""
    return data


def record(data: bytes, version: int) -> bytes:
    """Migrate the MessagePack of a `RankRecord`."""
    return data
