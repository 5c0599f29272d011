"""Which racks get the places of a job. The simulator checks the same rules under faults."""

from collections import Counter

import pytest
from hypothesis import strategies as st

from resilient.core.protocol.mesh.choice import choose
from resilient.core.protocol.mesh.layout import MeshLayout
from resilient.core.protocol.mesh.listing import list_meshes
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.racks import assign, evenly
from tests.simulation.scale.lines import counting_lines
from tests.support.forms import examples

HSDP, PIPELINES = Parallel(shard_data=2), Parallel(pipeline=(2,))


def chosen(parallel: Parallel, nodes: str, last: MeshLayout | None = None) -> MeshLayout:
    """Return the mesh on nodes like "1a 2b". Each has one slot, and ends with its rack."""
    names = [*nodes.split(), *(slot.node for slot in (last.slots if last else ()))]
    alive, racks = {node: [0] for node in nodes.split()}, {node: node[-1] for node in names}
    layout = choose(parallel, alive, last, racks=racks)
    assert isinstance(layout, MeshLayout), layout
    return layout


def shown(layout: MeshLayout) -> str:
    return " ".join(slot.node for slot in layout.slots)


@pytest.mark.parametrize(
    ("sizes", "number", "shares"),
    [
        ((18, 18, 18), 48, (16, 16, 16)),
        ((18, 18, 2), 32, (16, 16, 0)),
        ((4, 4, 4), 8, (4, 4, 0)),
        ((18, 2), 16, (16, 0)),  # the copies of the first rack would not be safe either way
        ((8, 8, 8), 7, (3, 2, 2)),
        ((3, 1), 9, (3, 1)),
    ],
)
def test_the_racks_begin_with_equal_shares(sizes, number, shares) -> None:
    racks = [rack for rack, size in zip("abc", sizes, strict=False) for _ in range(size)]
    found = Counter(racks[index] for index in evenly(racks, number)[:number])
    assert tuple(found[rack] for rack in "abc"[: len(sizes)]) == shares


def test_a_rack_that_ends_within_a_group_splits_only_this_one() -> None:
    layout = chosen(HSDP, "0a 1b 2c 3a 4b 5c 6a 7b 8c 9b")
    assert shown(layout) == "0a 3a 1b 4b 7b 9b 2c 5c 6a 8c"


def test_a_pipeline_is_in_one_rack_and_its_replica_in_another() -> None:
    assert shown(chosen(PIPELINES, "0a 1b 2a 3b")) == "0a 1b 2a 3b"


def test_the_shards_of_a_stage_come_before_the_pipeline() -> None:
    assert shown(chosen(Parallel(pipeline=(2,), shard_data=True), "0a 1b 2a 3b")) == "0a 2a 1b 3b"


def test_the_last_axes_of_a_function_stay_in_their_racks() -> None:
    def mesh(num_ranks: int) -> dict[str, int] | None:
        return None if num_ranks % 4 else {"dp": num_ranks // 4, "cp": 2, "ep": 2}

    parallel = Parallel().listing(list_meshes(mesh, ("dp",), 8, 1))
    assert shown(chosen(parallel, "0a 1a 2a 3b 4b 5b 6b 7b")) == "3b 4b 5b 6b 0a 1a 2a 7b"


def test_idle_nodes_leave_no_rack_with_more_than_half_of_the_ranks() -> None:
    parallel = Parallel(shard_data=True, max_replicas=4)
    assert shown(chosen(parallel, "0a 1a 2a 3a 4b 5b 6b 7b")) == "0a 1a 4b 5b"
    assert shown(chosen(parallel, "0a 1a 2a 3a 4b")) == "0a 1a 2a 3a"


def test_each_replacement_takes_the_place_of_its_rack() -> None:
    last = chosen(HSDP, "0a 1a 2b 3b 4c 5c")
    assert shown(chosen(HSDP, "0a 2b 4c 6c 7a 8d", last)) == "0a 7a 2b 8d 4c 6c"


def test_a_survivor_that_must_move_leaves_a_gap_to_its_rack() -> None:
    last = chosen(HSDP, "0a 1a 2b 3b 4c 5c")
    assert shown(chosen(HSDP, "1a 3b 4c 5c 6a", last)) == "6a 1a 5c 3b 4c"


def test_a_lost_group_is_replaced_from_one_rack() -> None:
    last = chosen(HSDP, "0a 1a 2b 3b 4c 5c")
    assert shown(chosen(HSDP, "1a 4c 5c 6d 7e 8e", last)) == "6d 1a 7e 8e 4c 5c"


@examples(100, 2000, st.lists(st.sampled_from([None, *"abc"])), st.text("abcd"), st.text("ab"))
def test_each_candidate_gets_at_most_one_place(had, racks, taken) -> None:
    found = assign(dict(enumerate(had)), racks, taken, (2, 4))
    assert len(set(found.values())) == len(found) == min(len(had), len(racks))
    kept = Counter(racks[index] for place, index in found.items() if racks[index] == had[place])
    assert kept == Counter(had) & Counter(racks)


def test_the_work_grows_linearly() -> None:
    def num_lines(num_nodes: int) -> int:
        nodes = [f"{number}{chr(256 + number // 18)}" for number in range(num_nodes)]
        with counting_lines() as count:
            last = chosen(Parallel(pipeline=(2,), shard_data=4), " ".join(nodes[::2]))
            chosen(Parallel(pipeline=(2,), shard_data=4), " ".join(nodes[num_nodes // 4 :]), last)
        return count()

    assert num_lines(1280) <= 4.2 * num_lines(320)
