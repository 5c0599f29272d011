"""The meshes of a script's function reach the leader as a few series."""

import math

import msgspec
import pytest
import torch

from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.mesh.choice import choose
from resilient.core.protocol.mesh.layout import Refusal
from resilient.core.protocol.mesh.listing import list_meshes
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.errors import ConfigError


def experts(num_ranks: int) -> dict[str, int]:
    ep = math.gcd(num_ranks, 64)
    return {"dp": num_ranks // ep, "ep": ep}


def long_context(num_ranks: int) -> dict[str, int] | None:
    return None if num_ranks % 8 else {"pp": 2, "dp": num_ranks // 8, "cp": 2, "tp": 2}


def powers(num_ranks: int) -> dict[str, int] | None:
    return {"dp": num_ranks} if num_ranks.bit_count() == 1 else None


def stages(num_ranks: int) -> dict[str, int]:
    return {"pp": num_ranks, "dp": 1}


def parallel_of(function, max_ranks: int = 200, node_size: int = 8) -> Parallel:
    return Parallel().listing(list_meshes(function, ("dp",), max_ranks, node_size))


@pytest.mark.parametrize("function", [experts, long_context, powers, stages])
def test_the_leader_chooses_the_largest_mesh_of_the_function(function) -> None:
    parallel = msgspec.msgpack.decode(msgspec.msgpack.encode(parallel_of(function)), type=Parallel)
    for num_slots in range(8, 200, 3):
        layout = choose(parallel, {"a": range(num_slots)})
        assert not isinstance(layout, Refusal)
        expected = next(filter(None, map(function, range(num_slots, 0, -1))))
        assert parallel.axes_of(layout.mesh).by_name == expected


@pytest.mark.slow
@pytest.mark.parametrize("function", [experts, long_context, stages])
def test_the_list_does_not_grow_with_the_job(function) -> None:
    small, large = (parallel_of(function, max_ranks) for max_ranks in (10_000, 40_000))
    assert len(small.listed) == len(large.listed) < 20


def test_a_node_whose_list_lacks_the_chosen_mesh_gets_no_other_axes() -> None:
    layout = choose(parallel_of(long_context, max_ranks=64), {"a": range(64)})
    with pytest.raises(ConfigError, match=r"64 ranks.*no mesh"):
        parallel_of(long_context, max_ranks=32).axes_of(layout.mesh)


def test_a_tensor_parallel_group_stays_on_a_node_only_if_such_groups_fill_it() -> None:
    alive = {"a": range(3), "b": range(3), "c": range(2)}
    assert choose(parallel_of(long_context, node_size=3), alive).mesh == (2, 4, 1)
    refusal = choose(parallel_of(long_context, node_size=4), alive)
    assert isinstance(refusal, Refusal) and "script is pp 2 x dp 1 x cp 2 x tp 2" in refusal.reason


def test_the_ranks_with_the_same_place_on_the_data_axes_are_a_replica() -> None:
    axes = Axes(("dp", "cp", "ep", "tp"), (2, 3, 2, 2), ("dp", "ep"))
    by_replica = torch.arange(24).view(axes.sizes).permute(0, 2, 1, 3).reshape(4, 6).tolist()
    assert axes.num_replicas == 4 and axes.mesh == (1, 12, 2)
    for replica, ranks in enumerate(by_replica):
        assert {axes.first_of_group(rank) for rank in ranks} == {ranks[0]}
        assert [axes.place_of(rank) for rank in ranks] == [(replica, n) for n in range(6)]


@pytest.mark.parametrize(
    ("function", "data_axes", "words"),
    [
        (experts, None, "data_axes=None must be a tuple"),
        (experts, "dp", "data_axes='dp' must be a tuple"),
        (None, ("dp",), "must be a function"),
        (experts, ("data",), "has only the axes dp, ep"),
        ({4: {"dp": 4}}.__getitem__, ("dp",), r"mesh\(1\) has raised KeyError"),
        (lambda n: {"dp": n // 2, "cp": 2}, ("dp",), "with the product 1, or None"),
        (lambda n: (n,), ("dp",), "the size of each axis by its name"),
        (lambda n: None, ("dp",), "returns None for each number of ranks up to 16"),
    ],
)
def test_a_mistake_gets_one_line(function, data_axes, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        list_meshes(function, data_axes, 16, 8)


def test_the_options_of_the_short_form_are_refused_beside_a_function() -> None:
    listed = list_meshes(experts, ("dp",), 16, 8)
    assert Parallel(copy_every=3).listing(listed).copy_every == 3
    with pytest.raises(ConfigError, match="with mesh=, parallel= may set only"):
        Parallel(tensor=(2, 1)).listing(listed)
