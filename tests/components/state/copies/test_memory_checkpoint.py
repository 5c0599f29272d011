"""Checkpoints in the memory of a node are complete or absent, whenever their writer dies."""

import math
import mmap
import os
import random
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import reduce
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import astuple, replace

from resilient.core.protocol.model import StateCopy, Version
from resilient.core.protocol.node_memory import ledger
from resilient.core.protocol.node_memory.budget import Room, Use
from resilient.core.protocol.node_memory.images import NodeMemory, is_received
from resilient.core.protocol.setbacks import Setbacks
from resilient.core.state.boxes import MeshAxis
from resilient.core.state.copies import copier, memory_checkpoint
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.part_files import PartImage
from resilient.core.state.copies.roles import role_of
from resilient.core.state.copies.schedule import AUTOMATIC, Readiness
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Entry, Manifest, Metadata, Scope
from resilient.core.state.parts import Part
from resilient.core.state.watch import WriteWatch
from resilient_run.core.helpers import peer_checkpoint
from tests.components.state.writing import part_of, used_mib
from tests.support.waiting import wait_until

ALONE = (0, [(0, [0])])
SIZES = dict.fromkeys(range(8), 5 << 20)


def state_of(step: int, num_elements: int = 1 << 20) -> dict[str, torch.Tensor]:
    return {"a": torch.full((num_elements,), float(step)), "b": torch.tensor([step, step])}


def begin(checkpoints: MemoryCheckpoints, step: int, state=None, request=None) -> bool:
    part = part_of(step, state or state_of(step))
    return checkpoints.begin(
        StateCopy(step, "memory"), part, request, watch=WriteWatch(part.tensors)
    )


def copied(checkpoints: MemoryCheckpoints, step: int) -> dict[str, torch.Tensor]:
    checkpoints.copier.join()
    snapshot = checkpoints.open(StateCopy(step, "memory")).snapshot()
    assert snapshot.step == step
    return snapshot.parameters


def ready(memory: NodeMemory, num_bytes: int = 5 << 20) -> MemoryCheckpoints:
    """As the only rank, which has agreed with itself that the memory is reserved."""
    checkpoints = MemoryCheckpoints(memory, 1, print)
    checkpoints.enter(0, 1, *ALONE)
    assert not checkpoints.agree(1, checkpoints.report(1, {0: num_bytes}))
    assert checkpoints.agree(2, checkpoints.report(2, {0: num_bytes}))
    assert checkpoints.can_write
    return checkpoints


def write_for_ever(memory_fd: int) -> int:
    checkpoints = ready(NodeMemory(memory_fd))
    step = checkpoints.memory.checkpoints()[0].step if checkpoints.memory.checkpoints() else 0
    while True:
        step += 1
        begin(checkpoints, step)


@pytest.mark.slow
def test_a_writer_that_is_killed_at_any_moment_leaves_a_complete_checkpoint(warm, tmp_path):
    memory = NodeMemory.create()
    reader = MemoryCheckpoints(memory, AUTOMATIC, print)
    newest = 0
    with (tmp_path / "log.txt").open("w") as log:
        for _ in range(10):
            fds = [log.fileno(), log.fileno(), memory.fd]
            pid = warm.fork(
                "tests.components.state.copies.test_memory_checkpoint:write_for_ever", [], fds
            )
            until = newest + random.randint(1, 5)
            wait_until(
                lambda: any(its.step >= until for its in memory.checkpoints()),  # noqa: B023
                "checkpoints",
                (tmp_path / "log.txt").read_text,
            )
            os.kill(pid, signal.SIGKILL)
            wait_until(lambda: warm.status_of(pid) is not None, "its end", str)  # noqa: B023
            found = memory.checkpoints()
            assert found and found[0].step >= newest
            newest = found[0].step
            for checkpoint in found:
                step, tensors = checkpoint.step, copied(reader, checkpoint.step)
                assert (tensors["a"] == step).all() and tensors["b"].tolist() == [step, step]
    memory.close()


def test_a_slot_is_no_checkpoint_while_it_is_overwritten(monkeypatch):
    checkpoints, seen = ready(NodeMemory.create()), []
    copy = copier.Copy._copy_on_cpu

    def look_and_copy(self) -> None:
        seen.append(checkpoints.steps())
        copy(self)

    monkeypatch.setattr(copier.Copy, "_copy_on_cpu", look_and_copy)
    for step in 1, 2, 3:
        begin(checkpoints, step)
        checkpoints.copier.join()
    assert seen == [[], [1], [2]]


def test_a_checkpoint_that_is_written_to_disk_is_not_written_over():
    memory = NodeMemory.create()
    checkpoints = ready(memory)
    begin(checkpoints, 10, request=b"a request")
    for step in (11, 12, 13):
        begin(checkpoints, step)
    assert checkpoints.has_submitted_slot() and (copied(checkpoints, 10)["a"] == 10).all()
    assert [its.step for its in memory.checkpoints()] == [13, 10]
    memory.release(*memory.submitted())
    begin(checkpoints, 14)
    assert not checkpoints.has_submitted_slot()
    assert [its.step for its in memory.checkpoints()] == [14, 13]


def test_checkpoints_on_disk_reuse_their_only_slot_if_memory_checkpoints_are_off():
    memory = NodeMemory.create()
    for step in (8, 16):  # all ranks die after each step
        checkpoints = MemoryCheckpoints(memory, 0, print)
        checkpoints.enter(step - 8, 0, *ALONE)
        assert begin(checkpoints, step, request=b"a request")
        checkpoints.copier.join()
        memory.release(*memory.submitted())
    assert checkpoints.steps() == [16] and memory.ledger.taken_bytes(1) == 0


def test_a_checkpoint_stays_if_the_sections_after_the_newest_one_are_dropped():
    checkpoints = ready(NodeMemory.create())
    for step, number in (4, 0), (8, 0), (8, 1), (8, 2):  # each section writes its step again
        checkpoints.begin(StateCopy(step, num_sections=number), part_of(step, state_of(step)))
    checkpoints.copier.join()
    assert [its.version for its in checkpoints.labels()] == [(8, 2), (4, 0)]
    checkpoints.erase_after(Version(8, 1))
    assert checkpoints.steps() == [4]


def test_the_state_may_change_after_the_fence():
    checkpoints = ready(NodeMemory.create())
    state = state_of(1)
    begin(checkpoints, 1, state)
    checkpoints.wait_for_copies()
    state["a"].zero_()
    assert (copied(checkpoints, 1)["a"] == 1).all()


def test_a_state_that_has_grown_gets_larger_slots():
    checkpoints = ready(NodeMemory.create())
    large = state_of(3, 4 << 20)
    assert not begin(checkpoints, 3, large)
    assert checkpoints.agree(4, checkpoints.report(4, {0: 17 << 20}))
    assert begin(checkpoints, 4, large)


def test_the_first_checkpoint_comes_after_one_interval():
    checkpoints = MemoryCheckpoints(NodeMemory.create(), 20, print)
    checkpoints.enter(100, 20, *ALONE)
    written = [
        step
        for step in range(101, 161)
        if checkpoints.is_due(step) and checkpoints.agree(step, checkpoints.report(step, {0: 1000}))
    ]
    assert written == [120, 140, 160]


def ranks_at(places: list[tuple[int, int]]) -> list[MemoryCheckpoints]:
    """Return a rank for each pair of a node and a shard."""
    memories = {node: NodeMemory.create() for node in dict(places)}
    ranks = [MemoryCheckpoints(memories[node], AUTOMATIC, print) for node, _ in places]
    for number, rank in enumerate(ranks):
        rank.enter(0, AUTOMATIC, number, [(node, [shard]) for node, shard in places])
    return ranks


def agree(ranks: list[MemoryCheckpoints], step: int) -> bool:
    for rank in ranks:
        rank.note_step(step)
    of_all = reduce(Readiness.combine, [rank.report(step, SIZES) for rank in ranks])
    (agreed,) = {rank.agree(step, of_all) for rank in ranks}
    return agreed


@pytest.mark.parametrize("nodes", [(0, 0, 1, 1), (0, 1, 0, 1)])
@pytest.mark.parametrize("shards", [(0, 0, 0, 0), (0, 1, 0, 1)])
def test_one_rank_of_each_node_writes_a_shard(nodes, shards):
    places = list(zip(nodes, shards, strict=True))
    ranks = ranks_at(places)
    for step in (4, 8):
        assert all(rank.is_due(step) for rank in ranks)
        assert agree(ranks, step) == (step == 8)
    assert [its.can_write for its in ranks] == [places.index(p) == r for r, p in enumerate(places)]
    assert len({rank.schedule._due for rank in ranks}) == 1


@pytest.mark.parametrize(("racks", "sends"), [((0, 1, 0, 1), True), ((0, 1, 2, 3), False)])
def test_a_shard_is_sent_if_all_its_replicas_are_in_one_rack(racks, sends):
    places = [(0, [0]), (1, [1]), (2, [0]), (3, [1])]
    assert role_of(0, places, racks, has_copies=True).tasks[0].sends == sends


def test_each_component_is_copied_once_on_a_node_and_sent_only_without_a_replica():
    places = [(rank // 2, [rank, 4]) for rank in range(4)]
    roles = [role_of(rank, places, (), has_copies=True) for rank in range(4)]
    sends = [{shard: task.sends for shard, task in role.tasks.items()} for role in roles]
    assert sends == [{0: True, 4: False}, {1: True}, {2: True, 4: False}, {3: True}]
    assert [bool(roles[rank].tasks[4].durable) for rank in (0, 2)] == [True, False]


@pytest.mark.parametrize("puts_back", [False, True])
def test_a_torn_copy_is_repeated_or_is_no_checkpoint(monkeypatch, capsys, puts_back):
    """The script writes before the thread copies, and may undo this after the copy."""
    has_changed, has_copied = threading.Event(), threading.Event()
    copy = copier.Copy._copy_on_cpu

    def copy_late(self) -> None:
        has_changed.wait()
        copy(self)
        has_copied.set()

    monkeypatch.setattr(copier.Copy, "_copy_on_cpu", copy_late)
    checkpoints, other = ranks_at([(0, 0), (1, 0)])
    assert not agree([checkpoints, other], 4) and agree([checkpoints, other], 8)
    state = state_of(8)
    begin(checkpoints, 8, state, b"a request")
    state["a"].numpy()[77] = 0
    has_changed.set()
    has_copied.wait()
    state["a"].numpy()[77] = 8 * puts_back
    checkpoints.wait_for_copies()
    assert checkpoints.has_submitted_slot() == puts_back
    assert ("changed a between" in capsys.readouterr().out) != puts_back
    assert checkpoints.steps() == [8] * puts_back
    assert not puts_back or (copied(checkpoints, 8)["a"] == 8).all()
    agree([checkpoints, other], 9)
    state = state_of(9)
    begin(other, 9, state)
    assert other._own_copies()[0]._may_change, "each rank now waits for its copies"


@pytest.mark.parametrize("num_boxes", [1, 2])
def test_an_image_is_read_again_only_if_views_cannot_show_a_late_write(num_boxes):
    entry = Entry(
        "parameters", "float32", (8,), (4,), Scope.SHARED, (MeshAxis(0, 2, 0, num_boxes),)
    )
    part = Part(Manifest(entries={"a": entry}), Metadata(), {"a": torch.zeros(4)})
    image = PartImage(part)
    image.write(data := mmap.mmap(-1, image.num_bytes))
    check = copier.ReadBack(part, None, data, image.num_bytes, has_frozen=True)
    early = check.copies()
    part.tensors["a"].fill_(1)
    data.seek(0)
    image.write(data)
    assert check.copies()["a"].tolist() == [1] * 4
    assert (check.copies() is early) == (num_boxes == 1)


# ---------------------------------------------------------------- shards on several nodes


class Ring:
    """Ranks with one shard each. The test decides when the writer processes send."""

    def __init__(self, nodes: list[int], copy_every: int = AUTOMATIC, every: int = 2) -> None:
        self.every = every
        self.memories = [NodeMemory.create() for _ in set(nodes)]
        self.generation = -1
        self.enter(0, nodes, copy_every)

    def enter(self, step: int, nodes: list[int], copy_every: int = AUTOMATIC) -> None:
        """Begin a generation with new processes, and begin its first checkpoint."""
        self.generation += 1
        for memory in self.memories:
            memory.enter(self.generation)
        self.ranks = [MemoryCheckpoints(self.memories[node], 2, print) for node in nodes]
        places = [(node, [shard]) for shard, node in enumerate(nodes)]
        gathered = []

        def gather(data: bytes) -> list[bytes]:
            gathered.append(data)
            wait_until(lambda: len(gathered) == len(nodes), "all ranks gather")
            return gathered

        for number, rank in enumerate(self.ranks):
            rank.enter(step, self.every, number, places, self.generation, copy_every)
        with ThreadPoolExecutor(len(nodes)) as pool:
            list(pool.map(lambda rank: rank.keep_best(gather, None, 0), self.ranks))
        assert not self.step(step) and self.step(step)

    def step(self, step: int) -> bool:
        """Return whether a checkpoint was made."""
        for memory in self.memories:
            memory.heartbeat()
        begins, size = agree(self.ranks, step), len(self.ranks)
        for shard, rank in enumerate(self.ranks if begins else ()):
            label = StateCopy(step, "memory", self.generation, shard, size, sharding_id=size)
            assert rank.begin(label, part_of(step, state_of(step + shard), shard))
            rank.copier.join()
        return begins

    def send(self, *nodes: int, kind: type[socket.socket] = socket.socket) -> list[str]:
        problems = []
        for node in nodes:
            memory = self.memories[node]
            receiver = peer_checkpoint.PeerReceiver(self.memories[(node + 1) % len(self.memories)])

            def connect(receiver=receiver) -> socket.socket:
                ours, theirs = socket.socketpair()
                threading.Thread(target=receiver.receive, args=(theirs,), daemon=True).start()
                return kind(fileno=ours.detach())

            problems += [peer_checkpoint.send(memory, its, connect) for its in memory.unsent()]
        return problems

    def safe_step(self) -> int:
        """Return the step from which the job continues after the loss of the worst node."""
        steps = []
        for lost in self.memories:
            shards: dict[tuple[int, int], set[int]] = {}
            for memory in set(self.memories) - {lost}:
                for image in memory.checkpoints():
                    content = memory_checkpoint.read_slot(memory, image.slot, image.num_bytes)
                    its = image.label
                    assert (content.part.tensors["a"] == its.step + its.shard).all()
                    if its.sharding_id:
                        shards.setdefault((its.step, its.num_shards), set()).add(its.shard)
            whole = [step for (step, size), found in shards.items() if len(found) == size]
            steps.append(max(whole, default=-1))
        return min(steps)


@pytest.mark.parametrize("copy_every", [AUTOMATIC, 2])
def test_a_step_stays_until_the_next_one_has_arrived_on_all_nodes(copy_every):
    ring = Ring([0, 1, 1, 2], copy_every)
    assert not ring.step(0) and ring.ranks[0].is_due(0), "the first checkpoint is waited for"
    ring.send(0, 1, 2)
    assert ring.step(2)
    ring.send(0, 1)
    assert not ring.step(4) and ring.safe_step() == 0
    assert ring.ranks[0].is_due(4) == (copy_every == 2), "only copy_every makes the training wait"
    ring.send(2)
    assert ring.step(5) and ring.safe_step() == 2


def test_a_step_stays_if_one_rank_has_no_copy_of_the_next_one(monkeypatch):
    ring = Ring([0, 1])
    ring.send(0, 1)
    with monkeypatch.context() as patch:
        patch.setattr(ring.ranks[1], "begin", lambda *_: True)  # as if its copy were torn
        assert ring.step(2)
    ring.send(0, 1)
    assert ring.step(4) and ring.safe_step() == 0


def test_a_shard_never_overwrites_the_only_whole_step():
    ring = Ring([0, 1])
    ring.send(0, 1)
    assert ring.step(2)
    label = StateCopy(3, "memory", ring.generation, 0, 2, sharding_id=2)
    assert not ring.ranks[0].begin(label, part_of(3, state_of(3), 0))
    assert ring.safe_step() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_steps", "added_s", "setbacks", "expected"),
    [
        (1, 0.0, Setbacks(), 4),
        (12, 0.0, Setbacks(), 18),
        (3, 1 / 64, Setbacks(), 47),  # 0.1 % of the time
        (3, 1 / 64, Setbacks(given_s=4200), 20),  # sqrt(2 * 3 / 64 * 4200)
    ],
)
def test_the_interval_follows_from_the_whole_transfer(
    monkeypatch, num_steps, added_s, setbacks, expected
):
    """The transfer of one node takes some steps of 1 s, and adds some time to each of them."""
    now_s, step, begun, met = 0.0, 0, [0], []
    clock = SimpleNamespace(monotonic=lambda: now_s, monotonic_ns=time.monotonic_ns)
    monkeypatch.setattr(memory_checkpoint, "time", clock)
    ring = Ring([0, 1], every=AUTOMATIC)
    while len(begun) < 8:
        step += 1
        now_s += 1.0 + added_s * (step <= begun[-1] + num_steps)
        ring.send(*([0, 1] if step == begun[-1] + num_steps else [0]))
        for rank, memory in zip(ring.ranks, ring.memories, strict=True):
            memory.heartbeat()
            rank.schedule.setbacks = setbacks
            rank.note_step(step)
        if ring.ranks[0].is_due(step):
            met.append(step)
            begun += [step] * ring.step(step)
    assert begun[-1] - begun[-2] == ring.memories[0].interval.num_steps == expected, begun
    assert met[-7:] == begun[1:], "the ranks meet only for their copies"


def test_the_training_waits_only_once_for_a_node_that_does_not_answer():
    ring = Ring([0, 1], copy_every=2)
    ring.send(0)
    ring.memories[1].end_sending(*ring.memories[1].unsent(), has_arrived=False)
    assert ring.step(2)
    assert not ring.step(4) and not ring.ranks[0].is_due(4)
    ring.send(0, 1)
    assert ring.step(5)
    assert not ring.step(7) and ring.ranks[0].is_due(7), "it waits again after a copy has arrived"


def test_a_new_mesh_keeps_the_safe_step_and_then_frees_unused_slots():
    ring = Ring([0, 0, 1, 1])
    ring.send(0, 1)
    assert ring.step(2)
    ring.send(0)
    ring.enter(3, [0, 1])
    assert ring.safe_step() == 0
    ring.send(0, 1)
    before = os.fstat(ring.memories[1].fd).st_blocks
    assert not ring.step(3) and ring.safe_step() == 3
    assert os.fstat(ring.memories[1].fd).st_blocks < 0.6 * before


def test_shards_are_copied_while_one_of_them_is_written_to_disk():
    ring = Ring([0, 1])
    begin(ring.ranks[0], 1, request=b"a request")
    for step in (2, 4, 6):
        ring.send(0, 1)
        assert ring.step(step) and ring.safe_step() == step - 2
    assert ring.ranks[0].has_submitted_slot() and (copied(ring.ranks[0], 1)["a"] == 1).all()


@pytest.mark.parametrize("fault", ["damaged", "words", "rows", "cut"])
def test_a_broken_transfer_is_repeated(fault):
    faults = [fault]

    class Faulty(socket.socket):
        def sendall(self, data):
            if len(data) > 1000 and faults:
                if faults.pop() == "cut":
                    raise ConnectionResetError
                data, size = bytes(data), 8 * (peer_checkpoint._ROW_WORDS if fault == "rows" else 1)
                swapped = data[size : 2 * size] + data[:size] + data[2 * size :]
                data = b"?" + data[1:] if fault == "damaged" else swapped
            super().sendall(data)

    ring = Ring([0, 1])
    assert ring.send(0, 1, kind=Faulty) == ["", ""]
    assert not faults and ring.safe_step() == 0


@pytest.mark.parametrize(
    "wrong", [{"num_shards": 1}, {"num_shards": 1 << 62}, {"shard": -1}, {"shard": 2}, {"step": -1}]
)
def test_a_malformed_record_is_refused(wrong):
    """A job without `parallel=` would continue from a checkpoint with one shard."""
    ring = Ring([0, 1])
    (checkpoint,) = ring.memories[0].unsent()
    ours, theirs = socket.socketpair()
    with ours:
        malformed = checkpoint._replace(label=replace(checkpoint.label, **wrong))
        ours.sendall(peer_checkpoint._ENTRY.pack(*malformed.words))
        ours.sendall(peer_checkpoint._PREFIX.pack(0, 0))
        ours.shutdown(socket.SHUT_WR)
        peer_checkpoint.PeerReceiver(ring.memories[1]).receive(theirs)
        assert ours.recv(1) == b""


def test_a_transfer_that_stalls_asks_for_another_link_and_is_repeated(monkeypatch):
    clock = SimpleNamespace(**vars(time))
    monkeypatch.setattr(peer_checkpoint, "time", clock)
    ring = Ring([0, 1])

    class Stalling(socket.socket):
        def sendall(self, data):
            if not ring.memories[0].has_stalled(math.inf):
                later_s = clock.monotonic() + peer_checkpoint.TIMEOUT_S
                clock.monotonic = lambda: later_s
                raise TimeoutError
            super().sendall(data)

    assert ring.send(0, 1, kind=Stalling) == ["", ""] and ring.safe_step() == 0


@pytest.mark.parametrize(("racks", "step"), [([0, 1, 2], 8), ([0, 0, 1], 4)])
def test_a_recovery_keeps_the_checkpoint_that_two_racks_have(racks, step):
    def of_node(*steps: int) -> bytes:
        labels = [StateCopy(its, "memory", 0, shard, 2, 5) for its in steps for shard in (0, 1)]
        return encode(list(map(astuple, labels)))

    with closing(NodeMemory.create()) as memory:
        rank = MemoryCheckpoints(memory, AUTOMATIC, print)
        rank.enter(9, AUTOMATIC, 0, [(0, [0]), (1, [0]), (2, [1])], 1, AUTOMATIC, racks)
        rank.keep_best(lambda _: [of_node(4, 8), of_node(4, 8), of_node(4)], None, 5)
        assert rank.schedule.whole == (0, step)


# ---------------------------------------------------------------- the budget


PAIR_MIB = 14  # for the size that `agree` reports


@pytest.fixture
def budget(monkeypatch) -> SimpleNamespace:
    """Gives each node `mib` MiB after its first steps, and `first_mib` before."""
    found = SimpleNamespace(mib=1000, first_mib=1000)
    size = property(lambda room: (found.mib if room.has_trained else found.first_mib) << 20)
    monkeypatch.setattr(Room, "budget_bytes", size)
    return found


def train(ring: Ring, steps: range) -> list[int]:
    """Play the ranks, the agents and the writer processes. Return the steps with a checkpoint."""
    begun = []
    for step in steps:
        for memory in ring.memories:
            memory.ledger.refused()
        for rank in ring.ranks:
            rank.keep_budget(step)
            rank.end_watch()
        for memory in ring.memories:
            peer_checkpoint.PeerReceiver(memory).keep_budget()
        begun += [step] * (ring.ranks[0].is_due(step) and ring.step(step))
        ring.send(*range(len(ring.memories)))
    return begun


@pytest.mark.parametrize(("shards", "has_room"), [((0, 0), True), ((0, 1), False)])
def test_a_node_takes_memory_for_all_of_its_shards_or_for_none(budget, shards, has_room):
    budget.mib = budget.first_mib = 2 * PAIR_MIB - 1
    ranks = ranks_at([(0, shard) for shard in shards])
    assert not agree(ranks, 4) and agree(ranks, 8) == has_room
    assert used_mib(ranks[0].memory) == PAIR_MIB * has_room
    assert [rank.is_on for rank in ranks] == [has_room] * 2


def test_checkpoints_that_do_not_fit_at_the_start_begin_after_the_first_steps(budget):
    budget.first_mib = PAIR_MIB - 1
    ranks = ranks_at([(0, 0), (1, 1)])
    assert not agree(ranks, 0) and not agree(ranks, 0)
    assert not ranks[0].is_due(0) and not ranks[0].is_on, "the training does not wait for them"
    assert next(step for step in range(1, 99) if ranks[0].is_due(step) and agree(ranks, step)) == 4
    assert ranks[0].is_on and ranks[0].can_write


def test_the_status_names_no_interval_if_there_are_no_checkpoints(budget):
    budget.mib = budget.first_mib = 0
    rank = MemoryCheckpoints(memory := NodeMemory.create(), AUTOMATIC, print)
    rank.enter(0, AUTOMATIC, *ALONE)
    assert not agree([rank], 4) and not agree([rank], 8) and memory.interval is None


def test_under_pressure_the_shards_of_the_previous_node_go_first_and_then_the_own_ones(budget):
    ring = Ring([0, 0, 1, 1])
    assert train(ring, range(1, 7)) and ring.safe_step() >= 4
    assert used_mib(ring.memories[0]) > 2 * PAIR_MIB

    budget.mib = 3 * PAIR_MIB  # one of the two received shards would fit
    *_, newest = train(ring, range(7, 13))
    for memory in ring.memories:
        assert used_mib(memory) == 2 * PAIR_MIB
        assert not any(is_received(its.slot) for its in memory.checkpoints())
    assert ring.ranks[0].steps()[:2] == [newest] * 2 and ring.ranks[0].has_checkpoint

    budget.mib = PAIR_MIB
    train(ring, range(13, 14))
    assert [used_mib(memory) for memory in ring.memories] == [0, 0]
    assert not ring.ranks[0].has_checkpoint
    assert not train(ring, range(14, 40)) and not ring.ranks[0].is_on


def test_checkpoints_continue_if_the_next_node_has_no_memory(budget):
    ring = Ring([0, 1])
    for memory in ring.memories:
        memory.ledger.note_training()
    budget.mib = PAIR_MIB
    assert set(ring.send(0, 1)) == {"that node has too little free memory"}
    assert ring.step(2) and ring.ranks[0].steps() == [2, 0]


def test_a_slot_that_is_freed_during_its_transfer_becomes_no_checkpoint(budget):
    ring = Ring([0, 1])
    receiver, facts = peer_checkpoint.PeerReceiver(ring.memories[1]), ring.memories[1].ledger
    (checkpoint,) = ring.memories[0].unsent()
    ours, theirs = socket.socketpair()

    class Squeezing(socket.socket):
        def sendall(self, data):
            if len(data) == 4:  # the checksum, which is right for all that has arrived
                wait_until(lambda: facts.taken_bytes(2) == checkpoint.num_bytes, "the last chunk")
                budget.first_mib = 0
                facts.refused()
                receiver.keep_budget()
            super().sendall(data)

    threading.Thread(target=receiver.receive, args=(theirs,), daemon=True).start()
    with Squeezing(fileno=ours.detach()) as connection, pytest.raises(ConnectionError):
        peer_checkpoint._send_once(ring.memories[0], checkpoint, connection)
    assert [its.slot for its in ring.memories[1].checkpoints()] == [0]


def test_a_checkpoint_stays_if_only_a_larger_one_would_not_fit(budget):
    checkpoints = ready(memory := NodeMemory.create())
    begin(checkpoints, 10)
    budget.mib = budget.first_mib = PAIR_MIB + 1
    memory.ledger.wish(Use.OWN, range(2), PAIR_MIB << 20)
    assert Use.OWN in memory.ledger.refused()
    checkpoints.keep_budget(11)
    checkpoints.end_watch()
    assert (copied(checkpoints, 10)["a"] == 10).all()


def test_only_the_peaks_of_the_training_shrink_the_budget_for_ever(monkeypatch):
    memory = NodeMemory.create()

    def left_after(*measurements: int) -> int:
        for free_bytes in measurements:
            monkeypatch.setattr(ledger, "total_and_free_bytes", lambda its=free_bytes: (100, its))
            memory.ledger.refused()
        memory.ledger.note_training()
        return memory.ledger.read()[1].left_bytes

    memory.enter(0)
    assert left_after(90, 60, 80) == 60
    memory.enter(1)
    assert left_after(5) == 60 and left_after(50, 70) == 50


def test_after_a_restore_the_copies_yield_to_an_evaluation_but_not_to_the_past_peak(monkeypatch):
    def measure(free_mib: int) -> None:
        monkeypatch.setattr(ledger, "total_and_free_bytes", lambda: (1 << 30, free_mib << 20))
        memory.ledger.refused()

    memory = NodeMemory.create()
    measure(500)
    begin(checkpoints := ready(memory), 10)
    memory.ledger.note_training()
    memory.enter(1)
    checkpoints.enter(10, 1, *ALONE, 1)
    measure(0)
    measure(500)
    checkpoints.begin_training()
    assert (copied(checkpoints, 10)["a"] == 10).all()
    measure(0)
    wait_until(lambda: used_mib(memory) == 0, "the slots are free before the first commit")
    checkpoints.stop()


def test_a_slot_stays_until_it_is_on_disk(budget):
    checkpoints = ready(memory := NodeMemory.create())
    begin(checkpoints, 10, request=b"a request")
    budget.mib = budget.first_mib = 0
    memory.ledger.refused()
    checkpoints.keep_budget(11)
    assert (copied(checkpoints, 10)["a"] == 10).all() and used_mib(memory) == PAIR_MIB // 2
    memory.release(*memory.submitted())
    checkpoints.keep_budget(12)
    checkpoints.end_watch()
    assert used_mib(memory) == 0 and not checkpoints.steps()


@pytest.mark.parametrize("trains", [True, False])
def test_slots_are_given_up_between_two_commits_but_not_in_a_recovery(budget, monkeypatch, trains):
    monkeypatch.setattr(memory_checkpoint, "_WATCH_S", 0.001)
    checkpoints = ready(memory := NodeMemory.create())
    begin(checkpoints, 10)
    checkpoints.keep_budget(11)
    if not trains:
        thread, _ = checkpoints._watch
        checkpoints.end_watch()
        assert not thread.is_alive()
    budget.mib = 0
    memory.ledger.refused()  # the agent has measured an evaluation
    if trains:
        wait_until(lambda: used_mib(memory) == 0, "the slots are free")
        assert not checkpoints.has_checkpoint and not checkpoints.can_write
        checkpoints.stop()
    else:
        assert (copied(checkpoints, 10)["a"] == 10).all()
