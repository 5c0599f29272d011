"""The components of a state and their holders follow from the placements of its tensors."""

from collections import Counter

import pytest
from hypothesis import strategies as st

from resilient.core.protocol.page import MAX_OWN_SHARDS
from resilient.core.state.manifest import Placement
from resilient.core.state.moving import holders
from resilient.core.state.moving.holders import ShardMap, TensorHolders, pieces_of
from tests.support.forms import examples

MIB = 1 << 20
EVERYWHERE, EACH, PAIRS = (0, 0, 0, 0), (0, 1, 2, 3), (0, 1, 0, 1)


def on_mesh(mesh=(1, 4, 1), optimizers=EVERYWHERE, **tensors: tuple) -> ShardMap:
    named = {key.replace("_", "."): TensorHolders(*held) for key, held in tensors.items()}
    return holders.on_mesh(mesh, named, optimizers, 0)


def test_replicas_without_large_objects_of_some_ranks_have_no_sharding() -> None:
    assert holders.whole((1, 4, 1), 4, {}).sharding_id == 0
    assert holders.whole((1, 1, 1), 1, {"average": [0]}).sharding_id == 0


def test_a_module_of_rank_0_leaves_all_ranks_replicas_of_the_rest() -> None:
    found = holders.whole((1, 4, 1), 4, {"average": [0]})
    assert found.holders == {0: [0, 1, 2, 3], 1: [0]}
    assert found.sharding_id not in (0, holders.whole((1, 4, 1), 4, {"average": [3]}).sharding_id)
    main, owned = found.placements(Placement(), 0)
    assert main.is_main and not owned.is_main and owned.is_leading
    assert main.owned_names == ("average",) and main.num_shards == 2


def test_dense_weights_beside_experts_have_holders_of_their_own() -> None:
    found = on_mesh(model_experts=(PAIRS, 8 * MIB), model_dense=(EVERYWHERE, 2 * MIB))
    assert found.holders == {0: [0, 2], 1: [1, 3], 2: [0, 1, 2, 3]}
    assert found.components[1].names == ("model.dense",)
    assert found.without_common().holders == {0: [0, 2], 1: [1, 3]}


def test_a_few_norms_stay_in_the_shards() -> None:
    assert len(on_mesh(a_w=(EACH, MIB), a_norm=(EVERYWHERE, MIB - 1)).components) == 1
    assert len(on_mesh(a_w=(EACH, 64 * MIB), a_norm=(EVERYWHERE, 2 * MIB)).components) == 1


def test_a_module_of_rank_0_is_apart_only_if_this_gives_the_rank_a_replica() -> None:
    average = (0, -1, -1, -1), MIB
    assert on_mesh(a_w=(PAIRS, MIB), b_w=average).holders == {0: [0, 2], 1: [1, 3], 2: [0]}
    assert len(on_mesh(a_w=(EACH, MIB), b_w=average).components) == 1


def test_the_module_of_a_pipeline_stage_is_no_object_of_some_ranks() -> None:
    found = on_mesh((2, 2, 1), a_w=((0, 0, -1, -1), MIB), b_w=((-1, -1, 0, 0), MIB))
    assert found.holders == {0: [0, 1], 1: [2, 3]}
    assert all(found.placements(Placement(), rank)[0].is_leading for rank in range(4))


def test_ranks_whose_optimizers_have_other_parameters_are_no_replicas() -> None:
    assert on_mesh(optimizers=PAIRS, a_w=(EVERYWHERE, 100)).holders == {0: [0, 2], 1: [1, 3]}


DIVISIONS = st.lists(st.none() | st.integers(0, 3), min_size=6, max_size=6).map(pieces_of)
TENSORS = st.tuples(DIVISIONS.filter(lambda pieces: max(pieces) >= 0), st.sampled_from([0, MIB]))
NAMES = st.sampled_from([f"{module}.{index}" for module in "ab" for index in range(6)])


@pytest.mark.slow
@examples(200, 5000, st.dictionaries(NAMES, TENSORS, min_size=1))
def test_any_holder_of_a_shard_can_give_it(tensors: dict) -> None:
    """Each holder has the same elements of its tensors, and only one shard lacks a replica."""
    named = {key: TensorHolders(*held) for key, held in tensors.items()}
    found = holders.on_mesh((1, 6, 1), named, [0] * 6, 0)
    indexes = {name: index for index, one in enumerate(found.components) for name in one.names}
    for key, (pieces, _) in tensors.items():
        shards = found.shards[indexes.get(key) or indexes.get(key[0], 0)]
        assert all(shard >= 0 for shard, piece in zip(shards, pieces, strict=True) if piece >= 0)
        assert max(Counter(shard for shard, _ in {*zip(shards, pieces, strict=True)}).values()) == 1
    for rank in range(6):
        own = found.shards_of(rank)
        assert sum(len(found.holders[shard]) == 1 for shard in own) <= 1 <= len(own)
        assert len(own) <= MAX_OWN_SHARDS
