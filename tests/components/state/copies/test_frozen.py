"""Frozen parameters go to each place once, and every checkpoint is still complete and current."""

import contextlib
import os
import shutil
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch import nn

from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.storage import Persist
from resilient.core.protocol.wire import SELF
from resilient.core.state.copies import copier, slot_writer
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.slot_writer import read_slot
from resilient.core.state.disk import checkpoint_reader
from resilient.core.state.disk.checkpoint_files import DiskRequest
from resilient.core.state.parts import Part
from resilient_run.core.helpers import peer_checkpoint
from tests.components.state.writing import (
    checkpoint_step,
    step_dir,
    with_disk,
)

BASE_BYTES = 4 << 20


class Tuning:
    """Trains a small head on a large frozen base, and keeps an average of the head."""

    def __init__(self, memory: NodeMemory | None = None, directory: Path | None = None) -> None:
        self.base = nn.Linear(1024, 1024, bias=False).requires_grad_(False)
        self.head, self.average = nn.Linear(1024, 1), nn.Linear(1024, 1)
        self.modules = nn.ModuleDict(
            {"base": self.base, "head": self.head, "average": self.average}
        )
        self.optimizer = torch.optim.Adam([*self.base.parameters(), *self.head.parameters()])
        self.checkpoints = memory and MemoryCheckpoints(memory, 1, print)
        self.state = with_disk(directory, memory_checkpoints=self.checkpoints)
        self.step = checkpoint_reader.newest_complete(directory) or 0 if directory else 0
        point = ResumePoint(ResumeKind.DURABLE if self.step else ResumeKind.INITIAL, self.step)
        objects = {**self.modules, "optimizer": self.optimizer}
        self.state.protect(objects, resume_point=point, rank=0, world_size=1)

    def train(self, *changed: nn.Linear) -> None:
        """Make a step, which also changes these layers without their version counters."""
        self.head(self.base(torch.ones(1024))).backward()
        self.optimizer.step()
        for layer in changed:
            layer.weight.data[0, 5] += 1
        self.step += 1
        checkpoint_step(self.state, self.step)
        if self.checkpoints:
            self.checkpoints.finish()

    def assert_current(self, part: Part) -> None:
        assert part.manifest.step == self.step
        expected = dict(self.modules.state_dict())
        torch.testing.assert_close(part.snapshot().parameters, expected, rtol=0, atol=0)


@pytest.fixture
def memory() -> Iterator[NodeMemory]:
    with contextlib.closing(NodeMemory.create()) as memory:
        yield memory


def newest_in(memory: NodeMemory) -> Part:
    newest = memory.checkpoints()[0]
    return read_slot(memory, newest.slot, newest.num_bytes).part


def test_each_slot_gets_them_once_unless_they_change(memory, monkeypatch):
    copies, start = [], copier.Copy

    def counted(step, pairs, *others):
        copies.append(sum(its.nbytes for its, _ in pairs) // BASE_BYTES)
        return start(step, pairs, *others)

    monkeypatch.setattr(slot_writer, "Copy", counted)
    job = Tuning(memory)
    for changed in 4 * [()] + 4 * [(job.average,)] + [(job.base,), (), ()]:
        job.train(*changed)
        job.assert_current(newest_in(memory))
    assert copies == [1, 1, 0, 0] + [1, 1, 0, 0] + [1, 1, 1]  # noqa: RUF005  one list for each phase


@pytest.mark.parametrize("num_words", [251, 509, 509 * 521, 521 * 523])
def test_an_exchange_of_two_values_is_a_change(memory, num_words):
    job = Tuning(memory)
    for _ in range(3):
        job.train()
    flat, places = job.base.weight.data.view(-1), [5000, 5000 + 2 * num_words]
    flat[places] = flat[places[::-1]]
    job.train()
    job.assert_current(newest_in(memory))


def test_a_slot_forgets_them_before_they_are_overwritten_or_freed(memory):
    job = Tuning(memory)
    for _ in range(3):
        job.train()
    memory.keep_frozen(0, memory.frozen(0)._replace(frozen_id=1))
    memory.write_bytes(0, 0, bytes(BASE_BYTES))  # and the writer is killed
    memory.free_except([0])
    for _ in range(2):
        job.train()
        job.assert_current(newest_in(memory))


def test_they_cross_the_network_once(memory, monkeypatch):
    job, sizes, read = Tuning(memory), [], peer_checkpoint._read_into
    job.train()
    monkeypatch.setattr(
        peer_checkpoint, "_read_into", lambda its, to: sizes.append(len(to)) or read(its, to)
    )
    with contextlib.closing(NodeMemory.create()) as peer:
        receiver = peer_checkpoint.PeerReceiver(peer)

        def connect() -> socket.socket:
            ours, theirs = socket.socketpair()
            threading.Thread(target=receiver.receive, args=(theirs,)).start()
            return ours

        for changed, num_copies in 4 * [((), 1)] + 3 * [((job.average,), 2)]:
            job.train(*changed)
            newest = memory.checkpoints()[0]
            label = StateCopy(newest.step, "memory", generation=0, num_shards=2)
            memory.publish(shard := newest._replace(label=label))
            memory.request_sending(shard)
            for older in peer.checkpoints()[1:]:
                peer.erase(older.slot)
            assert peer_checkpoint.send(memory, shard, connect) == ""
            job.assert_current(newest_in(peer))
            assert sum(sizes) // BASE_BYTES == num_copies


def bytes_written() -> int:
    return int(Path("/proc/thread-self/io").read_text().split()[3])


def num_written(job: Tuning, directory: Path) -> int:
    """Make a step and its checkpoint. Return how often the base was written for it."""
    job.train()
    before = bytes_written()
    job.state.disk.persist_last(
        Persist(SELF, job.step, job.state.sources.describe()[0]),
        DiskRequest(str(directory), keep=1),
    )
    job.assert_current(checkpoint_reader.load(directory, job.step))
    return (bytes_written() - before) // BASE_BYTES


def test_the_disk_gets_them_once_and_each_checkpoint_is_complete(tmp_path):
    job = Tuning(directory=(directory := tmp_path / "first"))
    assert [num_written(job, directory) for _ in range(3)] == [1, 0, 0]
    assert os.listdir(directory) == ["step-00000003"]
    shutil.copytree(step_dir(directory, 3), step_dir(tmp_path / "copy", 3), symlinks=True)
    shutil.rmtree(directory)
    later = Tuning(directory=tmp_path / "copy")
    assert torch.equal(later.base.weight, job.base.weight)
    assert num_written(later, tmp_path / "copy") == 0


@pytest.mark.parametrize("position", [BASE_BYTES // 2, 2 * BASE_BYTES])
def test_a_damage_does_not_pass_to_the_next_checkpoint(tmp_path, position):
    job = Tuning(directory=tmp_path)
    num_written(job, tmp_path)
    with next(tmp_path.glob("*/*frozen*")).open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", position)
    assert [num_written(job, tmp_path) for _ in range(2)] == [1, 0]


def test_a_file_system_without_hard_links_gets_copies(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    job = Tuning(directory=tmp_path)
    assert [num_written(job, tmp_path) for _ in range(2)] == [1, 1]
