"""Code that runs again replaces no file with the newer model."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp

from resilient.core.setup import repeated_saves
from tests.components.ranks import run_ranks


def load_distributed(path: Path) -> dict[str, torch.Tensor]:
    dcp.load(state := {"x": torch.empty(())}, checkpoint_id=path, no_dist=True)
    return state


FORMATS = {
    "torch": (lambda state, path: torch.save(state, path), torch.load),
    "safetensors": (safetensors.torch.save_file, safetensors.torch.load_file),
    "distributed": (
        lambda state, path: dcp.save(state, checkpoint_id=path, no_dist=True),
        load_distributed,
    ),
    "writer": (
        lambda state, path: dcp.save(
            state, storage_writer=dcp.FileSystemWriter(path), no_dist=True
        ),
        load_distributed,
    ),
}


@pytest.mark.filterwarnings("ignore::UserWarning")  # torch warns about a single process
@pytest.mark.parametrize("name", FORMATS)
def test_only_a_save_to_a_new_path_is_carried_out(tmp_path, name):
    (save, load), old, new = FORMATS[name], tmp_path / "old", tmp_path / "new"
    save({"x": torch.tensor(1.0)}, old)
    with ExitStack() as repetition:
        repeated_saves.skip(until=repetition)
        for path in old, new:
            save({"x": torch.tensor(2.0)}, path)
    assert (load(old)["x"], load(new)["x"]) == (1, 2)
    save({"x": torch.tensor(3.0)}, old)
    assert load(old)["x"] == 3


@pytest.mark.parametrize(
    ("left", "exists"), [(None, True), (b"", True), (b"torn", True), (None, False), (b"", False)]
)
def test_a_temporary_file_replaces_no_file(tmp_path, left, exists):
    """It may exist already, because `tempfile` has created it, or a fault has left it."""
    path, temporary = tmp_path / "best.pt", tmp_path / "best.tmp"
    if exists:
        torch.save(1, path)
    if left is not None:
        temporary.write_bytes(left)
    with ExitStack() as repetition:
        repeated_saves.skip(until=repetition)
        torch.save(2, temporary)
        os.replace(temporary, path)
    assert os.listdir(tmp_path) == ["best.pt"] and path.stat().st_size > 4
    assert torch.load(path) == (1 if exists else 2)


@pytest.mark.parametrize("move", [Path.rename, Path.replace, shutil.move])
def test_no_way_to_move_a_saved_file_replaces_an_older_one(tmp_path, move):
    torch.save(1, path := tmp_path / "best.pt")
    with ExitStack() as repetition:
        repeated_saves.skip(until=repetition)
        torch.save(2, temporary := tmp_path / "best.tmp")
        move(temporary, path)
    assert torch.load(path) == 1 and not temporary.exists()


def test_the_best_file_is_no_copy_of_a_file_that_was_not_replaced(tmp_path):
    last, best = tmp_path / "last.pt", tmp_path / "best.pt"
    torch.save(5, last)
    torch.save(4, best)
    with ExitStack() as before_batches:
        repeated_saves.skip(until=before_batches)
        torch.save(0, last)
        shutil.copy(last, best)
    assert (torch.load(last), torch.load(best)) == (5, 4)


def save_on_own_disk(rank: int, directory: Path) -> bool:
    (path := directory / str(rank)).mkdir()
    if rank == 0:
        (path / ".metadata").touch()
    with ExitStack() as repetition:
        repeated_saves.skip(until=repetition)
        return dcp.save({"x": torch.zeros(())}, checkpoint_id=path) is None


def test_all_ranks_leave_out_a_distributed_save_that_one_of_them_finds(tmp_path):
    assert run_ranks(tmp_path, 2, save_on_own_disk, tmp_path) == [True, True]
