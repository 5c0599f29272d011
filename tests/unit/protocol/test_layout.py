"""The mesh of the next generation, and who sits where: examples, then what holds always."""

import itertools
import math
from collections.abc import Mapping
from dataclasses import replace

import pytest
from hypothesis import strategies as st

from resilient.core.protocol.mesh.choice import advice_on_depth, choose
from resilient.core.protocol.mesh.layout import MeshLayout, Refusal
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import Slot
from resilient.errors import ConfigError
from tests.support.forms import examples

Alive = Mapping[str, list[int]]


def node(size: int) -> list[int]:
    return list(range(size))


def chosen(parallel: Parallel, alive: Alive, last: MeshLayout | None = None) -> MeshLayout:
    found = choose(parallel, alive, last)
    assert isinstance(found, MeshLayout), found
    return found


def refused(parallel: Parallel, alive: Alive) -> str:
    found = choose(parallel, alive)
    assert isinstance(found, Refusal), found
    return found.reason


def names(slots) -> str:
    """Slot("a", 0), Slot("b", 1) as "a0 b1"."""
    return " ".join(f"{slot.node}{slot.local_rank}" for slot in slots)


# ---------------------------------------------------------------- the mesh


def test_what_fits_whole_is_data_parallel():
    layout = chosen(Parallel(tensor=(4, 2, 1), pipeline=(2, 1)), {"a": node(4), "b": node(3)})
    assert layout.mesh == (1, 7, 1)
    assert layout.throughput == 7
    assert names(layout.slots) == "a0 a1 a2 a3 b0 b1 b2"
    assert layout.idle == ()


def test_tp2_dp2_that_loses_a_rank():
    """Three slots: all of them with tp=1 where the model fits there, else one replica of two."""
    four, three = {"a": node(2), "b": node(2)}, {"a": node(2), "b": [1]}
    only_two = Parallel(tensor=(2,))
    before = chosen(only_two, four)
    assert before.mesh == (1, 2, 2)
    after = chosen(only_two, three, before)
    assert (after.mesh, names(after.slots), names(after.idle)) == ((1, 1, 2), "a0 a1", "b1")
    after = chosen(Parallel(tensor=(2, 1)), three, before)
    assert (after.mesh, names(after.slots)) == ((1, 3, 1), "a0 a1 b1")
    large = Parallel(tensor=(2, 1), state_bytes=100, slot_bytes=50)
    assert chosen(large, three, before).mesh == (1, 1, 2)


def test_pp2_dp2_tp2_on_eight_then_six_four_two_one_and_eight_again():
    """At most two replicas: what is left over beyond two replicas goes into each of them."""
    parallel = Parallel(tensor=(2, 1), pipeline=(2, 1), max_replicas=2)
    eight = chosen(parallel, {"a": node(4), "b": node(4)})
    assert (eight.mesh, eight.throughput) == ((2, 2, 2), pytest.approx(8 * 0.9 * 4 / 5))
    assert names(eight.slots) == "a0 a1 b0 b1 a2 a3 b2 b3"
    six = chosen(parallel, {"a": node(4), "b": node(2)}, eight)
    assert (six.mesh, names(six.slots), names(six.idle)) == ((1, 2, 2), "a0 a1 b0 b1", "a2 a3")
    four = chosen(parallel, {"a": node(4)}, six)
    assert (four.mesh, names(four.slots)) == ((1, 2, 2), "a0 a1 a2 a3")
    two = chosen(parallel, {"a": [0, 3]}, four)
    assert (two.mesh, names(two.slots)) == ((1, 2, 1), "a0 a3")
    one = chosen(parallel, {"a": [3]}, two)
    assert (one.mesh, names(one.slots)) == ((1, 1, 1), "a3")
    again = chosen(parallel, {"a": node(4), "b": node(4)}, one)
    assert (again.mesh, again.throughput) == (eight.mesh, eight.throughput)


def test_memory_says_how_many_slots_share_a_state():
    slots = {"a": node(4), "b": node(4)}
    whole = Parallel(tensor=(4, 2, 1), pipeline=(2, 1), state_bytes=100, slot_bytes=100)
    assert chosen(whole, slots).mesh == (1, 8, 1)
    half = Parallel(tensor=(4, 2, 1), pipeline=(2, 1), state_bytes=101, slot_bytes=100)
    assert chosen(half, slots).mesh == (1, 4, 2)
    sharded = Parallel(shard_data=True, state_bytes=501, slot_bytes=100)
    assert chosen(sharded, {"a": node(4), "b": node(2)}).mesh == (1, 6, 1)
    assert refused(sharded, {"a": node(4), "b": node(1)}) == (
        "no layout fits: pp=1 x dp=6 x tp=1 needs 6 devices, and there is room for 5 "
        "(state_bytes=501 in slot_bytes=100 each): wait for 1 more device"
    )


def test_a_copy_of_the_state_over_a_part_of_the_data_axis():
    """Over a divisor of dp, so that every rank has a part; never fewer than the memory asks for."""
    two = Parallel(tensor=(2, 1), shard_data=2)
    assert [two.shards_of(1, dp, 1) for dp in range(1, 10)] == [1, 2, 3, 2, 5, 2, 7, 2, 3]
    tight = replace(two, state_bytes=300, slot_bytes=100)
    assert [tight.shards_of(1, dp, 1) for dp in (3, 4, 6, 8, 9)] == [3, 4, 3, 4, 3]
    assert tight.shards_of(1, 4, 2) == 2
    assert refused(tight, {"a": node(1), "b": node(1)}).startswith("no layout fits")
    assert chosen(tight, {"a": node(2), "b": node(1)}).mesh == (1, 3, 1)
    with pytest.raises(ConfigError, match="False, True"):
        Parallel(shard_data=1)


def test_a_pipeline_is_faster_with_more_micro_batches():
    """Three slots of which two may be replicas: a pipeline leaves 1/(m+1) of the time unused, two
    slots for a tensor a tenth."""
    slots = {"a": node(2)}
    few = Parallel(tensor=(2, 1), pipeline=(2, 1), max_replicas=1)
    assert chosen(few, slots).mesh == (1, 1, 2)
    many = Parallel(tensor=(2, 1), pipeline=(2, 1), max_replicas=1, pipeline_microbatches=16)
    assert chosen(many, slots).mesh == (2, 1, 1)


def test_slots_beyond_the_most_replicas_are_idle_and_fewer_replicas_share_the_batch():
    parallel = Parallel(max_replicas=4)
    layout = chosen(parallel, {"a": node(6)})
    assert (layout.mesh, layout.throughput, names(layout.idle)) == ((1, 4, 1), 4, "a4 a5")
    layout = chosen(parallel, {"a": node(3)})
    assert (layout.mesh, layout.throughput) == ((1, 3, 1), 16 / 6)  # one has 6 of 16 microbatches


@pytest.mark.parametrize(
    ("mesh", "microbatches", "num_lost", "same_depth", "any_depth"),
    [
        ((2, 2, 2), 8, 1, 53, 75),
        ((4, 2, 8), 16, 1, 54, 88),
        ((4, 4, 4), 16, 1, 76, 91),
        ((4, 4, 4), 16, 8, 76, 88),
        ((2, 16, 2), 8, 1, 90, 90),
        ((8, 16, 8), 32, 1, 93, 98),
        ((8, 16, 8), 32, 8, 93, 98),
    ],
)
def test_the_speed_that_is_left_after_a_loss(mesh, microbatches, num_lost, same_depth, any_depth):
    """The percentages come from trying all divisions of the microbatches, on nodes of 8 slots."""
    pp, dp, tp = mesh
    healthy = {f"{number:03}": node(8) for number in range(pp * dp * tp // 8)}
    for depths, percent in (((pp,), same_depth), (tuple(range(pp, 2 * pp + 1)), any_depth)):
        parallel = Parallel(
            tensor=(tp,), pipeline=depths, pipeline_microbatches=microbatches, max_replicas=dp
        )
        before = chosen(parallel, healthy)
        after = chosen(parallel, {**healthy, "000": node(8 - num_lost)}, before)
        assert before.mesh == mesh
        assert 100 * after.throughput / before.throughput == pytest.approx(percent, abs=0.51)


def test_a_deeper_pipeline_is_no_faster_if_a_stage_keeps_its_layers():
    assert chosen(Parallel(pipeline=(2, 3), num_layers=6), {"a": node(3)}).mesh == (3, 1, 1)
    assert chosen(Parallel(pipeline=(2, 3), num_layers=4), {"a": node(3)}).mesh == (2, 1, 1)


def test_a_much_faster_depth_of_the_pipeline_is_named():
    parallel = Parallel(pipeline=(4,), max_replicas=2, pipeline_microbatches=16, num_layers=28)
    line = advice_on_depth(parallel, {"a": 7})
    assert "7 stages would be about 61%" in line and "pipeline=(4, 7)" in line
    assert not advice_on_depth(parallel, {"a": 8}), "no other depth is much faster"
    assert not advice_on_depth(replace(parallel, pipeline=(4, 7)), {"a": 7})
    assert not advice_on_depth(replace(parallel, num_layers=8), {"a": 7}), "no stage gets smaller"
    assert not advice_on_depth(Parallel(max_replicas=2), {"a": 7}), "the script has no pipeline"


def test_what_was_measured_counts():
    slots = {"a": node(4), "b": node(4)}

    def fastest(*step_s: tuple[int, int, int, float]):
        return chosen(Parallel(tensor=(2, 1), step_s=step_s), slots).mesh

    assert fastest() == (1, 8, 1)
    assert fastest((1, 8, 1, 2.0), (1, 4, 2, 1.5)) == (1, 4, 2)
    assert fastest((1, 8, 1, 2.0)) == (1, 8, 1)
    assert fastest((1, 8, 1, 1), (1, 4, 2, 1)) == (1, 8, 1)
    # What takes longer than it should is left for what has not been tried.
    slow = ((1, 8, 1, 9.0), (1, 4, 1, 1.0), (1, 2, 1, 2.0))
    assert chosen(Parallel(step_s=slow), slots).mesh == (1, 7, 1)


# ---------------------------------------------------------------- who sits where


def test_ranks_are_in_row_major_order():
    layout = chosen(Parallel(tensor=(2,), pipeline=(3,)), {"a": node(6), "b": node(6)})
    order = itertools.product(range(3), range(2), range(2))
    assert [layout.coordinate(rank) for rank in range(12)] == list(order)
    assert names(layout.slots) == "a0 a1 b0 b1 a2 a3 b2 b3 a4 a5 b4 b5"


def test_a_dead_node_leaves_a_replica_of_each_shard():
    """Though a replica would fit on one node twice."""
    parallel = Parallel(pipeline=(2,), max_replicas=2)
    layout = chosen(parallel, {"a": node(4), "b": node(2)})
    assert (layout.mesh, names(layout.slots)) == ((2, 2, 1), "a0 b0 a1 b1")
    assert names(layout.idle) == "a2 a3"


def test_an_idle_slot_of_the_node_fills_the_hole_in_a_tensor_group():
    parallel = Parallel(tensor=(4,))
    before = chosen(parallel, {"a": node(5), "b": node(4)})
    assert names(before.slots) == "a0 a1 a2 a3 b0 b1 b2 b3"
    after = chosen(parallel, {"a": [0, 2, 3, 4], "b": node(4)}, before)
    assert names(after.slots) == "a0 a4 a2 a3 b0 b1 b2 b3"


def test_two_broken_tensor_groups_of_a_node_make_a_whole_one():
    parallel = Parallel(tensor=(2,))
    before = chosen(parallel, {"a": node(4), "b": node(4)})
    after = chosen(parallel, {"a": [1, 3], "b": node(4)}, before)
    assert names(after.slots) == "a3 a1 b2 b3 b0 b1"


def test_the_tensor_group_that_lost_the_fewest_stays():
    parallel = Parallel(tensor=(4,))
    before = chosen(parallel, {"a": node(8), "b": node(4)})
    after = chosen(parallel, {"a": [2, 4, 6, 7], "b": node(4)}, before)
    assert names(before.slots) == "a0 a1 a2 a3 a4 a5 a6 a7 b0 b1 b2 b3"
    assert names(after.slots) == "b0 b1 b2 b3 a4 a2 a6 a7"


def test_replicas_part_by_an_idle_slot_and_whoever_came_makes_room():
    parallel = Parallel(pipeline=(2,), max_replicas=2)
    last = MeshLayout(2, 2, 1, (Slot("c", 0), Slot("a", 0), Slot("b", 0), Slot("a", 1)))
    after = chosen(parallel, {"a": node(3), "b": node(2)}, last)
    assert (names(after.slots), names(after.idle)) == ("b1 a0 b0 a1", "a2")


def test_replicas_part_by_a_change_with_a_stage_that_can_spare_one():
    """Stage 0 is a's alone; of the others only stage 2 has two of b."""
    places = ["a0", "a1", "a2", "a3", "a4", "b0", "c0", "b1", "b2"]
    last = MeshLayout(3, 3, 1, tuple(Slot(name, int(local)) for name, local in places))
    after = chosen(Parallel(pipeline=(3,)), {"a": node(6), "b": node(3)}, last)
    assert names(after.slots) == "a0 a1 b2 a3 a4 b0 a5 b1 a2"


def test_whoever_is_beyond_the_new_size_takes_the_place_of_its_own_stage():
    parallel = Parallel(pipeline=(2,))
    before = chosen(parallel, {"a": node(2), "b": node(2), "c": node(2)})
    assert names(before.slots) == "a0 b0 c0 a1 b1 c1"
    after = chosen(parallel, {"a": [1], "b": node(2), "c": node(2)}, before)
    assert (names(after.slots), names(after.idle)) == ("c0 b0 a1 b1", "c1")


def test_a_stage_that_lost_all_is_made_of_what_the_others_can_spare():
    parallel = Parallel(pipeline=(2,))
    before = chosen(parallel, {"a": node(2), "b": node(2)})
    after = chosen(parallel, {"a": [1], "b": [1]}, before)
    assert (names(before.slots), names(after.slots)) == ("a0 b0 a1 b1", "b1 a1")


def test_half_of_a_tensor_group_stays_near_what_it_holds():
    two, four, nodes = Parallel(tensor=(2,)), Parallel(tensor=(4,)), {"a": node(4)}
    of_two, of_four = chosen(two, nodes), chosen(four, nodes)
    assert names(chosen(two, nodes, of_four).slots) == "a0 a2 a1 a3"
    assert names(chosen(four, nodes, of_two).slots) == "a0 a2 a1 a3"


def test_stages_are_cut_and_joined_where_their_layers_are():
    nodes = {"a": node(4), "b": node(4)}
    of_two = chosen(Parallel(pipeline=(2,)), nodes)
    assert names(of_two.slots) == "a0 a2 b0 b2 a1 a3 b1 b3"
    of_four = chosen(Parallel(pipeline=(4,)), nodes, of_two)
    assert {of_two.slots.index(slot) // 4 for slot in of_four.slots[:4]} == {0}
    assert names(chosen(Parallel(pipeline=(2,)), nodes, of_four).slots[:4]) == "a0 a2 b0 b2"


def test_a_tensor_group_that_was_on_two_nodes_is_one_on_each():
    last = MeshLayout(1, 1, 2, (Slot("a", 0), Slot("b", 0)))
    after = chosen(Parallel(tensor=(2,)), {"a": node(2), "b": node(2)}, last)
    assert names(after.slots) == "a0 a1 b1 b0"


def test_who_filled_a_hole_keeps_it():
    parallel, nodes = Parallel(), {"a": node(2), "b": node(2)}
    before = chosen(parallel, nodes)
    between = chosen(parallel, {"a": [1], "b": node(2)}, before)
    assert names(between.slots) == "b1 a1 b0"
    assert names(chosen(parallel, nodes, between).slots) == "b1 a1 b0 a0"


# ---------------------------------------------------------------- refusals


@pytest.mark.parametrize(
    ("parallel", "alive", "reason"),
    [
        (
            Parallel(tensor=(4,)),
            {"a": node(3), "b": node(2)},
            "tensor=(4,) needs 4 devices on one node, and the fullest has 3: "
            "allow tensor=2 or wait for a node",
        ),
        (
            Parallel(tensor=(2,), pipeline=(4, 2)),
            {"a": node(3), "b": node(1)},
            "pp=2 x dp=1 x tp=2 needs 2 groups of 2 devices, each on one node, and there is room "
            "for 1: allow tensor=1, allow pipeline=1 or wait for 2 more devices",
        ),
        (
            Parallel(min_world_size=4),
            {"a": node(3)},
            "pp=1 x dp=4 x tp=1 needs 4 devices, and there is room for 3 (min_world_size=4): "
            "lower min_world_size to 3 or wait for 1 more device",
        ),
        (
            Parallel(tensor=(4, 1), state_bytes=300, slot_bytes=100),
            {"a": node(3)},
            "tensor=4 needs 4 devices on one node, and the fullest has 3 "
            "(state_bytes=300 in slot_bytes=100 each): wait for a node",
        ),
        (Parallel(), {"a": []}, "no device is available: wait for a node"),
        (Parallel(), {}, "no device is available: wait for a node"),
    ],
)
def test_a_refusal_says_what_would_fit(parallel: Parallel, alive: Alive, reason: str):
    assert refused(parallel, alive) == f"no layout fits: {reason}"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tensor": ()}, r"tensor=\(\) must list the allowed degrees: use tensor=\(2, 1\)"),
        ({"pipeline": 2}, r"pipeline=2 must list the allowed degrees: use pipeline=\(2, 1\)"),
        ({"tensor": "42"}, "tensor='42' must list"),
        ({"tensor": (2, 0)}, "each degree of tensor must be a whole number of at least 1, not 0"),
        ({"tensor": (2.0,)}, r"each degree of tensor must be a whole number .* not 2\.0"),
        ({"tensor": (2, 1, 2)}, r"tensor=\(2, 1, 2\) names a degree twice: use tensor=\(2, 1\)"),
        ({"min_world_size": 0}, "min_world_size must be a whole number of at least 1, not 0"),
        ({"pipeline_microbatches": True}, "pipeline_microbatches must be a whole number"),
        ({"max_replicas": 0}, "max_replicas must be a whole number of at least 1, not 0"),
        (
            {"tensor": (4, 2), "num_heads": 6},
            "tensor=4 does not divide num_heads=6: use 1, 2, 3 or 6",
        ),
        ({"pipeline": (8, 1), "num_layers": 6}, "more stages than num_layers=6: use 6 or fewer"),
        ({"state_bytes": 8}, "state_bytes and slot_bytes: give both, or neither"),
        (
            {"tensor": (2, 1), "state_bytes": 9, "slot_bytes": 4},
            "state_bytes=9 never fit: tensor=2 x pipeline=1 devices hold 8 bytes: "
            "allow larger degrees or set shard_data=True",
        ),
        (
            {"shard_data": True, "max_replicas": 2, "state_bytes": 9, "slot_bytes": 4},
            "tensor=1 x pipeline=1 x max_replicas=2 devices hold 8 bytes: "
            "allow larger degrees or raise max_replicas",
        ),
        ({"step_s": 3.0}, r"step_s=3\.0 is no list of rows: use step_s=\(\(pp, dp, tp, seconds\)"),
        ({"step_s": ((1, 2, 0.5),)}, "is no list of rows"),
        ({"step_s": ((1, 2, 1, math.nan),)}, "nan seconds a step were never measured"),
        ({"step_s": ((1, 2, 1, 0),)}, r"0\.0 seconds a step were never measured"),
        ({"step_s": ((1, 0, 1, 2.0),)}, "each degree of step_s must be a whole number"),
        ({"step_s": ((1, 2, 2, 2.0),)}, "step_s has the mesh pp 1, tp 2, which .* do not allow"),
        ({"step_s": ((1, 2, 1, 2.0), (1, 2, 1, 3.0))}, "step_s names a mesh twice"),
        (
            {"tensor": (2,), "max_replicas": 2, "min_world_size": 5},
            "min_world_size=5 is never reached: tensor=2 x pipeline=1 x max_replicas=2 is 4 "
            "ranks: use 4 or fewer, or raise max_replicas",
        ),
    ],
)
def test_what_cannot_be_is_said_before_anything_starts(options: dict, message: str):
    with pytest.raises(ConfigError, match=message):
        Parallel(**options)


def test_a_list_of_degrees_is_as_good_as_a_tuple():
    assert Parallel(tensor=[2, 1]) == Parallel(tensor=(2, 1))  # type: ignore[arg-type]


# ---------------------------------------------------------------- what holds always

DEGREES = st.lists(st.sampled_from([1, 2, 3, 4, 8]), min_size=1, max_size=3, unique=True)


@st.composite
def measured(draw: st.DrawFn, tensor: list[int], pipeline: list[int]):
    degrees = st.tuples(st.sampled_from(pipeline), st.integers(1, 12), st.sampled_from(tensor))
    meshes = draw(st.lists(degrees, max_size=4, unique=True))
    return tuple((*mesh, draw(st.floats(0.1, 10))) for mesh in meshes)


@st.composite
def parallels(draw: st.DrawFn) -> Parallel:
    memory = draw(st.none() | st.tuples(st.integers(1, 40), st.integers(1, 40)))
    tensor, pipeline = draw(DEGREES), draw(DEGREES)
    try:
        return Parallel(
            tensor=tuple(tensor),
            pipeline=tuple(pipeline),
            shard_data=draw(st.sampled_from([False, True, 2, 4])),
            min_world_size=draw(st.integers(1, 4)),
            state_bytes=memory[0] if memory else None,
            slot_bytes=memory[1] if memory else None,
            pipeline_microbatches=draw(st.integers(1, 8)),
            max_replicas=draw(st.none() | st.integers(1, 12)),
            step_s=draw(measured(tensor, pipeline)),
        )
    except ConfigError:
        return Parallel(tensor=tuple(draw(DEGREES)), pipeline=tuple(draw(DEGREES)))


ALIVE = st.dictionaries(
    st.sampled_from("abcdef"),
    st.sets(st.integers(0, 8), max_size=9).map(sorted),
    max_size=6,
)


def every_slot(alive: Alive) -> set[Slot]:
    return {Slot(name, local) for name, locals_ in alive.items() for local in locals_}


def without(alive: Alive, gone: set[Slot]) -> dict[str, list[int]]:
    return {n: [i for i in ranks if Slot(n, i) not in gone] for n, ranks in alive.items()}


def admitted(parallel: Parallel, alive: Alive) -> set[tuple[int, int, int]]:
    """All meshes that fit, by trying each."""
    found = set()
    total = len(every_slot(alive))
    for pp, tp, dp in itertools.product(parallel.pipeline, parallel.tensor, range(1, total + 1)):
        groups = sum(len(ranks) // tp for ranks in alive.values())
        share = pp * tp * parallel.shards_of(pp, dp, tp)
        if pp * dp > groups or pp * dp * tp < parallel.min_world_size:
            continue
        if parallel.max_replicas is not None and dp > parallel.max_replicas:
            continue
        if parallel.state_bytes and parallel.state_bytes / share > parallel.slot_bytes:
            continue
        found.add((pp, dp, tp))
    return found


def modelled(parallel: Parallel, mesh: tuple[int, int, int]) -> float:
    """What the docstring of the module says."""
    pp, dp, tp = mesh
    total = parallel.pipeline_microbatches * (parallel.max_replicas or dp)
    microbatch_s = 1 / (pp * tp * 0.9 ** math.log2(tp))  # on one stage
    return total / ((math.ceil(total / dp) + pp - 1) * microbatch_s)


def lonely(mesh: tuple[int, int, int], nodes: tuple[str, ...]) -> int:
    """Stages of which all replicas are on one node; nodes: by p * dp + d."""
    pp, dp, _ = mesh
    return sum(len(set(nodes[p * dp : (p + 1) * dp])) == 1 for p in range(pp))


def group_nodes(layout: MeshLayout) -> tuple[str, ...]:
    return tuple(slot.node for slot in layout.slots[:: layout.tp])


@st.composite
def histories(draw: st.DrawFn) -> tuple[Parallel, Alive, MeshLayout | None]:
    """What is alive now, and a layout of before, of other slots and maybe of another mesh."""
    parallel, alive = draw(parallels()), draw(ALIVE)
    last = None
    for before in draw(st.lists(ALIVE, max_size=2)):
        allowed = parallel if draw(st.booleans()) else draw(parallels())
        found = choose(allowed, before, last)
        last = found if isinstance(found, MeshLayout) else last
    return parallel, alive, last


@examples(40, 600, histories())
def test_a_layout_is_one(history):
    """A rank per slot at most, tensor groups on one node, the fastest mesh of all that fit."""
    parallel, alive, last = history
    found = choose(parallel, alive, last)
    fitting = admitted(parallel, alive)
    if not fitting:
        assert isinstance(found, Refusal) and found.reason.startswith("no layout fits: ")
        return
    assert isinstance(found, MeshLayout)
    assert found.mesh in fitting
    assert found.world_size == math.prod(found.mesh) >= parallel.min_world_size
    assert len(set(found.slots)) == found.world_size
    assert sorted((*found.slots, *found.idle)) == sorted(every_slot(alive))
    assert list(found.idle) == sorted(found.idle)
    for first in range(0, found.world_size, found.tp):
        assert len({slot.node for slot in found.slots[first : first + found.tp]}) == 1
    step_s = {(pp, dp, tp): seconds for pp, dp, tp, seconds in parallel.step_s}
    units = sorted(1 / s / modelled(parallel, mesh) for mesh, s in step_s.items())
    unit = (units[(len(units) - 1) // 2] + units[len(units) // 2]) / 2 if units else 1.0
    rates = {m: 1 / step_s[m] / unit if m in step_s else modelled(parallel, m) for m in fitting}
    assert found.throughput == pytest.approx(rates[found.mesh])
    assert found.throughput == pytest.approx(max(rates.values()))
    for rank in range(found.world_size):
        p, d, t = found.coordinate(rank)
        assert rank == (p * found.dp + d) * found.tp + t


@examples(20, 200, histories(), st.randoms(use_true_random=False))
def test_the_order_of_what_is_said_is_of_no_account(history, random):
    parallel, alive, last = history

    def shuffled(items) -> list:
        listed = list(items)
        random.shuffle(listed)
        return listed

    other = Parallel(
        **{
            **vars(parallel),
            "tensor": tuple(shuffled(parallel.tensor)),
            "pipeline": tuple(shuffled(parallel.pipeline)),
            "step_s": tuple(shuffled(parallel.step_s)),
        }
    )
    mixed = {name: shuffled(ranks) for name, ranks in shuffled(alive.items())}
    again = choose(other, mixed, last)
    first = choose(parallel, alive, last)
    if isinstance(first, MeshLayout):
        assert again == first
    else:
        assert isinstance(again, Refusal)


@examples(20, 200, histories(), st.sampled_from("abcdefg"), st.integers(0, 9))
def test_a_slot_more_never_makes_it_slower(history, name, local):
    parallel, alive, last = history
    more = {**alive, name: [*alive.get(name, []), local]}
    fewer, greater = (choose(parallel, a, last) for a in (alive, more))
    if isinstance(fewer, MeshLayout):
        assert isinstance(greater, MeshLayout)
        assert greater.throughput >= fewer.throughput


@examples(20, 200, histories())
def test_nothing_changes_where_nothing_has_changed(history):
    parallel, alive, last = history
    found = choose(parallel, alive, last)
    if isinstance(found, MeshLayout):
        assert choose(parallel, alive, found) == found
        of_a_plan = MeshLayout(found.pp, found.dp, found.tp, found.slots)
        assert choose(parallel, alive, of_a_plan) == found


@examples(
    40, 200, parallels(), ALIVE, st.lists(st.sets(st.integers(0, 53)), min_size=1, max_size=3)
)
def test_growing_back_gives_the_old_mesh_back(parallel, alive, losses):
    before = choose(parallel, alive)
    if isinstance(before, Refusal):
        return
    slots = sorted(every_slot(alive))
    layout = before
    for loss in losses:
        left = without(alive, {slots[i] for i in loss if i < len(slots)})
        found = choose(parallel, left, layout)
        layout = found if isinstance(found, MeshLayout) else layout
    grown = chosen(parallel, alive, layout)
    assert (grown.mesh, grown.throughput) == (before.mesh, before.throughput)


@examples(20, 200, histories())
def test_no_places_leave_fewer_stages_on_one_node(history):
    """Against all ways of giving places to nodes, where those are few enough."""
    parallel, alive, last = history
    found = choose(parallel, alive, last)
    if isinstance(found, Refusal) or parallel.shard_data or found.dp == 1:
        return
    room = {name: len(ranks) // found.tp for name, ranks in alive.items()}
    room = {name: count for name, count in room.items() if count}
    nodes = group_nodes(found)
    if len(room) ** len(nodes) > 5_000:
        return
    ways = itertools.product(room, repeat=len(nodes))
    possible = (way for way in ways if all(way.count(n) <= room[n] for n in room))
    assert lonely(found.mesh, nodes) == min(lonely(found.mesh, way) for way in possible)


@examples(
    40,
    200,
    ALIVE,
    st.sampled_from([1, 2, 3]),
    st.sampled_from([1, 2, 4]),
    st.sets(st.integers(0, 53)),
)
def test_who_can_stay_stays(alive, pp, tp, loss):
    """Of an unbroken tensor group whose replica remains, everybody. And with tp=1 the holders of a
    stage are asked first: nobody receives what a slot holds that does not need to."""
    parallel = Parallel(tensor=(tp,), pipeline=(pp,), shard_data=True)
    before = choose(parallel, alive)
    slots = sorted(every_slot(alive))
    left = without(alive, {slots[i] for i in loss if i < len(slots)})
    if isinstance(before, Refusal):
        return
    after = choose(parallel, left, before)
    if isinstance(after, Refusal):
        return
    assert (after.pp, after.tp) == (pp, tp)
    living = every_slot(left)
    staying = 0
    for p, d in itertools.product(range(pp), range(min(before.dp, after.dp))):
        old, new = (p * before.dp + d) * tp, (p * after.dp + d) * tp
        group = before.slots[old : old + tp]
        if living.issuperset(group):
            assert after.slots[new : new + tp] == group
            staying += tp
    if tp == 1:
        stages = [set(before.slots[p * before.dp : (p + 1) * before.dp]) for p in range(pp)]
        now = [set(after.slots[p * after.dp : (p + 1) * after.dp]) for p in range(pp)]
        kept = sum(len(was & new) for was, new in zip(stages, now, strict=True))
        assert kept == sum(min(len(was & living), after.dp) for was in stages) >= staying


@examples(20, 200, ALIVE, st.data())
def test_a_layout_of_before_may_be_any(alive, data):
    """One that is not of `choose`, with groups across nodes and slots that never were."""
    everywhere = [Slot(name, local) for name in "abcxyz" for local in range(6)]
    pp, dp, tp = (data.draw(st.integers(1, 3), label=axis) for axis in ("pp", "dp", "tp"))
    slots = data.draw(st.permutations(everywhere))[: pp * dp * tp]
    last = MeshLayout(pp, dp, tp, tuple(slots))
    parallel = data.draw(parallels())
    found = choose(parallel, alive, last)
    assert isinstance(found, MeshLayout) is bool(admitted(parallel, alive))
    if isinstance(found, MeshLayout):
        assert sorted((*found.slots, *found.idle)) == sorted(every_slot(alive))
        for first in range(0, found.world_size, found.tp):
            assert len({slot.node for slot in found.slots[first : first + found.tp]}) == 1
