"""The lists of `lookahead=` are those that a queue makes of torch's batches, after any fault."""

import random
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import islice
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from resilient.core.data.base import LoaderContext
from resilient.core.data.kept import KeptLoader
from resilient.core.state.small_state.rng import set_seed
from resilient.errors import ConfigError
from resilient.ext.inject.plain_job import PlainKeptLoader, PlainLoader
from tests.components.data.loaders import (
    Hooks,
    KeptTraining,
    hand_over,
    joined,
    make_loader,
    steps_of,
)
from tests.components.data.test_loader_skips import Damaged, Generated
from tests.components.data.test_prefetch import AfterFault, Noisy, Wrapper


def lists_of(batches: Iterable[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield the right lists for `lookahead=2`."""
    ready = []
    for batch in batches:
        ready.append(batch.clone())
        if len(ready) == 3:
            yield [ready.pop(0), *map(torch.clone, ready)]
    while ready:
        yield [ready.pop(0), *map(torch.clone, ready)]


def use(batches: list[torch.Tensor]) -> list[Any]:
    """Return the values of a list, and overwrite its batches."""
    values = [batch.tolist() for batch in batches]
    for batch in batches:
        batch.fill_(-1)
    return values


def train_on(batches: list[torch.Tensor]) -> Any:
    return use(batches), torch.rand(()).item(), random.random()


def kept(iterable: Any, hooks: Hooks, **options: Any) -> KeptLoader:
    return KeptLoader(LoaderContext(hooks, (0, 1), True, 1, {}, dict), iterable, **options)


class Counted:
    """Counts the loads of each sample."""

    def __init__(self, length: int) -> None:
        self.length, self.loads = length, Counter[int]()

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> int:
        self.loads[index] += 1
        return index


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(range(22))


# ---------------------------------------------------------------- built loaders


@pytest.mark.parametrize("options", [{}, {"accumulate": 2}, {"exact": True}], ids=str)
def test_the_lists_have_the_batches_of_torch_and_each_is_loaded_once(options):
    sampler, expected = DistributedSampler(range(26), 2, 1, seed=3), []
    for epoch in range(2):
        sampler.set_epoch(epoch)
        expected += map(use, lists_of(DataLoader(range(26), 2, sampler=sampler)))
    options = {"rank": 1, "world_size": 2, "shuffle": True, "seed": 3, **options}
    loader = make_loader(data := Counted(26), 2, lookahead=2, **options)
    data.loads.clear()
    assert [use(batches) for batches in joined(steps_of(loader, 2))] == expected
    assert sum(data.loads.values()) == 2 * 13


@pytest.mark.parametrize("num_workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_fault_changes_no_random_number(num_workers, capfd):
    set_seed(0)
    plain = DataLoader(Noisy(), 1, num_workers=num_workers)
    expected = [train_on(batches) for _ in range(2) for batches in lists_of(plain)]
    set_seed(0)
    options = {"lookahead": 2, "num_workers": num_workers}
    found, loader = [], make_loader(Noisy(), 1, **options)
    for num_steps in (1, 1, 4, 1, 2, 7):
        found += [train_on(batches) for (batches,) in islice(steps_of(loader, 2), num_steps)]
        loader.close()
        loader = hand_over(loader, make_loader(Noisy(), 1, AfterFault(), **options))
        set_seed(1)
    assert found == expected and not capfd.readouterr().err


class Curriculum:
    """Has a generator of its own, and a level that the script sets."""

    def __init__(self) -> None:
        self.draw, self.level = random.Random(0), 0

    def __len__(self) -> int:
        return 6

    def __getitem__(self, index: int) -> float:
        return 100 * self.level + index + self.draw.random()


def test_a_batch_is_loaded_again_with_the_variables_of_its_first_load(capfd):
    def step(data: Curriculum, batches: Any) -> Any:
        data.level += 1
        return use(batches)

    plain = Curriculum()
    expected = [step(plain, batches) for batches in lists_of(DataLoader(plain))]
    found, old = [], None
    for num_steps in (1, 1, 2, 2):
        loader = make_loader(data := Curriculum(), 1, lookahead=2)
        loader.watch_writes("loader", {})
        if old is not None:
            hand_over(old, loader)._hooks.writes.write(old._hooks.writes.read())
        found += [step(data, batches) for batches in islice(loader, num_steps)]
        old = loader
    assert found == expected and not capfd.readouterr().err


def test_a_batch_that_differs_from_the_one_that_was_shown_is_refused():
    next(iter(old := make_loader([0, 1, 2, 3], 1, lookahead=2)))
    loader = hand_over(old, make_loader([0, 1, 2, 3], 1, lookahead=2))
    loader.dataset[2] = 7
    with pytest.raises(ConfigError, match="lookahead= has shown"):
        next(iter(loader))


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 2}], ids=str)
def test_fewer_ranks_train_on_each_sample_once(options):
    def make(rank: int, world_size: int) -> Any:
        place = {"rank": rank, "world_size": world_size}
        return make_loader(range(36), 2, lookahead=2, shuffle=True, **place, **options)

    old = [make(rank, 3) for rank in range(3)]
    trained = [use(batches)[0] for loader in old for batches in islice(loader, 2)]
    for rank in range(2):
        loader = hand_over(old[rank], make(rank, 2))
        assert loader.step_due  # a loop must read this attribute
        lists = [(use(batches), loader.batch_weight) for batches in loader]
        firsts = [batches[0] for batches, _ in lists]
        assert [batches for batches, _ in lists] == [firsts[n : n + 3] for n in range(len(firsts))]
        trained += [batches[0] for batches, weight in lists if weight]
    assert sorted(joined(trained)) == list(range(36))


@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_stream_has_the_same_lists_after_a_fault(accumulate):
    options = {"lookahead": 2, "accumulate": accumulate, "state_every": 2}
    found, loader = [], make_loader(Numbers(), 2, **options)
    for num_steps in (1, 3, 1, None):
        found += map(use, joined(islice(steps_of(loader), num_steps)))
        loader = hand_over(loader, make_loader(Numbers(), 2, **options))
    assert found == list(map(use, lists_of(DataLoader(Numbers(), 2))))


@pytest.mark.parametrize("options", [{}, {"whole_batches": True}], ids=str)
def test_a_rank_with_several_shards_of_a_stream_gets_what_it_has_seen(options):
    def shard(number: int, num_shards: int, epoch: int) -> range:
        return range(100 * number, 100 * number + 9 + 4 * number)

    def read(lookahead: int | None) -> list[Any]:
        loader = make_loader(shard, 2, lookahead=lookahead, num_replicas=2, accumulate=2, **options)
        assert loader.step_due  # a loop must read this attribute
        return list(loader)

    firsts, lists = use(read(None)), list(map(use, read(2)))
    assert lists == [firsts[n : n + len(lists[n])] for n in range(len(firsts))]
    assert [len(batches) for batches in lists[:5]] == [3] * 5


@pytest.mark.parametrize("data", [range(22), Numbers()], ids=["indexed", "stream"])
def test_a_look_and_an_evaluation_get_lists(data):
    expected, hooks = list(map(use, lists_of(DataLoader(data, 2)))), Hooks()
    loader = make_loader(data, 2, hooks, lookahead=2)
    assert list(map(use, islice(loader, 2))) == expected[:2]
    loader.take_back()
    assert use(next(iter(loader))) == expected[1]
    hooks.begin_pass = bool  # the script only looks at the first batch
    assert use(next(iter(loader))) == expected[0]
    (hooks := Hooks()).protected = False
    assert list(map(use, make_loader(data, 2, hooks, lookahead=2))) == expected
    assert list(map(use, kept(DataLoader(data, 2), hooks, lookahead=2))) == expected
    assert use(next(iter(make_loader(data, 2, lookahead=0)))) == [[0, 1]]


# ---------------------------------------------------------------- skipped steps

SKIPPED, BAD = ((0, 0), (5, 6)), (0, 5, 6)
AROUND_SKIPS = [[1], [1, 2, 3], [2, 3, 4], [3, 4], [4], [4], [4], [7, 8, 9], [8, 9], [9]]
"""For each step, the steps from which the batches of its list come."""


def steps_in(batches: list[torch.Tensor]) -> list[int]:
    return joined(use(batches))


def collate(samples: list[int]) -> torch.Tensor:
    return torch.tensor([Damaged(1, BAD)[sample] for sample in samples])


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("lengths", [[10], [1] * 10])
def test_a_list_of_a_built_loader_ends_before_a_skipped_step(is_stream, lengths):
    data, hooks, state, found = Damaged(1, (), 10), Hooks(), None, []
    hooks.skipped = SKIPPED
    for num_steps in lengths:
        options = {"collate_fn": collate, "lookahead": 2}
        loader = make_loader(Generated(data) if is_stream else data, 1, hooks, **options)
        if state:
            loader.load_state_dict(state)
        for batches in islice(loader, num_steps):
            found.append(steps_in(batches))
            hooks.step += 1
        state = loader.state_dict()
    assert found == AROUND_SKIPS


@pytest.mark.parametrize("faults", [(), range(1, 10)])
def test_a_list_of_a_kept_loader_ends_before_a_skipped_step(faults):
    training = KeptTraining(
        lambda: DataLoader(Damaged(1, BAD, 10)), lambda _, batches: steps_in(batches), lookahead=2
    )
    training.hooks.skipped = SKIPPED
    assert joined(training.until(1, fault) for fault in (*faults, None)) == AROUND_SKIPS


def test_a_loop_that_accumulates_by_hand_has_the_same_lists_after_a_fault():
    def lists(lengths: list[int]) -> list[list[int]]:
        hooks, state, found = Hooks(), None, []
        hooks.skipped = ((3, 3),)
        for num_steps in lengths:
            loader = make_loader(Damaged(2, [3], 5), 1, hooks, lookahead=2)
            if state:
                loader.load_state_dict(state)
            for batches in islice(loader, 2 * num_steps):
                found.append(steps_in(batches))
                hooks.step = len(found) // 2
            state = loader.state_dict()
        return found

    assert lists([5]) == lists([1] * 5)
    assert lists([5])[:2] == [[0, 0, 1], [0, 1, 1]]


@pytest.mark.parametrize("kind", ["indexed", "stream", "kept"])
def test_the_step_of_a_damaged_batch_gets_the_blame(kind):
    data, hooks = range(1, 10), Hooks()
    if kind == "kept":
        loader = kept(DataLoader(data, collate_fn=collate), hooks, lookahead=2)
        loader.begin_training("loader")
    else:
        data = Generated(data) if kind == "stream" else data
        loader = make_loader(data, 1, hooks, collate_fn=collate, lookahead=2)
    with pytest.raises(ValueError, match="damaged"):
        for _ in loader:
            hooks.step += 1
    assert hooks.blamed[1] == 4


# ---------------------------------------------------------------- kept loaders


class OneBuffer:
    def __iter__(self):
        buffer = torch.zeros(2)
        return (buffer.fill_(number) for number in range(8))


KEPT = {
    "random numbers": lambda: DataLoader(Noisy(), shuffle=True),
    "a state": lambda: StatefulDataLoader(range(24)),
    "one buffer": OneBuffer,
}


@pytest.mark.parametrize("name", KEPT)
def test_a_kept_loader_has_the_same_lists_after_a_fault(name):
    set_seed(0)
    plain = KEPT[name]()
    expected = [train_on(batches) for _ in range(2) for batches in lists_of(plain)]
    training = KeptTraining(
        KEPT[name], lambda _, batches: train_on(batches), lookahead=2, state_every=1
    )
    faults = 1, 6, 7, 9, len(expected) - 1, None  # a state needs many steps without a fault
    assert joined(training.until(2, fault) for fault in faults) == expected
    assert not any(training.ways)


@pytest.mark.parametrize("is_generator", [True, False])
def test_no_batch_is_lost_if_the_loop_ends_the_epoch(is_generator):
    numbers, hooks, found = (number for number in range(99)), Hooks(), []
    loader = kept(numbers if is_generator else lambda: numbers, hooks, lookahead=2)
    loader.begin_training("loader")
    with nullcontext() if is_generator else pytest.raises(ConfigError, match="left out"):
        for hooks.epoch in range(3):
            found += islice(loader, 2)
            loader.end_epoch()
    assert found == [[n, n + 1, n + 2] for n in range(6 if is_generator else 2)]


# ---------------------------------------------------------------- the rest


def test_the_plain_run_of_a_check_has_the_same_lists():
    expected = list(map(use, lists_of(DataLoader(range(9), 2))))
    built = PlainLoader(range(9), 2)
    built.lookahead = 2
    for loader in built, PlainKeptLoader(DataLoader(range(9), 2), 1, 2, 1, int):
        next(iter(loader))
        assert [(use(batches), loader.is_at_end) for batches in loader] == [
            (batches, len(batches) == 1) for batches in expected
        ]


def test_what_cannot_work_is_refused():
    with pytest.raises(ConfigError, match=r"least 0.*-1"):
        make_loader(range(4), 1, lookahead=-1)
    with pytest.raises(ConfigError, match=r"rebuild.*Wrapper.*lookahead="):
        make_loader(Wrapper(DataLoader(range(4))), None, lookahead=1)
    with pytest.raises(ConfigError, match="cannot be copied"):
        list(make_loader(range(4), 1, collate_fn=lambda _: threading.Lock(), lookahead=1))
    built, own = make_loader(range(4), 1, lookahead=1), DataLoader(range(4))
    built.would_read_ahead, own.end_of_dataloader = True, False  # these show Accelerate
    for loader in built, kept(own, Hooks(), lookahead=1):
        with pytest.raises(ConfigError, match="Accelerate"):
            iter(loader)
