"""Which rank gives which shard to which other rank."""

import random

import pytest

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.resume_point import choose_copies, groups_of, in_runs
from resilient.core.state.moving import routes
from resilient.core.state.moving.routes import Givers, Need


@pytest.mark.parametrize(
    ("lacking", "senders"),
    [
        ([9], [8, 10, 11, 12, 13, 14, 15]),  # the other ranks of its node
        (range(8), range(8, 8000, 999)),  # a few of all ranks, on different nodes
    ],
)
def test_a_replica_comes_from_its_own_node_or_else_from_a_few_others(lacking, senders) -> None:
    sources = sorted(set(range(8000)).difference(lacking))
    rounds = routes.rounds_of(Need({0: sources}, [[0] * 8000]), [rank // 8 for rank in range(8000)])
    assert rounds == [{0: ([*senders], [*lacking])}]


def test_the_state_of_one_rank_spreads_as_in_a_broadcast() -> None:
    rounds = routes.rounds_of(Need({0: [0]}, [[0] * 64]), [rank // 8 for rank in range(64)])
    assert [its[0].receivers for its in rounds] == [
        [*range(n, 2 * n)] for n in (1, 2, 4, 8, 16, 32)
    ]
    assert all(max(its[0].senders) < min(its[0].receivers) for its in rounds)


def test_all_lost_shards_move_in_the_same_round() -> None:
    holders = {0: [2, 3], 1: [2, 3], 2: [2], 3: [3]}
    assert routes.rounds_of(Need(holders, [range(4)]), [0, 0, 1, 1]) == [
        {0: ([2, 3], [0]), 1: ([2, 3], [1])}
    ]
    assert routes.rounds_of(Need({0: [0], 1: [1]}, [range(2)]), [0, 0]) == []


@pytest.mark.parametrize(
    ("had", "num_shards", "shards"),
    [
        ([0, -1, 0], 1, [0, 0, 0]),
        ([1, 0], 2, [0, 1]),
        ([2, -1], 3, [2, 0]),
        ([1, -1, -1, -1], 2, [1, 0, 0, 1]),
    ],
)
def test_a_process_keeps_its_shard_on_another_number_of_ranks(had, num_shards, shards) -> None:
    assert routes.inherit(had, num_shards, {}) == shards


def test_an_heir_takes_its_shard_from_any_process() -> None:
    assert routes.inherit([1, 2], 3, {0: 0}) == [0, 2]
    assert routes.inherit([-1, 0, 1], 2, {0: 0, 2: 2}) == [0, 1, 1]


def test_the_shards_of_all_components_move_in_the_same_round() -> None:
    need = Need({0: [1], 1: [1]}, [[0, 0], [1, -1]])
    assert routes.rounds_of(need, [0, 0]) == [{0: ([1], [0]), 1: ([1], [0])}]


def test_leaving_out_the_ranks_that_have_their_shards_changes_no_route() -> None:
    sources, num_left_out = ["live", "live", "copy", "memory"], 0
    for draw in map(random.Random, range(300)):
        wanted, usual = [rank % 3 for rank in range(6)], draw.choice(sources)
        copies = [[(usual, shard)] * (draw.random() < 0.7) for shard in wanted]
        for own in draw.choices(copies, k=draw.randrange(8)):
            own.append((draw.choice(sources), draw.randrange(3)))
        labels = [tuple(StateCopy(5, source, 0, one, 3) for source, one in own) for own in copies]
        if choice := choose_copies(groups_of(enumerate(map(in_runs, labels)))):
            givers = Givers(choice)
            assert givers == Givers(choose_copies(groups_of(enumerate(labels))))
            need, nodes = givers.need_of([wanted]), [0, 0, 0, 1, 1, 1]
            assert routes.rounds_of(need, nodes) == routes.rounds_of(Need(givers, [wanted]), nodes)
            assert -1 not in givers and 2 in givers and 3 not in givers
            num_left_out += need.wanted[0].count(-1)
    assert num_left_out > 300
