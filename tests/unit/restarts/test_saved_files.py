"""A restart takes the newest checkpoint that is whole, wherever a fault has cut a newer one."""

from __future__ import annotations

import os

import pytest
import torch
from safetensors.torch import save_file

from resilient_run.core.restarts import arguments
from resilient_run.core.restarts.saved_files import newest

STATE = {"weight": torch.arange(40.0)}


def written_at(path, time_s):
    os.utime(path, (time_s, time_s))
    return str(path)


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


def test_a_link_to_a_deleted_file_is_no_match(tmp_path):
    (tmp_path / "last.pt").symlink_to("gone.pt")
    assert newest(f"{tmp_path}/*.pt") == ("", ())


@pytest.mark.parametrize(
    "text", ["--resume {newest:}", "{newest:my run/*}", "{newest:a} {newest:b}", "--name 'a"]
)
def test_a_mistake_in_the_option_is_refused(text):
    with pytest.raises(ValueError):
        arguments.read(text)
