"""The records, the results and the states for new processes share the store and the budget of their
node. Each stays for exactly as long as somebody needs it."""

import gc
import os
import signal
import socket
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest
import torch

from resilient.core.host_memory import is_in_memory
from resilient.core.protocol.model import StateCopy, Version
from resilient.core.protocol.node_memory import ledger
from resilient.core.protocol.node_memory.budget import NUM_NEW_VERSIONS, Use
from resilient.core.protocol.node_memory.images import (
    LARGE_SLOTS,
    RECORD_SLOTS,
    Image,
    ImageKind,
    NodeMemory,
)
from resilient.core.protocol.node_memory.ledger import LOOSE_SLOTS
from resilient.core.protocol.node_memory.loose import RECEIVED, LooseImages
from resilient.core.state.copies import held_image
from resilient.core.state.copies.held_image import ImageHolder
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Metadata
from resilient.core.state.small_state.rank_state import RankState
from resilient.core.state.small_state.record import RankRecord, record_of
from resilient.core.state.small_state.record_log import RecordLog
from tests.components.state.writing import part_of, used_mib
from tests.support.waiting import wait_until

MIB = 1 << 20
MODULE = "tests.components.state.copies.test_held_image"


@pytest.fixture
def memory() -> Iterator[NodeMemory]:
    with closing(NodeMemory.create(1)) as found:
        yield found


def limit_to(monkeypatch, memory: NodeMemory, safe_mib: int) -> None:
    """Let the node have a training that leaves this much beside its margin."""
    monkeypatch.setattr(ledger, "total_and_free_bytes", lambda: (1 << 40, 2 * safe_mib * MIB))
    memory.ledger.refused()
    memory.ledger.note_training()


def part_with(step: int, num_mib: int):
    part = part_of(step, {"a": torch.full((num_mib << 18,), float(step)), "b": torch.ones(3)})
    return part._replace(metadata=Metadata({}, record=encode(RankRecord())))


def label(step: int, generation: int = 0) -> StateCopy:
    return StateCopy(step, "memory", generation)


# ---------------------------------------------------------------- records


def test_a_checkpoint_keeps_the_records_of_its_ranks_and_the_other_ones_go(memory):
    store = LooseImages(memory)
    memory.write_bytes(0, 0, memoryview(b"the shard"))
    memory.publish(Image(1, label(2), 9, 0))
    for step in range(1, 40):
        for rank, local_rank in (4, 0), (5, 1), (0, RECEIVED):
            store.keep_record(label(step), rank, local_rank, b"%d of %d" % (step, rank))
    assert store.records_of(2) == [b"2 of 0", b"2 of 5", b"2 of 4"]
    assert store.records_of(2, 1) == [b"2 of 5"]
    assert {its.step for its in store.records()} == {2, *range(40 - NUM_NEW_VERSIONS, 40)}
    assert max(memory.ledger.held()) <= RECORD_SLOTS[3 * (NUM_NEW_VERSIONS + 1)], "slots are reused"
    store.free_records()
    assert not store.records() and not memory.ledger.held()


def test_the_newest_record_of_a_step_comes_first_and_replaces_that_of_its_generation(memory):
    store = LooseImages(memory)
    for generation, data in (1, b"repeated"), (0, b"sent again"), (1, b"taken again"):
        store.keep_record(label(8, generation), 0, 0, data)
    assert store.records_of(8) == [b"taken again", b"sent again"]
    store.keep_record(label(8, 2), 0, 0, b"restored")
    assert store.records_of(8) == [b"restored", b"sent again"], "the first one has the first mesh"


def test_each_version_keeps_its_record_until_the_job_abandons_it(memory):
    log = RecordLog(print, LooseImages(memory))
    log.local_rank = 0

    def store(step, num_sections, generation):
        record = RankRecord(num_sections=num_sections, generation=generation)
        log.store(StateCopy(step, "memory", generation, num_sections=num_sections), record)
        return encode(record)

    versions = [Version(8, 0), Version(8, 1), Version(8, 2), Version(9, 0)]
    records = [store(*version, 0) for version in versions]
    assert list(map(log.find, versions)) == records and log.find(Version(8, 3)) is None
    log.enter(versions[1], 1)
    assert list(map(log.find, versions)) == [*records[:2], None, None]
    log.may_publish = lambda step: False
    assert store(9, 0, 1) == log.find(Version(9)) and not log.stored(9)


def test_a_copy_in_progress_keeps_its_records(memory):
    store = LooseImages(memory)
    store.keep_record(label(1), 0, 0, b"is being copied")
    memory.set_copied_step(1)
    for step in range(2, 20):
        store.keep_record(label(step), 0, 0, b"has no copy")
    assert store.records_of(1) == [b"is being copied"] and not store.records_of(2)


def test_a_record_that_is_freed_while_it_is_read_is_absent(memory):
    store = LooseImages(memory)
    store.keep_record(label(0), 0, 0, b"the oldest")
    (image,) = store.records()
    for step in range(1, 2 + NUM_NEW_VERSIONS):
        store.keep_record(label(step), 0, 0, b"a newer one")
    assert memory.kind_in(image.slot) is not None and store.read_record(image) is None


@pytest.mark.parametrize("num_ranks", [8, 64])
def test_no_record_waits_for_the_file_of_a_large_image(num_ranks):
    """The kernel locks a file while it provides memory, and the agent would lose its lease."""
    with closing(NodeMemory.create(num_ranks)) as memory:
        of_records = {memory.place_of(slot)[0] for slot in RECORD_SLOTS}
        large = *range(5 * num_ranks), *LARGE_SLOTS[: 2 * num_ranks]
        of_large = [memory.place_of(slot)[0] for slot in large]
    assert of_records.isdisjoint(of_large) and (num_ranks > 8 or len({*of_large}) == len(large))


def test_only_the_rank_of_a_slot_takes_its_record_for_its_own(memory):
    """The ranks 8 and 9 have become 7 and 8. Their processes are new."""
    store = LooseImages(memory)
    records = [encode(RankRecord(layout=(1, 10, 1), rank=rank)) for rank in (8, 9)]
    for local_rank, record in enumerate(records):
        store.keep_record(label(5), 8 + local_rank, local_rank, record)
    state = RankState(print, store=store)
    found = dict(state.records.newest_records([5]))
    assert found == {5: {}}, "a process that is interrupted in its set-up does not know its rank"

    state.records.in_process[Version(5)] = record_of(records[0])  # of the place before
    state.records.local_rank = 1
    assert state.records.find(Version(5)) == records[1]
    assert set(state.records.offer(5)) == set(records)


def keep_records_for_ever(rank: int, memory_fd: int) -> int:
    store = LooseImages(NodeMemory(memory_fd))
    while True:
        store.keep_record(label(8), rank, rank, time.monotonic_ns().to_bytes(8, "big") * 10_000)


@pytest.mark.slow
def test_writers_that_are_killed_at_any_moment_leave_their_records_and_no_garbage(
    memory, warm, tmp_path
):
    store = LooseImages(memory)
    with (tmp_path / "log.txt").open("w") as log:
        for _ in range(5):
            began_ns, fds = time.monotonic_ns(), [log.fileno(), log.fileno(), memory.fd]
            pids = [warm.fork(f"{MODULE}:keep_records_for_ever", [its], fds) for its in range(3)]

            def have_written() -> bool:
                return len({its.rank for its in store.records() if its.number > began_ns}) == 3  # noqa: B023

            wait_until(have_written, "new records", (tmp_path / "log.txt").read_text)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            wait_until(lambda: None not in map(warm.status_of, pids), "their end")  # noqa: B023
            for rank in range(3):
                newest, *_ = store.records_of(8, rank)
                assert newest == newest[:8] * 10_000
                assert int.from_bytes(newest[:8], "big") > began_ns
    store.sweep()
    store.keep_record(label(8), 0, 0, b"frees the older ones")
    assert len(memory.ledger.held()) == len(store.records()) == 3


# ---------------------------------------------------------------- results and continuations


def test_an_image_stays_while_it_travels_and_while_one_of_its_tensors_lives(memory):
    store, parts = LooseImages(memory), [part_with(7, 1), part_with(8, 3)]
    fd, image = ImageHolder(memory, "", pytest.fail).write(ImageKind.CONTINUATION, parts, int)
    (entry,) = memory.images(LOOSE_SLOTS)
    assert (entry.kind, entry.step) == (ImageKind.CONTINUATION, 8) and not memory.checkpoints()
    assert memory.ledger.read()[1].held_bytes // MIB == used_mib(memory) == 4

    ours, theirs = socket.socketpair()
    with ours, theirs:
        socket.send_fds(ours, [b"."], [fd])
        os.close(fd)
        store.sweep()
        _, (fd,), *_ = socket.recv_fds(theirs, 1, 1)
    tensors = [part.tensors["a"] for part in image.open(fd)]
    os.close(fd)
    store.sweep()
    assert [its.unique().tolist() for its in tensors] == [[7.0], [8.0]]

    del tensors
    gc.collect()
    store.sweep()
    assert used_mib(memory) == memory.ledger.total_bytes == 0 and not memory.images(LOOSE_SLOTS)


def test_a_copy_that_is_stopped_leaves_nothing(memory):
    def progress() -> None:
        if used_mib(memory):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ImageHolder(memory, "", pytest.fail).write(ImageKind.RESULT, [part_with(1, 9)], progress)
    LooseImages(memory).sweep()
    assert used_mib(memory) == memory.ledger.total_bytes == 0


def test_ranks_that_ask_at_once_do_not_exceed_the_budget_and_displace_nothing(memory, monkeypatch):
    limit_to(monkeypatch, memory, 100)
    memory.ledger.wish(Use.OWN, range(2), 20 * MIB)
    with ThreadPoolExecutor(8) as threads:
        claims = list(threads.map(LooseImages(memory).reserve, 8 * [25 * MIB]))
    assert sum(map(bool, claims)) == 2 and not memory.ledger.refused()
    for claim in filter(None, claims):
        os.close(claim.fd)
    claim = LooseImages(memory).reserve(60 * MIB)
    assert claim, "their memory is free again"
    os.close(claim.fd)


@pytest.mark.parametrize("kind", [ImageKind.RESULT, ImageKind.CONTINUATION])
def test_an_image_that_does_not_fit_goes_to_a_disk_and_not_to_tmpfs(memory, monkeypatch, kind):
    if is_in_memory("/var/tmp") or not is_in_memory("/dev/shm"):
        pytest.skip("needs a disk for /var/tmp, and tmpfs for /dev/shm")
    limit_to(monkeypatch, memory, 2)
    lines: list[str] = []
    fd, image = ImageHolder(memory, "/dev/shm", lines.append).write(kind, [part_with(5, 3)], int)
    assert os.readlink(f"/proc/self/fd/{fd}").startswith("/var/tmp/") and not used_mib(memory)
    assert image.open(fd)[0].tensors["a"].unique().tolist() == [5.0]
    assert lines == ["the host lacks memory, so 3 MiB of state pass through /var/tmp"]
    os.close(fd)


def test_another_error_is_not_called_a_lack_of_memory(memory):
    slots = LooseImages(memory)
    with ExitStack() as claims:
        with suppress(OSError):
            while claim := slots.reserve(1):
                claims.callback(os.close, claim.fd)
        lines: list[str] = []
        holder = ImageHolder(memory, "", lines.append)
        os.close(holder.write(ImageKind.CONTINUATION, [part_with(5, 3)], int)[0])
    (line,) = lines
    assert "in use" in line and "lacks" not in line


def test_without_a_disk_only_the_state_for_a_new_process_exceeds_the_budget(memory, monkeypatch):
    """The result also stays in the tensors of the script."""
    limit_to(monkeypatch, memory, 2)
    monkeypatch.setattr(held_image, "is_in_memory", lambda directory: True)
    holder, parts = ImageHolder(memory, tempfile.gettempdir(), print), [part_with(5, 3)]
    os.close(holder.write(ImageKind.CONTINUATION, parts, int)[0])
    with pytest.raises(OSError, match=r"memory nor.*disk"):
        holder.write(ImageKind.RESULT, parts, int)
