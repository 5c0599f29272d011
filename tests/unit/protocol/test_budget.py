"""For what a node uses the memory that its training leaves free."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from resilient.core.protocol.model import Version
from resilient.core.protocol.node_memory.budget import (
    Room,
    Use,
    Wishes,
    admits,
    retain,
    retain_records,
    shortage,
)
from resilient.core.protocol.node_memory.images import slots_of

GB = 10**9
OWN, RECEIVED, DURABLE, SPARES, _ = Use


def of_shards(num_shards: int, num_bytes: int, spare_bytes: int) -> Wishes:
    slots = [slots_of(index) for index in range(num_shards)]
    sizes = [
        {slot: num_bytes for its in slots for slot in its[use]} for use in (OWN, RECEIVED, DURABLE)
    ]
    return {OWN: sizes[0], RECEIVED: sizes[1], DURABLE: sizes[2], SPARES: {-1: spare_bytes}}


@pytest.mark.parametrize(
    ("free_gb", "kept"),
    [
        (2600, {OWN, RECEIVED, DURABLE, SPARES}),
        (2000, {OWN, RECEIVED, SPARES}),
        (1900, {OWN, DURABLE, SPARES}),
        (1200, {OWN, SPARES}),
        (900, {DURABLE, SPARES}),
        (10, {SPARES}),
        (1, set()),
    ],
)
def test_eight_shards_of_60_gb_beside_a_training_of_200_gb(free_gb, kept):
    room = Room((200 + free_gb) * GB, free_gb * GB, has_trained=True)
    assert retain(of_shards(8, 60 * GB, 2 * GB), room) == kept


def test_the_spares_go_before_the_checkpoints():
    wishes = {OWN: {0: GB, 1: GB}, SPARES: {-1: GB}}
    assert retain(wishes, Room(20 * GB, 5 * GB, has_trained=True)) == {OWN, SPARES}
    assert retain(wishes, Room(20 * GB, 4 * GB + GB // 2, has_trained=True)) == {OWN}


def test_a_state_without_shards_goes_to_disk_through_a_slot_of_its_pair():
    wishes = {OWN: {0: GB, 1: GB}, DURABLE: {0: GB}}
    assert retain(wishes, Room(100 * GB, 4 * GB, has_trained=True)) == {OWN, DURABLE}
    assert retain(wishes, Room(100 * GB, 2 * GB, has_trained=True)) == {DURABLE}


def test_no_first_checkpoint_begins_that_could_not_be_sent():
    wishes, room = of_shards(8, 4 * GB, GB), Room(2000 * GB, 1900 * GB, has_trained=False)
    assert retain(wishes, room) == {DURABLE, SPARES} and shortage(wishes, room) == ""
    assert retain(of_shards(8, 2 * GB, GB), room) >= {OWN, RECEIVED}


SIZES = st.integers(1, 100 * GB)


@given(SIZES, SIZES, st.integers(1, 8), SIZES, st.floats(0, 1), st.booleans())
def test_a_peak_always_fits_beside_what_is_kept(peak, shard, num_shards, spare, seen, has_trained):
    """The limit is 1.05 times the peak. Before its first steps, the node has seen only a part."""
    limit, wishes = int(1.05 * peak), of_shards(num_shards, shard // 1000, spare // 1000)
    room = Room(limit, limit - (peak if has_trained else int(seen * peak)), has_trained)
    assert peak + sum(sum(wishes[use].values()) for use in retain(wishes, room)) <= limit


def test_a_result_is_held_only_in_the_memory_that_the_copies_leave():
    wishes, room = of_shards(8, 60 * GB, 2 * GB), Room(2200 * GB, 2000 * GB, has_trained=True)
    assert admits(14 * GB, wishes, {}, room) and not admits(15 * GB, wishes, {}, room)
    assert not admits(1, wishes, {}, held := room._replace(held_bytes=14 * GB))
    assert retain(wishes, held) == retain(wishes, room)
    assert not admits(10 * GB, wishes, {99: 5 * GB}, room), "a slot of another mesh is not free yet"


def test_a_new_process_may_get_its_state_before_the_first_steps():
    assert admits(500 * GB, {}, {}, Room(2200 * GB, 2000 * GB, has_trained=False))


@pytest.mark.parametrize(
    ("left_gb", "has_trained", "steps"),
    [(900, True, [1, 6, 7, 8, 9]), (100, True, [1, 8, 9]), (100, False, [1, 6, 7, 8, 9])],
)
def test_without_memory_checkpoints_only_the_records_for_the_disk_stay(left_gb, has_trained, steps):
    room = Room(1000 * GB, left_gb * GB, has_trained)
    versions, wishes = [Version(step) for step in range(9, -1, -1)], of_shards(1, 100 * GB, GB)
    assert retain_records(versions, {Version(1)}, wishes, room) == set(map(Version, steps))


def test_one_line_says_what_is_left_and_what_a_fault_costs():
    room = Room(2200 * GB, 1900 * GB, has_trained=True)
    assert shortage(of_shards(8, 60 * GB, 300 << 20), room) == (
        "no memory for the shards of the previous node (894.1 GiB), because 279.4 GiB of 2048.9 "
        "GiB were in use, which leaves 1700.6 GiB after the margin. The node keeps memory "
        "checkpoints (894.1 GiB) and a copy for the disk (447.0 GiB) and spares (300 MiB). The "
        "loss of the previous node returns to a checkpoint on disk"
    )
    assert shortage(of_shards(8, GB, GB), room) == ""
