"""Checkpoints in the memory of a node are complete or absent, whenever their writer dies."""

from __future__ import annotations

import os
import random
import signal
import threading

import pytest
import torch

from resilient.errors import CheckpointError
from resilient.node_memory import NodeMemory
from resilient.state import memory_checkpoint
from resilient.state.memory_checkpoint import AUTOMATIC, MemoryCheckpoints
from tests.waiting import wait_until


def state_of(step: int, num_elements: int = 1 << 20) -> dict[str, torch.Tensor]:
    return {"a": torch.full((num_elements,), float(step)), "b": torch.tensor([step, step])}


def ready(memory: NodeMemory, num_bytes: int = 5 << 20) -> MemoryCheckpoints:
    """As the only rank, which has agreed with itself that the memory is reserved."""
    checkpoints = MemoryCheckpoints(memory, 1, print)
    checkpoints.enter(0, 1)
    assert not checkpoints.agree(1, 0, [checkpoints.report(1, num_bytes)])
    assert checkpoints.agree(2, 0, [checkpoints.report(2, num_bytes)])
    assert checkpoints.can_write
    return checkpoints


def write_for_ever(memory_fd: int) -> int:
    checkpoints = ready(NodeMemory(memory_fd))
    step = checkpoints._memory.checkpoints()[0].step if checkpoints._memory.checkpoints() else 0
    while True:
        step += 1
        checkpoints.begin(step, 0, ["step", step], state_of(step))


def test_a_writer_that_is_killed_at_any_moment_leaves_a_complete_checkpoint(warm, tmp_path):
    memory = NodeMemory.create()
    reader = MemoryCheckpoints(memory, AUTOMATIC, print)
    newest = 0
    with (tmp_path / "log.txt").open("w") as log:
        for _ in range(10):
            fds = [log.fileno(), log.fileno(), memory.fd]
            pid = warm.fork("tests.state.test_memory_checkpoint:write_for_ever", [], fds)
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
                (_, step), tensors = reader.read(checkpoint.step)
                assert step == checkpoint.step
                assert (tensors["a"] == step).all() and tensors["b"].tolist() == [step, step]
    memory.close()


def test_a_checkpoint_that_is_written_to_disk_is_not_written_over():
    memory = NodeMemory.create()
    checkpoints = ready(memory)
    copied = checkpoints.begin(10, 0, None, state_of(10), for_disk=True)
    for step in (11, 12, 13):
        checkpoints.begin(step, 0, None, state_of(step))()
    _, tensors = copied()
    assert (tensors["a"] == 10).all()
    assert [its.step for its in memory.checkpoints()] == [13, 10]
    checkpoints.release()
    checkpoints.begin(14, 0, None, state_of(14))()
    assert [its.step for its in memory.checkpoints()] == [14, 13]


def test_the_state_may_change_after_the_fence():
    checkpoints = ready(NodeMemory.create())
    state = state_of(1)
    copied = checkpoints.begin(1, 0, None, state)
    checkpoints.wait_for_copies()
    state["a"].zero_()
    assert (copied()[1]["a"] == 1).all()


def test_a_state_that_has_grown_gets_larger_slots():
    checkpoints = ready(NodeMemory.create())
    large = state_of(3, 4 << 20)
    assert checkpoints.begin(3, 0, None, large) is None
    assert checkpoints.agree(4, 0, [checkpoints.report(4, 17 << 20)])
    assert checkpoints.begin(4, 0, None, large) is not None


def test_too_little_memory_is_said_once_and_ends_the_checkpoints(monkeypatch):
    monkeypatch.setattr(memory_checkpoint, "free_memory_bytes", lambda: 10 << 20)
    lines: list[str] = []
    checkpoints = MemoryCheckpoints(NodeMemory.create(), AUTOMATIC, lines.append)
    for generation in range(2):
        checkpoints.enter(20 * generation, AUTOMATIC)
        for step in range(20 * generation + 1, 20 * generation + 21):
            if checkpoints.is_due(step):
                assert not checkpoints.agree(step, 0, [checkpoints.report(step, 9 << 20)])
        assert not checkpoints.is_due(step + 1000)
    assert len(lines) == 1 and "0.0 GiB are free" in lines[0]


@pytest.mark.parametrize("nodes", [(0, 0, 1, 1), (0, 1, 0, 1)])
def test_one_rank_of_each_node_writes(nodes, monkeypatch):
    ranks = []
    for node in nodes:
        monkeypatch.setenv("GROUP_RANK", str(node))
        ranks.append(MemoryCheckpoints(NodeMemory.create(), AUTOMATIC, print))
        ranks[-1].enter(0, AUTOMATIC)
    for step in (4, 8):
        assert all(rank.is_due(step) for rank in ranks)
        told = [rank.report(step, 1 << 10) for rank in ranks]
        agreed = {rank.agree(step, number, told) for number, rank in enumerate(ranks)}
        assert agreed == {step == 8}
    assert [rank.can_write for rank in ranks] == [nodes.index(n) == r for r, n in enumerate(nodes)]
    assert len({rank._due for rank in ranks}) == 1


def test_a_state_that_the_script_changes_too_early_is_no_checkpoint(monkeypatch):
    has_changed, copy = threading.Event(), memory_checkpoint._Copy._run
    monkeypatch.setattr(
        memory_checkpoint._Copy, "_run", lambda self: has_changed.wait() and copy(self)
    )
    memory = NodeMemory.create()
    checkpoints = ready(memory)
    state = state_of(3)
    copied = checkpoints.begin(3, 0, None, state)
    state["b"].zero_()  # before the fence
    has_changed.set()
    checkpoints.wait_for_copies()
    with pytest.raises(CheckpointError, match="changed parameters between two steps"):
        copied()
    assert memory.checkpoints() == []
    state = state_of(4)
    copied = checkpoints.begin(4, 0, None, state)
    state["b"].zero_()  # from now on, `begin` waits for the copy
    assert copied()[1]["b"].tolist() == [4, 4]
