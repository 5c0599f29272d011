"""The checks of test_records.py. Each of them runs in a process of its own."""

import ctypes
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from torch import nn

import resilient
from resilient.core.loop.metrics import LineQueue
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.page import Page
from resilient.core.protocol.peer_page import RecordReceiver, RecordSender
from resilient.core.state.objects.optimizers import hyperparameters_in
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.open_record import closed_part, without_waiting
from resilient.core.state.small_state.record import RankRecord, record_of
from resilient.core.state.verdict import Verdict
from tests.support.waiting import wait_until


@contextmanager
def stopped_gpu() -> Iterator[None]:
    """Let the GPU begin the work of the block only after it. So a wait in the block never ends."""
    libc, semaphore = ctypes.CDLL(None), ctypes.create_string_buffer(64)
    libc.sem_init(semaphore, 0, 0)
    assert libc.cudaLaunchHostFunc(None, libc.sem_wait, semaphore) == 0
    try:
        yield
    finally:
        libc.sem_post(semaphore)
        torch.cuda.synchronize()


class Rank:
    """A replica with each kind of small state. It has made five steps, or none."""

    def __init__(self, device: str = "cuda", num_steps: int = 5) -> None:
        self.device, self.page, self.notes = device, Page.create(), []
        self.model = nn.BatchNorm1d(3, device=device)
        self.model.register_buffer("mask", torch.ones(3, 3, dtype=torch.bool, device=device))
        self.model.tables = [torch.zeros(3, device=device), torch.rand(1, device=device).half()]
        self.stats = resilient.State(count=0, total=torch.zeros((), device=device))
        self.rate = torch.ones((), device=device)
        optimizer = torch.optim.SGD(self.model.parameters(), lr=self.rate)
        objects = {"model": self.model, "sgd": optimizer, "stats": self.stats}
        objects["scaler"] = torch.amp.GradScaler(device)
        self.state = Protected(self.page, note=self.notes.append)
        start = ResumePoint(ResumeKind.INITIAL, 0)
        self.state.protect(objects, resume_point=start, rank=0, world_size=1)
        self.state.context.world_size = 2
        for step in range(1, num_steps + 1):
            self.state.rank_state.compare(None)
            self.step(step)
            self.state.settle()

    def step(self, step: int, verdict: int = 1) -> None:
        self.model.running_mean += 1
        self.model.num_batches_tracked += 1
        self.stats.count += 1
        self.state.context.verdict = Verdict(torch.full((), verdict, device=self.device))
        self.stats.total += step
        self.model.last = self.stats.total * 2
        self.rate /= 2
        self.state.commit(step)

    def restore(self, other: Rank, step: int, record: bytes) -> None:
        self.state.rank_state.restore(other.state.live.snapshot(step), record)


def a_step_does_not_wait_and_its_page_restores_a_new_process() -> None:
    rank, new = Rank(), Rank(num_steps=0)
    with stopped_gpu():
        rank.model.mask.data.triu_()
        rank.step(6)
        rank.stats.total += 100  # this belongs to the next step
        rank.rate += 100
        assert rank.page.kept(6) is None
    new.restore(rank, 6, rank.page.kept(6))
    assert (new.stats.count, new.stats.total.item(), new.model.last.item()) == (6, 21, 42)
    assert new.model.running_mean.tolist() == [6] * 3 and new.model.mask.sum() == 6
    assert (
        hyperparameters_in(rank.state.live.snapshot(6).metadata)["sgd.param_groups.0.lr"] == 2**-6
    )
    assert not new.notes


def a_write_that_the_host_does_not_see_is_restored_and_undone() -> None:
    rank, new, third = Rank(), Rank(num_steps=0), Rank(num_steps=0)
    table, constant = new.model.tables
    first = constant.item()
    with stopped_gpu():
        rank.model.tables[0].data[1].add_(7)
        rank.step(6)
        rank.model.tables[0].data[2].add_(9)  # this belongs to the next step
    new.restore(rank, 6, rank.page.kept(6))
    assert (table.tolist(), constant.item()) == ([0, 7, 0], first) and not new.notes
    rank.restore(rank, 6, rank.page.kept(6))
    new.step(7)
    third.restore(new, 7, new.state.records.by_step[7])
    assert rank.model.tables[0].tolist() == third.model.tables[0].tolist() == [0, 7, 0]


class Meter:
    """Its `state_dict()` does not show from which memory the number comes."""

    def __init__(self, last: torch.Tensor) -> None:
        self.last = last

    def state_dict(self) -> dict:
        return {"last": self.last[1].item()}

    def load_state_dict(self, state: dict) -> None:
        self.last[1] = state["last"]


def module_with(value: object) -> nn.Module:
    module = nn.Module()
    module.last = value
    return module


def a_record_has_a_copy_that_is_on_its_way_to_pinned_memory() -> None:
    libc, side, start = ctypes.CDLL(None), torch.cuda.Stream(), ResumePoint(ResumeKind.INITIAL, 0)
    holders = {
        "tensor": lambda last: resilient.State(last=last),
        "view": lambda last: [last.numpy()[1:]],
        "buffer": lambda last: module_with(nn.Buffer(last)),
        "attribute": module_with,
        "number": Meter,
    }
    for name, hold in holders.items():
        last, state = torch.zeros(2).pin_memory(), Protected(Page.create())
        state.protect({name: hold(last)}, resume_point=start, rank=0, world_size=1)
        with torch.cuda.stream(side):
            value = torch.full((2,), 5.0, device="cuda")
            libc.cudaLaunchHostFunc(ctypes.c_void_p(side.cuda_stream), libc.usleep, 100_000)
            last.copy_(value, non_blocking=True)
        state.commit(5)
        side.synchronize()
        last.zero_()
        state.rank_state.restore(state.live.snapshot(5), state.records.by_step[5])
        assert last[1] == 5, name


def the_records_are_those_of_a_cpu() -> None:
    def essence(record: RankRecord) -> tuple:
        buffers = {key: data for key, data in record.values.items() if "buffers" in key}
        return buffers, set(record.values), [d.step for d in record.digests]

    found = []
    for rank in Rank("cpu"), Rank():
        rank.step(6)
        torch.cuda.synchronize()
        found.append(essence(newest := record_of(rank.page.kept(6))))
    assert found[0] == found[1]
    assert not any("mask" in key for key in newest.values)


def the_digest_shows_a_parameter_and_a_learning_rate() -> None:
    ranks = [Rank() for _ in range(4)]
    ranks[2].model.weight.data += 1
    ranks[3].rate += 1
    for rank in ranks:
        rank.step(6)
    torch.cuda.synchronize()
    digests = [record_of(rank.page.kept(6)).digests for rank in ranks]
    assert digests[0] == digests[1] and len(set(digests)) == 3


def after_a_bad_verdict_only_the_record_of_the_step_before_counts() -> None:
    rank = Rank()
    sender = rank.state.records.writer.sender = mock.Mock()
    with stopped_gpu():
        rank.step(6, verdict=0)
    assert not rank.state.settle()
    assert rank.page.kept(6) is None and list(rank.state.records.by_step) == [5]
    assert rank.state.records.digests[-1].step == 5
    rank.state.records.writer.end_sending()
    sender.send.assert_not_called()


def the_next_node_gets_a_record_when_the_device_has_completed_it() -> None:
    rank, peer, (ours, theirs) = Rank(), Page.create(), socket.socketpair()
    rank.state.records.writer.sender = RecordSender(lambda: ours)
    receiver = RecordReceiver(theirs, peer, lambda label, record: None)

    def newest() -> bytes | None:
        receiver.receive()
        return peer.kept(6)

    with stopped_gpu():
        rank.step(6)
        assert newest() is None
    wait_until(newest, "the record")
    assert record_of(newest()) == record_of(rank.page.kept(6))


def a_seal_does_not_wait_and_an_old_snapshot_outlasts_its_area() -> None:
    rank = Rank()
    live = rank.state.live
    with stopped_gpu():
        rank.step(6)
        sealed = live.part_of(without_waiting(snapshot := live.committed.snapshot), 0)
    for step in range(7, 14):
        rank.state.settle()
        rank.stats.growing = torch.ones(4 << step, device="cuda")
        rank.step(step)
    assert closed_part(sealed)[:2] == live.part_of(snapshot, 0)[:2]
    assert record_of(rank.state.records.by_step[13]) == record_of(rank.page.kept(13))


def a_logged_value_is_written_on_arrival_unless_its_verdict_is_bad() -> None:
    log = mock.MagicMock()
    lines = LineQueue(log, Page.create(), 0, 0)
    for step in 1, 2:
        with stopped_gpu():
            for is_good in 0, 1:
                value = torch.full((), is_good, device="cuda")
                lines.add(step, {"loss": value}, Verdict(value))
            lines.write()
        wait_until(lambda step=step: log.log.call_count == step, "the line")
        log.log.assert_called_with(step, 0, 0, {"loss": 1})


def a_record_follows_a_buffer_to_other_memory() -> None:
    rank, new = Rank(), Rank(num_steps=0)
    model = rank.model
    changes = [
        lambda: setattr(model, "running_var", model.running_var + 1),
        lambda: setattr(model.running_var, "data", model.running_var + 1),
        lambda: model.mask.triu_().t_(),
    ]
    for step, change in enumerate(changes, 6):
        change()
        rank.step(step)
        rank.state.settle()
        new.restore(rank, step, rank.state.records.by_step[step])
        assert all(map(torch.equal, model.buffers(), new.model.buffers()))
