"""A short plan must be the one that torch makes for the whole lists."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor._sharding_prop import ShardingPropagator
from torch.testing._internal.distributed.fake_pg import FakeStore

from resilient.core.devices.mesh import invalidate_meshes, watch_meshes

SHAPES = [(4, 6), (4, 6), (3, 6), (6,), (4, 6), (1, 2), (6,), (4, 6)]
NAME = "propagate_op_sharding_non_cached"


@pytest.fixture
def mesh():
    watch_meshes()
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    yield init_device_mesh("cpu", (2, 2))
    invalidate_meshes()
    dist.destroy_process_group()


@pytest.fixture
def lengths(monkeypatch) -> dict[str, int]:
    """Compare each plan with that of torch, and note how many positions torch has got for ours."""
    ours, found, seen = getattr(ShardingPropagator, NAME), {}, []
    of_metas = ShardingPropagator._propagate_tensor_meta_non_cached

    def note(planner, schema):
        seen.append(schema)
        return of_metas(planner, schema)

    def compare(planner, schema):
        right = ours.__wrapped__(planner, schema)
        seen.clear()
        plan = ours(planner, schema)
        assert plan == right
        if schema.op.name().startswith("aten::_f"):
            found[schema.op.name()] = len(seen[-1].args_schema[0])
        return plan

    monkeypatch.setattr(ShardingPropagator, "_propagate_tensor_meta_non_cached", note)
    monkeypatch.setattr(ShardingPropagator, NAME, compare)
    return found


def tensors_on(mesh, *placements) -> list[DTensor]:
    return [distribute_tensor(torch.ones(shape), mesh, placements) for shape in SHAPES]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["foreach", "fused"])
def test_an_optimizer_is_planned_for_each_distinct_parameter(mesh, lengths, kind):
    params = list(map(nn.Parameter, tensors_on(mesh, Replicate(), Shard(0))))
    for param in params:
        param.grad = torch.ones_like(param)
    nn.utils.clip_grad_norm_(params, 1.0, foreach=True)
    torch.optim.AdamW(params, **{kind: True}).step()
    assert len(lengths) >= 3 and set(lengths.values()) == {len(set(SHAPES))}, lengths


def test_other_placements_and_types_are_planned_apart(mesh, lengths):
    rows, whole = (
        tensors_on(mesh, Replicate(), Shard(0)),
        tensors_on(mesh, Replicate(), Replicate()),
    )
    mixed = [rows[0], whole[0], rows[0].half(), rows[0], whole[0]]
    results = torch._foreach_sqrt(mixed)
    assert [(t.placements, t.dtype) for t in results] == [(t.placements, t.dtype) for t in mixed]
    assert lengths == {"aten::_foreach_sqrt": 3}


def test_a_call_that_moves_tensors_is_planned_whole(mesh, lengths):
    partial = [DTensor.from_local(torch.ones(2), mesh, [Partial(), Partial()]) for _ in range(3)]
    torch._foreach_sqrt(partial)
    assert lengths == {"aten::_foreach_sqrt": 3}
