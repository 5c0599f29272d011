"""Plain torch reads a checkpoint as a whole, and a slot has the same bytes as its files."""

import contextlib
import io
from pathlib import Path
from typing import Any

import pytest
import safetensors
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.placement_types import _StridedShard

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.part_files import PartImage, read_image
from resilient.core.state.disk import checkpoint_reader
from resilient.core.state.protect import Protected
from resilient_run.commands.export import read_object
from tests.components.ranks import run_ranks
from tests.components.state.test_reshard import Bits, bits, fsdp, fsdp_tp, join, net, train
from tests.components.state.writing import (
    checkpoint_step,
    persist,
    step_dir,
    with_disk,
    writer_of,
)
from tests.ext.storage.components import test_checkpoint_writer as disk

BEGINNING = ResumePoint(ResumeKind.INITIAL, 0)
RECIPE = (
    (disk.ROOT / "docs/reference/formats.md").read_text().split("```")[1].removeprefix("python")
)


def protect(directory: Path, mesh: Any, point: ResumePoint, **objects: Any) -> Protected:
    state, group = with_disk(directory), dist.group.WORLD
    world = {"rank": group.rank(), "world_size": group.size(), "group": group}
    state.protect(objects, resume_point=point, mesh=mesh, copy_every=0, **world)
    return state


def write_step_1(state: Protected, directory: Path) -> str:
    checkpoint_step(state, 1)
    state.disk.survey(1, lists=False)  # rank 0 may still be removing unfinished checkpoints
    persist(state, directory)
    dist.barrier()
    return str(step_dir(directory, 1))


def state_of(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Return the tensors that torch would save, under the names of a checkpoint."""
    weights, of_optimizer = get_state_dict(model, optimizer)
    found = {f"model.{name}": its for name, its in weights.items()}
    for name, slots in of_optimizer["state"].items():
        found |= {f"optimizer.state.model.{name}.{slot}": its for slot, its in slots.items()}
    return found


def written_and_loaded(process: int, directory: Path) -> list[Bits]:
    """Return the whole state on four ranks, and what fewer ranks load of its checkpoint."""
    model = fsdp_tp(1, 2, 2)
    model[1] = checkpoint_wrapper(model[1])
    optimizer = train(model)
    model[2].up.requires_grad_(False)
    state = protect(directory, (1, 2, 2), BEGINNING, model=model, optimizer=optimizer)
    model[2].up.requires_grad_(True)
    model[0].count += process  # as the statistics of BatchNorm differ
    found, path = [bits(state_of(model, optimizer))], write_step_1(state, directory)
    if join(directory, "fewer", [0, 1, 2], process) is not None:
        for model in (fsdp(2, 3), net(3)):
            objects = {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}
            exec(RECIPE.replace("runs/a/step-00000500", path), dict(objects))
            found.append(bits(state_of(**objects)))
    return found


@pytest.mark.slow
def test_torch_loads_fsdp_with_tensor_parallelism_on_any_number_of_ranks(tmp_path) -> None:
    results = run_ranks(tmp_path, 4, written_and_loaded, tmp_path)
    expected = results[0][0]
    assert len(expected) == 54 and expected != results[1][0]
    assert [found[1:] for found in results[:3]] == [[expected] * 2] * 3
    files = [path for path in step_dir(tmp_path, 1).rglob("*") if path.is_file()]
    assert {path.suffix for path in files} == {".json", ".safetensors"}
    assert sum("frozen" in path.name for path in files) == 4
    for path in step_dir(tmp_path, 1).rglob("*.safetensors"):
        assert safetensors.safe_open(path, "pt").keys()


def with_several_boxes(rank: int, directory: Path) -> None:
    """A fused projection gives each rank some columns of each of its three blocks."""
    full = torch.arange(24.0).view(2, 12)
    local = full.view(2, 3, 2, 2)[:, :, rank].reshape(2, 6)
    placements = [_StridedShard(1, split_factor=3)]
    mesh, model = init_device_mesh("cpu", (2,)), nn.Module()
    form = {"shape": full.shape, "stride": full.stride()}
    model.qkv = nn.Parameter(DTensor.from_local(local, mesh, placements, **form))
    state = protect(directory, (1, 1, 2), BEGINNING, model=model)
    path, loaded = write_step_1(state, directory), {"model.qkv": torch.zeros(2, 12)}
    dcp.load(loaded, storage_reader=dcp.HuggingFaceStorageReader(path))
    assert torch.equal(loaded["model.qkv"], full)
    assert torch.equal(read_object(Path(path))[1]["qkv"], full)
    PartImage(state.live.part_to_store(state.live.placement.shard)).write(file := io.BytesIO())
    of_image, _ = read_image(memoryview(bytearray(file.getvalue())))
    for part in (of_image, checkpoint_reader.load(directory, 1, rank)):
        assert torch.equal(part.tensors["model.qkv"], local)


def test_a_tensor_may_have_several_boxes_on_a_rank(tmp_path) -> None:
    run_ranks(tmp_path, 2, with_several_boxes, tmp_path)


def test_a_memory_checkpoint_has_the_bytes_of_the_files_on_disk(tmp_path) -> None:
    with contextlib.closing(NodeMemory.create()) as memory:
        with writer_of(memory) as checkpoints:
            protected = Protected(memory_checkpoints=checkpoints)
            disk.train(protected, disk.begin(protected, BEGINNING), 1, 4, tmp_path, every=4)
        (checkpoint,) = memory.checkpoints()
        slot = bytes(memory.read(checkpoint.slot, checkpoint.num_bytes))
    files = [path.read_bytes() for path in step_dir(tmp_path, 4).rglob("shard-*")]
    assert len(files) == 3 and all(data in slot for data in files)
    assert len(slot) - sum(map(len, files)) < 2000  # the table, with the checksums
