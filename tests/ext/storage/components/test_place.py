"""Each place keeps the promises of the interface, and the trial finds one that does not."""

import errno
import os
import random
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest

from resilient.core.places import bucket, parts, place_of
from resilient.core.places.place import MAX_REQUESTS, try_out
from resilient.core.state.disk import checkpoint_reader
from resilient.errors import CheckpointUnreadable
from tests.ext.storage.components.places import KINDS, make_place, save, value_in
from tests.support.waiting import wait_until


@pytest.fixture(params=KINDS)
def place(request):
    return make_place(request, request.param)


def test_files_are_written_listed_read_and_removed(place, monkeypatch):
    monkeypatch.setattr(parts, "PART_BYTES", 1000)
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
        ("partNumber", "cannot write a file in parts"),
        ("^DELETE", "cannot remove a file"),
    ],
)
def test_the_trial_names_the_operation_that_is_denied(s3, pattern, words):
    s3.spoil(pattern)
    with pytest.raises(PermissionError, match=words):
        try_out(place_of(s3.url))


@pytest.mark.slow
def test_a_misspelt_bucket_is_not_created(s3):
    with pytest.raises(OSError, match=r"cannot write.*bucket does not exist"):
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


def test_a_short_answer_is_not_taken_for_damage(tmp_path, monkeypatch):
    """Otherwise the job would pass over a good checkpoint, and lose the steps that it has."""
    save(url := f"local://{tmp_path}", 3)
    fetch = bucket.BucketPlace._range

    def fetch_less(self, name, start, end):
        return fetch(self, name, start, end - name.endswith(".safetensors"))

    monkeypatch.setattr(bucket.BucketPlace, "_range", fetch_less)
    with pytest.raises(CheckpointUnreadable):
        checkpoint_reader.newest_complete(url)


def test_the_parts_of_a_file_are_equal_and_not_too_many():
    chunks = [b"a" * 7, b"", memoryview(b"b" * 25), b"c"]
    found = list(parts.equal_parts(chunks, 10))
    assert [*map(len, found)] == [10, 10, 10, 3] and b"".join(found) == b"".join(chunks)
    assert parts.part_bytes_for(10**12 + 1) * parts.MAX_PARTS > 10**12


def test_parts_travel_at_the_same_time_and_no_more_are_in_memory(s3, monkeypatch):
    """The server holds the parts, so that a client which waits for each one sends only one."""
    monkeypatch.setattr(parts, "PART_BYTES", 1000)
    place, data, taken = place_of(s3.url), random.Random(0).randbytes(40_500), []

    def chunks():
        memory = bytearray(500)  # as for tensors that are not contiguous
        for start in range(0, len(data), 500):
            memory[:] = data[start : start + 500]
            taken.append(start)
            yield memoryview(memory)

    def read() -> bytes:
        with place.open("a") as file:
            return b"".join(iter(lambda: file.read(300), b""))  # many small tensors

    with ThreadPoolExecutor(1) as pool:
        try:
            s3.spoil("partNumber", "hold")
            written = pool.submit(place.create, "a", chunks())
            wait_until(lambda: s3.num_spoiled() == MAX_REQUESTS, "all connections to send")
            assert 500 * len(taken) <= 1000 * (MAX_REQUESTS + 1)
            # The window opens fully after five requests, in whichever order these arrive.
            s3.spoil("^GET", "hold", skip=5)
            written.result()
            content = pool.submit(read)
            wait_until(lambda: s3.num_spoiled() > 1.5 * MAX_REQUESTS, "many connections to fetch")
        finally:
            s3.spoil()
    assert content.result() == data
    fetches = [line for line in s3.requests() if line.lstrip("!").startswith("GET")]
    assert len(fetches) == 41, fetches


@pytest.mark.slow
def test_an_upload_ends_at_its_first_error_and_leaves_no_parts(s3, s3_server, monkeypatch):
    monkeypatch.setattr(parts, "PART_BYTES", 1000)
    s3.spoil("partNumber", skip=3)
    with pytest.raises(PermissionError):
        place_of(s3.url).create("a", iter(lambda: bytes(1000), None))  # it has no end
    assert s3.requests()[-1].startswith("DELETE /runs/a/a?uploadId=")
    assert b"<Upload>" not in s3_server.ask("GET", f"/{s3.name}?uploads")


@pytest.mark.slow
def test_renewed_credentials_are_read_without_a_failed_write(s3, tmp_path, monkeypatch):
    def give(key: str) -> None:
        keys.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy\n")

    place, keys = place_of(s3.url), tmp_path / "keys"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(keys))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    give("expired")
    with pytest.raises(PermissionError):
        place.put("a", b"1")
    give("renewed")
    save(place, 1)
    assert value_in(place, 1) == 1


def test_a_bucket_with_folders_keeps_none_of_a_removed_checkpoint(tmp_path, monkeypatch):
    """With a hierarchical namespace, a folder comes with its first file, and outlives its last."""
    monkeypatch.setitem(fsspec.config.conf, "local", {"auto_mkdir": True})
    monkeypatch.setattr(bucket, "_has_objects", lambda client: True)
    monkeypatch.setattr(bucket, "_clients", {})
    for step in (1, 2, 3):
        save(f"local://{tmp_path}", step, keep=1)
    (folder,) = tmp_path.iterdir()
    assert folder.name.startswith("step-00000003-") and not (folder / ".unfinished").exists()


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
