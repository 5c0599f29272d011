"""The checks of test_records.py. Each of them runs in a process of its own."""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from torch import nn

import resilient
from resilient.core.loop.metrics import LineQueue
from resilient.core.protocol.model import ResumeKind, ResumePoint, Version
from resilient.core.protocol.page import Page
from resilient.core.state.objects.optimizers import hyperparameters_in
from resilient.core.state.objects.values import load
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.record import RankRecord, dump_fields, record_of
from resilient.core.state.verdict import Verdict
from tests.components.state.writing import checkpoint_step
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

    def step(self, step: int) -> None:
        self.model.running_mean += 1
        self.model.num_batches_tracked += 1
        self.stats.count += 1
        self.stats.total += step
        self.model.last = self.stats.total * 2
        self.rate /= 2
        checkpoint_step(self.state, step)

    def restore(self, other: Rank, step: int) -> None:
        record = other.state.records.find(Version(step))
        self.state.rank_state.restore(other.state.live.checkpoint.snapshot, record)


def a_record_restores_a_new_process() -> None:
    rank, new = Rank(), Rank(num_steps=0)
    rank.model.mask.data.triu_()
    rank.step(6)
    rank.stats.total += 100  # this belongs to the next step
    rank.rate += 100
    new.restore(rank, 6)
    assert (new.stats.count, new.stats.total.item(), new.model.last.item()) == (6, 21, 42)
    assert new.model.running_mean.tolist() == [6] * 3 and new.model.mask.sum() == 6
    assert (
        hyperparameters_in(rank.state.live.checkpoint.snapshot.metadata)["sgd.param_groups.0.lr"]
        == 2**-6
    )
    assert not new.notes


def many_values_need_one_transfer() -> None:
    plains = {str(n): torch.full((n % 3,), n, device="cuda").float() for n in range(1000)}
    cpu = mock.Mock(side_effect=torch.Tensor.cpu)
    with mock.patch.object(torch.Tensor, "cpu", lambda tensor: cpu(tensor)):
        values = dump_fields(plains)
    assert cpu.call_count == 1
    assert all(torch.equal(load(values[key]), tensor) for key, tensor in plains.items())


def a_write_that_the_host_does_not_see_is_restored_and_undone() -> None:
    rank, new, third = Rank(), Rank(num_steps=0), Rank(num_steps=0)
    table, constant = new.model.tables
    first = rank.model.tables[1].item()  # the whole attribute returns, as on a CPU
    rank.model.tables[0].data[1].add_(7)
    rank.step(6)
    rank.model.tables[0].data[2].add_(9)  # this belongs to the next step
    new.restore(rank, 6)
    assert (table.tolist(), constant.item()) == ([0, 7, 0], first) and not new.notes
    rank.restore(rank, 6)
    new.step(7)
    third.restore(new, 7)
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
        checkpoint_step(state, 5)
        side.synchronize()
        last.zero_()
        state.rank_state.restore(state.live.checkpoint.snapshot, state.records.find(Version(5)))
        assert last[1] == 5, name


def the_records_are_those_of_a_cpu() -> None:
    def essence(record: RankRecord) -> tuple:
        buffers = {key: data for key, data in record.values.items() if "buffers" in key}
        return buffers, set(record.values), [d.step for d in record.digests]

    found = []
    for rank in Rank("cpu"), Rank():
        rank.step(6)
        torch.cuda.synchronize()
        found.append(essence(newest := record_of(rank.state.records.find(Version(6)))))
    assert found[0] == found[1]
    assert not any("mask" in key for key in newest.values)


def the_digest_shows_a_parameter_and_a_learning_rate() -> None:
    ranks = [Rank() for _ in range(4)]
    ranks[2].model.weight.data += 1
    ranks[3].rate += 1
    for rank in ranks:
        rank.step(6)
    torch.cuda.synchronize()
    digests = [record_of(rank.state.records.find(Version(6))).digests for rank in ranks]
    assert digests[0] == digests[1] and len(set(digests)) == 3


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
        new.restore(rank, step)
        assert all(map(torch.equal, model.buffers(), new.model.buffers()))
