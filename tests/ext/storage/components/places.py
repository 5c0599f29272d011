"""Each kind of place, and checkpoints in it."""

import itertools

import pytest
import torch

from resilient.core.places import Location, Place, place_of
from resilient.core.state.disk import checkpoint_reader, checkpoint_writer
from resilient.core.state.disk.checkpoint_files import DiskRequest, attempt_name
from tests.components.state.writing import part_of
from tests.ext.storage.components import mounted_bucket
from tests.support.forms import slow

KINDS = ["disk", "mount", "fsspec", slow("s3")]
"""With "fsspec", a synchronous client uses the local disk, as that of SFTP uses another machine."""

_attempts = itertools.count()


def make_place(request: pytest.FixtureRequest, kind: str) -> Place:
    if kind == "s3":
        return place_of(request.getfixturevalue("s3").url)
    if kind == "mount":
        mounted_bucket.imitate(request.getfixturevalue("monkeypatch").setattr)
    return place_of(
        "local://" * (kind == "fsspec") + f"{request.getfixturevalue('tmp_path')}/{kind}"
    )


def save(directory: Location, step: int, num_shards: int = 1, value=None, **options) -> None:
    """Write a checkpoint and remove old ones, as a job with a rank for each shard does."""
    attempt = attempt_name(1, next(_attempts))
    request = DiskRequest(str(directory), num_shards, 0, num_shards, attempt, **options)
    for shard in reversed(range(num_shards)):
        checkpoint_writer.write_record(directory, step, shard, b"state", request.num_sections)
        weight = torch.full((100, 100), float(step if value is None else value))
        part = part_of(step, {"weight": weight}, shard, num_shards)
        checkpoint_writer.write(request._replace(shard=shard), part, lambda step: None)


def value_in(directory: Location, step: int, shard: int = 0) -> float:
    """Load a checkpoint of `save`, and return the value of all its weights."""
    (value,) = checkpoint_reader.load(directory, step, shard).tensors["weight"].unique().tolist()
    return value


def flip_byte(place: Place, name: str) -> None:
    data = bytearray(place.read(name))
    data[-9] ^= 1
    place.create(name, [bytes(data)])


def content_of(place: Place) -> dict[str, bytes]:
    return {name: place.read(name) for name in place.files()}
