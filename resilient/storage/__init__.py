"""The places that hold checkpoints: a directory of a file system, or a prefix in an object storage.
Begin to read at place.py."""

from __future__ import annotations

import os

from resilient.storage.bucket import Bucket
from resilient.storage.disk import Disk
from resilient.storage.place import Place

__all__ = ["Bucket", "Disk", "Location", "Place", "is_url", "place_of"]

Location = str | os.PathLike[str] | Place
"""A path, a URL of fsspec, or a place."""


def is_url(location: str) -> bool:
    return "://" in location


def place_of(location: Location) -> Place:
    """Return the place at a location. This does not touch the storage."""
    if isinstance(location, Place):
        return location
    text = os.fspath(location).removeprefix("file://")
    return Bucket(text.rstrip("/")) if is_url(text) else Disk(os.path.abspath(text))
