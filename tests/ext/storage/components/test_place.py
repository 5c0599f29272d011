"""Each place keeps the promises of the interface, and the trial finds one that does not."""

from __future__ import annotations

import errno
import os
import random

import pytest

from resilient.errors import CheckpointUnreadable
from resilient.ext.storage import checkpoint_reader
from resilient.ext.storage.places import bucket, place_of
from resilient.ext.storage.places.place import try_out
from tests.ext.storage.components.places import KINDS, make_place, save, value_in


@pytest.fixture(params=KINDS)
def place(request):
    return make_place(request, request.param)


def test_files_are_written_listed_read_and_removed(place, monkeypatch):
    monkeypatch.setattr(bucket, "_RANGE_BYTES", 1000)
    assert not place.exists() and place.names() == [] and not place.has("a")
    try_out(place)
    assert place.files() == []
    data, names = random.Random(0).randbytes(10_000), [f"b[{n}]*/c+{n}" for n in range(7)]
    place.create("a", [data[:10], memoryview(data)[10:]])
    for name in names:
        place.put(name, b"")
    assert sorted(place.names()) == ["a", *map(os.path.dirname, names)]
    assert place.sizes(["a", "z", *names]) == {"a": len(data), **dict.fromkeys(names, 0)}
    with place.open("a") as file:
        assert file.read(8) == data[:8] and file.readinto(target := bytearray(5000)) == 5000
        assert target == data[8:5008] and file.seek(2, os.SEEK_CUR) and file.read() == data[5010:]
    with pytest.raises(FileNotFoundError):
        place.read("z")
    place.remove("a", "z", names[0])
    assert sorted(place.files()) == names[1:]
    place.clear()
    assert not place.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "words"),
    [
        ("^PUT", "cannot write a file"),
        ("list-type", "cannot (write a file|list its files)"),
        ("^GET /runs", "cannot read a file"),
        ("^DELETE", "cannot remove a file"),
    ],
)
def test_the_trial_names_the_operation_that_is_denied(s3, pattern, words):
    s3.spoil(pattern)
    with pytest.raises(PermissionError, match=words):
        try_out(place_of(s3.url))


@pytest.mark.slow
def test_a_misspelt_bucket_is_not_created(s3):
    with pytest.raises(OSError, match=r"cannot write a file: .*bucket does not exist"):
        try_out(place_of(f"s3://{s3.name}-x/run"))


@pytest.mark.slow
def test_no_failed_request_is_taken_for_damage_or_for_an_empty_bucket(s3):
    save(s3.url, 3, 2)
    before = len(s3.requests())
    assert checkpoint_reader.newest_complete(s3.url) == 3 and value_in(s3.url, 3, 1) == 3
    num_requests = len(s3.requests()) - before
    for skip in range(num_requests):
        s3.spoil(".", skip=skip)
        with pytest.raises(CheckpointUnreadable):
            assert checkpoint_reader.newest_complete(s3.url) == 3 and value_in(s3.url, 3, 1) == 3


def test_a_name_that_nfs_remembers_as_missing_is_found(tmp_path, monkeypatch):
    """An NFS client answers from its cache until the directory is opened; see nfs(5)."""
    missing = {str(tmp_path / "late"), str(tmp_path / "late" / "file")}
    (tmp_path / "late").mkdir()
    (tmp_path / "late" / "file").write_bytes(b"of another node")

    def cached(function):
        def call(path, *arguments, **options):
            if any(f"{path}/".startswith(f"{its}/") for its in remembered):
                raise FileNotFoundError(errno.ENOENT, "cached", str(path))
            if function.__name__ in ("scandir", "listdir"):
                remembered.difference_update(f"{path}/{name}" for name in ("late", "file"))
            return function(path, *arguments, **options)

        return call

    place, remembered = place_of(tmp_path), set()
    for name in ("stat", "open", "scandir", "listdir"):
        monkeypatch.setattr(os, name, cached(getattr(os, name)))
    for look in (place.has, place.read, lambda name: (place / "late").names()):
        remembered |= missing
        assert look("late/file")
