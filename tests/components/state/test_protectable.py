"""An object of the script declares its tensors, and needs nothing else to follow any layout."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import resilient
from resilient.core.state.objects.modules import ProtectedModule
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.protect import Protected
from resilient.errors import ConfigError
from resilient_run.commands.export import read_object
from tests.components.ranks import run_ranks
from tests.components.state import test_protect_sharded as sharded
from tests.components.state.test_protect_sharded import BEGINNING, Entries, net, refusal
from tests.components.state.writing import checkpoint_step, disk_of, persist


class Average(resilient.Protectable):
    def __init__(self, model: nn.Module) -> None:
        self.weights = {name: its.detach().clone() for name, its in model.named_parameters()}
        self.num_updates = 0

    @torch.no_grad()
    def update(self, model: nn.Module) -> None:
        self.num_updates += 1
        for name, param in model.named_parameters():
            self.weights[name].lerp_(param, 1 / (1 + self.num_updates))
        self.weights[name] = self.weights[name].clone()  # a script may replace a tensor

    def tensors(self) -> dict[str, Tensor]:
        return self.weights

    def state_dict(self) -> dict[str, Any]:
        return {"num_updates": self.num_updates}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.num_updates = state["num_updates"]


def objects_of(model: nn.Module) -> dict[str, Any]:
    return {"model": model, "adam": torch.optim.Adam(model.parameters()), "mean": Average(model)}


def step(model: nn.Module, adam: torch.optim.Optimizer, mean: Average) -> None:
    sharded.backward(model)
    adam.step()
    adam.zero_grad()
    mean.update(model)


def test_modules_and_optimizers_give_their_state_through_the_same_interface():
    def trained(num_steps: int) -> tuple[dict[str, Any], list[resilient.Protectable]]:
        objects = objects_of(net())
        for _ in range(num_steps):
            step(**objects)
            objects["adam"].param_groups[0]["lr"] /= 2
        (optimizer,) = ProtectedObjects(objects).optimizers
        return objects, [ProtectedModule(objects["model"]), optimizer, objects["mean"]]

    (expected, sources), (objects, targets) = trained(3), trained(1)
    for source, target in zip(sources, targets, strict=True):
        state, _ = source.state_dict(), target.state_dict()
        for name, tensor in target.tensors().items():
            tensor.detach().copy_(source.tensors()[name].detach())
        target.load_state_dict(state)
    step(**objects)
    step(**expected)
    torch.testing.assert_close(objects["mean"].weights, expected["mean"].weights, rtol=0, atol=0)


def through_layouts(rank: int, directory: Path) -> dict[str, Tensor]:
    entries, point = Entries(rank), BEGINNING
    disk_of(entries.state, directory)
    for mesh in ((1, 2, 1), (1, 2, 1), None, (1, 2, 1)):
        objects = objects_of(sharded.sharded_net() if mesh else net())
        first = entries.enter(mesh, point, **objects)
        for number in range(first + 1, first + 5):
            step(**objects)
            checkpoint_step(entries.state, number)
        weights = objects["mean"].weights
        assert all(entries.state.live.keeps(list(weights.values()))), "a commit has copied them"
        persist(entries.state, directory)
        point = entries.leave()
    return {name: its.full_tensor() for name, its in weights.items()}


@pytest.mark.slow
def test_declared_tensors_are_resharded_and_exported(tmp_path) -> None:
    objects = objects_of(net())
    for _ in range(16):
        step(**objects)
    results = run_ranks(tmp_path, 2, through_layouts, tmp_path)
    for weights in (*results, read_object(tmp_path / "step-00000016", "mean")[1]):
        torch.testing.assert_close(weights, objects["mean"].weights, rtol=0, atol=0)


def with_other_values(rank: int) -> list[str]:
    entries, objects = Entries(rank), objects_of(net())
    entries.enter((1, 2, 1), **objects)
    equal = refusal(entries.state.replicas.compare_ranks)
    objects["mean"].weights["0.bias"] += rank
    of_tensor = refusal(entries.state.replicas.compare_ranks)
    objects["mean"].num_updates = rank
    return [equal, of_tensor, refusal(entries.state.replicas.compare_ranks)]


def test_values_that_differ_between_the_ranks_are_refused(tmp_path) -> None:
    for equal, of_tensor, different in run_ranks(tmp_path, 2, with_other_values):
        assert "mean.0.bias differs" in of_tensor
        assert not equal and "mean.state_dict() differs" in different


def differ_between_two_checks(rank: int) -> float:
    entries, point = Entries(rank), BEGINNING
    for _ in range(2):
        mean = Average(nn.LayerNorm(1))
        if entries.enter((1, 2, 1), point, model=sharded.sharded_net(), mean=mean) == 0:
            mean.weights["bias"] += 1 + rank
            checkpoint_step(entries.state, 1)
        point = entries.leave()
    with pytest.raises(ConfigError, match=r"mean.bias differs"):
        entries.enter((1, 2, 1), point, model=net(), mean=Average(nn.LayerNorm(1)))
    return mean.weights["bias"].item()


def test_a_tensor_that_has_just_begun_to_differ_returns_only_on_its_mesh(tmp_path) -> None:
    assert run_ranks(tmp_path, 2, differ_between_two_checks) == [1, 2]


def test_a_value_beyond_the_limit_is_refused_with_its_path(monkeypatch) -> None:
    monkeypatch.setattr("resilient.core.state.objects.values.MAX_ENCODED_BYTES", 1 << 20)
    state, objects = Protected(), objects_of(net())
    state.protect(objects, resume_point=BEGINNING, rank=0, world_size=1)
    objects["mean"].num_updates = bytes(2 << 20)
    with pytest.raises(ConfigError, match=r"mean\.state_dict\(\) has 2 MiB"):
        checkpoint_step(state, 1)


def test_what_a_restore_could_not_repeat_is_refused() -> None:
    class Incomplete(resilient.Protectable):
        state_dict = dict

    class Copying(Average):
        def tensors(self) -> dict[str, Tensor]:
            return {name: its.clone() for name, its in self.weights.items()}

    state, objects = Protected(), objects_of(net())
    alone = {"resume_point": BEGINNING, "rank": 0, "world_size": 1}
    with pytest.raises(ConfigError, match=r"lacks load_state_dict\(\)"):
        state.protect({"other": Incomplete()}, **alone)
    with pytest.raises(ConfigError, match="returns new tensors"):
        state.protect({"other": Copying(net())}, **alone)
    state.protect(objects, **alone)
    for number in (1, 2, 3):
        checkpoint_step(state, number)
    objects["mean"].weights["late"] = torch.ones(1)
    with pytest.raises(ConfigError, match=r"mean\.late was added"):
        checkpoint_step(state, 4)
