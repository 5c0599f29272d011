"""The consistency check: each mistake is found and named, and there is no alarm without one."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import prod

import pytest
from hypothesis import strategies as st

from resilient.core.consistency import (
    Box,
    Kind,
    Place,
    Table,
    Tensor,
    check,
    label,
    tile,
)
from tests.forms import both_forms, examples

STEP = 40

# ---------------------------------------------------------------- boxes


def grid(shape: tuple[int, ...], cuts: tuple[int, ...]) -> list[Place]:
    """Cut into so many pieces along each dim, the first ones larger by one where that is uneven."""
    spans = []
    for size, num in zip(shape, cuts, strict=True):
        ends = [size * index // num for index in range(num + 1)]
        spans.append([(a, b - a) for a, b in itertools.pairwise(ends) if b > a])
    return [tuple(zip(*place, strict=True)) for place in itertools.product(*spans)]


def any_tiling(draw: random.Random, shape: tuple[int, ...]) -> list[Place]:
    """A grid, or boxes cut in two again and again, some of them into a pinwheel of five."""
    if draw.random() < 0.4:
        return grid(shape, tuple(draw.randint(1, min(size, 4)) for size in shape))
    places: list[Place] = [((0,) * len(shape), shape)]
    for _ in range(draw.randrange(8)):
        offsets, sizes = places.pop(draw.randrange(len(places)))
        if len(shape) >= 2 and min(sizes[:2]) >= 3 and draw.random() < 0.5:
            (y, x), (h, w) = offsets[:2], sizes[:2]
            wheel = [
                ((y, x), (1, w - 1)),
                ((y, x + w - 1), (h - 1, 1)),
                ((y + h - 1, x + 1), (1, w - 1)),
                ((y + 1, x), (h - 1, 1)),
                ((y + 1, x + 1), (h - 2, w - 2)),
            ]
            places += [((*o, *offsets[2:]), (*s, *sizes[2:])) for o, s in wheel]
            continue
        dim = draw.randrange(len(shape))
        first = draw.randint(0, sizes[dim])
        for start, size in ((0, first), (first, sizes[dim] - first)):
            if size:
                there = (*offsets[:dim], offsets[dim] + start, *offsets[dim + 1 :])
                places.append((there, (*sizes[:dim], size, *sizes[dim + 1 :])))
    return places


def any_shape(draw: random.Random) -> tuple[int, ...]:
    return tuple(draw.randint(1, 6) for _ in range(draw.randint(1, 3)))


def elements(place: Place) -> set[tuple[int, ...]]:
    spans = (range(o, o + s) for o, s in zip(*place, strict=True))
    return set(itertools.product(*spans))


@examples(150, 1500, st.integers(0, 1 << 40), st.booleans())
def test_what_is_missing_and_what_overlaps_element_by_element(seed: int, is_tiling: bool) -> None:
    draw = random.Random(seed)
    shape = any_shape(draw)
    places = any_tiling(draw, shape)
    if not is_tiling:  # any boxes: some taken away, some of any place and size put in
        places = draw.sample(places, draw.randint(0, len(places)))
        for _ in range(draw.randrange(4)):
            sizes = tuple(draw.randint(1, size) for size in shape)
            spans = zip(shape, sizes, strict=True)
            places.append((tuple(draw.randint(0, full - size) for full, size in spans), sizes))
        places = list(dict.fromkeys(places))
    draw.shuffle(places)
    missing, overlaps = tile(shape, places)
    covered = set().union(*map(elements, places))
    whole = elements(((0,) * len(shape), shape))
    assert set().union(*map(elements, missing)) == whole - covered
    assert sum(prod(sizes) for _, sizes in missing) == len(whole - covered), "one of them twice"
    pairs = itertools.combinations(places, 2)
    assert {frozenset(pair) for pair in overlaps} == {
        frozenset(pair) for pair in pairs if elements(pair[0]) & elements(pair[1])
    }
    if is_tiling:
        assert not missing and not overlaps


def test_a_scalar_and_what_has_no_element() -> None:
    assert tile((), [((), ())]) == ([], [])
    assert tile((), []) == ([((), ())], [])
    assert tile((0, 3), []) == ([], [])


def duration_s(call: Callable[[], object]) -> float:
    """Of the processor; the best of three, on a machine that does other things as well."""
    found = []
    for _ in range(3):
        start = time.process_time()
        call()
        found.append(time.process_time() - start)
    return min(found)


@pytest.mark.slow
def test_large_grids_take_hardly_more_than_sorting() -> None:
    few, many = (grid((side * 4, side * 4), (side, side)) for side in (32, 128))
    ratio = duration_s(lambda: tile((512, 512), many)) / duration_s(lambda: tile((128, 128), few))
    assert ratio < 64, f"16 times the boxes took {ratio:.0f} times as long; squared is 256"


# ---------------------------------------------------------------- a world, and mistakes in it


@dataclass
class World:
    """What ranks have that is right: parameters cut in any way, with any number of replicas."""

    draw: random.Random
    tables: list[Table]
    single: list[tuple[str, Place, int]]  # boxes that one rank alone has
    several: list[tuple[str, Place, tuple[int, ...]]]

    @property
    def num_ranks(self) -> int:
        return len(self.tables)

    def change(self, rank: int, name: str, alter: Callable[[Tensor], Tensor | None]) -> None:
        """name: of a tensor, or the label of a slot. None: it is taken away."""
        table = self.tables[rank]
        tensors, slots = dict(table.tensors), {n: dict(s) for n, s in table.slots.items()}
        parameter, _, slot = name.removesuffix(")").partition(" (")
        there = slots[parameter] if slot else tensors
        key = slot or parameter
        altered = alter(there[key])
        if altered is None:
            del there[key]
        else:
            there[key] = altered
        self.tables[rank] = replace(table, tensors=tensors, slots=slots)

    def change_box(
        self, rank: int, name: str, place: Place, alter: Callable[[Box], Box | None]
    ) -> None:
        def altered(tensor: Tensor) -> Tensor:
            boxes = [alter(box) if box[:2] == place else box for box in tensor.boxes]
            return tensor._replace(boxes=tuple(box for box in boxes if box is not None))

        self.change(rank, name, altered)


def any_world(seed: int, num_ranks: int = 0, prefix: str = "") -> World:
    """num_ranks: 0: any; prefix: of all names."""
    draw = random.Random(seed)
    num_ranks = num_ranks or draw.randint(2, 6)
    tensors: list[dict[str, Tensor]] = [{} for _ in range(num_ranks)]
    slots: list[dict[str, dict[str, Tensor]]] = [{} for _ in range(num_ranks)]
    trained: list[dict[str, tuple[str, ...]]] = [{} for _ in range(num_ranks)]
    single, several = [], []
    shape = any_shape(draw)
    for number in range(draw.randint(1, 4)):
        name = f"{prefix}layer.{number}.weight"
        if draw.random() < 0.5:
            shape = any_shape(draw)
        places = any_tiling(draw, shape)
        is_trained = draw.random() < 0.8
        homes = {
            place: tuple(sorted(draw.sample(range(num_ranks), draw.choice([1, 1, 2, num_ranks]))))
            for place in places
        }
        kinds = [name] + [label(name, slot) for slot in ("exp_avg", "exp_avg_sq")] * is_trained
        for kind in kinds:
            prints = {place: draw.getrandbits(64) for place in places}
            for rank in range(num_ranks):
                boxes = tuple(Box(*p, prints[p]) for p in places if rank in homes[p])
                if not boxes and draw.random() < 0.5:
                    boxes = (Box((0,) * len(shape), (0,) * len(shape), 7),)
                if boxes:
                    tensor = Tensor(shape, "float32", boxes, STEP)
                    if kind == name:
                        tensors[rank][name] = tensor
                    else:
                        slot = kind.removesuffix(")").partition(" (")[2]
                        slots[rank].setdefault(name, {})[slot] = tensor
            for place, ranks in homes.items():
                if len(ranks) == 1:
                    single.append((kind, place, ranks[0]))
                else:
                    several.append((kind, place, ranks))
        if is_trained:
            for rank in range(num_ranks):
                if len(slots[rank].get(name, ())) == 2 and name in tensors[rank]:
                    scalar = Tensor((), "float32", (Box((), (), 9),), STEP)
                    slots[rank][name]["step"] = scalar
                    trained[rank][name] = ("exp_avg", "exp_avg_sq", "step")
                else:
                    slots[rank].pop(name, None)
    tables = [Table(*of_rank) for of_rank in zip(tensors, trained, slots, strict=True)]
    return World(draw, tables, single, several)


@examples(80, 600, st.integers(0, 1 << 40))
def test_no_false_alarm(seed: int) -> None:
    world = any_world(seed)
    clean = list(world.tables)
    assert check(clean, STEP) == ()
    # Another order of a rank's boxes changes nothing.
    for rank, table in enumerate(clean):
        for name in table.tensors:
            world.change(rank, name, lambda t: t._replace(boxes=t.boxes[::-1]))
    assert check(world.tables, STEP) == ()


def another(tensor: Tensor, step: int = STEP - 1) -> Tensor:
    """The same boxes, of another step, with other content."""
    boxes = tuple(box._replace(fingerprint=box.fingerprint ^ 1) for box in tensor.boxes)
    return tensor._replace(boxes=boxes, step=step)


Mistake = tuple[str, set[Kind], set[int]]
"""The name that has to be found; the kinds, one of which is enough; ranks that must be named."""


def drop(world: World) -> Mistake | None:
    if not world.single:
        return None
    name, place, rank = world.draw.choice(world.single)
    world.change_box(rank, name, place, lambda box: None)
    return name, {Kind.MISSING}, set()


def shift(world: World) -> Mistake | None:
    name, place, rank = world.draw.choice(
        world.single + [(n, p, world.draw.choice(ranks)) for n, p, ranks in world.several]
    )
    dim, by = world.draw.randrange(len(place[0])), world.draw.choice([-1, 1])
    offsets = list(place[0])
    offsets[dim] += by
    moved = (tuple(offsets), place[1])
    world.change_box(rank, name, place, lambda box: Box(*moved, box.fingerprint))
    kinds = {Kind.OVERLAP, Kind.OUTSIDE, Kind.REPLICAS}
    return name, kinds, {rank}


def other_content(world: World) -> Mistake | None:
    if not world.several:
        return None
    name, place, ranks = world.draw.choice(world.several)
    rank = world.draw.choice(ranks)
    world.change_box(rank, name, place, lambda box: box._replace(fingerprint=box.fingerprint ^ 1))
    odd = {rank} if len(ranks) > 2 else set(ranks)
    return name, {Kind.REPLICAS}, odd


def twice_on_a_rank(world: World) -> Mistake | None:
    if not world.single:
        return None
    name, place, rank = world.draw.choice(world.single)
    world.change(rank, name, lambda t: t._replace(boxes=(*t.boxes, Box(*place, 1))))
    return name, {Kind.REPLICAS}, {rank}


def names_of(table: Table) -> list[str]:
    """The names of all tensors, then the labels of all slots."""
    slots = [label(name, slot) for name, slots in table.slots.items() for slot in slots]
    return [*table.tensors, *slots]


def stale(world: World) -> Mistake | None:
    rank = world.draw.randrange(world.num_ranks)
    names = names_of(world.tables[rank])
    if not names:
        return None
    name = world.draw.choice(names)
    world.change(rank, name, another)
    return name, {Kind.STALE}, {rank}


def other_dtype(world: World) -> Mistake | None:
    return _odd_one(world, Kind.DTYPE, lambda t: another(t, STEP)._replace(dtype="bfloat16"))


def other_shape(world: World) -> Mistake | None:
    return _odd_one(world, Kind.SHAPE, lambda t: t._replace(shape=(*t.shape[:-1], t.shape[-1] + 1)))


def _odd_one(world: World, kind: Kind, alter: Callable[[Tensor], Tensor]) -> Mistake | None:
    for rank in world.draw.sample(range(world.num_ranks), world.num_ranks):
        for name in world.tables[rank].tensors:
            if sum(name in table.tensors for table in world.tables) > 1:
                world.change(rank, name, alter)
                return name, {kind}, {rank}
    return None


def no_slot(world: World) -> Mistake | None:
    return _slot(world, lambda slots, name: slots[name].pop("exp_avg_sq"), Kind.NO_SLOT)


def no_slot_at_all(world: World) -> Mistake | None:
    return _slot(world, lambda slots, name: slots.pop(name), Kind.NO_SLOT)


def one_slot_too_many(world: World) -> Mistake | None:
    scalar = Tensor((), "float32", (Box((), (), 9),), STEP)
    return _slot(world, lambda slots, name: slots[name].update(exp_avg_sq_2=scalar), Kind.LEFT_OVER)


def of_a_parameter_that_is_gone(world: World) -> Mistake | None:
    scalar = Tensor((), "float32", (Box((), (), 9),), STEP)
    found = _slot(world, lambda slots, _: slots.update(gone={"step": scalar}), Kind.LEFT_OVER)
    return found and ("gone (step)", *found[1:])


def _slot(
    world: World, alter: Callable[[dict[str, dict[str, Tensor]], str], object], kind: Kind
) -> Mistake | None:
    able = [rank for rank in range(world.num_ranks) if world.tables[rank].slots]
    if not able:
        return None
    rank = world.draw.choice(able)
    slots = {name: dict(some) for name, some in world.tables[rank].slots.items()}
    name = world.draw.choice(sorted(slots))
    alter(slots, name)
    world.tables[rank] = replace(world.tables[rank], slots=slots)
    extra = "exp_avg_sq_2" if kind is Kind.LEFT_OVER else "exp_avg_sq"
    return label(name, extra), {kind}, {rank}


def trained_and_not_there(world: World) -> Mistake | None:
    rank = world.draw.randrange(world.num_ranks)
    trained = {**world.tables[rank].trained, "head.weight": ()}
    world.tables[rank] = replace(world.tables[rank], trained=trained)
    return "head.weight", {Kind.ABSENT}, {rank}


ALONE = [
    drop,
    shift,
    other_content,
    twice_on_a_rank,
    stale,
    other_dtype,
    other_shape,
    no_slot,
    no_slot_at_all,
    one_slot_too_many,
    of_a_parameter_that_is_gone,
    trained_and_not_there,
]
ONE_KIND = [stale, other_dtype, other_shape, no_slot, no_slot_at_all]
"""Of which nothing follows that would be worth a finding of its own."""


@both_forms("num_seeds", 80, 400)
@pytest.mark.parametrize("make", ALONE)
def test_a_mistake_is_found_and_named_and_nothing_else_is(
    make: Callable[[World], Mistake | None], num_seeds: int
) -> None:
    num_made = 0
    for seed in range(num_seeds):
        world = any_world(seed)
        mistake = make(world)
        if mistake is None:
            continue
        num_made += 1
        name, kinds, ranks = mistake
        findings = check(world.tables, STEP)
        of_kind = [f for f in findings if f.kind in kinds and name in f.names]
        assert of_kind, (seed, mistake, findings)
        assert all("\n" not in f.text and f.names[0] in f.text for f in findings)
        assert ranks <= {rank for f in of_kind for rank in f.ranks}, (seed, mistake, findings)
        if make in ONE_KIND:
            assert {f.kind for f in findings} == kinds, (seed, mistake, findings)
        parameter = name.partition(" (")[0]
        accused = {one.partition(" (")[0] for f in findings for one in f.names}
        assert accused == {parameter}, (seed, mistake, findings)
        assert check(world.tables, STEP) == findings
    assert num_made >= 0.15 * num_seeds


@both_forms("num_seeds", 50, 200)
def test_several_mistakes_at_once_are_all_found(num_seeds: int) -> None:
    """Three models on the same ranks, with a mistake in each: none hides another one."""
    for seed in range(num_seeds):
        draw = random.Random(seed)
        num_ranks = draw.randint(2, 6)
        worlds = [any_world(3 * seed + n, num_ranks, f"model.{n}.") for n in range(3)]
        made = [mistake for world in worlds if (mistake := draw.choice(ALONE)(world))]
        findings = check([merged(rank, worlds) for rank in range(num_ranks)], STEP)
        for name, kinds, ranks in made:
            of_kind = [f for f in findings if f.kind in kinds and name in f.names]
            assert of_kind, (seed, name, kinds, findings)
            assert ranks <= {rank for f in of_kind for rank in f.ranks}, (seed, name, findings)
        accused = {name.partition(" (")[0] for f in findings for name in f.names}
        assert accused == {name.partition(" (")[0] for name, _, _ in made}, (seed, findings)


def merged(rank: int, worlds: list[World]) -> Table:
    fields = ("tensors", "trained", "slots")
    tables = [world.tables[rank] for world in worlds]
    return Table(*({k: v for t in tables for k, v in getattr(t, f).items()} for f in fields))


# ---------------------------------------------------------------- what it says


def cut_by_rows(num_ranks: int, num_tensors: int = 1, rows: int = 4) -> list[Table]:
    return [
        Table(
            {
                f"layer.{number}.weight": Tensor(
                    (rows * num_ranks, 16),
                    "float32",
                    (Box((rows * rank, 0), (rows, 16), number * num_ranks + rank),),
                    STEP,
                )
                for number in range(num_tensors)
            }
        )
        for rank in range(num_ranks)
    ]


def said(tables: list[Table]) -> list[str]:
    return [finding.text for finding in check(tables, STEP)]


def test_what_is_said() -> None:
    name = "layer.0.weight"
    tables = cut_by_rows(3)
    whole = replace(tables[1], tensors={})
    assert said([tables[0], whole, tables[2]]) == [
        f"{name}: on no rank: [4:8, 0:16] (64 of 192 elements)"
    ]
    odd = tables[0].tensors[name]._replace(boxes=(Box((0, 0), (4, 16), 99),))
    rest = replace(tables[0], tensors={name: tables[0].tensors[name]._replace(shape=(4, 16))})
    same = [rest, rest, rest, replace(rest, tensors={name: odd._replace(shape=(4, 16))})]
    assert said(same) == [f"{name}: rank 3 differs at [0:4, 0:16] from ranks 0-2, the majority"]
    assert said(same[2:]) == [
        f"{name}: replicas differ at [0:4, 0:16], none has the majority: rank 0 | rank 1"
    ]


def test_many_of_one_cause_are_one_finding() -> None:
    tables = cut_by_rows(3, num_tensors=12)
    late = {name: tensor._replace(step=30) for name, tensor in tables[2].tensors.items()}
    tables[2] = replace(tables[2], tensors=late)
    (finding,) = check(tables, STEP)
    assert finding.text == "12 tensors, first: layer.0.weight: rank 2: step 30, not 40"
    assert finding.kind is Kind.STALE and finding.ranks == (2,) and len(finding.names) == 12
    lost = replace(tables[2], tensors={})
    (finding,) = check([*tables[:2], lost], STEP)
    assert finding.kind is Kind.MISSING and finding.text == (
        "12 tensors, first: layer.0.weight: on no rank: [8:12, 0:16] (64 of 192 elements)"
    )
    # Two causes stay two.
    late["layer.5.weight"] = late["layer.5.weight"]._replace(step=31)
    tables[2] = replace(tables[2], tensors=late)
    assert [f.text for f in check(tables, STEP)] == [
        "11 tensors, first: layer.0.weight: rank 2: step 30, not 40",
        "layer.5.weight: rank 2: step 31, not 40",
    ]


@pytest.mark.slow
def test_ten_thousand_tensors_on_eight_ranks_in_a_second() -> None:
    tables = cut_by_rows(8, num_tensors=10_000)
    assert check(tables, STEP) == ()
    took_s = duration_s(lambda: check(tables, STEP))
    assert took_s < 1, f"{took_s:.2f} s"
