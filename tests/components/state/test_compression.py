"""Compressed checkpoints are smaller, and both `resilient` and DCP read them bit for bit."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.state import checkpoint_reader, checkpoint_writer
from resilient.state.checkpoint_files import DATA, INDEX, DiskRequest, step_dir
from resilient.state.snapshot import StateSnapshot

TENSORS = {
    "zeros": torch.zeros(1_000_000),
    "random": torch.randn(500, 300).bfloat16().T,
    "scalar": torch.tensor(7),
    "empty": torch.zeros(0, 3),
}
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    checkpoint_writer.write_record(tmp_path, 5, 0, b"generators")
    checkpoint_writer.save(
        DiskRequest(str(tmp_path), compress=True), StateSnapshot(5, {}, parameters=TENSORS)
    )
    return step_dir(tmp_path, 5)


def test_both_readers_get_the_same_bits(path: Path) -> None:
    assert (path / DATA).stat().st_size < TENSORS["random"].nbytes
    snapshot = checkpoint_reader.load(path.parent, 5)
    of_dcp = {name: torch.ones_like(tensor) for name, tensor in TENSORS.items()}
    dcp.load(of_dcp, checkpoint_id=path, no_dist=True)
    for tensors in (snapshot.parameters, of_dcp):
        torch.testing.assert_close(tensors, TENSORS, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("field", "value"), [(1, [2**50]), (1, [2_000_000]), (2, 2**60), (3, 1), (3, 2**60)]
)
def test_a_wrong_index_is_refused(path: Path, field: int, value: object) -> None:
    index = json.loads((path / INDEX).read_text())
    index["zeros"][field] = value
    (path / INDEX).write_text(json.dumps(index))
    with pytest.raises(CheckpointCorrupt):
        checkpoint_reader.read_tensors(path)


def test_a_missing_package_does_not_make_a_checkpoint_look_damaged(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the job would begin at step 0, and later overwrite the checkpoint."""
    monkeypatch.setitem(sys.modules, "zstandard", None)
    with pytest.raises(ConfigError, match="pip install zstandard"):
        checkpoint_reader.newest_complete(path.parent)
