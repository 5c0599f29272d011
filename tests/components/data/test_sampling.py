"""`job.loader` gives the batches of torch's DataLoader, and continues them after a fault."""

import random
import tracemalloc
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import cycle, islice
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from resilient.core.data.order import set_epoch
from resilient.core.data.order.draws import in_batches, read_all
from resilient.core.data.sampling import Shuffler
from resilient.core.state.encoding import pack
from resilient.errors import ConfigError
from tests.components.data.loaders import Hooks, hand_over, joined, make_loader, steps_of
from tests.components.ranks import run_ranks

DATA = list(range(29))
BUCKETS = [part.tolist() for part in torch.arange(29).split([2, 6, 3, 5, 4, 1, 8])]


def epochs_of(loader: Any, num_epochs: int = 2) -> list[tuple[Any, float]]:
    """Return each batch with a random number, as a model with dropout would draw it."""
    torch.manual_seed(1)
    found = []
    for epoch in range(num_epochs):
        if type(loader) is DataLoader and hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(epoch)
        found += [(batch, torch.rand(()).item()) for batch in loader]
        if type(loader) is not DataLoader:
            loader._hooks.epoch += 1
            loader.end_epoch()
    return found


@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize(
    "options",
    [{}, {"drop_last": True}, {"num_workers": 1, "persistent_workers": True}, {"batch_size": None}],
    ids=str,
)
def test_each_rank_gets_the_batches_and_random_numbers_of_torch(options, accumulate):
    options = {"batch_size": 3, "collate_fn": lambda its: its} | options
    for rank in (0, 2):
        plain = DataLoader(DATA, sampler=DistributedSampler(DATA, 3, rank, seed=5), **options)
        hooks = Hooks()
        loader = make_loader(
            DATA, hooks=hooks, rank=rank, world_size=3, shuffle=True, seed=5,
            accumulate=accumulate, **options,
        )  # fmt: skip
        assert loader.step_due and len(loader) == len(plain)
        assert epochs_of(loader) == epochs_of(plain)
        loader.close()
        assert len(hooks.batches) == 2 * -(-len(plain) // accumulate)
        shares = {
            3 * its.num_samples / step.num_samples
            for step in hooks.batches
            for its in step.microbatches
        }
        assert shares == {1}


class Backwards(DistributedSampler):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)

    def __iter__(self):
        return reversed(list(super().__iter__()))


class Twice:
    """Knows its rank, but is no DistributedSampler. Its shards have unequal lengths."""

    def __init__(self, size: int, num_replicas: int, rank: int) -> None:
        self.size, self.num_replicas, self.rank = size, num_replicas, rank
        self.indices = [index // 2 for index in range(2 * size)][rank::num_replicas]

    def __len__(self) -> int:
        return len(self.indices)

    def __iter__(self):
        return iter(self.indices)


class InPlace:
    """Shuffles its list in place, so each order depends on the one before."""

    def __init__(self) -> None:
        self.batches, self.rng = list(BUCKETS), numpy.random.default_rng(3)

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self):
        self.rng.shuffle(self.batches)
        return iter(self.batches)


class Counting(RandomSampler):
    def __init__(self) -> None:
        super().__init__(DATA)
        self.num_passes = 0

    def __iter__(self):
        self.num_passes += 1
        return iter(sorted(super().__iter__(), key=lambda index: index % (1 + self.num_passes)))


def weighted() -> Any:
    return WeightedRandomSampler(range(1, 30), 40, generator=torch.Generator().manual_seed(2))


Options = Callable[[int, int], dict[str, Any]]
OF_RANK: dict[str, Options] = {
    "own": lambda n, rank: {"sampler": DistributedSampler(DATA, n, rank, seed=3, drop_last=True)},
    "subclass": lambda n, rank: {"sampler": Backwards(DATA, n, rank)},
    "look-alike": lambda n, rank: {"sampler": Twice(29, n, rank)},
    "in-batches": lambda n, rank: {
        "batch_sampler": BatchSampler(Backwards(DATA, n, rank), 4, False)
    },
}
OF_ALL: dict[str, Options] = {
    "weighted": lambda *_: {"sampler": weighted()},
    "counting": lambda *_: {"sampler": Counting()},
    "lists": lambda *_: {"batch_sampler": BUCKETS},
    "in-place": lambda *_: {"batch_sampler": InPlace()},
}


def options_of(name: str, world_size: int, rank: int) -> dict[str, Any]:
    options = (OF_RANK | OF_ALL)[name](world_size, rank)
    return options | {"batch_size": 4 if "sampler" in options else 1, "collate_fn": list}


def loader_of(name: str, world_size: int, rank: int, **more: Any) -> Any:
    options = options_of(name, world_size, rank)
    return make_loader(DATA, rank=rank, world_size=world_size, **options, **more)


@pytest.mark.parametrize("name", OF_RANK)
def test_a_sampler_that_knows_its_rank_is_used_as_it_is(name):
    """The script never calls `set_epoch`, so the order repeats."""
    plain = DataLoader(DATA, **options_of(name, 3, 1))
    assert joined(steps_of(loader_of(name, 3, 1), 2)) == [*plain, *plain]


@pytest.mark.parametrize("name", OF_ALL)
def test_on_one_rank_any_sampler_gives_the_batches_and_random_numbers_of_torch(name):
    assert epochs_of(loader_of(name, 1, 0), 3) == epochs_of(
        DataLoader(DATA, **options_of(name, 1, 0)), 3
    )


def test_the_ranks_take_turns_with_the_indices_or_batches_of_any_other_sampler():
    whole = list(weighted())
    for rank in range(3):
        turns = DistributedSampler(whole, 3, rank, shuffle=False)
        assert list(loader_of("weighted", 3, rank)) == list(
            DataLoader(whole, 4, sampler=turns, collate_fn=list)
        )
        loader = loader_of("lists", 3, rank)
        assert len(loader) == 3 and list(loader) == (BUCKETS + BUCKETS[:2])[rank::3]


@pytest.mark.slow
@pytest.mark.parametrize("whole_batches", [False, True])
@pytest.mark.parametrize("name", OF_RANK | OF_ALL)
def test_new_loaders_continue_with_the_same_steps_on_any_number_of_ranks(name, whole_batches):
    """Each step is made by new loaders, as in new processes."""

    def loaders(world_size: int) -> list[Any]:
        more = {"num_replicas": 3, "accumulate": 2, "whole_batches": whole_batches}
        if name in ("lists", "in-place") and not whole_batches:  # a mean cannot join their batches
            with pytest.raises(ConfigError, match="differ in size"):
                list(loader_of(name, 2, 0, **more))
            more["normalization"] = "step"
        found = [loader_of(name, world_size, rank, **more) for rank in range(world_size)]
        assert not any(loader.batch_weight for loader in found)
        return found

    def samples(step: Any) -> list[Any]:
        return sorted(joined(step) if whole_batches else joined(joined(step)))

    def of_rank(loader: Any) -> list[Any]:
        torch.manual_seed(1)
        return list(steps_of(loader, 3))

    expected = [samples(step) for step in zip(*map(of_rank, loaders(3)), strict=True)]
    torch.manual_seed(1)
    last, found = loaders(1)[0], []
    for number in range(len(expected)):
        state, step = torch.get_rng_state(), []
        for loader in (new := loaders((2, 3, 1, 4, 3)[number % 5])):
            steps = steps_of(hand_over(last, loader), 3)
            torch.set_rng_state(state)
            if loader.num_done:  # the job undoes the seed that this iterator draws
                loader._draw_seed = lambda: None
            step.append(next(steps))
            if loader.is_at_end:
                loader._hooks.epoch += 1
                loader.end_epoch()
        last = new[0]
        found.append(samples(step))
    assert found == expected


def with_a_later_epoch(*arguments: Any) -> DistributedSampler:
    sampler = DistributedSampler(*arguments)
    sampler.set_epoch(7)
    return sampler


def with_the_usual_condition(
    first: int, size: int, *, on_one: Any = RandomSampler, on_several: Any = DistributedSampler
) -> list[Any]:
    """Return the loaders of a script that has a sampler with a rank only on several ranks."""
    set_epoch.watch()
    samplers = [on_several(DATA, size, rank) if size > 1 else on_one(DATA) for rank in range(size)]
    return [
        make_loader(
            DataLoader(DATA, 4, sampler=sampler, collate_fn=list), None,
            rank=rank, world_size=size, num_replicas=first,
        )
        for rank, sampler in enumerate(samplers)
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("first", "kinds"),
    [
        (3, {"on_several": partial(DistributedSampler, seed=5)}),
        (3, {"on_several": partial(DistributedSampler, drop_last=True)}),
        (
            2,
            {"on_several": partial(DistributedSampler, shuffle=False), "on_one": SequentialSampler},
        ),
        (1, {}),
        (1, {"on_one": SequentialSampler}),
    ],
)
def test_a_training_keeps_its_first_sampler_from_one_rank_to_several_and_back(first, kinds):
    def steps(sizes: list[int]) -> list[list[int]]:
        torch.manual_seed(1)
        last, found = None, []
        for size in cycle(sizes):
            state, step = torch.get_rng_state(), []
            for loader in with_the_usual_condition(first, size, **kinds):
                last and hand_over(last, loader)
                epoch = loader._hooks.epoch
                getattr(loader.sampler, "set_epoch", int)(epoch)
                torch.set_rng_state(state)
                step += joined(next(steps_of(loader, 3)))
                if loader.is_at_end:
                    loader._hooks.epoch += 1
                    loader.end_epoch()
            last, found = loader, [*found, sorted(step)]
            if last._hooks.epoch == 3:
                return found

    found = steps([first, 1, 1, 2, 1, 3, 2])
    assert found == steps([first])
    assert len(set(joined(found[: len(found) // 3]))) >= len(DATA) - len(DATA) % first


@pytest.mark.parametrize(
    ("first", "size", "kinds"),
    [
        (2, 1, {"on_several": type("DistributedSampler", (DistributedSampler,), {})}),
        (2, 1, {"on_one": partial(RandomSampler, num_samples=20)}),
        (2, 1, {"on_several": with_a_later_epoch}),
        (1, 2, {"on_one": partial(RandomSampler, generator=torch.Generator())}),
        (1, 2, {"on_one": partial(RandomSampler, replacement=True)}),
        (1, 2, {"on_several": lambda data, *place: DistributedSampler(data[:20], *place)}),
    ],
)
def test_an_order_that_the_job_cannot_continue_is_refused(first, size, kinds):
    old, *_ = with_the_usual_condition(first, first, **kinds)
    if type(old.sampler) is DistributedSampler:
        epoch = old.sampler.epoch
        old.sampler.set_epoch(epoch)
    next(iter(old))
    with pytest.raises(ConfigError, match="sampler_class is"):
        hand_over(old, with_the_usual_condition(first, size, **kinds)[0])


@pytest.mark.parametrize(
    ("source", "follows"),
    [
        ("for e in job.epochs(1): sampler.set_epoch(e)", True),
        ("for _, epoch in enumerate([0]): sampler.set_epoch(epoch=epoch)", True),
        ("(lambda epoch: sampler.set_epoch(epoch))(0)", True),
        ("job.current_epoch = 0; sampler.set_epoch(job.current_epoch)", True),
        ("for e in job.epochs(1): set_epoch = sampler.set_epoch; set_epoch(e)", True),
        ("pass", False),
        ("for epoch in range(1): sampler.set_epoch(0)", False),
        ("for epoch in range(1): sampler.set_epoch(job.step)", False),
        ("for epoch in range(1): sampler.set_epoch(epoch // 2)", False),
        ("for seed in range(1): sampler.set_epoch(seed)", False),
        ("job.epoch = 0; sampler.set_epoch(job.epoch)", False),
    ],
)
@pytest.mark.parametrize("form", ["{}", "def main():\n {}\nmain()"], ids=["module", "function"])
def test_the_first_epoch_continues_on_one_rank_only_if_the_later_ones_are_known(
    source, follows, form
):
    old, new = with_the_usual_condition(2, 2)[0], with_the_usual_condition(2, 1)[0]
    exec(
        form.format(source), {"sampler": old.sampler, "job": SimpleNamespace(step=0, epochs=range)}
    )
    next(iter(old))
    with nullcontext() if follows else pytest.raises(ConfigError, match="call its set_epoch"):
        hand_over(old, new)


def test_the_only_epoch_needs_no_set_epoch():
    old, new = with_the_usual_condition(2, 2), with_the_usual_condition(2, 1)[0]
    for loader in old:
        loader._hooks.is_last_epoch = True
        next(steps_of(loader, 3))
    hand_over(old[0], new)
    expected = joined(joined(next(steps_of(loader, 3))) for loader in old)
    assert sorted(joined(next(steps_of(new, 3)))) == sorted(expected)


@pytest.mark.parametrize("world_size", [1, 2, 4])
@pytest.mark.parametrize("more", [{}, {"max_batch_size": 2}, {"whole_batches": True}], ids=str)
def test_each_sample_has_the_weight_that_it_has_under_torchrun(world_size, more):
    """The last step has a batch of 4 and a batch of 2 on each of three ranks."""
    expected: Counter[int] = Counter()
    for rank in range(3):
        for batch in DataLoader(
            range(18), 4, sampler=DistributedSampler(range(18), 3, rank, False)
        ):
            expected.update(dict.fromkeys(batch.tolist(), 1 / len(batch) / 3))
    found: Counter[int] = Counter()
    for rank in range(world_size):
        hooks, options = Hooks(), {"num_replicas": 3, "accumulate": 2, "collate_fn": list}
        loader = make_loader(
            range(18), 4, hooks, rank=rank, world_size=world_size, **options, **more
        )
        assert loader.step_due
        batches = list(loader)
        (step,) = hooks.batches
        for batch, its in zip(batches, step.microbatches, strict=True):
            found.update(dict.fromkeys(batch, its.num_samples / step.num_samples / len(batch)))
        assert len(loader) == len(batches)
    assert found == pytest.approx(expected)


def test_equal_batches_repeat_the_first_samples_of_a_round():
    options = {"world_size": 2, "num_replicas": 3, "equal_batches": True, "collate_fn": list}
    found = [list(make_loader(range(12), 3, rank=rank, **options)) for rank in range(2)]
    assert found == [[[0, 3, 6, 1, 4], [9, 10]], [[7, 2, 5, 8, 0], [11, 9]]]


def test_a_batch_size_that_follows_the_number_of_ranks_keeps_the_steps():
    old = make_loader(DATA, 2, world_size=2, shuffle=True, collate_fn=list)
    expected = list(make_loader(DATA, 2, num_replicas=2, shuffle=True, collate_fn=list))
    next(iter(old))
    assert list(hand_over(old, make_loader(DATA, 4, shuffle=True, collate_fn=list))) == expected[1:]


def test_the_state_is_flat_because_the_next_job_reads_its_batch_size_before_protect():
    loader = loader_of("weighted", 1, 0)
    next(iter(loader))
    node = pack(loader.state_dict(), "loader", None)
    assert isinstance(node, dict) and b"" not in node.values()  # `torch.load` would refuse this


def test_an_evaluation_is_that_of_torch_on_the_current_ranks():
    hooks = Hooks()
    hooks.protected = hooks.trains = False
    loader = make_loader(DATA, 4, hooks, rank=1, world_size=2, num_replicas=3, collate_fn=list)
    plain = DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 2, 1, False), collate_fn=list)
    assert len(loader) == len(plain) and epochs_of(loader) == epochs_of(plain)


class Marked:
    mark: Any = None

    def __len__(self) -> int:
        return 5

    def __getitem__(self, index: int) -> Any:
        return self.mark


@pytest.mark.parametrize(("is_persistent", "expected"), [(False, [0, 1]), (True, [0, 0])])
def test_new_data_workers_see_a_change_of_the_data_set(is_persistent, expected):
    data, seen = Marked(), []
    loader = make_loader(data, 5, num_workers=1, persistent_workers=is_persistent)
    for data.mark in range(2):
        seen += [batch[0].item() for batch in loader]
        loader.end_epoch()
    loader.close()
    assert seen == expected


def test_worker_init_fn_is_called_as_by_torch_and_each_batch_keeps_its_worker():
    def mark(worker_id: int) -> None:
        info = get_worker_info()
        info.dataset.mark = worker_id, info.num_workers, info.seed

    options = {"num_workers": 2, "worker_init_fn": mark, "collate_fn": list}
    expected = epochs_of(DataLoader(Marked(), 1, **options), 1)
    assert epochs_of(make_loader(Marked(), 1, **options), 1) == expected
    old = make_loader(Marked(), 1, collate_fn=list)
    list(islice(old, 3))
    assert [its[0][0] for its in hand_over(old, make_loader(Marked(), 1, **options))] == [1, 0]


class Unseeded(RandomSampler):
    def __iter__(self):
        return iter(random.Random().sample(DATA, len(DATA)))


def test_a_sampler_that_cannot_repeat_its_order_is_refused_in_the_first_step():
    with pytest.raises(ConfigError, match=r"Unseeded.*repeat"):
        next(iter(make_loader(DATA, 4, sampler=Unseeded(DATA))))


def test_a_repeated_draw_leaves_the_global_generators_as_they_are():
    shuffler = Shuffler(RandomSampler(DATA), None, DATA)
    drawn, start = shuffler.draw_together()
    torch.rand(3)  # as dropout does
    before = torch.get_rng_state()
    assert shuffler.repeat(start) == drawn
    assert torch.equal(torch.get_rng_state(), before)


def test_a_repeated_draw_leaves_the_generator_of_the_sampler_as_it_is():
    generator = torch.Generator().manual_seed(0)
    shuffler = Shuffler(RandomSampler(DATA, generator=generator), None, DATA)
    drawn, start = shuffler.draw_together()
    torch.rand(3, generator=generator)
    before = generator.get_state()
    assert shuffler.repeat(start) == drawn
    assert torch.equal(generator.get_state(), before)


class KeepsItsShare(DistributedSampler):
    def __init__(self, dataset):
        super().__init__(dataset, num_replicas=2, rank=0)
        self.share = range(0, len(dataset), 2)

    def __iter__(self):
        return iter(self.share)


class OnlyForTwo(Twice):
    def __init__(self, size: int, num_replicas: int, rank: int) -> None:
        super().__init__(size, {2: 2}[num_replicas], rank)


class ForgetsItsSize(Twice):
    def __init__(self) -> None:
        super().__init__(29, 2, 0)
        del self.size


class Unpadded(DistributedSampler):
    def __iter__(self):
        return iter(range(self.rank, len(self.dataset), self.num_replicas))


@pytest.mark.parametrize(
    ("sampler", "words"),
    [
        (KeepsItsShare(DATA), "cannot describe other shards"),
        (ForgetsItsSize(), "cannot describe other shards"),
        (OnlyForTwo(29, 2, 0), "raises KeyError"),
        (Unpadded(DATA, 2, 0), "unequal numbers of samples"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_sampler_that_cannot_give_other_shards_only_fixes_the_size(sampler, words):
    options = {"sampler": sampler, "collate_fn": list}
    expected = list(DataLoader(DATA, 4, **options))
    loader = make_loader(DATA, 4, world_size=2, **options)
    assert words in loader.why_fixed() and list(loader) == expected
    moved = make_loader(DATA, 4, hooks := Hooks(), rank=1, world_size=2, num_replicas=3, **options)
    with pytest.raises(ConfigError, match=f"number of ranks.*{words}"):
        list(moved)
    hooks.protected = hooks.trains = False
    assert list(moved) == expected  # an evaluation needs no other shard


class Restless(DistributedSampler):
    """Counts its passes, and draws from the global generator."""

    def __init__(self, dataset, num_replicas, rank):
        super().__init__(dataset, num_replicas, rank, shuffle=False)
        self.num_passes = 0

    def __iter__(self):
        self.num_passes += 1
        share = torch.tensor(list(super().__iter__())).roll(self.num_passes)
        yield from share[torch.randperm(len(share))].tolist()


@pytest.mark.parametrize("may_resize", [False, True])
def test_the_trial_leaves_no_trace_and_a_fixed_job_makes_none(may_resize):
    hooks, sampler, before = Hooks(), Restless(DATA, 2, 0), torch.get_rng_state()
    hooks.may_resize = may_resize
    loader = make_loader(DATA, 4, hooks, world_size=2, sampler=sampler, collate_fn=list)
    with mock.patch.object(Shuffler, "_moved", wraps=loader.source._shuffler._moved) as moved:
        assert loader.why_fixed() == "" and torch.equal(torch.get_rng_state(), before)
        plain = DataLoader(DATA, 4, sampler=Restless(DATA, 2, 0), collate_fn=list)
        assert epochs_of(loader) == epochs_of(plain)
    assert moved.called == may_resize


def in_pairs(world_size: int, **options: Any) -> Any:
    """Return the loader of the last rank, if each two ranks share their samples."""
    sampler = DistributedSampler(DATA, world_size // 2, world_size // 2 - 1)
    place = {"rank": world_size - 1, "world_size": world_size}
    return make_loader(DATA, 4, sampler=sampler, collate_fn=list, **place, **options)


def test_a_sampler_with_fewer_replicas_than_ranks_is_never_divided_anew():
    expected = list(DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 2, 1), collate_fn=list))
    assert list(in_pairs(4)) == list(in_pairs(4, num_replicas=2)) == expected
    with pytest.raises(ConfigError, match="cannot divide"):
        list(in_pairs(4, num_replicas=8))
    old, new = in_pairs(2), in_pairs(4)
    assert "num_replicas=1 in a job with 2" in old.why_fixed()
    next(iter(old))
    new._note_changes = lambda changes: None  # as in a new start
    with pytest.raises(ConfigError, match="between two epochs"):
        hand_over(old, new)
    old.end_epoch()
    assert list(hand_over(old, new)) == expected


def test_a_collate_fn_for_one_sample_never_loses_the_others():
    options = {"num_replicas": 2, "collate_fn": lambda items: items[0]}
    with pytest.raises(ConfigError, match=r"collate_fn.*one sample"):
        next(iter(make_loader(BUCKETS, 1, **options)))
    steps = steps_of(make_loader(BUCKETS, 1, whole_batches=True, **options))
    assert joined(steps) == BUCKETS + BUCKETS[:1]


class KeepsAGenerator(DistributedSampler):
    def __init__(self, dataset, num_replicas, rank):
        super().__init__(dataset, num_replicas, rank)
        self.draws = random.Random(rank)

    def __iter__(self):
        return iter(self.draws.sample(list(super().__iter__()), len(self)))


def with_seeds_of_their_own(rank: int) -> list[Any]:
    torch.manual_seed(rank)
    options = {"rank": rank, "world_size": 2, "collate_fn": list}
    samples = joined(make_loader(range(20), 4, sampler=RandomSampler(range(20)), **options))
    with pytest.raises(ConfigError, match="other indices"):
        next(iter(make_loader(range(20), 4, sampler=range(rank, 20, 2), **options)))
    with pytest.raises(ConfigError, match=r"KeepsAGenerator.*another state"):
        sampler = KeepsAGenerator(range(20), 2, rank)
        next(iter(make_loader(range(20), 4, sampler=sampler, **options)))
    for place in ((1, 0), (2, rank)):  # a sampler that knows its rank draws as under torchrun
        old, new = (make_loader(DATA, 4, sampler=Restless(DATA, *place), **options) for _ in "ab")
        with torch.random.fork_rng():
            expected = list(DataLoader(DATA, 4, sampler=Restless(DATA, *place), collate_fn=list))
        assert [*islice(old, 2), *hand_over(old, new)] == expected
        assert "other random numbers" in old._hooks.why_fixed
    with pytest.raises(ConfigError, match=r"ranks.*Restless"):
        list(hand_over(old, make_loader(DATA, 4, sampler=Restless(DATA, 1, 0))))
    return samples


def test_all_ranks_divide_the_order_of_rank_0(tmp_path):
    torch.manual_seed(0)
    whole = joined(DataLoader(range(20), 4, shuffle=True, collate_fn=list))
    assert run_ranks(tmp_path, 2, with_seeds_of_their_own) == [whole[::2], whole[1::2]]


@pytest.mark.parametrize("masks", [False, True])
@pytest.mark.parametrize("more", [{}, {"max_batch_size": 2}, {"whole_batches": True}], ids=str)
def test_a_sum_over_all_ranks_has_each_sample_once_or_is_refused(more, masks):
    """The last round has three samples."""
    found, factors, refusals = [], set(), []
    for rank in range(2):
        hooks, options = Hooks(), {"num_replicas": 3, "normalization": "step", "collate_fn": list}
        hooks.begin_microbatch = lambda step, index: factors.add(
            2 * step.microbatches[index].num_samples / step.num_samples
        )
        hooks.refuse = refusals.append
        loader = make_loader(range(15), 4, hooks, rank=rank, world_size=2, **options, **more)
        assert loader.step_due
        found += joined(batch for batch in loader if not masks or loader.batch_weight)
    is_right = masks or not more
    assert factors == {1} and (sorted(found) == list(range(15))) == is_right
    assert any("only padding" in why for why in refusals) == (not is_right)


MANY = list(range(5000))


@pytest.mark.parametrize(
    "items",
    [
        [],
        MANY,
        [*MANY, 1 << 31],
        [*MANY, True, numpy.int64(3)],
        [*MANY, [1]],
        [list(range(number % 4)) for number in MANY],
        [*([number] for number in MANY), (1, 2), 3],
    ],
)
def test_a_draw_has_the_items_of_its_sampler_with_their_types(items):
    drawn = read_all(iter(items))
    assert len(drawn) == len(items) and repr(list(drawn)) == repr(items)
    for drop_last in False, True:
        for size in 7, 1000:
            expected = list(BatchSampler(items, size, drop_last))
            assert repr(list(in_batches(drawn, size, drop_last=drop_last))) == repr(expected)


def test_the_order_of_an_epoch_takes_four_bytes_for_each_sample():
    data = range(200_000)
    shuffler = Shuffler(BatchSampler(DistributedSampler(data, 1, 0), 32, False), 32, data)
    tracemalloc.start()
    try:
        drawn = shuffler.draw()
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(drawn) == len(data) // 32 and kept_bytes < 5 * len(data)


def test_a_sampler_that_stands_for_an_endless_one_is_refused_at_once():
    sampler = torch.utils.data.RandomSampler(range(9), replacement=True, num_samples=10**10)
    with pytest.raises(ConfigError, match="RandomSampler has 10,000,000,000 items"):
        read_all(sampler)
