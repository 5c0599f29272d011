"""The random numbers of data workers and of prefetchers are those of torch, from any position."""

import queue
import random
import threading
from itertools import islice
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from resilient.core.state.small_state.rng import RandomState, set_seed
from resilient.errors import ConfigError
from tests.components.data.loaders import Hooks, hand_over, make_loader, steps_of


class Noisy(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> torch.Tensor:
        noise = torch.rand(()).item() + random.random() + numpy.random.rand()
        return torch.tensor(10 * index + noise)


class Wrapper:
    """Keeps `depth` batches ready, and draws a random number for each of them."""

    def __init__(self, loader: Any, depth: int = 1) -> None:
        self.loader, self.depth = loader, depth

    def __iter__(self):
        ready = []
        for batch in self.loader:
            ready.append(batch + torch.rand(()))
            if len(ready) > self.depth:
                yield ready.pop(0)
        yield from ready


class Preloading(Wrapper):
    """Is its own iterator, and relies on the length of its loader."""

    def __iter__(self):
        self._batches, self._num_left = iter(self.loader), len(self.loader)
        self._preload()
        return self

    def _preload(self) -> None:
        self._next = next(self._batches) + random.random() if self._num_left else None
        self._num_left -= 1

    def __next__(self):
        if (batch := self._next) is None:
            raise StopIteration
        self._preload()
        return batch


class Threaded(Wrapper):
    def __iter__(self):
        ready: queue.Queue[Any] = queue.Queue(1)

        def read() -> None:
            for batch in self.loader:
                ready.put(batch)
            ready.put(None)

        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        try:
            yield from iter(ready.get, None)
        finally:
            thread.join()


class Resetting(Wrapper):
    """Is its own iterator, and begins again after it has ended."""

    _batches: Any = None

    def __iter__(self):
        return self

    def __next__(self):
        self._batches = self._batches or iter(self.loader)
        if (batch := next(self._batches, None)) is None:
            self._batches = None
            raise StopIteration
        return batch


class Priming(Wrapper):
    """Fails if it cannot fill its queue at the start."""

    def __iter__(self):
        batches = (batch + torch.rand(()) for batch in self.loader)
        ready = [next(batches) for _ in range(3)]
        for batch in batches:
            ready.append(batch)
            yield ready.pop(0)
        yield from ready


LOADERS = {
    "a queue that must be full": lambda: Priming(DataLoader(Noisy(), 2, num_workers=1)),
    "persistent workers": lambda: DataLoader(Noisy(), 2, num_workers=2, persistent_workers=True),
    "two batches ahead": lambda: Wrapper(DataLoader(Noisy(), 2), depth=2),
    "two wrappers": lambda: Wrapper(Wrapper(DataLoader(Noisy(), 2)), depth=0),
    "an iterator with a worker": lambda: Preloading(DataLoader(Noisy(), 2, num_workers=1)),
    "an iterator that resets itself": lambda: Resetting(DataLoader(Noisy(), 2)),
    "a thread": lambda: Threaded(DataLoader(Noisy(), 2, num_workers=1)),
}


class AfterFault(Hooks):
    """Returns to the current generators when the loop over the batches begins, as the job does."""

    def __init__(self) -> None:
        super().__init__()
        self.num_passes, self._committed = 1, [RandomState().read()]

    def begin_pass(self) -> bool:
        if self._committed:
            RandomState().write(self._committed.pop())
        return True


def train_on(batch: torch.Tensor) -> list[float]:
    return [*batch.tolist(), torch.rand(()).item(), random.random()]


@pytest.mark.slow
@pytest.mark.parametrize("name", LOADERS)
def test_a_loader_continues_with_the_random_numbers_of_torch(name):
    set_seed(0)
    plain = LOADERS[name]()
    expected = [train_on(batch) for _ in range(2) for batch in plain]
    del plain
    set_seed(0)
    found, loader = [], make_loader(LOADERS[name](), None)
    for num_steps in (1, 2, 2, 3):
        found += [train_on(batch) for (batch,) in islice(steps_of(loader, 2), num_steps)]
        loader.close()
        loader = hand_over(loader, make_loader(LOADERS[name](), None, AfterFault()))
        set_seed(1)
    assert found == expected


def test_a_batch_that_is_given_back_comes_again_with_the_same_numbers():
    loader = make_loader(Noisy(), 2, num_workers=1, persistent_workers=True)
    _, second = islice(loader, 2)
    loader.take_back()
    assert torch.equal(next(iter(loader)), second)
    loader.close()


def test_random_numbers_that_would_differ_from_those_of_accelerate_are_refused():
    loader = make_loader(Noisy(), 2)
    loader.would_read_ahead = True
    assert list(steps_of(loader, 1))
    with pytest.raises(ConfigError, match="shares a generator"):
        for _ in steps_of(loader, 2):
            torch.rand(1)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("num_taken", [1, 3, 7])
def test_persistent_workers_draw_ahead_of_an_early_end_as_in_torch(num_workers, num_taken):
    data = torch.utils.data.ConcatDataset([Noisy(), Noisy()])
    options, found = {"num_workers": num_workers, "persistent_workers": True}, []
    built = make_loader(data, 2, **options)
    for loader in DataLoader(data, 2, **options), built:
        torch.manual_seed(0)
        found.append([])
        for _ in range(3):
            found[-1] += [batch.tolist() for batch in islice(loader, num_taken)]
            built.end_epoch()
    built.close()
    assert found[0] == found[1]


def test_a_caught_error_never_looks_like_the_end_of_the_epoch():
    batches = iter(make_loader([None, 1], 1))
    with pytest.raises(TypeError):
        next(batches)
    with pytest.raises(ConfigError, match="reads on"):
        next(batches)


@pytest.mark.parametrize("is_of_script", [False, True])
def test_another_collate_fn_is_never_ignored(is_of_script):
    loader = make_loader(own := DataLoader(range(4), 2), 2)
    (own if is_of_script else loader).collate_fn = list
    with pytest.raises(ConfigError, match="another collate_fn"):
        list(loader)


def test_the_ranks_of_a_replica_get_the_same_numbers_from_their_data_workers():
    batches = []
    for seed in range(2):
        set_seed(seed)
        batches.append(torch.cat(list(make_loader(Noisy(), 2, num_workers=1, is_shared=True))))
    assert torch.equal(*batches)


def test_the_loader_takes_the_place_of_the_prefetcher_in_the_script():
    wrapper = Wrapper(plain := DataLoader(range(8), 2))
    loader = make_loader(wrapper, None, rank=1, world_size=2)
    loader.depth += 1
    assert wrapper.depth == 2 and len(loader) == 2 and not hasattr(loader, "width")
    assert [batch.long().tolist() for batch in loader] == [[1, 3], [5, 7]]
    assert wrapper.loader is plain


class Counting(IterableDataset):
    def __iter__(self):
        return iter(range(4))


@pytest.mark.parametrize(("data", "exact"), [(Counting(), False), (range(4), True)])
def test_a_prefetcher_gets_one_batch_at_a_time_where_nothing_can_be_read_ahead(data, exact):
    loader = make_loader(Wrapper(DataLoader(data, 2)), None, exact=exact)
    batches = [batch for (batch,) in steps_of(loader)]
    assert [its.long().tolist() for its in batches] == [[0, 1], [2, 3]]
    assert all(its.is_floating_point() for its in batches)


def test_an_error_in_the_thread_of_a_prefetcher_reaches_the_loop():
    loader = make_loader(Threaded(DataLoader([0, 1, None], 1)), None)
    with pytest.raises(TypeError, match="NoneType"):
        list(loader)


@pytest.mark.parametrize(
    "batches_of",
    [
        lambda loader: islice(loader, 1, None),
        lambda loader: (batch for batch in loader for _ in range(2)),
        lambda loader: iter([*loader, *loader]),
    ],
    ids=["drops", "doubles", "reads twice"],
)
def test_a_wrapper_that_changes_the_number_of_batches_is_refused(batches_of):
    class Other(Wrapper):
        def __iter__(self):
            return batches_of(self.loader)

    with pytest.raises(ConfigError, match=r"Other.*prefetcher"):
        list(make_loader(Other(DataLoader(range(8), 2)), None))


@pytest.mark.parametrize("kind", [Wrapper, Preloading, Threaded])
def test_only_the_loop_may_set_the_epoch_of_the_sampler(kind):
    class Other(kind):
        def __iter__(self):
            self.loader.sampler.set_epoch(0)
            return super().__iter__()

    plain = DataLoader(range(8), 2, sampler=(sampler := DistributedSampler(range(8), 1, 0)))
    with pytest.raises(ConfigError, match="Other calls set_epoch"):
        next(iter(make_loader(Other(plain), None)))
    sampler.set_epoch(3)
    batches = list(make_loader(kind(plain), None))
    assert torch.cat(batches).long().tolist() == list(sampler) and sampler.epoch == 3


def test_a_prefetcher_with_its_own_generator_is_refused_at_once():
    with pytest.raises(ConfigError, match=r"generator Wrapper\.depth"):
        make_loader(Wrapper(DataLoader(range(8)), torch.Generator()), None)


def test_a_wrapper_of_another_length_or_of_several_loaders_is_refused_at_once():
    class Short(Wrapper):
        def __len__(self) -> int:
            return 3

    with pytest.raises(ConfigError, match=r"Short.*prefetcher"):
        make_loader(Short(DataLoader(range(8))), None)
    with pytest.raises(ConfigError, match=r"2 DataLoaders.*Wrapper"):
        make_loader(Wrapper(DataLoader(range(8)), DataLoader(range(8))), None)
