"""Checkpoints in the memory of a node are complete or absent, whenever their writer dies."""

import math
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

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory import ledger
from resilient.core.protocol.node_memory.budget import Room, Use
from resilient.core.protocol.node_memory.images import NodeMemory, is_received
from resilient.core.protocol.setbacks import Setbacks
from resilient.core.state.copies import budget_watch, copier, memory_checkpoint, slot_writer
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.roles import role_of
from resilient.core.state.copies.schedule import AUTOMATIC, Readiness
from resilient.core.state.encoding import encode
from resilient.core.state.training.sources import open_checkpoint
from resilient.core.state.watch import WriteWatch
from resilient_run.core.helpers import peer_checkpoint
from tests.components.state.writing import part_of, steps_in_memory, used_mib
from tests.support.waiting import wait_until

ALONE = (0, [(0, [0])])
SIZES = dict.fromkeys(range(8), 5 << 20)


def state_of(step: int, num_elements: int = 1 << 20) -> dict[str, torch.Tensor]:
    return {"a": torch.full((num_elements,), float(step)), "b": torch.tensor([step, step])}


def begin(checkpoints: MemoryCheckpoints, step: int, state=None, request=None) -> bool:
    """Begin a copy, and confirm it."""
    part = part_of(step, state or state_of(step))
    has_begun = checkpoints.begin(StateCopy(step, "memory"), part, request)
    checkpoints.confirm()
    return has_begun


def copied(checkpoints: MemoryCheckpoints, step: int) -> dict[str, torch.Tensor]:
    checkpoints.copier.join()
    snapshot = open_checkpoint(checkpoints.memory, StateCopy(step, "memory")).snapshot()
    assert snapshot.step == step
    return snapshot.parameters


def ready(memory: NodeMemory, num_bytes: int = 5 << 20) -> MemoryCheckpoints:
    """As the only rank, which has agreed with itself that the memory is reserved."""
    checkpoints = MemoryCheckpoints(memory, 1, print)
    checkpoints.enter(0, 1, *ALONE)
    assert not checkpoints.agree(1, checkpoints.report(1, {0: num_bytes}))
    assert checkpoints.agree(1, checkpoints.report(1, {0: num_bytes}))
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


def test_an_unconfirmed_copy_is_no_checkpoint_and_spares_the_newest():
    checkpoints = ready(memory := NodeMemory.create())
    begin(checkpoints, 1)
    begin(checkpoints, 2)
    for number in range(3):  # each section takes the checkpoint again
        checkpoints.discard()
        label = StateCopy(3, "memory", num_sections=number)
        assert checkpoints.begin(label, part_of(3, state_of(number)), b"a request")
        assert not checkpoints.has_submitted_slot() and steps_in_memory(checkpoints) == [2]
    checkpoints.confirm()
    assert steps_in_memory(checkpoints) == [3, 2] and memory.submitted()
    assert (open_checkpoint(checkpoints.memory, label).tensors["a"] == 2).all()


def test_the_end_of_a_generation_drops_an_unconfirmed_copy():
    checkpoints = ready(NodeMemory.create())
    checkpoints.begin(StateCopy(2, "memory"), part_of(2, state_of(2)))
    checkpoints.stop()
    checkpoints.confirm()
    assert not steps_in_memory(checkpoints)


def test_a_checkpoint_that_is_written_to_disk_is_not_written_over():
    memory = NodeMemory.create()
    checkpoints = ready(memory)
    assert begin(checkpoints, 10, request=b"a request") and begin(checkpoints, 11)
    assert not begin(checkpoints, 12)
    assert checkpoints.has_submitted_slot() and (copied(checkpoints, 10)["a"] == 10).all()
    memory.release(*memory.submitted())
    assert begin(checkpoints, 13) and not checkpoints.has_submitted_slot()
    assert steps_in_memory(checkpoints) == [13, 11]


def test_checkpoints_on_disk_reuse_their_only_slot_if_memory_checkpoints_are_off():
    memory = NodeMemory.create()
    for step in (8, 16):  # all ranks die after each step
        checkpoints = MemoryCheckpoints(memory, 0, print)
        checkpoints.enter(step - 8, 0, *ALONE)
        assert begin(checkpoints, step, request=b"a request")
        checkpoints.copier.join()
        memory.release(*memory.submitted())
    assert steps_in_memory(checkpoints) == [16] and memory.ledger.taken_bytes(1) == 0


def test_a_state_on_the_cpu_may_change_at_once():
    checkpoints, state = ready(NodeMemory.create()), state_of(1)
    threads = set(threading.enumerate())
    checkpoints.begin(StateCopy(1, "memory"), part_of(1, state))
    state["a"].zero_()
    assert set(threading.enumerate()) <= threads
    checkpoints.confirm()
    assert steps_in_memory(checkpoints) == [1] and (copied(checkpoints, 1)["a"] == 1).all()


def test_a_state_that_has_grown_gets_larger_slots():
    checkpoints = ready(NodeMemory.create())
    large = state_of(3, 4 << 20)
    assert not begin(checkpoints, 3, large)
    assert checkpoints.agree(4, checkpoints.report(4, {0: 17 << 20}))
    assert begin(checkpoints, 4, large)


@pytest.mark.parametrize(
    ("every", "cost_s", "faults", "expected"),
    [
        (20, 1.0, Setbacks(), [1, 20, 40, 60, 80]),
        (1, 1.0, Setbacks(), range(1, 81)),
        (AUTOMATIC, 1 / 256, Setbacks(), range(1, 81)),
        (AUTOMATIC, 1 / 8, Setbacks(), [1, 2, 3, 5, 9, 17, 33, 58]),  # 0.5 % of the time
        (AUTOMATIC, 1 / 8, Setbacks(given_s=1600), [1, 2, 3, 5, 9, 17, 33, 53, 73]),
    ],
)
def test_the_first_step_has_a_checkpoint_and_the_interval_then_doubles_up_to_the_best_one(
    monkeypatch, every, cost_s, faults, expected
):
    now_s, begun = 0.0, []
    clock = SimpleNamespace(monotonic=lambda: now_s, monotonic_ns=time.monotonic_ns)
    monkeypatch.setattr(memory_checkpoint, "time", clock)
    checkpoints = MemoryCheckpoints(NodeMemory.create(), every, print)
    checkpoints.enter(0, every, *ALONE, faults=faults)
    assert checkpoints.is_on and checkpoints.step_s == 0
    for step in range(1, 81):
        now_s += 1
        while checkpoints.is_due(step):
            if checkpoints.agree(step, checkpoints.report(step, {0: 1000})):
                assert begin(checkpoints, step, state_of(step, 1))
                begun.append(step)
                now_s += cost_s
                checkpoints.note_cost(cost_s)
    assert begun == list(expected) and checkpoints.step_s == 1


def test_each_step_is_due_until_a_checkpoint_is_complete():
    checkpoints = MemoryCheckpoints(NodeMemory.create(), 20, print)
    checkpoints.enter(0, 20, *ALONE)
    assert not agree([checkpoints], 1)
    for step in 1, 2, 3:
        assert checkpoints.is_due(step) and agree([checkpoints], step)
    begin(checkpoints, 3)
    assert not agree([checkpoints], 4) and not checkpoints.is_due(19)


def ranks_at(places: list[tuple[int, int]]) -> list[MemoryCheckpoints]:
    """Return a rank for each pair of a node and a shard."""
    memories = {node: NodeMemory.create() for node in dict(places)}
    ranks = [MemoryCheckpoints(memories[node], AUTOMATIC, print) for node, _ in places]
    for number, rank in enumerate(ranks):
        rank.enter(0, AUTOMATIC, number, [(node, [shard]) for node, shard in places])
    return ranks


def agree(ranks: list[MemoryCheckpoints], step: int) -> bool:
    of_all = reduce(Readiness.combine, [rank.report(step, SIZES) for rank in ranks])
    (agreed,) = {rank.agree(step, of_all) for rank in ranks}
    return agreed


@pytest.mark.parametrize("nodes", [(0, 0, 1, 1), (0, 1, 0, 1)])
@pytest.mark.parametrize("shards", [(0, 0, 0, 0), (0, 1, 0, 1)])
def test_one_rank_of_each_node_looks_after_the_slots_of_a_shard(nodes, shards):
    places = list(zip(nodes, shards, strict=True))
    ranks = ranks_at(places)
    for step in (4, 8):
        assert all(rank.is_due(step) for rank in ranks)
        assert agree(ranks, step) == (step == 8)
    firsts = [places.index(place) == rank for rank, place in enumerate(places)]
    assert [bool(rank._role.tasks) for rank in ranks] == firsts
    assert all(rank.can_write for rank in ranks)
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


def test_checkpoints_go_on_while_an_older_one_is_written_to_disk():
    checkpoints = ready(NodeMemory.create())
    begin(checkpoints, 1, request=b"a request")
    for step in 2, 3, 4:
        assert agree([checkpoints], step) or (
            checkpoints.is_due(step) and agree([checkpoints], step)
        )
        assert begin(checkpoints, step)
    assert steps_in_memory(checkpoints) == [4, 3, 1] and checkpoints.has_submitted_slot()


class OnDevice(torch.Tensor):
    """Stands for a tensor on a device, whose copy the test makes."""

    is_cpu = False


@pytest.mark.parametrize("is_torn", [False, True])
def test_a_torn_copy_of_a_device_is_no_checkpoint(monkeypatch, capsys, is_torn):
    """The script changes a tensor during the copy, and puts it back. The generation then ends."""
    may_end = threading.Event()

    class LateCopy(copier.ToHost):
        def start(self, pairs) -> None:
            self.pairs = pairs

        def wait(self) -> None:
            may_end.wait()
            state["a"][77] += int(is_torn)
            for copy, source in self.pairs:
                copy.copy_(source)
            state["a"][77] -= int(is_torn)

    monkeypatch.setattr(copier, "ToHost", LateCopy)
    checkpoints, other = ranks = ranks_at([(0, 0), (1, 0)])
    assert not agree(ranks, 1) and agree(ranks, 1)
    part = part_of(1, state := state_of(1))
    watch = WriteWatch(part.tensors)
    part = part._replace(tensors={k: its.as_subclass(OnDevice) for k, its in part.tensors.items()})
    assert checkpoints.begin(StateCopy(1, "memory"), part, b"a request", watch=watch)
    checkpoints.confirm()
    assert not steps_in_memory(checkpoints) and not agree(ranks, 2), (
        "no copy begins before this one ends"
    )
    may_end.set()
    checkpoints.stop()
    assert (
        steps_in_memory(checkpoints)
        == [1] * checkpoints.has_submitted_slot()
        == [1] * (not is_torn)
    )
    assert ("changed a between" in capsys.readouterr().out) == is_torn
    agree(ranks, 3)
    assert other.must_wait == is_torn


# ---------------------------------------------------------------- replicas on one node


class Replicas:
    """Three replicas on one node, which have the checkpoints of the steps 1 and 2."""

    def __init__(self) -> None:
        self.ranks = ranks_at([(0, 0)] * 3)
        self.first, self.memory = self.ranks[0], self.ranks[0].memory
        assert not agree(self.ranks, 1)
        for step in 1, 2:
            self.checkpoint(step)

    def begin(self, step: int, rank: int, request: bytes | None = None, **more) -> None:
        """Each tensor says which rank has copied it."""
        state = {name: torch.full((1000,), 10.0 * step + rank) for name in "abc"} | more
        part = part_of(step, state)
        part = part._replace(metadata=replace(part.metadata, record=b"r" * 100 * rank))
        assert self.ranks[rank].begin(StateCopy(step, "memory"), part, None if rank else request)

    def checkpoint(self, step: int, ranks=(0, 1, 2), request: bytes | None = None) -> None:
        for rank in self.ranks:
            rank.note_cost(0)
        assert agree(self.ranks, step)
        for rank in ranks:
            self.begin(step, rank, request)
        for rank in ranks:
            self.ranks[rank].confirm()

    def values(self, step: int) -> list[float]:
        tensors = copied(self.first, step)
        return [value for name in "abc" for value in tensors[name].unique().tolist()]


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)])
def test_each_replica_copies_a_share(order):
    replicas = Replicas()
    replicas.checkpoint(3, order, b"a request")
    assert steps_in_memory(replicas.first) == [3, 2] and replicas.first.has_submitted_slot()
    assert replicas.values(3) == [30, 31, 32] and replicas.values(2) == [20, 21, 22]


@pytest.mark.parametrize("living", [(0,), (1,), (0, 1), (0, 2), (1, 2)])
def test_a_copy_that_lacks_a_share_is_neither_a_checkpoint_nor_written_to_disk(living):
    replicas = Replicas()
    replicas.checkpoint(3, living, b"a request")
    assert steps_in_memory(replicas.first) == [2] and not replicas.memory.submitted()
    assert replicas.values(2) == [20, 21, 22]
    agree(replicas.ranks, 3)
    replicas.checkpoint(4)
    assert steps_in_memory(replicas.first) == [4, 2] and not replicas.memory.submitted()


def test_shares_are_taken_again_after_a_section():
    replicas = Replicas()
    assert agree(replicas.ranks, 3)
    for value in 1.0, 2.0:
        for number, rank in enumerate(replicas.ranks):
            rank.discard()
            replicas.begin(3, number, c=torch.full((1000,), value))
        assert steps_in_memory(replicas.first) == [2]
    replicas.first.confirm()
    assert replicas.values(3) == [30, 31, 2]


def test_the_first_replica_copies_alone_if_the_others_have_other_tensors(capsys):
    replicas = Replicas()
    assert agree(replicas.ranks, 3)
    for number, rank in enumerate(replicas.ranks):
        replicas.begin(3, number, b"a request", **{"de"[number > 0]: torch.ones(16)})
        rank.confirm()
    assert steps_in_memory(replicas.first) == [2]
    agree(replicas.ranks, 3)
    replicas.checkpoint(4)
    assert replicas.values(4) == [40] * 3
    assert "checkpoint of step 3 was not written" in capsys.readouterr().out


def test_a_copy_that_has_begun_for_the_disk_is_also_the_memory_checkpoint():
    replicas = Replicas()
    replicas.begin(3, 0, b"a request")
    replicas.checkpoint(3, (1, 2))
    replicas.first.confirm()
    assert replicas.values(3) == [30] * 3 and replicas.first.has_submitted_slot()
    assert steps_in_memory(replicas.first) == [3, 2]


def test_a_replica_that_begins_late_does_not_fail_the_checkpoint():
    replicas = Replicas()
    replicas.checkpoint(3, (0,))
    early = replicas.first.report(3, SIZES)
    replicas.begin(3, 1)
    replicas.begin(3, 2)
    assert not any(rank.agree(3, early) for rank in replicas.ranks)
    replicas.checkpoint(4)
    assert replicas.values(3) == [30, 31, 32] and replicas.values(4) == [40, 41, 42]


def test_the_replicas_unmap_the_slots_that_the_first_one_frees(budget):
    replicas = Replicas()
    for rank in replicas.ranks:
        rank.keep_budget(3)
    budget.mib = budget.first_mib = 0
    replicas.memory.ledger.refused()
    wait_until(lambda: not any(rank._slots._mapped for rank in replicas.ranks), "all are unmapped")
    for rank in replicas.ranks:
        rank.stop()
    assert used_mib(replicas.memory) == 0


# ---------------------------------------------------------------- shards on several nodes


class Ring:
    """Ranks with one shard each. The test decides when the writer processes send."""

    def __init__(self, nodes: list[int], copy_every: int = AUTOMATIC, every: int = 2) -> None:
        self.every = every
        self.memories = [NodeMemory.create() for _ in set(nodes)]
        self.generation = -1
        self.enter(0, nodes, copy_every)

    def enter(self, step: int, nodes: list[int], copy_every: int = AUTOMATIC, needed=None) -> None:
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
            list(pool.map(lambda rank: rank.keep_best(gather, needed, 0), self.ranks))
        assert not self.step(step) and self.step(step)

    def step(self, step: int) -> bool:
        """Return whether a checkpoint was made."""
        for memory in self.memories:
            memory.heartbeat()
        begins, size = agree(self.ranks, step), len(self.ranks)
        for shard, rank in enumerate(self.ranks if begins else ()):
            label = StateCopy(step, "memory", self.generation, shard, size, sharding_id=size)
            assert rank.begin(label, part_of(step, state_of(step + shard), shard))
            rank.confirm()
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
                    content = slot_writer.read_slot(memory, image.slot, image.num_bytes)
                    its = image.label
                    assert (content.part.tensors["a"] == its.step + its.shard).all()
                    if its.sharding_id:
                        shards.setdefault((its.step, its.num_shards), set()).add(its.shard)
            whole = [step for (step, size), found in shards.items() if len(found) == size]
            steps.append(max(whole, default=-1))
        return min(steps)


@pytest.mark.parametrize("copy_every", [AUTOMATIC, 2])
def test_a_step_stays_until_the_next_one_has_arrived_on_all_nodes(budget, copy_every):
    budget.mib = budget.first_mib = 4 * PAIR_MIB  # the extra slots do not fit
    ring = Ring([0, 0, 1, 1], copy_every)
    assert not ring.step(0) and ring.ranks[0].is_due(0), "the first checkpoint is waited for"
    ring.send(0, 1)
    assert ring.step(2)
    ring.send(0)
    assert not ring.step(4) and not ring.step(4) and ring.safe_step() == 0
    assert ring.ranks[0].is_due(4) == (copy_every == 2), "only copy_every makes the training wait"
    ring.send(1)
    assert ring.step(5) and ring.safe_step() == 2


def test_local_checkpoints_do_not_wait_for_a_transfer_if_memory_allows():
    ring = Ring([0, 1])
    ring.send(0, 1)
    assert ring.step(2)
    ring.send(0)
    assert not ring.step(4) and ring.ranks[0].is_due(4), "this agreement finds further slots"
    for step in 4, 6, 8:
        assert ring.step(step) and ring.safe_step() == 0
        assert all({step, step - 2} <= set(steps_in_memory(rank)) for rank in ring.ranks)
    assert [image.step for image in ring.memories[1].unsent()] == [2]
    ring.send(1)
    assert ring.step(10) and ring.safe_step() == 2
    ring.send(0, 1)
    assert ring.step(12) and ring.safe_step() == 10


def test_the_return_to_a_local_checkpoint_keeps_the_one_that_has_arrived():
    ring = Ring([0, 1])
    ring.send(0, 1)
    assert ring.step(2) and not ring.step(4) and ring.step(4)
    ring.enter(4, [0, 1], needed=SimpleNamespace(is_in=lambda label: label.step == 4))
    assert ring.safe_step() == 0
    ring.send(0, 1)
    assert ring.safe_step() == 4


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


def test_the_training_waits_only_once_for_a_node_that_does_not_answer():
    ring = Ring([0, 1], copy_every=2)
    ring.send(0)
    ring.memories[1].end_sending(*ring.memories[1].unsent(), has_arrived=False)
    assert ring.step(2) and ring.step(4)
    ring.send(0, 1)
    assert not ring.ranks[0].schedule.arrived
    ring.step(5)
    assert ring.step(6)
    for _ in range(2):
        assert not ring.step(8) and ring.ranks[0].is_due(8), "it waits again after an arrival"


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
        assert rank.schedule.kept == {(0, step)}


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
    assert steps_in_memory(ring.ranks[0])[:2] == [newest] * 2

    budget.mib = PAIR_MIB
    train(ring, range(13, 14))
    assert [used_mib(memory) for memory in ring.memories] == [0, 0]
    assert not train(ring, range(14, 40)) and not ring.ranks[0].is_on


def test_checkpoints_continue_if_the_next_node_has_no_memory(budget):
    ring = Ring([0, 1])
    for memory in ring.memories:
        memory.ledger.note_training()
    budget.mib = PAIR_MIB
    assert set(ring.send(0, 1)) == {"that node has too little free memory"}
    assert ring.step(2) and steps_in_memory(ring.ranks[0]) == [2, 0]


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
    assert used_mib(memory) == 0 and not steps_in_memory(checkpoints)


@pytest.mark.parametrize("trains", [True, False])
def test_slots_are_given_up_between_two_commits_but_not_in_a_recovery(budget, monkeypatch, trains):
    monkeypatch.setattr(budget_watch, "_WATCH_S", 0.001)
    checkpoints = ready(memory := NodeMemory.create())
    begin(checkpoints, 10)
    checkpoints.keep_budget(11)
    if not trains:
        thread, _ = checkpoints._watch._running
        checkpoints.end_watch()
        assert not thread.is_alive()
    budget.mib = 0
    memory.ledger.refused()  # the agent has measured an evaluation
    if trains:
        wait_until(lambda: used_mib(memory) == 0, "the slots are free")
        assert not steps_in_memory(checkpoints) and not checkpoints.can_write
        checkpoints.stop()
    else:
        assert (copied(checkpoints, 10)["a"] == 10).all()
