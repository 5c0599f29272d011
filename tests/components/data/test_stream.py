"""Iterable data: each item of each shard once, from any position, however the shard gets there."""

import dataclasses
import gc
import random
import signal
import sys
import textwrap
from collections import Counter, UserDict
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from resilient.core.data.loader import JobLoader
from resilient.core.data.streams import shards as shards_module
from resilient.core.data.streams import stream as stream_module
from resilient.core.data.streams.shards import MAX_DEATHS, Shards
from resilient.errors import ConfigError, Interrupted
from tests.components.data.loaders import Hooks, hand_over, joined, make_loader, steps_of
from tests.components.data.sources import (
    KINDS,
    KINDS_WITH_WORKERS,
    MICROBATCH,
    Items,
    StatefulItems,
    make_source,
    num_items,
)
from tests.components.data.test_loader import PATIENT, ROOT, is_running, wait_until
from tests.components.ranks import run_ranks
from tests.support import commands
from tests.support.forms import slow

torch.set_num_threads(1)


class Making:
    """The function that returns a shard of one kind. It counts its calls."""

    def __init__(self, kind: str = "generator", harm: Any = None) -> None:
        self.kind, self.harm = kind, harm
        self.num_calls = 0

    def __call__(self, shard: int, num_shards: int, epoch: int) -> Any:
        self.num_calls += 1
        return make_source(self.kind, shard, epoch, self.harm)


def stream(data: Any, hooks: Hooks | None = None, **options: Any) -> JobLoader:
    options = {"batch_size": None, "num_replicas": 3, "state_every": 4} | options
    return make_loader(data, hooks=hooks, **options)


def as_lists(loader: JobLoader, num_steps: int | None = None, epochs: int = 2) -> list[list[Any]]:
    """Return the batches of this rank in each of the next steps."""
    steps = islice(steps_of(loader, epochs), num_steps)
    return [[batch.tolist() for batch in step] for step in steps]


def items_of(steps: list[list[Any]]) -> Counter[Any]:
    return Counter(tuple(item) for step in steps for batch in step for item in batch)


def every_item(num_shards: int, epochs: int = 2) -> Counter[Any]:
    return Counter(
        (shard, epoch, number)
        for shard in range(num_shards)
        for epoch in range(epochs)
        for number in range(num_items(shard, epoch))
    )


OTHERS: set[int] = set()  # processes that were there before the test: servers of other tests


def children() -> list[psutil.Process]:
    """What this test has started."""
    return [child for child in psutil.Process().children() if child.pid not in OTHERS]


@pytest.fixture(autouse=True)
def no_process_is_left():
    OTHERS.clear()
    OTHERS.update(child.pid for child in children())
    yield
    gc.collect()
    wait_until(lambda: not children(), f"no children {children()}")


@pytest.fixture
def short_first_check(monkeypatch):
    """Keep the check of the first step from reading as far as an item that does harm."""
    monkeypatch.setattr(stream_module, "_NUM_COMPARED", 1)


@pytest.fixture(scope="module")
def expected() -> list[list[Any]]:
    return as_lists(stream(Making()))


# ---------------------------------------------------------------- order and ends


def test_batch_p_is_what_shard_p_gives_next(expected):
    """Three shards of 14, 9 and 11 items: the second ends after five parts, in both epochs."""
    lengths = [
        [-(-num_items(shard, epoch) // MICROBATCH) for shard in range(3)] for epoch in (0, 1)
    ]
    assert len(expected) == sum(max(of_epoch) for of_epoch in lengths)
    step = 0
    for epoch, of_epoch in enumerate(lengths):
        for index in range(max(of_epoch)):
            there = [shard for shard in range(3) if index < of_epoch[shard]]
            assert [microbatch[0] for microbatch in expected[step]] == [
                [s, epoch, MICROBATCH * index] for s in there
            ]
            step += 1
    assert items_of(expected) == every_item(3)


def test_a_shard_that_has_ended_gives_varied_padding_and_the_last_step_is_announced():
    hooks = Hooks()
    loader = stream(Making(), hooks)
    assert loader.step_due  # a loader with ready batches insists that the script reads this
    seen = [(batch[0].tolist(), loader.batch_weight) for batch in loader]
    assert seen[15:] == [
        ([0, 0, 10], 1), ([1, 0, 0], 0), ([2, 0, 10], 1),
        ([0, 0, 12], 1), ([1, 0, 2], 0), ([2, 0, 0], 0),
    ]  # fmt: skip
    assert [batch.num_samples for batch in hooks.batches] == [3] * 7
    assert [batch.is_last for batch in hooks.batches] == [False] * 6 + [True]


@pytest.mark.parametrize("kind", [*KINDS[1:-1], slow("stateful-2")])
def test_every_kind_of_source_gives_the_same(kind, expected):
    seen = as_lists(stream(Making(kind)))
    assert items_of(seen) == every_item(3)
    assert seen == expected or kind == "stateful-2"  # two data workers take turns


def samples(shard: int, num_shards: int, epoch: int) -> Any:
    return StatefulItems(shard, epoch)


@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_samples_of_several_shards_are_collated_together(accumulate, expected, capfd):
    """So the script needs no `step_due`, and a `collate_fn` that pads sees the whole batch."""
    hooks = Hooks()
    loader = stream(samples, hooks, batch_size=MICROBATCH, accumulate=accumulate)
    seen = [(batch.tolist(), loader.batch_weight) for batch in loader]
    assert seen == [(batch, len(batch)) for batch in map(joined, expected[:7])]
    weights = [part.num_samples for batch in hooks.batches for part in batch.microbatches]
    assert weights == [3, 3, 3, 3, 3, 2, 1]
    assert capfd.readouterr().err.count("join a short batch") == 1


class Count(IterableDataset):
    """A data set that knows nothing of shards."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return iter(range(100 * self.epoch, 100 * self.epoch + 11))

    def __len__(self) -> int:
        return 11


def test_a_whole_data_set_is_divided_by_batches():
    loader = stream(Count(), batch_size=2, max_batch_size=2)
    assert len(loader) == 6
    assert as_lists(loader) == [
        [[0, 1], [2, 3], [4, 5]], [[6, 7], [8, 9], [10]],
        [[100, 101], [102, 103], [104, 105]], [[106, 107], [108, 109], [110]],
    ]  # fmt: skip
    with pytest.raises(TypeError):
        len(stream(Making()))


class Permuted(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(40).tolist())


class Buffered(IterableDataset):
    """It shuffles an attribute in place, and draws a number for each sample."""

    def __init__(self) -> None:
        self.files = [range(0, 25), range(25, 40)]

    def __iter__(self) -> Iterator[int]:
        random.shuffle(self.files)
        buffer = joined(self.files)
        while buffer:
            yield buffer.pop(random.randrange(min(9, len(buffer))))


class Nested(IterableDataset):
    """It keeps its position in a dict and in an inner data set."""

    def __init__(self) -> None:
        self.state, self.inner = {"num_read": 0}, StatefulItems(0, 26)

    def __iter__(self) -> Iterator[int]:
        for item in self.inner:
            self.state["num_read"] += 1
            yield (int(item[2]) + self.state["num_read"]) // 2


@pytest.mark.parametrize(
    ("kind", "num_workers"), [(Permuted, 0), (Buffered, 0), (Nested, 0), slow(Buffered, 1)]
)
def test_all_shards_see_the_same_order_of_a_whole_data_set(kind, num_workers):
    steps = as_lists(stream(kind(), batch_size=3, num_workers=num_workers))
    first, second = joined(joined(steps[:5])), joined(joined(steps[5:]))
    assert sorted(first) == sorted(second) == list(range(40))
    assert (first == second) == (kind is Nested)


@pytest.mark.parametrize(
    ("make", "has_state"),
    [
        (lambda: StatefulItems(0, 40), True),
        (lambda: DataLoader(Items(0, 40), 2), False),
        (lambda: StatefulDataLoader(StatefulItems(0, 40), 2), True),
        slow(lambda: StatefulDataLoader(StatefulItems(0, 40), 2, num_workers=2), True),
    ],
)
def test_a_whole_data_set_continues_from_its_state(make, has_state):
    def loader(hooks: Hooks | None = None) -> JobLoader:
        return stream(make(), hooks, batch_size=2, state_every=2)

    whole = as_lists(loader(), epochs=1)
    assert items_of(whole) == Counter((0, 40, number) for number in range(54))
    first, hooks = loader(), Hooks()
    as_lists(first, 5)
    assert as_lists(hand_over(first, loader(hooks)), epochs=1) == whole[5:]
    assert hooks.num_skipped == 3 * (1 if has_state else 5)


# ---------------------------------------------------------------- from any place


@pytest.mark.slow
@pytest.mark.parametrize("state_every", [slow(1), 3, slow(100)])
@pytest.mark.parametrize(
    "kind", [k if k in ("generator", "stateful-0") else slow(k) for k in KINDS]
)
def test_another_process_goes_on_from_any_step(kind, state_every, capfd):
    """Sources with a state load it, and the others are read from their beginning."""
    whole = as_lists(stream(Making(kind)))
    for stop in range(len(whole) + 1):
        first, hooks = stream(Making(kind), state_every=state_every), Hooks()
        assert as_lists(first, stop) == whole[:stop]
        again = hand_over(first, stream(Making(kind), hooks, state_every=state_every))
        assert as_lists(again, 1) == whole[stop : stop + 1]
        if kind in ("object", "stateful-0") and stop < 5:  # later, the padding is read, too
            assert hooks.num_skipped <= 3 * state_every
        assert as_lists(again) == whole[stop + 1 :]
    assert "is read again" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("state_every", [1, 100])
@pytest.mark.parametrize("kind", KINDS_WITH_WORKERS)
def test_another_process_goes_on_with_data_workers(kind, state_every):
    """The data workers of a shard end one after the other, and their data sets then go back to
    their beginning."""
    options: dict[str, Any] = {"state_every": state_every, "num_replicas": 2}
    whole = as_lists(stream(Making(kind), **options), epochs=1)
    assert items_of(whole) == every_item(2, epochs=1)
    for stop in range(1, len(whole) + 1):
        first = stream(Making(kind), **options)
        assert as_lists(first, stop) == whole[:stop]
        assert as_lists(hand_over(first, stream(Making(kind), **options)), epochs=1) == whole[stop:]


@pytest.mark.slow
@pytest.mark.parametrize("num_back", [1, 2])
@pytest.mark.parametrize("kind", [*KINDS, slow("stateful-2")])
def test_a_survivor_keeps_its_sources_and_the_batches_that_were_not_committed(kind, num_back):
    whole = as_lists(stream(Making(kind)))
    making, shards = Making(kind), Shards()
    loader = stream(making, shards=shards)
    as_lists(loader, 2)
    again = hand_over(loader, stream(making, shards=shards))
    as_lists(loader, num_back)
    num_calls = making.num_calls
    assert as_lists(again, 3) == whole[2:5]
    assert making.num_calls == num_calls
    assert as_lists(again) == whole[5:]


def test_a_survivor_that_was_left_behind_reads_on(expected):
    making, shards = Making(), Shards()
    as_lists(stream(making, shards=shards), 1)
    ahead, num_calls = stream(Making()), making.num_calls
    as_lists(ahead, 4)
    assert as_lists(hand_over(ahead, stream(making, shards=shards)), 1) == expected[4:5]
    assert making.num_calls == num_calls


def write(batch: Any) -> None:
    batch["x"].add_(1)


def take_out(batch: Any) -> None:
    batch.pop("name")


def want_gradient(batch: Any) -> None:
    batch["x"].requires_grad_()
    batch["x"].sum().backward()


@pytest.mark.parametrize("kind", [dict, UserDict])
@pytest.mark.parametrize("change", [write, take_out, want_gradient])
def test_a_batch_that_the_loop_has_changed_is_given_again_as_it_was(change, kind):
    opened = []

    def make(shard: int, num_shards: int, epoch: int) -> Any:
        opened.append(shard)
        for number in range(6):
            yield kind(x=torch.tensor([[float(number)], [shard]]), name=f"{shard}:{number}")

    shards = Shards()
    loader = stream(make, shards=shards, num_replicas=2)
    steps = steps_of(loader)
    list(islice(steps, 3))
    again = hand_over(loader, stream(make, shards=shards, num_replicas=2))
    for batch in next(steps):
        change(batch)
    opened.clear()
    for shard, batch in enumerate(next(steps_of(again))):
        assert batch["x"].tolist() == [[3.0], [shard]] and batch["name"] == f"{shard}:3"
        assert not batch["x"].requires_grad and batch["x"].grad is None
    assert opened == ([0, 1] if change is write else [])


def test_each_pass_of_an_evaluation_reads_everything():
    hooks = Hooks()
    hooks.protected = False
    loader = stream(samples, hooks, batch_size=2)
    next(iter(loader))
    for _ in range(2):
        assert items_of([[batch.tolist() for batch in loader]]) == every_item(3, epochs=1)


class Shuffled(StatefulItems):
    """Its state lacks its buffer, like that of a shuffled stream of `datasets`."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        items = super().__iter__()
        while buffer := list(islice(items, 5)):
            yield from reversed(buffer)


class Unloadable(StatefulItems):
    def load_state_dict(self, state: dict[str, Any]) -> None:
        raise IndexError("the state does not fit")


class Forgetful(StatefulItems):
    """Its state lacks a counter, which shows only in the second item after the state."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        for count, item in enumerate(super().__iter__()):
            yield item + count * (item[2] % 3)


@pytest.mark.parametrize("kind", [Shuffled, Unloadable, Forgetful])
def test_a_state_that_does_not_work_is_not_used(kind, capfd):
    def loader() -> JobLoader:
        return stream(lambda shard, _, epoch: kind(shard, epoch), batch_size=1, state_every=3)

    whole, first = as_lists(loader()), loader()
    as_lists(first, 4)
    assert as_lists(hand_over(first, loader())) == whole[4:]
    assert (
        "shard 0 of the data does not continue correctly after load_state_dict()"
        in capfd.readouterr().err
    )


# ---------------------------------------------------------------- several ranks


def go_on_with_one_new_rank(rank: int) -> None:
    def loader(shards: Shards) -> JobLoader:
        options = {"batch_size": 1, "state_every": 3, "num_replicas": 2, "shards": shards}
        return stream(make, rank=rank, world_size=2, **options)

    def make(shard: int, num_shards: int, epoch: int) -> Any:
        opened.append(shard)
        return Forgetful(shard, epoch)

    opened, shards = [], Shards()
    whole, first = as_lists(loader(Shards()), 7), loader(shards)
    as_lists(first, 4)
    opened.clear()
    assert as_lists(hand_over(first, loader(Shards() if rank else shards)), 3) == whole[4:]
    assert opened == [1, 1] * rank


def test_only_the_rank_that_has_loaded_a_wrong_state_reads_again(tmp_path):
    run_ranks(tmp_path, 2, go_on_with_one_new_rank)


def of_rank(rank: int, world_size: int, kind: str, start: Any, num_steps: int | None) -> Any:
    """Return the batches of this rank in each step, and what must be equal on all ranks."""
    hooks, data = Hooks(), samples if kind == "samples" else Making(kind)
    options = {"num_replicas": 4, "batch_size": MICROBATCH if kind == "samples" else None}
    loader = stream(data, hooks, rank=rank, world_size=world_size, **options)
    if start is not None:
        hooks.epoch = start[0]
        loader.load_state_dict(start[1])
    steps = as_lists(loader, num_steps)
    told = [(len(its.microbatches), its.num_samples, its.is_last) for its in hooks.batches]
    return steps, ((hooks.epoch, loader.state_dict()), told)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["generator", slow("stateful-0"), slow("samples")])
def test_worlds_that_change_see_the_same(tmp_path, kind):
    whole = [joined(step) for step in as_lists(stream(Making(), num_replicas=4))]
    start, seen = None, []
    for world_size, num_steps in ((4, 5), (3, 2), (2, 1), (1, 3), (5, 2), (4, None)):
        answers = run_ranks(tmp_path, world_size, of_rank, world_size, kind, start, num_steps)
        shares, common = zip(*answers, strict=True)
        assert all(its == common[0] for its in common)
        start = common[0][0]
        seen += [joined(joined(step)) for step in zip(*shares, strict=True)]
    assert seen == whole


class WithBarrier(Items):
    def __iter__(self):
        torch.distributed.barrier()
        return super().__iter__()


def read_refused(rank: int, is_split: bool) -> str:
    with pytest.raises(ConfigError) as raised:
        data = WithBarrier(rank, 0) if is_split else OwnGenerator()
        next(iter(stream(data, batch_size=2, rank=rank, world_size=3)))
    torch.distributed.barrier()
    return str(raised.value)


@pytest.mark.parametrize("is_split", [True, False])
def test_data_that_depends_on_the_rank_or_the_pass_is_refused_at_once(tmp_path, is_split):
    for line in run_ranks(tmp_path, 3, read_refused, is_split):
        assert "job.loader(DataLoader(stream, batch_size))" in line


# ---------------------------------------------------------------- random numbers


def draws(shard: int, num_shards: int, epoch: int) -> Any:
    for number in range(6):
        yield torch.tensor([[shard, number, torch.rand(()), random.random()]])


def test_what_is_drawn_depends_on_the_batch_and_the_training_is_left_alone():
    torch.manual_seed(3)
    random.seed(3)
    for _ in range(2):  # the iterator of each epoch draws a seed
        iter(torch.utils.data.DataLoader([]))
    expected = torch.rand(2).tolist(), random.random()
    torch.manual_seed(3)
    random.seed(3)
    whole = as_lists(stream(draws))
    assert (torch.rand(2).tolist(), random.random()) == expected
    first = stream(draws)
    as_lists(first, 4)
    assert as_lists(hand_over(first, stream(draws))) == whole[4:]
    assert len({value for item in items_of(whole) for value in item[2:]}) == 2 * 2 * 3 * 6
    assert as_lists(stream(draws, seed=1)) != whole


# ---------------------------------------------------------------- data workers


def harmed(kind: str, *harm: Any) -> Making:
    """Return a source whose seventh item does harm; see `do_harm`."""
    return Making(kind, (harm[0], str(harm[1]), harm[2]))


@pytest.mark.slow
@pytest.mark.usefixtures("torch_never_looks")
@pytest.mark.parametrize("kind", KINDS_WITH_WORKERS)
@pytest.mark.parametrize("how", ["kill", "exit"])
def test_a_dead_data_worker_is_replaced(kind, how, tmp_path, capfd):
    handler = signal.getsignal(signal.SIGCHLD)
    whole = as_lists(stream(Making(kind), num_replicas=2))
    making = harmed(kind, how, tmp_path / "deaths", 1)

    def make(shard: int, *others: int) -> Any:
        return (making if shard else Making(kind))(shard, *others)

    assert as_lists(stream(make, num_replicas=2)) == whole
    assert ("signal 9" if how == "kill" else "exit code 3") in capfd.readouterr().err
    assert signal.getsignal(signal.SIGCHLD) is handler


@pytest.mark.usefixtures("short_first_check")
def test_data_workers_that_die_again_and_again_are_an_error(tmp_path):
    loader = stream(harmed("loader-1", "kill", tmp_path / "deaths", 1000), num_replicas=1)
    with pytest.raises(RuntimeError, match=f"died {MAX_DEATHS} times at batch .* of epoch 0"):
        as_lists(loader)
    # What it had loaded ahead may go with it: then it has also died over earlier batches.
    assert MAX_DEATHS <= len(list(tmp_path.glob("deaths-*"))) <= 4 * MAX_DEATHS


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["loader-0", "loader-1", "stateful-1"])
@pytest.mark.usefixtures("short_first_check")
def test_an_exception_of_the_data_set_arrives(kind, tmp_path):
    making, shards = harmed(kind, "raise", tmp_path / "raised", 1), Shards()
    loader = stream(making, shards=shards, num_replicas=1)
    with pytest.raises(ValueError, match="a bad item"):
        as_lists(loader)
    again = hand_over(loader, stream(making, shards=shards, num_replicas=1))
    assert as_lists(again) == as_lists(stream(Making(kind), num_replicas=1))[2:]


@pytest.mark.usefixtures("torch_never_looks", "short_first_check")
@pytest.mark.parametrize("kind", ["loader-1", "stateful-1"])
def test_an_abort_ends_the_wait_for_data_and_the_loader_lives_on(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(shards_module, "_HANGS_S", 1000.0)  # no wait is long
    making, shards, hooks = harmed(kind, "hang until told", tmp_path / "m", 1), Shards(), Hooks()
    whole = as_lists(stream(Making(kind), num_replicas=1), epochs=1)
    loader = stream(making, hooks, shards=shards, num_replicas=1)
    assert as_lists(loader, 2) == whole[:2]
    hooks.is_aborted, num_calls = True, making.num_calls
    with pytest.raises(Interrupted):
        as_lists(loader)
    Path(tmp_path / "m-go").touch()
    again = hand_over(loader, stream(making, shards=shards, num_replicas=1))
    assert as_lists(again, epochs=1) == whole[2:]
    assert making.num_calls == num_calls


@pytest.mark.usefixtures("torch_never_looks", "short_first_check")
def test_a_data_worker_that_hangs_is_ended_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(shards_module, "_HANGS_S", 1000.0)
    shards, hooks = Shards(), Hooks()
    making = harmed("loader-2", "hang", tmp_path / "m", 9)
    loader = stream(making, hooks, shards=shards, num_replicas=1)
    as_lists(loader, 1)
    hooks.is_aborted = True
    with pytest.raises(Interrupted):
        as_lists(loader)
    [pid, other] = [child.pid for child in children()]  # it was waited for only for a moment
    shards[0].close()
    assert not is_running(pid) and not is_running(other)


@pytest.mark.usefixtures("short_first_check")
def test_what_was_waited_for_long_is_made_anew(tmp_path, monkeypatch):
    monkeypatch.setattr(shards_module, "_HANGS_S", 0.0)  # every wait is long
    making, shards, hooks = harmed("loader-1", "hang", tmp_path / "m", 1), Shards(), Hooks()
    whole = as_lists(stream(Making("loader-1"), num_replicas=1), epochs=1)
    loader = stream(making, hooks, shards=shards, num_replicas=1)
    as_lists(loader, 2)
    wait_until((tmp_path / "m-0").exists, "the data worker hangs")
    hooks.is_aborted, num_calls = True, making.num_calls
    with pytest.raises(Interrupted):
        as_lists(loader)
    again = hand_over(loader, stream(making, shards=shards, num_replicas=1))
    assert as_lists(again, epochs=1) == whole[2:]
    assert making.num_calls == num_calls + 1


def test_shards_of_other_ranks_are_closed():
    shards = Shards()
    as_lists(stream(Making("loader-1"), shards=shards, num_replicas=2), 2)
    assert len(children()) == 2
    as_lists(stream(Making("loader-1"), shards=shards, num_replicas=1), 2)
    assert len(children()) == 1


def test_one_loader_for_every_epoch_keeps_its_data_workers():
    dataset = [torch.tensor([number]) for number in range(8)]
    own = DataLoader(dataset, 2, num_workers=1, persistent_workers=True)
    pids, seen = set(), []
    for [batch] in steps_of(stream(lambda shard, num_shards, epoch: own, num_replicas=1), 2):
        seen.append(batch.flatten().tolist())
        pids |= {child.pid for child in children()}
    assert seen == 2 * [[0, 1], [2, 3], [4, 5], [6, 7]]
    assert len(pids) == 1


@pytest.mark.slow  # test_loader.py has the same for map-style data
def test_a_script_ends_at_once_though_its_data_workers_hang():
    script = PATIENT + textwrap.dedent(
        """
        from resilient.core.data.streams import stream
        from tests.components.data.loaders import make_loader
        stream._NUM_COMPARED = 1
        def make(shard, num_shards, epoch):
            yield from range(4)
            hang()  # this is only read ahead
        loader = make_loader(make, 2, num_replicas=2, num_workers=1, normalization="batch")
        next(iter(loader))
        """
    )
    done = commands.run(
        [sys.executable, "-W", "ignore", "-c", script],
        capture_output=True, text=True, timeout_s=110, check=False, cwd=ROOT,
    )  # fmt: skip
    assert done.returncode == 0 and done.stderr == "", done.stderr


# ---------------------------------------------------------------- refused


def test_a_position_in_other_data_is_refused_in_one_line():
    state = stream(Making()).state_dict()
    with pytest.raises(ConfigError, match=r"global_batch_size.* 4 .* 3") as told:
        stream(Making(), num_replicas=4).load_state_dict(state)
    assert "\n" not in str(told.value)
    with pytest.raises(ConfigError, match=r"seed.* 1 .* 0"):
        stream(Making(), seed=1).load_state_dict(state)
    with pytest.raises(ConfigError, match=r"num_samples.* None .* 9"):
        stream(Count(), batch_size=1).load_state_dict(make_loader(range(9), 1).state_dict())
    adopts = stream(Making(), num_replicas=None)
    adopts.load_state_dict(state)
    assert adopts.first_world_size == 3


def give(*batches: Any) -> Callable[..., Any]:
    return lambda shard, num_shards, epoch: iter(batches)


USED_UP = iter(range(100))


@dataclasses.dataclass
class Sample:
    value: float


class OwnGenerator(IterableDataset):
    def __init__(self) -> None:
        self.generator = random.Random(0)

    def __iter__(self) -> Iterator[float]:
        yield self.generator.random()


class OwnLoader(DataLoader):
    def __iter__(self) -> Any:
        return (batch + 1 for batch in super().__iter__())


@pytest.mark.parametrize(
    ("data", "options", "words"),
    [
        (lambda *_: 7, {}, "returned int for shard 0"),
        (give(), {}, "is empty in epoch 0"),
        (3, {}, "cannot read a int again"),
        (iter([1]), {}, "cannot read a list_iterator again"),
        (Count(), {"shuffle": True}, "remove shuffle="),
        (Making("loader-0"), {"batch_size": 2}, "pass batch_size=None"),
        (Count(), {"batch_size": 4, "max_batch_size": 2}, "cannot be divided"),
        (OwnGenerator(), {}, "create its generators in __iter__"),
        (lambda epoch: [], {}, "or a function make"),
        (OwnLoader(Count()), {}, "cannot rebuild this OwnLoader"),
        (give(1, 2), {"num_workers": 2}, "each data worker would read the whole"),
        (lambda *_: USED_UP, {}, "gives other samples each time"),
        (lambda *_: [0, 1, 2, random.SystemRandom().random()], {}, "a fixed seed"),
        (lambda *_: [Sample(random.SystemRandom().random())], {}, "a fixed seed"),
        (lambda *_: [random.SystemRandom().random()], {}, "Give its shuffling a fixed seed"),
    ],
)
def test_what_cannot_be_a_stream_is_refused(data, options, words):
    with pytest.raises(ConfigError, match=words):
        next(iter(stream(data, **options)))


@pytest.mark.parametrize("length", [2, 9])
def test_a_source_that_gives_other_samples_after_a_fault_is_an_error(length):
    first = stream(Making(), num_replicas=1)
    as_lists(first, 5)
    again = hand_over(first, stream(give(*[torch.ones(1)] * length), num_replicas=1))
    with pytest.raises(ConfigError, match=r"shard 0.*other samples"):
        as_lists(again)


def test_a_source_that_changes_after_its_first_batch_is_an_error_after_a_fault():
    first = stream(give(*torch.arange(9)), num_replicas=1, state_every=100)
    as_lists(first, 5)
    again = hand_over(first, stream(give(*-torch.arange(9)), num_replicas=1, state_every=100))
    with pytest.raises(ConfigError, match="other samples"):
        as_lists(again)
