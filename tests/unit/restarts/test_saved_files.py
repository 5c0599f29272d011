"""A restart takes the newest checkpoint that is whole, wherever a fault has cut a newer one."""

import os
import stat

import pytest
import torch
from safetensors.torch import save_file

from resilient_run.core.restarts import arguments
from resilient_run.core.restarts.saved_files import newest

STATE = {"weight": torch.arange(40.0)}


def written_at(path, time_s):
    for file in path, *path.rglob("*"):
        os.utime(file, (time_s, time_s))
    return str(path)


def saved(path, time_s, *names, is_marked=False):
    path.mkdir()
    for name in names:
        torch.save(STATE, path / name)
    if is_marked:
        path.chmod(path.stat().st_mode | stat.S_ISVTX)
        os.setxattr(path, "user.resilient.save", b"%d" % (time_s * 10**9))
    return written_at(path, time_s)


@pytest.mark.parametrize(("save", "suffix"), [(torch.save, "pt"), (save_file, "safetensors")])
def test_no_beginning_of_a_file_is_taken(tmp_path, save, suffix):
    old, new = tmp_path / f"b.{suffix}", tmp_path / f"a.{suffix}"
    save(STATE, old)
    save(STATE, new)
    written_at(old, 1)
    assert newest(f"{tmp_path}/*") == (str(new), ())
    for num_bytes in reversed(range(new.stat().st_size)):
        os.truncate(new, num_bytes)
        assert newest(f"{tmp_path}/*") == (str(old), (str(new),)), num_bytes


def test_a_directory_needs_the_files_of_the_one_before(tmp_path):
    old, new = tmp_path / "checkpoint-9", tmp_path / "checkpoint-10"
    for directory in (old, new):
        directory.mkdir()
        torch.save(STATE, directory / f"{directory.name}.pt")
    (old / "state.json").write_text("{}")
    for text, expected in ((None, old), ("", old), ("{}", new)):
        if text is not None:
            (new / "state.json").write_text(text)
        written_at(old, 1)
        written_at(new, 1)
        assert newest(f"{tmp_path}/checkpoint-*").path == str(expected)


def test_a_directory_needs_the_file_of_each_rank(tmp_path):
    old, new = tmp_path / "step-5", tmp_path / "step-10"
    for directory, num_files in (old, 3), (new, 2):
        directory.mkdir()
        for rank in range(num_files):
            torch.save(STATE, directory / f"rank-{rank}.pt")
    written_at(old, 1)
    assert newest(f"{tmp_path}/*", world_size=2).path == str(new)  # the job has shrunk
    assert newest(f"{tmp_path}/*", world_size=3).path == str(old)
    (new / "rank-2.pt").touch()
    assert newest(f"{tmp_path}/*", world_size=3).path == str(old)


def test_an_incomplete_directory_is_no_measure_for_the_next_one(tmp_path):
    whole = saved(tmp_path / "step-10", 1, "weights.pt", "optimizer.pt")
    halves = [saved(tmp_path / f"step-{step}", step, "weights.pt") for step in (30, 20)]
    assert newest(f"{tmp_path}/*") == (whole, tuple(halves))


def test_a_later_change_does_not_make_a_directory_the_newest(tmp_path):
    *_, last = (saved(tmp_path / f"step-{step}", step, "a.pt", "b.pt") for step in (10, 20, 30))
    (tmp_path / "step-10/scores.json").write_text("{}")
    torch.save(STATE, tmp_path / "step-20/a.pt")
    assert newest(f"{tmp_path}/*") == (last, ())


def test_a_marked_directory_counts_only_if_an_earlier_one_shows_its_end(tmp_path):
    new = saved(tmp_path / "step-2", 2, "part-1.pt", is_marked=True)
    assert newest(f"{tmp_path}/*") == ("", (new,))
    old = saved(tmp_path / "step-1", 1, "part-1.pt", "part-2.pt")
    assert newest(f"{tmp_path}/*").path == old
    torch.save(STATE, tmp_path / "step-2/part-2.pt")
    assert newest(f"{tmp_path}/*").path == new
    for name, before, now in ("log.json", "[1]", "[1, 2]"), ("random.bin", "1234", "5678"):
        (tmp_path / "step-1" / name).write_text(before)
        written_at(tmp_path / "step-1", 1)
        for text, expected in (now[:-1], old), (now, new):
            (tmp_path / "step-2" / name).write_text(text)
            assert newest(f"{tmp_path}/*").path == expected


def test_a_directory_that_is_overwritten_needs_each_file_anew(tmp_path):
    best = saved(tmp_path / "best", 1, "weights.pt", "optimizer.pt")
    last = saved(tmp_path / "last", 3, "weights.pt", "optimizer.pt", is_marked=True)
    assert newest(f"{tmp_path}/*").path == last
    os.utime(tmp_path / "last/optimizer.pt", (2, 2))
    assert newest(f"{tmp_path}/*") == (best, (last,))


def test_a_file_that_only_the_first_directory_has_is_not_missed_for_ever(tmp_path):
    saved(tmp_path / "step-1", 1, "weights.pt", "tokenizer.pt")
    second, third = (saved(tmp_path / f"step-{step}", step, "weights.pt") for step in (2, 3))
    os.setxattr(second, "user.resilient.save", b"finished")
    assert newest(f"{tmp_path}/*") == (third, ())


def test_a_distributed_checkpoint_needs_its_metadata(tmp_path):
    from torch.distributed.checkpoint import save

    save(STATE, checkpoint_id=(path := tmp_path / "step-1"))
    assert newest(f"{tmp_path}/*") == (str(path), ())
    (path / ".metadata").unlink()
    assert newest(f"{tmp_path}/*") == ("", (str(path),))


def test_a_link_to_a_deleted_file_is_no_match(tmp_path):
    (tmp_path / "last.pt").symlink_to("gone.pt")
    assert newest(f"{tmp_path}/*.pt") == ("", ())


@pytest.mark.parametrize(
    "text", ["--resume {newest:}", "{newest:my run/*}", "{newest:a} {newest:b}", "--name 'a"]
)
def test_a_mistake_in_the_option_is_refused(text):
    with pytest.raises(ValueError):
        arguments.read(text)
