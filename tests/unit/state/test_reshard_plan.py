"""Plans of all ranks together fill every new chunk, once, from where it is nearest."""

from collections import Counter
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from resilient.core.state.boxes import Box, Even, cut, size_of, within
from resilient.core.state.moving import reshard_plan
from resilient.core.state.moving.reshard_plan import Edges, Grid, Holders, TensorLayout, World
from tests.support.forms import both_forms, examples

# ---------------------------------------------------------------- carrying a plan out on dicts

Point = tuple[int, ...]
Chunk = dict[Point, object]  # element of the whole tensor -> its value


def points(box: Box) -> list[Point]:
    return list(product(*(range(start, stop) for start, stop in box)))


def chunk_points(grid: Grid, rank: int) -> list[Point]:
    return [p for cell in grid.holders.cells_of(rank) for p in points(grid.box(cell))]


class Outcome:
    def __init__(self, num_ranks: int) -> None:
        self.chunks: list[dict[str, Chunk]] = [{} for _ in range(num_ranks)]
        self.written: Counter[tuple[int, str, Point]] = Counter()
        self.missing: list[set[tuple[str, Point]]] = [set() for _ in range(num_ranks)]
        self.sent: Counter[int] = Counter()
        self.plans: list[reshard_plan.ReshardPlan] = []

    def write(self, rank: int, name: str, point: Point) -> None:
        self.chunks[rank].setdefault(name, {})[point] = (name, point)
        self.written[rank, name, point] += 1


def carry_out(old: dict[str, TensorLayout], new: dict[str, TensorLayout], world: World) -> Outcome:
    """Checks on the way that both ends agree, and that a sender has what it sends."""
    outcome = Outcome(len(world.nodes))
    ranks = range(len(world.nodes))
    outcome.plans = plans = [reshard_plan.plan(old, new, world, rank) for rank in ranks]
    sent = {(t.order, t.name, t.box, rank, t.peer) for rank in ranks for t in plans[rank].sends}
    got = {(t.order, t.name, t.box, t.peer, rank) for rank in ranks for t in plans[rank].receives}
    assert sent == got
    assert len({order for order, *_ in sent}) == len(sent) == sum(len(p.sends) for p in plans)
    for rank in ranks:
        assert [t.order for t in plans[rank].sends] == sorted(t.order for t in plans[rank].sends)
        for t in plans[rank].sends:
            assert rank in world.where[t.held]
            assert t.peer != rank
            outcome.sent[rank] += size_of(t.box) * old[t.name].itemsize
            within(old[t.name].grid.spans_of(t.held), t.box)
            for point in points(t.box):
                outcome.write(t.peer, t.name, point)
        for copy in plans[rank].copies:
            assert rank in world.where[copy.held]
            within(old[copy.name].grid.spans_of(copy.held), copy.box)
            within(new[copy.name].grid.spans_of(rank), copy.box)
            for point in points(copy.box):
                outcome.write(rank, copy.name, point)
        for name, held in plans[rank].kept.items():
            assert rank in world.where[held]
            assert old[name].grid.spans_of(held) == new[name].grid.spans_of(rank)
            for point in chunk_points(new[name].grid, rank):
                outcome.write(rank, name, point)
        for name, box in plans[rank].missing:
            outcome.missing[rank].update((name, point) for point in points(box))
    return outcome


def check(old: dict[str, TensorLayout], new: dict[str, TensorLayout], world: World) -> Outcome:
    outcome = carry_out(old, new, world)
    assert set(outcome.written.values()) <= {1}
    for rank in range(len(world.nodes)):
        for name, layout in new.items():
            wanted = set(chunk_points(layout.grid, rank))
            written = set(outcome.chunks[rank].get(name, {}))
            missing = {point for tensor, point in outcome.missing[rank] if tensor == name}
            assert written | missing == wanted and not written & missing
            grid = old[name].grid if name in old else None
            left = {
                point
                for held in world.where
                for point in (chunk_points(grid, held) if grid is not None else ())
            }
            assert missing == wanted - left
    return outcome


# ---------------------------------------------------------------- any grids


@st.composite
def splits(draw, size: int):
    if draw(st.booleans()):
        return Even(size, draw(st.integers(1, 5)))
    inner = draw(st.lists(st.integers(0, size), max_size=4))
    return Edges((0, *sorted(inner), size))


@st.composite
def grids(draw, shape: tuple[int, ...], num_ranks: int):
    """Each cell of a dim belongs to some coordinates, each rank is at some: so its cells are all
    combinations, as with placements on a mesh, strided ones and replicas among them."""
    cuts = [draw(splits(size)) for size in shape]
    num_cells = 1
    for split in cuts:
        num_cells *= split.parts
    owners: list[set[int]] = [set() for _ in range(num_cells)]
    for rank in range(num_ranks):
        if draw(st.integers(0, 7)) == 0:
            continue  # it has nothing
        chosen = [
            draw(st.sets(st.integers(0, split.parts - 1), min_size=1, max_size=3)) for split in cuts
        ]
        for combination in product(*chosen):
            cell = 0
            for split, index in zip(cuts, combination, strict=True):
                cell = cell * split.parts + index
            owners[cell].add(rank)
    return Grid(cuts, Holders([sorted(ranks) for ranks in owners]))


@st.composite
def cases(draw):
    num_old, num_new = draw(st.integers(1, 5)), draw(st.integers(1, 5))
    names = [f"t{i}" for i in range(draw(st.integers(1, 3)))]
    shapes = {name: tuple(draw(st.lists(st.integers(0, 6), max_size=3))) for name in names}
    dtypes = st.sampled_from(["float32", "bfloat16"])
    old, new = {}, {}
    for name in names:
        old[name] = TensorLayout(draw(dtypes), 4, draw(grids(shapes[name], num_old)))
        new[name] = TensorLayout(draw(dtypes), 4, draw(grids(shapes[name], num_new)))
    if draw(st.integers(0, 4)) == 0:
        del old[names[0]]
    where: dict[int, tuple[int, ...]] = {}
    free = list(range(num_new))
    for held in range(num_old):
        ranks = []
        if free and draw(st.booleans()):
            ranks.append(free.pop(draw(st.integers(0, len(free) - 1))))
        for keeper in draw(st.sets(st.integers(0, num_new - 1), max_size=1)):
            if keeper not in ranks:
                ranks.append(keeper)
        if ranks:
            where[held] = tuple(ranks)
    nodes = [draw(st.integers(0, 2)) for _ in range(num_new)]
    return old, new, World(nodes, where)


@pytest.mark.slow
@both_forms("num_examples", 50, 300)
@pytest.mark.parametrize(("piece_bytes", "few"), [(8, 1), (4 << 20, 8)])
def test_each_element_once_whatever_the_grids(
    piece_bytes: int, few: int, num_examples: int
) -> None:
    @given(cases())
    @settings(max_examples=num_examples)
    def run(case) -> None:
        check(*case)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reshard_plan, "PIECE_BYTES", piece_bytes)
        patch.setattr(reshard_plan, "FEW", few)
        run()


@examples(25, 100, cases())
def test_what_is_in_the_process_or_on_the_node_is_not_fetched_from_afar(case) -> None:
    old, new, world = case
    for rank, plan in enumerate(carry_out(old, new, world).plans):
        for transfer in plan.receives:
            grid = old[transfer.name].grid
            (cell,) = grid.touched(transfer.box)
            holders = {
                now for held in grid.holders.cells[cell] for now in world.where.get(held, ())
            }
            assert rank not in holders
            near = {other for other in holders if world.nodes[other] == world.nodes[rank]}
            assert transfer.peer in (near or holders)


@examples(25, 100, cases())
def test_nothing_moves_where_nothing_changes(case) -> None:
    old, _, world = case
    ranks = range(len(world.nodes))
    where = {rank: (rank,) for rank in range(5)}
    outcome = carry_out(old, old, World([0] * 5, where))
    assert not any(plan.sends or plan.receives or plan.copies for plan in outcome.plans)
    for rank in ranks:
        held = {name for name in old if old[name].grid.holders.cells_of(rank)}
        assert set(outcome.plans[rank].kept) == held


# ---------------------------------------------------------------- the usual worlds


def fsdp(shape: tuple[int, ...], num: int, first: int = 0) -> Grid:
    cuts = [Even(shape[0], num), *(Even(size, 1) for size in shape[1:])]
    return Grid(cuts, Holders([[first + rank] for rank in range(num)]))


def hsdp(shape: tuple[int, ...], num_replicas: int, num: int) -> Grid:
    cuts = [Even(shape[0], num), *(Even(size, 1) for size in shape[1:])]
    ranks = [[replica * num + i for replica in range(num_replicas)] for i in range(num)]
    return Grid(cuts, Holders(ranks))


def f32(grid: Grid) -> TensorLayout:
    return TensorLayout("float32", 4, grid)


def test_a_lost_rank_of_fsdp_is_missing_by_name_and_box() -> None:
    old, new = {"w": f32(fsdp((10, 3), 4))}, {"w": f32(fsdp((10, 3), 3))}
    outcome = check(old, new, World([0] * 3, {0: (0,), 1: (1,), 3: (2,)}))  # rank 2 is gone
    assert [plan.missing for plan in outcome.plans] == [
        [],
        [("w", ((6, 8), (0, 3)))],
        [("w", ((8, 9), (0, 3)))],
    ]


def test_a_copy_on_another_rank_stands_in_for_a_lost_one() -> None:
    old, new = {"w": f32(fsdp((10, 3), 4))}, {"w": f32(fsdp((10, 3), 3))}
    outcome = check(old, new, World([0] * 3, {0: (0,), 1: (1,), 2: (0,), 3: (2,)}))
    assert not any(plan.missing for plan in outcome.plans)
    assert {t.held for t in outcome.plans[0].sends if t.peer == 2} == {2}


def test_missing_tensors_are_missing_for_who_is_to_have_them() -> None:
    outcome = check({}, {"w": f32(fsdp((4,), 2))}, World([0] * 2, {0: (0,)}))
    assert outcome.plans[1].missing == [("w", ((2, 4),))]


def test_another_shape_is_refused_by_name() -> None:
    with pytest.raises(ValueError, match=r"layer\.w .*\(4,\).*\(5,\)"):
        reshard_plan.plan(
            {"layer.w": f32(fsdp((4,), 2))},
            {"layer.w": f32(fsdp((5,), 2))},
            World([0] * 2, {0: (0,)}),
            0,
        )


def test_a_chunk_of_another_dtype_is_copied_where_it_is() -> None:
    grid = fsdp((4,), 2)
    old, new = {"w": TensorLayout("bfloat16", 2, grid)}, {"w": TensorLayout("float32", 4, grid)}
    plan = check(old, new, World([0] * 2, {0: (0,), 1: (1,)})).plans[1]
    assert not plan.kept and [copy.box for copy in plan.copies] == [((2, 4),)]


@pytest.mark.slow
@examples(
    25,
    100,
    st.lists(st.tuples(st.integers(1, 40), st.integers(1, 40)), min_size=1, max_size=20),
    st.integers(1, 4),
    st.integers(1, 4),
    st.data(),
)
def test_replicas_send_alike(shapes, num_replicas, num_new, data) -> None:
    """Of the holders of a cell none sends more than another but for a piece a receiver."""
    num = 2
    living = data.draw(
        st.lists(st.integers(0, num_replicas * num - 1), min_size=1, unique=True).map(sorted)
    )
    old = {f"{i:03}": f32(hsdp(shape, num_replicas, num)) for i, shape in enumerate(shapes)}
    everyone = len(living) + num_new
    new = {
        name: f32(Grid(layout.grid.splits, Holders([range(everyone)] * num)))
        for name, layout in old.items()
    }
    where = {rank: (index,) for index, rank in enumerate(living)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reshard_plan, "PIECE_BYTES", 64)
        outcome = check(old, new, World([0] * everyone, where))
    row_bytes = 40 * 4  # of the widest tensor; what fits in a piece is not cut
    for shard in range(num):
        sent = [outcome.sent[i] for i, rank in enumerate(living) if rank % num == shard]
        if sent:
            receivers = everyone - len(sent)
            assert max(sent) - min(sent) <= receivers * max(64, row_bytes)


def test_one_newcomer_gets_as_much_from_each_replica() -> None:
    names = [f"layer{i}" for i in range(50)]
    grid = reshard_plan.whole((1000, 1000), range(7))
    new = reshard_plan.whole((1000, 1000), range(8))
    world = World([0] * 8, {rank: (rank,) for rank in range(7)})
    plans = [
        reshard_plan.plan({n: f32(grid) for n in names}, {n: f32(new) for n in names}, world, rank)
        for rank in range(8)
    ]
    sent = [sum(size_of(t.box) * 4 for t in plan.sends) for plan in plans[:7]]
    assert sum(sent) == 50 * 4_000_000
    assert max(sent) - min(sent) <= 4_000_000


def test_metadata_of_more_elements_than_fit_in_32_bits() -> None:
    shape = (1 << 20, 1 << 14)  # 2^34 elements
    old, new = {"w": f32(fsdp(shape, 4))}, {"w": f32(fsdp(shape, 3))}
    world = World([0, 0, 1], {rank: (rank,) for rank in range(3)} | {3: (2,)})
    plans = [reshard_plan.plan(old, new, world, rank) for rank in range(3)]
    for rank, plan in enumerate(plans):
        boxes = [t.box for t in plan.receives] + [copy.box for copy in plan.copies]
        (wanted,) = (new["w"].grid.box(cell) for cell in new["w"].grid.holders.cells_of(rank))
        assert sum(map(size_of, boxes)) == size_of(wanted)
    pieces = list(cut(((0, 1 << 8), (0, 1 << 14)), 1 << 20))
    assert sum(map(size_of, pieces)) == 1 << 22 and max(map(size_of, pieces)) <= 1 << 20


# ---------------------------------------------------------------- parts


@examples(
    25,
    100,
    st.lists(
        st.tuples(st.integers(0, 9), st.integers(0, 6)).map(lambda p: (p[0], sum(p))), max_size=4
    ).map(tuple),
    st.integers(1, 40),
)
def test_cut_covers_a_box_in_order(box: Box, most: int) -> None:
    if not size_of(box):
        return
    pieces = list(cut(box, most))
    assert all(0 < size_of(piece) <= most for piece in pieces)
    assert [p for piece in pieces for p in points(piece)] == points(box)


@examples(25, 100, st.integers(0, 50), st.integers(1, 9))
def test_even_is_what_torch_chunk_does(size: int, parts: int) -> None:
    split = Even(size, parts)
    spans = [split.span(index) for index in range(parts)]
    assert [x for start, stop in spans for x in range(start, stop)] == list(range(size))
    full = [stop - start for start, stop in spans if stop > start]
    assert len({*full[:-1]}) <= 1 and full == sorted(full, reverse=True)
    for start, stop in product(range(size), range(size + 1)):
        if start < stop:
            touched = {i for i, (a, b) in enumerate(spans) if max(a, start) < min(b, stop)}
            assert touched <= set(split.touched(start, stop)) <= set(range(parts))


@examples(25, 100, st.data())
def test_overlaid_says_what_each_of_them_says(data) -> None:
    shape = tuple(data.draw(st.lists(st.integers(0, 5), max_size=2)))
    said = [data.draw(grids(shape, 4)) for _ in range(data.draw(st.integers(1, 3)))]
    grid = reshard_plan.overlaid(said)
    assert grid.shape == shape
    for rank in range(4):
        expected = {point for g in said for point in chunk_points(g, rank)}
        assert set(chunk_points(grid, rank)) == expected
