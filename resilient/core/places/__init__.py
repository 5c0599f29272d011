"""The places that hold checkpoints: a directory of a file system, or a prefix in an object storage.
Begin to read at place.py."""

import os

from resilient.core.places.disk import DiskPlace
from resilient.core.places.place import Place

__all__ = ["DiskPlace", "Location", "Place", "is_url", "place_of"]

Location = str | os.PathLike[str] | Place
"""A path, a URL of fsspec, or a place."""


def is_url(location: str) -> bool:
    return "://" in location


def place_of(location: Location) -> Place:
    """Return the place at a location. This does not touch the storage."""
    if isinstance(location, Place):
        return location
    text = os.fspath(location).removeprefix("file://")
    if not is_url(text):
        return DiskPlace(os.path.abspath(text))
    from resilient.core.places.bucket import BucketPlace

    return BucketPlace(text.rstrip("/"))
