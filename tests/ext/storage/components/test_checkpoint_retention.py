"""In each kind of place, a checkpoint counts only when it is whole, and goes only when it is
proved to be superseded."""

import errno
import json
import os

import pytest

from resilient.core.places import DiskPlace, place_of
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.storage import FILE_JOURNAL, CheckpointOptions
from resilient.core.state.copies.file_names import tensors_name
from resilient.core.state.disk import (
    checkpoint_catalog,
    checkpoint_reader,
    checkpoint_retention,
    starts,
)
from resilient.core.state.disk.checkpoint_catalog import find, folders_in, steps_in
from resilient.core.state.disk.checkpoint_files import INDEX
from resilient.errors import CheckpointError, ConfigError
from resilient_run.commands import tools
from resilient_run.ext.storage import transfer
from tests.ext.storage.components.places import (
    KINDS,
    content_of,
    flip_byte,
    make_place,
    save,
    value_in,
)
from tests.support.forms import nightly


@pytest.fixture(params=KINDS)
def place(request):
    return make_place(request, request.param)


def test_a_checkpoint_stays_under_the_rule_by_which_it_was_written(place):
    for step in range(5, 35, 5):
        save(place, step, keep=3, keep_every=10)
    assert steps_in(place) == [30, 25, 20, 10]
    save(place, 31, keep=1)
    assert steps_in(place) == [31, 30, 25, 20, 10], "25 has only two newer ones"
    save(place, 32, keep=2)
    assert steps_in(place) == [32, 31, 30, 20, 10], "this start wants two, although 31 needs one"
    save(place, 40, keep=1)
    assert steps_in(place) == [40, 32, 30, 20, 10] and len(place.names()) == 5


def test_the_backup_of_the_script_s_files_keeps_what_a_kept_checkpoint_needs(place):
    backup = place / FILE_JOURNAL
    names = [f"before-{end}-at-1-rank-0" for end in (256, 512, 768, 1024, 1 << 62)]
    for name in names:
        backup.put(name, b"")
    for step in 512, 700, 1100, 1200, 1300:
        save(place, step, keep=1, keep_every=700)
    assert steps_in(place) == [1300, 700] and set(backup.names()) == set(names[2:])


def test_the_checkpoint_to_which_a_start_goes_back_is_never_removed(tmp_path):
    for step in 3, 9:
        save(tmp_path, step)
    options = CheckpointOptions(str(tmp_path), 0, resume_from=3)
    starts.leave_newer(options, ResumePoint(ResumeKind.DURABLE, 3))
    for step in 4, 5, 6:
        save(tmp_path, step)
    assert steps_in(tmp_path) == [6, 5, 3]


def test_what_is_damaged_kept_set_aside_or_unknown_is_never_removed(place):
    for step in range(1, 9):
        save(place, step, keep=9)
    folders = {its.step: its.place for its in folders_in(place)}
    folders[1].create(tensors_name(0), [b"cut"])
    folders[2].remove(INDEX)
    checkpoint_retention.keep_for_ever(find(place, 3))
    checkpoint_retention.set_aside([find(place, 4)], 3)
    for step, change in (5, {"keep": 0, "version": 6}), (6, {"version": 99}), (8, {"keep": 1}):
        index = json.loads(folders[step].read(INDEX)) | change
        folders[step].put(INDEX, json.dumps(index).encode())
    for name, data in content_of(folders[7]).items():
        place.put(f"step-00000007-20250101/{name}", data)  # a copy of the user
    before = content_of(place)
    for step in range(10, 19):
        save(place, step, keep=9)
    gone = {name.partition("/")[0] for name in before.keys() - set(place.files())}
    assert gone == {folders[7].name, folders[8].name}
    assert steps_in(place)[9:] == [6, 5, 3, 2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("rule", [{"keep": 1000}, {"keep_every": 1}, {"keep_every": 2}], ids=str)
def test_a_write_and_its_upload_look_at_no_more_folders_later(tmp_path, monkeypatch, rule):
    own, storage, looks, counts = tmp_path / "own", place_of(tmp_path / "copy"), [], {}
    options, status = CheckpointOptions(str(own), 0, **rule), DiskPlace.status
    monkeypatch.setattr(DiskPlace, "status", lambda *its: looks.append(its) or status(*its))
    for step in range(1, 61):
        looks.clear()
        save(own, step, **rule)
        transfer.upload(options, storage)
        counts[step] = len(looks)
    assert 0 < counts[60] <= counts[30]
    assert steps_in(own) == steps_in(storage) and len(steps_in(own)) > 30


def test_what_a_second_start_keeps_survives_a_third_one(place):
    for step in (3, 4):
        save(place, step)
    checkpoint_retention.adopt_rule(place, 2)
    for step in (5, 6, 7):
        save(place, step)
    assert steps_in(place) == [7, 6, 4]


def test_the_empty_directories_that_a_server_still_lists_are_no_checkpoint(tmp_path):
    (tmp_path / "step-00000009-0000000000000001-0" / "metadata").mkdir(parents=True)
    assert steps_in(tmp_path) == [] and not [*checkpoint_catalog.summaries(tmp_path, print)]


def test_a_step_is_written_again(place):
    save(place, 5, value=1)
    save(place, 5, value=2)
    assert value_in(place, 5) == 1, "an intact checkpoint stays"
    save(place, 5, value=3, num_sections=1)
    assert value_in(place, 5) == 3 and len(place.names()) == 1
    checkpoint_retention.keep_for_ever(kept := find(place, 5))
    save(place, 5, value=4, num_sections=2)
    assert value_in(place, 5) == 4 and kept.index_if_complete()
    flip_byte(find(place, 5).place, tensors_name(0))
    damaged = find(place, 5).place.read(tensors_name(0))
    save(place, 5, value=5, num_sections=2)
    assert value_in(place, 5) == 5 and damaged in content_of(place).values()


def test_a_checkpoint_that_is_set_aside_does_not_count_and_forbids_step_0(place, capsys):
    checkpoint_catalog.refuse_step_0_after_set_aside(place)
    save(place, 5, 2, value=1)
    checkpoint_retention.set_aside([find(place, 5)], 0)
    assert steps_in(place) == []
    with pytest.raises(ConfigError, match=r"had checkpoints.*step-00000005"):
        checkpoint_catalog.refuse_step_0_after_set_aside(place)
    save(place, 5, 2, value=2)
    assert value_in(place, 5, 1) == 2
    assert tools.main(["checkpoints", "--verify", str(place)]) == 0
    assert tools.main(["checkpoints", f"{place}/step-00000005"]) == 0
    assert capsys.readouterr().out.count("complete") == 2


def test_a_mount_that_renames_only_small_directories(tmp_path, monkeypatch):
    """gcsfuse has such a limit."""
    rename = os.rename

    def limited(source, target):
        if len(os.listdir(source)) > 2:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        rename(source, target)

    monkeypatch.setattr(os, "rename", limited)
    for step in (1, 2, 3):
        save(tmp_path, step)
    checkpoint_retention.set_aside([find(tmp_path, 3)], 2)
    assert steps_in(tmp_path) == [2] and len(folders_in(tmp_path)) == 2
    assert value_in(tmp_path, 2) == 2


class Killed(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["disk", "mount", "fsspec"])
def test_a_writer_may_end_before_any_of_its_operations(request, monkeypatch, kind):
    """From the chosen operation on, none has an effect. So the writer cannot clean up."""
    place, left = make_place(request, kind), [-1]

    def mortal(operation):
        def call(*arguments, **options):
            if not left[0]:
                raise Killed
            left[0] -= 1
            return operation(*arguments, **options)

        return call

    for name in ("create", "put", "remove", "clear", *["rename"] * isinstance(place, DiskPlace)):
        monkeypatch.setattr(type(place), name, mortal(getattr(type(place), name)))
    save(place, newest := 1, 2, keep=1)
    left[0] = 1000
    save(place, newest := 2, 2, keep=1)
    num_operations, outcomes = 1000 - left[0], set()
    for step in range(3, 3 + num_operations):
        left[0] = step - 3
        with pytest.raises(Killed):
            save(place, step, 2, keep=1)
        left[0] = -1
        found = steps_in(place)
        assert found[0] in (newest, step)
        assert all(value_in(place, its, shard) == its for its in found for shard in (0, 1))
        outcomes.add(found[0] == step)
        save(place, newest := step, 2, keep=1)
        assert steps_in(place) == [step]
    save(place, 1000, 2, keep=1)
    assert outcomes == {False, True} and len(place.names()) == 1


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("how", [nightly(403), "late"])
def test_each_write_to_s3_may_fail(s3, how):
    """With "late", the request has its effect, although the writer gets an error."""
    place, changes = place_of(s3.url), "^(PUT|POST|DELETE)"
    save(place, 1, 2, keep=1)
    s3.spoil(changes, skip=1000)
    before = len(s3.requests())
    save(place, newest := 2, 2, keep=1)
    num_writes = sum(not its.startswith(("GET", "HEAD")) for its in s3.requests()[before:])
    for step in range(3, 3 + num_writes):
        s3.spoil(changes, how, skip=step - 3, times=1)
        try:
            save(place, step, 2, keep=1)
            newest = step
        except OSError, CheckpointError:
            pass
        s3.spoil()
        notes = []
        assert checkpoint_reader.newest_complete(place, notes.append) == newest and not notes
    save(place, 1000, 2, keep=1)
    assert s3.num_spoiled() > num_writes / 2 and len(place.names()) == 1
