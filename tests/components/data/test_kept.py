"""A kept loader gives the batches and the random numbers of the plain one, from any position."""

import dataclasses
import itertools
import random
import threading
import time
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from resilient.core.data import kept, kinds, reader
from resilient.core.data.contents import BatchChecksum
from resilient.core.data.interfaces import Way
from resilient.core.data.reader import END, LoaderReader
from resilient.errors import ConfigError
from tests.components.data.loaders import KeptTraining
from tests.components.data.test_prefetch import Noisy, Preloading, Priming, Threaded, Wrapper


def train(loader: Any, batch: Any) -> list[Any]:
    return [torch.as_tensor(batch).tolist(), torch.rand(()).item(), random.random()]


def set_epoch(loader: Any, epoch: int) -> None:
    getattr(loader, "set_epoch", int)(epoch)


class Reshuffling(DataLoader):
    def set_epoch(self, epoch: int) -> None:
        self.sampler.seed = epoch


class CountingEpochs(Wrapper):
    def __iter__(self):
        self.loader.sampler.set_epoch(self.depth)
        yield from self.loader
        self.depth += 1


class OwnGenerator(Wrapper):
    def __iter__(self):
        return (batch + self.depth.random() for batch in self.loader)


class InPlace:
    """Its order depends on all earlier epochs, and is too large for a variable."""

    def __init__(self) -> None:
        self.order = list(range(1000))

    def __iter__(self):
        random.shuffle(self.order)
        return iter(self.order[:4])


class TooShort(Wrapper):
    def __len__(self) -> int:
        return 2


class DrawingLength(OwnGenerator):
    def __len__(self) -> int:
        return sum(1 for _ in self)


class Counting(Noisy):
    num_loaded = 0

    def __getitem__(self, index: int):
        self.num_loaded += 1
        return self.num_loaded + random.random()


def one_buffer():
    buffer = torch.zeros(2)
    for _ in range(4):
        yield buffer.add_(torch.rand(2))


def counting_function():
    epoch = 0

    def batches():
        nonlocal epoch
        epoch += 1
        return range(10 * epoch, 10 * epoch + 4)

    return batches


def sampled(kind: Any = DataLoader, **options: Any) -> DataLoader:
    return kind(range(8), 2, sampler=DistributedSampler(range(8), 1, 0), **options)


PERSISTENT = {"num_workers": 1, "persistent_workers": True}
LOADERS = {
    "a subclass with set_epoch": lambda: sampled(Reshuffling),
    "a wrapper that counts epochs": lambda: CountingEpochs(sampled()),
    "a generator of its own": lambda: OwnGenerator(sampled(), numpy.random.default_rng(0)),
    "a random order": lambda: DataLoader(Noisy(), 2, shuffle=True),
    "a queue that must be full": lambda: Priming(DataLoader(Noisy(), 2)),
    "an iterator": lambda: Preloading(DataLoader(Noisy(), 2)),
    "a thread": lambda: Threaded(sampled()),
    "a length that is too short": lambda: TooShort(DataLoader(Noisy(), 2), 0),
    "a length that reads": lambda: DrawingLength(sampled(), random.Random(0)),
    "a function with one buffer": lambda: one_buffer,
    "a function that counts": counting_function,
    "persistent workers": lambda: DataLoader(range(8), 2, shuffle=True, **PERSISTENT),
    "workers that draw": lambda: DataLoader(Noisy(), 2, **PERSISTENT),
    "hidden: workers that count": lambda: DataLoader(Counting(), 2, **PERSISTENT),
    "hidden: a large order": InPlace,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOADERS)
def test_any_iterable_continues_within_at_the_end_of_and_between_epochs(name):
    training = KeptTraining(LOADERS[name], train, set_epoch)
    expected = training.plain(4)
    faults = (4, 2), (4, 5), (4, 8), (3, None), (4, None)
    assert [step for fault in faults for step in training.until(*fault)] == expected
    assert len(expected) == 16
    assert training.ways[2:] == [Way.START if "hidden" in name else 0] * 3


def test_a_generator_without_a_seed_continues_as_in_the_first_call():
    seeds = itertools.chain([0], itertools.count())
    training = KeptTraining(lambda: OwnGenerator(sampled(), random.Random(next(seeds))), train)
    assert training.plain(2) == training.until(2, 2) + training.until(1) + training.until(2)


def test_the_steps_may_draw_from_a_generator_of_the_loader():
    training = KeptTraining(
        LOADERS["a generator of its own"], lambda loader, batch: (*batch, loader.depth.random())
    )
    assert training.plain(2) == training.until(2, 3) + training.until(1) + training.until(2)


class Counted(IterableDataset):
    """Has a state, which lacks the buffer of `num_buffered` samples."""

    num_reads = 0

    def __init__(self, num_buffered: int = 0) -> None:
        self.position, self.num_buffered = 0, num_buffered

    def __iter__(self):
        buffer = []
        while self.position < 400:
            Counted.num_reads, self.position = Counted.num_reads + 1, self.position + 1
            buffer.append(self.position)
            if len(buffer) > self.num_buffered:  # only every fifth sample shows the buffer
                yield buffer.pop(-1 if self.position % 5 else 0)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda data: data, DataLoader, StatefulDataLoader])
def test_the_data_is_read_once_and_a_state_bounds_the_reads_of_a_recovery(wrap):
    training = KeptTraining(lambda: wrap(Counted()), train, state_every=10)
    expected, Counted.num_reads = training.plain(2), 0
    found = training.until(2, 50)
    assert Counted.num_reads == 50
    for fault in (2, 390), (1, None), (2, 403), (2, 790), (2, None):
        Counted.num_reads = 0
        found += (steps := training.until(*fault))
        assert 8 <= Counted.num_reads - len(steps) <= 20
    assert found == expected


def test_an_incomplete_state_is_not_accepted():
    training = KeptTraining(lambda: Counted(3), train, state_every=10)
    assert training.until(2, 450) + training.until(2) == training.plain(2)
    assert training.ways == [0, Way.PASS]


def test_a_state_that_cannot_be_kept_gets_a_line_and_does_not_end_the_job(capfd):
    class Other(Counted):
        def state_dict(self):
            raise NotImplementedError("later")

    training = KeptTraining(Other, train)
    assert training.until(1, 30) + training.until(1) == training.plain(1)
    assert "loader (NotImplementedError: later)" in capfd.readouterr().err


def test_a_long_epoch_without_a_state_gets_one_line(capfd, monkeypatch):
    KeptTraining(sampled, train).until(2)
    monkeypatch.setattr(kept, "LONG_PASS_S", 0.0)
    KeptTraining(sampled, train).until(2)
    assert capfd.readouterr().err.count("would read all batches of this epoch again") == 1


def test_a_generator_gets_a_line_about_the_whole_training(capfd, monkeypatch):
    monkeypatch.setattr(kept, "LONG_PASS_S", 0.0)
    KeptTraining(one_buffer, train).until(1)
    assert capfd.readouterr().err.count("would read all batches of the training again") == 1


@pytest.mark.parametrize("later", [[9, 1, 2, 3], [0, 9, 2, 3], [0, 1, 9, 3], [0, 1]])
def test_other_batches_are_never_accepted(later):
    training = KeptTraining(iter([[0, 1, 2, 3], later]).__next__, train)
    training.until(1, 3)
    with pytest.raises(ConfigError, match="not repeat"):
        training.until(1)


def test_between_two_epochs_the_script_may_accept_other_batches():
    starts = itertools.count()
    training = KeptTraining(lambda: [next(starts), 7], train)
    training.until(2)
    with pytest.raises(ConfigError, match=r'other batches.*mark_handled\("loader"\)'):
        training.until(3)
    training.hooks.is_accepted = True
    assert len(training.until(3)) == 2


def test_a_stream_that_outlasts_its_epochs_never_begins_again():
    def make():
        samples = ([index, time.monotonic_ns()] for index in itertools.count())
        return lambda: itertools.islice(samples, 4)

    training = KeptTraining(make, train)
    training.until(2)
    with pytest.raises(ConfigError, match="skipped or repeated"):
        training.until(3)


@pytest.mark.slow
def test_a_batch_that_is_equal_by_chance_does_not_verify_a_position():
    def mixture():
        sources = [itertools.count(1000 * number) for number in range(3)]
        return (next(sources[torch.randint(3, ())]) for _ in range(70))

    num_refused = 0
    for step in range(25, 65):
        training = KeptTraining(lambda: mixture, train)
        try:
            found = training.until(1, step) + training.until(1)
            assert found == training.plain(1)
        except ConfigError:
            num_refused += 1
    assert num_refused > 30


def test_a_question_for_the_length_does_not_undo_the_draws_of_a_thread():
    class Drawing:
        def __iter__(self):
            self.may_draw, drawn = threading.Event(), []
            self.thread = threading.Thread(
                target=lambda: self.may_draw.wait() and drawn.append(random.random())
            )
            self.thread.start()
            yield 0.0
            len(self)
            yield from [*drawn, random.random()]

        def __len__(self):
            self.may_draw.set()
            self.thread.join()
            return 3

    training = KeptTraining(Drawing, lambda loader, batch: batch)
    assert training.until(1) == training.plain(1)


class Cursor:
    def __init__(self, rank: int) -> None:
        self.position = rank

    def __iter__(self):
        for _ in range(4):
            yield self.position
            self.position += 2


def test_a_rank_that_borrows_a_log_keeps_its_own_cursor():
    donor, loader = KeptTraining(lambda: Cursor(0), train), Cursor(1)
    donor.until(2)
    own = LoaderReader(loader, lambda epoch: iter(loader), donor.hooks, 1, 100)
    own.borrow(donor.hooks.own_state, BatchChecksum(9).value())
    own.repeat_epochs(Way.START)
    own.adopt(own.open())
    assert list(iter(own.read, END)) == [17, 19, 21, 23]


class Growing:
    width = 1

    def __iter__(self):
        return (self.width + torch.rand(()) for _ in range(300))


def test_a_log_stays_small_if_each_step_draws_and_assigns():
    def widen(loader: Any, batch: Any) -> list[Any]:
        loader.width += 1
        return train(loader, batch)

    training = KeptTraining(Growing, widen)
    found = training.until(2, 290)
    assert len(training.hooks.own_state) < 110_000
    assert found + training.until(1) + training.until(2) == training.plain(2)


def test_a_log_stays_small_over_many_epochs():
    training = KeptTraining(LOADERS["a random order"], train)
    found = training.until(60, 230)
    assert len(training.hooks.own_state) < 100_000
    assert found + training.until(60) == training.plain(60)


@pytest.mark.slow
def test_neither_the_log_nor_a_recovery_grows_with_the_epochs(monkeypatch):
    """The smaller limit lets 1,000 epochs stand for more of them."""
    monkeypatch.setattr(reader, "_MAX_EARLIER_BYTES", 1000)
    training = KeptTraining(lambda: [3, 4], lambda loader, batch: batch)
    sizes, reads = [], []
    for num_epochs in 300, 1000:
        training.until(num_epochs, 2 * num_epochs - 1)
        sizes.append(len(training.hooks.own_state))
        before = training.hooks.num_skipped
        assert training.until(num_epochs) == [4]
        reads.append(training.hooks.num_skipped - before)
    assert sizes[1] <= sizes[0] + 16 < 1500 and reads == [1, 1]


def test_the_outlines_of_old_epochs_still_lead_a_generator_to_its_position(monkeypatch):
    monkeypatch.setattr(reader, "_MAX_EARLIER_BYTES", 0)
    lengths = [2, 2, 2, 2, 3, 1, 3, 3, 3, 3, 3, 2, 2, 2, 2]

    class Shares:
        def __init__(self) -> None:
            self.lengths, self.samples = iter(lengths), itertools.count()

        def __iter__(self):
            return itertools.islice(self.samples, next(self.lengths))

    training = KeptTraining(Shares, lambda loader, batch: batch)
    found = [batch for step in (14, 25, 32, None) for batch in training.until(len(lengths), step)]
    assert found == list(range(sum(lengths))) and training.ways[1:] == [Way.START] * 3
    restored = LoaderReader([], iter, training.hooks, 1, 100)
    restored.decode(training.hooks.own_state)
    steps = itertools.accumulate(lengths, initial=0)
    expected = list(zip(itertools.count(), steps, lengths, strict=False))
    assert [(log.epoch, log.step, log.reads.num) for log in restored.passes] == expected


class Augmented(Noisy):
    def __init__(self) -> None:
        self.generator = numpy.random.default_rng(0)

    def __getitem__(self, index: int):
        return random.random() + numpy.random.rand() + torch.rand(()) + self.generator.random()


class AugmentedStream(IterableDataset):
    def __iter__(self):
        return (torch.rand(()) for _ in range(4))


@pytest.mark.slow
@pytest.mark.parametrize("data", [Augmented, AugmentedStream])
@pytest.mark.parametrize("wrap", [lambda loader: loader, Wrapper])
def test_a_recovery_reads_one_epoch_of_persistent_workers_that_draw(data, wrap):
    options = {"num_workers": 2, "persistent_workers": True, "multiprocessing_context": "fork"}
    training = KeptTraining(lambda: wrap(DataLoader(data(), 2, **options)), train)
    found = training.until(12, 42)
    size, before = len(training.hooks.own_state), training.hooks.num_skipped
    found += training.until(12)
    assert found == training.plain(12) and len(found) == 48
    assert training.hooks.num_skipped - before == 1 + 2, "the first batch, and those of epoch 10"
    assert size < 130_000


def test_the_last_step_of_an_epoch_may_be_short():
    def flags(loader: Any, batch: int) -> tuple[int, bool, bool]:
        return batch, loader.step_due, loader.is_last_batch

    training = KeptTraining(lambda: range(5), flags, accumulate=2)
    found = training.until(1, 1) + training.until(1)
    assert found == [(batch, batch in (1, 3, 4), batch == 4) for batch in range(5)]


@dataclasses.dataclass
class Holder:
    inputs: Any


def with_a_cycle() -> Holder:
    holder = Holder({})
    holder.inputs.update(holder=holder, inputs=holder.inputs)
    return holder


@pytest.mark.parametrize(
    "batch_of",
    [
        lambda n: ["text", str(n)],
        lambda n: {"prompt": [f"a {n}"], "weight": torch.ones(1), "file": f"/{time.monotonic()}/a"},
        lambda n: (torch.tensor(n), numpy.float32, torch.ones(2, device="meta"), with_a_cycle()),
        lambda n: {"x": numpy.full(3, n), "time": time.monotonic()},
        lambda n: SimpleNamespace(inner=Holder(torch.tensor([n], dtype=torch.bfloat16))),
        lambda n: torch.full((2, 3, 4, 4), n).to(memory_format=torch.channels_last),
        lambda n: torch.tensor([0, n]).to_sparse(),
        lambda n: torch.full((4095, 8), n).index_fill(1, torch.tensor(0), 0),
    ],
)
def test_the_checksum_shows_the_content_of_any_batch(batch_of):
    first, again, other = (BatchChecksum(batch_of(n)).value() for n in (1, 1, 2))
    assert first == again != other


def test_only_the_plain_classes_of_torch_are_rebuilt_without_a_request():
    patched = sampled()
    patched.set_epoch = print
    others = sampled(Reshuffling), DataLoader(range(8)), Wrapper(sampled()), patched
    assert kinds.is_standard(sampled(), (0, 1)) and not kinds.is_standard(sampled(), (0, 2))
    assert not any(kinds.is_standard(loader, (0, 1)) for loader in others)
