"""`resilient export` writes what `load_state_dict()` of a protected object takes."""

import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy
import pytest
import torch
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from resilient import State
from resilient.adapter import Shard, Slice
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.boxes import MeshAxis
from resilient.core.state.disk import checkpoint_writer
from resilient.core.state.disk.checkpoint_files import DiskRequest
from resilient.core.state.manifest import (
    Component,
    FlatRange,
    Manifest,
    Metadata,
    Placement,
    StateDivision,
    TensorSlice,
    entry_of,
)
from resilient.core.state.objects.nested import with_nested
from resilient.core.state.parts import Part
from resilient_run.commands import tools
from tests.components.state.writing import (
    checkpoint_step,
    persist,
    with_disk,
)
from tests.jobs.recovery.harness import flatten


class Net(nn.Module):
    """With everything that makes the keys of a state dict differ from the list of tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(7, 4)
        self.norm = nn.BatchNorm1d(4)
        head = nn.Linear(4, 7)
        head.weight = self.embed.weight
        self.head = checkpoint_wrapper(head)
        self.again = self.norm
        self.register_buffer("mask", torch.ones(7, 7).tril(), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.norm(self.embed(x)))


@pytest.fixture
def checkpoints(tmp_path: Path) -> tuple[Path, Net]:
    """Checkpoints of steps 1 and 2, and the model at step 2."""
    net, average = Net(), nn.Linear(2, 2)
    compiled = torch.compile(net, backend="eager")  # it only wraps the module, which is not called
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.1)
    directory = tmp_path / "checkpoints"
    state = with_disk(directory)
    objects = {"model": compiled, "average": average, "optimizer": optimizer}
    state.protect(objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1)
    for step in (1, 2):
        net(torch.arange(7)).square().mean().backward()
        optimizer.step()
        checkpoint_step(state, step)
        persist(state, directory)
    return directory, net


def export(*arguments: object) -> int:
    return tools.main(["export", *map(str, arguments)])


def assert_same(found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    assert expected and found.keys() == expected.keys()
    assert all(torch.equal(found[key], expected[key]) for key in expected)


def test_the_newest_step_loads_into_a_new_module(checkpoints, tmp_path, capsys) -> None:
    directory, net = checkpoints
    out = tmp_path / "model.pt"
    assert export(directory, out, "--object", "model") == 0
    assert "step-00000002" in capsys.readouterr().out
    fresh = Net()
    fresh.load_state_dict(torch.load(out, weights_only=True))
    assert_same(fresh.state_dict(), net.state_dict())
    assert fresh.head.weight is fresh.embed.weight

    assert export(directory / "step-00000001", tmp_path / "old.pth", "--object=model") == 0
    older = torch.load(tmp_path / "old.pth", weights_only=True)
    assert older["norm.num_batches_tracked"] == 1


def test_a_module_is_found_by_the_name_of_its_plain_object(tmp_path) -> None:
    net, directory, out = Net(), str(tmp_path / "checkpoints"), tmp_path / "model.pt"
    ema = SimpleNamespace(source=nn.Sequential(net), module=Net())
    objects = with_nested({"model": net, "ema": ema}, lambda value: value)
    assert list(objects) == ["model", "ema", "ema/module"]
    state = with_disk(directory)
    state.protect(objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1)
    checkpoint_step(state, 1)
    persist(state, directory)
    for options, module in ((), net), (("--object=ema",), ema.module):
        assert export(directory, out, *options) == 0
        assert_same(torch.load(out, weights_only=True), module.state_dict())


class Versioned(nn.Linear):
    def __init__(self, version: object) -> None:
        super().__init__(2, 2)
        self._extra = version

    def get_extra_state(self) -> object:
        return self._extra

    def set_extra_state(self, state: object) -> None:
        self._extra = state


def write_step(directory: Path, **objects: object) -> None:
    state = with_disk(directory)
    state.protect(objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1)
    checkpoint_step(state, 1)
    persist(state, directory)


def assert_refused(text: str, capsys, directory: Path, out: Path, *options: str) -> None:
    """Check that only `--allow-incomplete` writes the file, and that both calls name the gap."""
    assert export(directory, out, *options) == 2 and not out.exists()
    assert text in capsys.readouterr().err
    assert export(directory, out, *options, "--allow-incomplete") == 0 and out.exists()
    assert text in capsys.readouterr().err


def test_extra_states_are_exported_or_refused(tmp_path, capsys) -> None:
    model = Versioned(torch.tensor([3.0]))
    model.inner = model.again = checkpoint_wrapper(Versioned({"scale": torch.ones(2), "n": 4}))
    write_step(tmp_path / "disk", model=model)
    assert export(tmp_path / "disk", tmp_path / "x.pt") == 0
    torch.testing.assert_close(torch.load(tmp_path / "x.pt"), model.state_dict(), rtol=0, atol=0)
    assert "lacks" not in capsys.readouterr().err
    keys = "again._extra_state, inner._extra_state, which only a .pt file"
    assert_refused(keys, capsys, tmp_path / "disk", tmp_path / "x.safetensors")


def test_a_module_with_a_state_dict_hook_is_refused(tmp_path, capsys) -> None:
    model, calls = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), []
    expected = model.state_dict()
    model[1].register_state_dict_post_hook(lambda *arguments: calls.append(arguments))
    write_step(tmp_path / "disk", model=model)
    assert_refused("change in the state_dict() of 1", capsys, tmp_path / "disk", tmp_path / "x.pt")
    assert not calls
    assert_same(torch.load(tmp_path / "x.pt"), expected)


def test_the_extra_state_of_a_divided_model_is_refused(tmp_path, capsys) -> None:
    stage = Stage(is_described=True)
    stage.model.append(Versioned(1))
    write_step(tmp_path / "disk", model=stage.model, stage=stage)
    assert_refused("1._extra_state", capsys, tmp_path / "disk", tmp_path / "x.pt", "--object=model")


class Stage(Shard):
    """A module whose only layer is the fourth one of its model, or which nothing describes."""

    def __init__(self, *, is_described: bool) -> None:
        self.model, self._is_described = nn.Sequential(nn.Linear(2, 3, bias=False)), is_described

    def slices(self) -> dict | None:
        return {self.model: {"0.weight": Slice("3.weight", (3, 2))}} if self._is_described else None


@pytest.mark.parametrize("is_described", [True, False])
def test_only_a_part_whose_place_is_known_is_exported(tmp_path, capsys, is_described) -> None:
    stage, directory, out = Stage(is_described=is_described), tmp_path / "disk", tmp_path / "x.pt"
    objects = {"model": stage.model, "average": nn.Linear(2, 3), "stage": stage}
    state = with_disk(directory)
    state.protect(objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1)
    checkpoint_step(state, 1)
    persist(state, directory)
    assert export(directory, out, "--object=average") == 2
    told = "save average in the script" if is_described else "only the framework can join"
    assert told in capsys.readouterr().err
    assert export(directory, out, "--object=model") == (0 if is_described else 2)
    if is_described:
        assert_same(torch.load(out), {"3.weight": stage.model[0].weight})


class Held(NamedTuple):
    """Elements that a shard declares as `weight` of the whole model, which has `size` of them.

    Attributes:
        start: where they begin in their slice, if they are a range of a flat partition.
        half: the position of their slice, if tensor parallelism divides the weight.
        has_slice: False if only their name gives their place, as in a module that FSDP1 ignores.
    """

    values: list[float]
    size: int = 4
    start: int | None = None
    half: int | None = None
    kind: str = "parameters"
    has_slice: bool = True


def write_shards(
    directory: Path, shards: list[list[Held]], division: StateDivision = StateDivision.FIXED
) -> None:
    """Write the checkpoint of a framework. Each item of a shard stands for a chunk of the model."""
    components = (Component(division, len(shards)),)
    for rank in range(len(shards)):
        checkpoint_writer.write_record(directory, 1, rank, b"")
    for shard, chunks in reversed(list(enumerate(shards))):  # shard 0 waits for the others
        placement = Placement(components=components, shard=shard, is_leading=not shard)
        manifest = Manifest(1, placement, state_dicts={"model": {"weight": "model.weight"}})
        tensors = {}
        for index, (values, size, start, half, kind, has_slice) in enumerate(chunks):
            stored = name = f"chunk{index}.weight" if has_slice else "model.weight"
            axes = () if half is None else (MeshAxis(0, 2, half),)
            if has_slice:
                manifest.slices[name] = TensorSlice("model.weight", (size,), axes)
            if start is not None:
                stored, shape = f"shares.{index}", (size // 2 if axes else size,)
                manifest.ranges[stored] = [FlatRange(name, shape, start, start + len(values), 0)]
            tensors[stored] = torch.tensor(values, dtype=torch.float32)
            manifest.entries[stored] = entry_of(stored, tensors[stored], kind)
        request = DiskRequest(str(directory), len(shards), shard, len(shards))
        write = checkpoint_writer.leave_shard if shard else checkpoint_writer.save
        write(request, Part(manifest, Metadata(), tensors))


VALUES = [1, 2, 3, torch.nan]
OTHERS = [1, 2, 7, torch.nan]
named = partial(Held, has_slice=False)
REPLICAS = {
    "one name": [[named(VALUES)], [named(VALUES)]],
    "ranges with one name": [[named(VALUES[a:b], start=a)] for a, b in ((0, 2), (2, 4)) * 2],
    "whole": [[Held(VALUES)], [Held(VALUES)]],
    "buffers": [[Held(VALUES, kind="buffers")], [Held(OTHERS, kind="buffers")]],
    "slices": [[Held(VALUES[at * 2 :][:2], half=at)] for at in (0, 1, 0, 1)],
    "ranges": [[Held(VALUES[a:b], start=a)] for a, b in ((0, 1), (1, 4), (0, 3), (3, 4))],
}
NO_REPLICAS = {
    "one name": [[named(VALUES)], [named(OTHERS)]],
    "one name and other sizes": [[named(VALUES)], [named([1, 2])]],
    "ranges with one name": [[named(VALUES, start=0)], [named(OTHERS, start=0)]],
    "halves that are declared whole": [[Held([1, 2], size=2)], [Held([3, 4], size=2)]],
    "experts with one name": [[Held(VALUES)], [Held(VALUES)], [Held(OTHERS)]],
    "chunks of one rank": [[Held(VALUES), Held(OTHERS)]],
    "stages of other sizes": [[Held(VALUES)], [Held([1, 2], size=2)]],
    "whole and divided": [[Held([1, 2], half=0)], [Held([3, 4], half=1)], [Held(VALUES)]],
    "slices": [[Held([1, 2], half=0)], [Held([3, 4], half=1)], [Held([3, 7], half=1)]],
    "ranges": [[Held(VALUES[:1], start=0)], [Held(VALUES[1:], start=1)], [Held([2, 7], start=1)]],
}


@pytest.mark.parametrize("case", REPLICAS)
def test_replicas_share_a_place(tmp_path, case) -> None:
    write_shards(tmp_path / "disk", REPLICAS[case])
    assert export(tmp_path / "disk", tmp_path / "x.pt") == 0
    found, expected = torch.load(tmp_path / "x.pt"), {"weight": torch.tensor(VALUES)}
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("case", NO_REPLICAS)
def test_different_parameters_with_one_place_are_refused(tmp_path, capsys, case) -> None:
    write_shards(tmp_path / "disk", NO_REPLICAS[case])
    assert export(tmp_path / "disk", tmp_path / "x.pt") == 2
    assert "place of model.weight" in capsys.readouterr().err
    assert not (tmp_path / "x.pt").exists()


@pytest.mark.parametrize("second", [VALUES, OTHERS, [1, 2]])
def test_a_plain_job_is_told_in_which_parameters_its_ranks_differ(tmp_path, capsys, second) -> None:
    write_shards(tmp_path / "disk", [[named(VALUES)], [named(second)]], StateDivision.BY_RANK)
    assert export(tmp_path / "disk", tmp_path / "x.pt") == 0
    assert ("differ in model.weight" in capsys.readouterr().err) == (second is not VALUES)
    found, expected = torch.load(tmp_path / "x.pt"), {"weight": torch.tensor(VALUES)}
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


class Shadows:
    """An average that is no module."""

    def __init__(self, size: int) -> None:
        self.state = {"decay": 0.9, "shadows": [torch.randn(2), torch.randn(size)]}

    def state_dict(self) -> dict:
        return self.state

    def load_state_dict(self, state: dict) -> None:
        self.state = state


@pytest.mark.parametrize("size", [3, 1 << 19], ids=["small", "large"])
def test_any_object_with_tensors(tmp_path, size, capsys) -> None:
    directory, out = str(tmp_path / "checkpoints"), tmp_path / "object.pt"
    values, scale = torch.randn(size), nn.Parameter(torch.ones(2))
    plain = SimpleNamespace(net=nn.Linear(1, 1), mean=None)
    objects = {
        "ema": Shadows(size), "stats": State(mean=values, counts=numpy.ones(2), best=0.5),
        "table": {"mean": values}, "mean": values, "plain": plain, "scale": scale, "losses": [1.0],
        "optimizer": torch.optim.Adam([scale]), "best": State(loss=0.25), "loader/writes": [1],
    }  # fmt: skip
    state, start = with_disk(directory), ResumePoint(ResumeKind.INITIAL, 0)
    state.protect(with_nested(objects, lambda its: its), resume_point=start, rank=0, world_size=1)
    plain.mean, scale.grad = values + 1, torch.ones(2)
    objects["optimizer"].step()
    checkpoint_step(state, 1)
    persist(state, directory)
    for name, expected in {
        "ema": objects["ema"].state_dict(),
        "stats": {"mean": values, "counts": torch.ones(2).double(), "best": 0.5},
        "table": {"mean": values},
        "mean": values,
        "plain": {"mean": values + 1, "net": plain.net.state_dict()},
        "scale": scale.detach(),
        "best": {"loss": 0.25},
        "optimizer": objects["optimizer"].state_dict(),
    }.items():
        assert export(directory, out, "--object", name) == 0
        found, wanted = flatten(torch.load(out, weights_only=True)), flatten(expected)
        assert found.keys() == wanted.keys(), name
        assert all(numpy.array_equal(found[key], wanted[key]) for key in wanted), name
    assert export(directory, out, "--object=losses") == 0 and torch.load(out) == [1.0]
    assert export(directory, tmp_path / "losses.safetensors", "--object=losses") == 2
    assert "'losses' has no tensors" in capsys.readouterr().err
    assert export(directory, out, "--object=other") == 2
    assert "best, ema, losses, mean" in capsys.readouterr().err
    safetensors = pytest.importorskip("safetensors.torch")
    out = tmp_path / "ema.safetensors"
    assert_refused("only a .pt file", capsys, directory, out, "--object=ema")
    assert list(safetensors.load_file(out)) == ["shadows.0", "shadows.1"]


@pytest.mark.parametrize("size", [3, 1 << 19], ids=["small", "large"])
def test_an_alias_has_the_tensor_of_its_module(tmp_path, size) -> None:
    directory, out = str(tmp_path / "checkpoints"), tmp_path / "stats.pt"
    net, stats = Net(), State(best=None)
    state, start = with_disk(directory), ResumePoint(ResumeKind.INITIAL, 0)
    objects = {"model": torch.compile(net, backend="eager"), "stats": stats}
    state.protect(objects, resume_point=start, rank=0, world_size=1)
    stats.best = {**net.state_dict(), "mask": net.mask, "own": torch.randn(size)}
    checkpoint_step(state, 1)
    persist(state, directory)
    assert export(directory, out, "--object=stats") == 0
    assert_same(torch.load(out, weights_only=True)["best"], stats.best)


def test_safetensors(checkpoints, tmp_path) -> None:
    safetensors = pytest.importorskip("safetensors.torch")
    directory, net = checkpoints
    out = tmp_path / "model.safetensors"
    assert export(directory, out, "--object", "model") == 0
    assert_same(safetensors.load_file(out), net.state_dict())


def test_mistakes_are_told_in_one_line(checkpoints, tmp_path, capsys) -> None:
    directory, _ = checkpoints
    out = tmp_path / "model.pt"
    (tmp_path / "empty").mkdir()
    for arguments, told in [
        ((directory, out), "choose an object of"),
        ((directory, out), "Its objects: average, model, optimizer"),
        ((directory, out, "--object=ema"), "there is no object 'ema'"),
        ((directory, tmp_path / "model.bin", "--object=model"), ".safetensors, .pt or .pth"),
        ((tmp_path / "empty", out), "no complete checkpoint"),
        ((directory, Path(__file__, "model.pt"), "--object=model"), "cannot be written"),
        (
            (directory, tmp_path / "nowhere" / "model.pt", "--object=model"),
            "nowhere/model.pt cannot be written",
        ),
    ]:
        assert export(*arguments) == 2
        error = capsys.readouterr().err
        assert told in error and error.count("\n") == 1, error
    (directory / "step-00000002" / "shard-00000.safetensors").write_bytes(b"")
    assert export(directory / "step-00000002", out, "--object=model") == 2
    assert "shard-00000.safetensors is cut" in capsys.readouterr().err
    assert sorted(os.listdir(tmp_path)) == ["checkpoints", "empty"], "nothing is left behind"
