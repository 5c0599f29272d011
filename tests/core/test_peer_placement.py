"""Copies: after the loss of any node, or any rank, every shard is there; and nothing is overloaded.

Over thousands of patterns: nodes of any sizes, ranks of a node anywhere, shards with and without
twins, sizes from nothing to most of it all.
"""

from __future__ import annotations

import itertools
import random
import time
from collections import Counter
from fractions import Fraction

import pytest
from hypothesis import strategies as st

from resilient.core import peer_placement
from resilient.core.model import Group, StateCopy
from resilient.core.peer_placement import PeerCopy, interval, place
from resilient.core.ranks import bit
from resilient.core.resume_point import newest_whole
from tests.forms import examples

SEEDS = st.integers(0, 1 << 40)


class Pattern:
    """Who holds what, drawn from a seed."""

    def __init__(self, seed: int) -> None:
        self.draw = draw = random.Random(seed)
        num_nodes = draw.choice([1, 2, 2, 3, 3, 4, 6])
        most = draw.choice([1, 2, 4, 9])
        self.nodes = [f"n{n}" for n in range(num_nodes) for _ in range(draw.randint(1, most))]
        if draw.random() < 0.3:
            draw.shuffle(self.nodes)
        ranks = range(len(self.nodes))
        self.source_ranks: dict[int, tuple[int, ...]] = {}
        if draw.random() < 0.5:  # one each, or so many of each
            each = draw.choice([1, 1, 2, 3])
            self.source_ranks = {shard: (shard // each,) for shard in range(each * len(ranks))}
        else:
            for shard in range(draw.randint(1, 3 * len(ranks))):
                num = draw.choice([1, 1, 1, 1, 2, 3])
                self.source_ranks[shard] = tuple(draw.sample(ranks, min(num, len(ranks))))
        sizes = draw.choice([[1], [7], [1, 2, 3], [0, 1, 5, 40], [1 << 30, (1 << 30) + 1, 3]])
        self.num_bytes = {shard: draw.choice(sizes) for shard in self.source_ranks}

    @property
    def num_nodes(self) -> int:
        return len(set(self.nodes))

    def place(self) -> tuple[PeerCopy, ...]:
        return place(self.source_ranks, self.nodes, num_bytes=self.num_bytes)

    def survives(self, dead: set[int], targets: dict[int, int]) -> bool:
        return all(
            set(ranks) - dead or (shard in targets and targets[shard] not in dead)
            for shard, ranks in self.source_ranks.items()
        )

    def share(self, copies: tuple[PeerCopy, ...]) -> Fraction:
        """The best that any placement could do with shards that can be divided."""
        places = (
            self.nodes if self.num_nodes > 1 else [str(rank) for rank in range(len(self.nodes))]
        )
        on = Counter(places)
        of: Counter[str] = Counter()
        for copy in copies:
            of[places[copy.source]] += max(copy.num_bytes, 1)
        elsewhere = [Fraction(size, len(places) - on[where]) for where, size in of.items()]
        return max([Fraction(sum(of.values()), len(places)), *elsewhere])


def loads(copies: tuple[PeerCopy, ...]) -> Counter[int]:
    found: Counter[int] = Counter()
    for copy in copies:
        found[copy.target] += max(copy.num_bytes, 1)
    return found


def targets_of(copies: tuple[PeerCopy, ...]) -> dict[int, int]:
    """By shard, the rank that keeps its copy."""
    return {copy.shard: copy.target for copy in copies}


def holders_of(shards: dict[int, list[int]]) -> dict[int, tuple[int, ...]]:
    """By shard, its only holder. shards: by rank, those that this rank alone holds."""
    return {shard: (rank,) for rank, some in shards.items() for shard in some}


@examples(200, 2000, SEEDS)
def test_no_loss_of_a_node_or_a_rank_takes_a_shard_along(seed: int) -> None:
    pattern = Pattern(seed)
    copies = pattern.place()
    targets = targets_of(copies)
    nodes = pattern.nodes
    if len(nodes) > 1:
        for rank in range(len(nodes)):
            assert pattern.survives({rank}, targets), rank
    else:
        assert not copies
    if pattern.num_nodes > 1:
        for lost in set(nodes):
            on_it = {rank for rank, node in enumerate(nodes) if node == lost}
            assert pattern.survives(on_it, targets), lost
    for copy in copies:
        source_ranks = pattern.source_ranks[copy.shard]
        assert copy.source in source_ranks and copy.num_bytes == pattern.num_bytes[copy.shard]
        if pattern.num_nodes > 1:
            assert nodes[copy.target] not in {nodes[rank] for rank in source_ranks}
        else:
            assert copy.target not in source_ranks
        # only those that need one
        if pattern.num_nodes == 1:
            assert len(source_ranks) == 1
        else:
            assert len({nodes[rank] for rank in source_ranks}) == 1
    assert [copy.shard for copy in copies] == sorted(targets)


@examples(200, 2000, SEEDS)
def test_no_rank_gets_more_than_a_share_and_one_shard(seed: int) -> None:
    pattern = Pattern(seed)
    copies = pattern.place()
    if not copies:
        return
    most = max(loads(copies).values())
    share = pattern.share(copies)
    sizes = {max(copy.num_bytes, 1) for copy in copies}
    assert most < share + max(sizes) + 1  # a share is rounded up to whole bytes
    if len(sizes) == 1:
        (size,) = sizes
        assert most == -(-share // size) * size, "with one size it is the best there is"


def test_room_that_is_left_at_home_only_is_exchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    """The properties above were tried on such patterns too, also on ones where all sizes differ."""
    exchanges = []
    original = peer_placement._Assigner._exchange

    def spy(self, rest, level) -> None:
        exchanges.append(len(rest))
        original(self, rest, level)

    monkeypatch.setattr(peer_placement._Assigner, "_exchange", spy)
    for seed in range(3000):
        Pattern(seed).place()
    assert len(exchanges) >= 30 and max(exchanges) > 1
    # n0's only rank fills up with the others' before its own find no room: they change places.
    exchanges.clear()
    source_ranks = {0: (0,), 1: (0,), 2: (1,), 3: (1,), 4: (2,), 5: (2,)}
    targets = targets_of(place(source_ranks, ["n0", "n1", "n2"]))
    assert Counter(targets.values()) == {0: 2, 1: 2, 2: 2}


# ---------------------------------------------------------------- where


def test_in_an_even_world_each_rank_sends_to_its_place_on_the_next_node() -> None:
    for each in (1, 3):
        nodes = [f"n{rank // 4}" for rank in range(16)]
        source_ranks = {shard: (shard // each,) for shard in range(16 * each)}
        for copy in place(source_ranks, nodes):
            assert copy.target == (copy.source + 4) % 16


@pytest.mark.parametrize("each", [(2, 1, 2), (2, 1, 2, 1), (1, 3, 3), (1, 2, 9)])
def test_what_one_rank_sends_goes_to_one_target_where_it_fits(each: tuple[int, ...]) -> None:
    nodes = [node for node in "abcd" for _ in each]
    shards, number = {}, itertools.count()
    for rank in range(len(nodes)):
        shards[rank] = list(itertools.islice(number, each[rank % len(each)]))
    targets_by_source: dict[int, set[int]] = {}
    for copy in place(holders_of(shards), nodes, num_bytes=100):
        targets_by_source.setdefault(copy.source, set()).add(copy.target)
    for source, targets in targets_by_source.items():
        assert len(targets) == 1 or len(shards[source]) == 9, (source, targets)


@pytest.mark.parametrize(
    ("nodes", "each", "expected"),
    [
        ("aabbccdd", (3, 3, 3, 3, 3, 3, 3, 4), [300] * 7 + [400]),
        ("aaabbbccc", (1, 2, 7, 1, 2, 7, 1, 2, 8), [300] * 5 + [400] * 4),
        # what the large node needs of the others is not what the others need of it
        ("aaaaabbc", (1,) * 8, [0, 0, 100, 100, 100, 100, 200, 200]),
    ],
)
def test_nobody_is_loaded_to_the_bound_while_another_has_room(
    nodes: str, each: tuple[int, ...], expected: list[int]
) -> None:
    number = itertools.count()
    shards = {rank: list(itertools.islice(number, num)) for rank, num in enumerate(each)}
    held = loads(place(holders_of(shards), list(nodes), num_bytes=100))
    assert sorted(held[rank] for rank in range(len(nodes))) == expected


def test_small_tables() -> None:
    def told(source_ranks, nodes):
        return targets_of(place(dict(enumerate(source_ranks)), nodes))

    assert told([[0], [1]], ["a", "b"]) == {0: 1, 1: 0}
    assert told([[0], [1], [2]], ["a", "a", "a"]) == {0: 1, 1: 2, 2: 0}  # one node: another rank
    assert told([[0, 1], [0, 1]], ["a", "b"]) == {}  # twins
    assert told([[0, 1], [2, 3]], ["a", "a", "b", "b"]) == {0: 2, 1: 0}
    assert told([[0, 1]], ["a", "a"]) == {}  # there is no other node
    assert told([[0], [0]], ["a"]) == {}
    assert place({}, []) == ()
    # the smaller node has less room, never none
    targets = told([[0], [1], [2], [3]], ["a", "a", "a", "b"])
    assert targets == {0: 3, 1: 3, 2: 3, 3: 0}
    # of twins on one node each sends its part
    twins = place({0: (0, 1), 1: (0, 1)}, ["a", "a", "b", "b"])
    assert {copy.source for copy in twins} == {0, 1}


@pytest.mark.parametrize("source_ranks", [{0: ()}, {0: (2,)}, {0: (-1, 0)}, {0: (0,), 1: (1,)}])
def test_what_is_refused(source_ranks) -> None:
    with pytest.raises(ValueError, match="shard"):
        place(source_ranks, ["a", "b"], num_bytes={0: 5})


@examples(60, 300, SEEDS)
def test_the_order_in_which_it_is_told_changes_nothing(seed: int) -> None:
    pattern = Pattern(seed)
    first = pattern.place()
    shuffled = list(pattern.source_ranks.items())
    pattern.draw.shuffle(shuffled)
    pattern.source_ranks = {shard: ranks[::-1] for shard, ranks in shuffled}
    assert pattern.place() == first


@pytest.mark.slow
def test_ten_times_as_many_ranks_take_about_ten_times_as_long() -> None:
    """Placing 100,000 ranks takes less than a second on an idle machine."""

    def took_s(num_ranks: int) -> float:
        nodes = [f"n{rank // 8}" for rank in range(num_ranks)]
        source_ranks = {shard: (shard,) for shard in range(num_ranks)}
        start = time.process_time()
        assert len(place(source_ranks, nodes)) == num_ranks
        return time.process_time() - start

    assert min(took_s(100_000) / took_s(10_000) for _ in range(5)) < 20


# ---------------------------------------------------------------- two sets of copies


class Rounds:
    """Ranks that copy each their shard to a keeper with two buffers, in any order.

    A round begins, for a rank, when it has heard that the one before is complete everywhere; it
    keeps its own state of the round as well, likewise twice. A write is cut short anywhere.
    """

    def __init__(self, num_ranks: int, num_buffers: int = 2) -> None:
        self.num_ranks, self.num_buffers = num_ranks, num_buffers
        self.own: list[dict[int, int]] = [{} for _ in range(num_ranks)]  # buffer -> round
        self.copies: list[dict[int, int]] = [{} for _ in range(num_ranks)]
        self.writing = [0] * num_ranks  # the round being written, or last written
        self.done = [0] * num_ranks

    @property
    def complete(self) -> int:
        return min(self.done)

    def move(self, rank: int) -> None:
        """It begins to write the next round, or ends what it writes; or it waits."""
        buffer = self.writing[rank] % self.num_buffers
        if self.writing[rank] > self.done[rank]:
            self.done[rank] = self.writing[rank]
            self.copies[rank][buffer] = self.writing[rank]
        elif self.complete == self.done[rank]:
            self.writing[rank] += 1
            buffer = self.writing[rank] % self.num_buffers
            self.copies[rank].pop(buffer, None)  # half written over
            self.own[rank][buffer] = self.writing[rank]

    def held(self, dead: int) -> list[Group]:
        """What the living ranks have: of their own shard, and of that of the rank before them."""
        found = []
        for rank in range(self.num_ranks):
            source = (rank - 1) % self.num_ranks
            steps = [(rank, step) for step in self.own[rank].values()]
            steps += [(source, step) for step in self.copies[source].values()]
            state_copies = [
                StateCopy(step, "copy", 0, shard, self.num_ranks) for shard, step in steps
            ]
            found.append((bit(rank), tuple(state_copies)))
        del found[dead]
        return found


@pytest.mark.parametrize("num_ranks", [2, 3, 5])
def test_wherever_it_is_cut_short_the_last_complete_round_is_there(num_ranks: int) -> None:
    seen = set()
    for seed in range(500):
        draw = random.Random(seed)
        rounds = Rounds(num_ranks)
        for _ in range(draw.randrange(60)):
            rounds.move(draw.randrange(num_ranks))
        dead = draw.randrange(num_ranks)
        found = newest_whole(rounds.held(dead))
        assert (found.step if found else 0) >= rounds.complete, seed
        seen.add(tuple(sorted({w - rounds.complete for w in rounds.writing})))
    assert {(0,), (0, 1), (1,)} <= seen, "not every mixture came about"


def test_one_buffer_would_not_do() -> None:
    """The model above can tell."""
    lost = 0
    for seed in range(200):
        draw = random.Random(seed)
        rounds = Rounds(3, num_buffers=1)
        for _ in range(draw.randrange(60)):
            rounds.move(draw.randrange(3))
        found = newest_whole(rounds.held(draw.randrange(3)))
        lost += (found.step if found else 0) < rounds.complete
    assert lost


# ---------------------------------------------------------------- how often


@examples(
    60,
    300,
    st.fractions(0, 100, max_denominator=997),
    st.fractions(Fraction(1, 997), 10, max_denominator=997),
    st.sampled_from([1, 2, 5, 10, 100]),
)
def test_the_smallest_interval_that_costs_no_more(
    copy_s: Fraction, step_s: Fraction, percent: int
) -> None:
    n = interval(float(copy_s), float(step_s), percent / 100, bounds=(1, 1 << 60))
    assert copy_s <= Fraction(percent, 100) * n * step_s
    assert n == 1 or copy_s > Fraction(percent, 100) * (n - 1) * step_s


def test_interval_by_hand() -> None:
    assert interval(0.5, 1.0) == 50
    assert interval(0.0, 1.0) == 1
    assert interval(1e-9, 1.0) == 1
    assert interval(0.3, 0.1, 0.03) == 100
    assert interval(0.9, 0.03, 0.01, bounds=(1, 5000)) == 3000  # 3000.0000000000005, as is divided
    assert interval(500.0, 1.0) == 1000 and interval(0.5, 1.0, bounds=(60, 90)) == 60
    assert interval(500.0, 1.0, last=1000) == 1000
    assert interval(0.5, 1.0, last=50) == 50
    assert interval(0.51, 1.0, last=50) == 57  # a tenth more than the 51 that are needed
    assert interval(0.25, 1.0, last=50) == 50
    assert interval(0.24, 1.0, last=50) == 24
    assert interval(0.5, 1.0, last=70, bounds=(1, 60)) == 60


@pytest.mark.parametrize(
    "args",
    [
        (-1.0, 1.0),
        (1.0, 0.0),
        (float("nan"), 1.0),
        (1.0, float("inf")),
        (1.0, 1.0, 0.0),
        (1.0, 1.0, 2.0),
    ],
)
def test_times_that_are_none(args: tuple[float, ...]) -> None:
    with pytest.raises(ValueError):
        interval(*args)
    with pytest.raises(ValueError):
        interval(1.0, 1.0, bounds=(5, 4))


def test_noise_does_not_make_it_jump() -> None:
    """A fifth more or less, a thousand times: it settles, and costs no more than it may."""
    for seed in range(50):
        draw = random.Random(seed)
        last, seen = None, []
        for _ in range(1000):
            copy_s = 0.5 * draw.uniform(0.8, 1.2)
            last = interval(copy_s, 1.0, last=last)
            assert copy_s <= 0.01 * last * (1 + 1e-9)
            seen.append(last)
        changes = sum(a != b for a, b in itertools.pairwise(seen))
        assert changes <= 5 and len(set(seen[100:])) <= 2, seen
        # What is really another cost, is followed, both ways.
        assert interval(5.0, 1.0, last=last) >= 500
        assert interval(0.1, 1.0, last=last) == 10
