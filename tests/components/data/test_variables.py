"""What the training changes in its data comes back after a fault, or it is refused."""

import contextlib
import functools
import multiprocessing
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, WeightedRandomSampler

from resilient.core.data import contents
from resilient.core.data.samples import checksum_of_samples
from resilient.core.protocol.model import ResumePoint
from resilient.core.state.small_state.rng import set_seed
from resilient.errors import ConfigError, Interrupted
from tests.components.loop.test_steps import BEGINNING, Process, checkpoint_each_step

FAULTS = 2, 4, 6, 9  # each of the three epochs has four steps
PERSISTENT = {"num_workers": 1, "persistent_workers": True}


class Data(Dataset):
    def __init__(self) -> None:
        self.factor, self.table, self.transform = 1.0, numpy.arange(1000.0), abs

    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> float:
        return self.transform(self.table[index] * self.factor) + self.noise(index)

    def noise(self, index: int) -> float:
        return random.random()


def nothing(loader: Any, epoch: int) -> None:
    pass


class Training:
    """Runs a script with plain torch, and in real calls of the train function with faults.

    Args:
        make: returns a DataLoader.
        before, within, after: the code around the batches. It gets the loader and the epoch.
    """

    def __init__(self, make, before=nothing, within=nothing, after=nothing, *, rebuild=True):
        self._make, self._code, self._rebuild = make, (before, within, after), rebuild

    def _steps(self, loader: Any, epochs: Any, optimizer: Any = None, check: Any = int) -> Any:
        before, within, after = self._code
        for epoch in epochs:
            before(loader, epoch)
            for batch in loader:
                check()
                yield batch.tolist(), torch.rand(()).item()
                if optimizer is not None:
                    optimizer.step()
                within(loader, epoch)
            after(loader, epoch)

    def plain(self) -> list[Any]:
        set_seed(0)
        self.job = None
        return list(self._steps(self._make(), range(3)))

    def with_faults(self, faults: tuple[int, ...] = FAULTS) -> list[Any]:
        process, point, found = Process(), BEGINNING, []
        for fault in *faults, None:
            with contextlib.suppress(Interrupted), process.enter(point) as self.job:
                checkpoint_each_step(self.job)
                found.extend(self._call(self.job, fault))
            point = ResumePoint.in_memory(fault or 0, (0,))
        assert len(found) == 12
        return found

    def _call(self, job: Any, fault: int | None) -> Any:
        def check() -> None:
            if job.step == fault:
                raise Interrupted

        model = torch.nn.Linear(1, 1)
        set_seed(0)
        optimizer = torch.optim.SGD(model.parameters())
        loader = job.loader(self._make(), rebuild=self._rebuild)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        return self._steps(loader, job.epochs(3), optimizer, check)

    def assert_exact(self, faults: tuple[int, ...] = FAULTS) -> None:
        assert self.with_faults(faults) == self.plain()


def grow(loader: Any, epoch: int) -> None:
    loader.dataset.factor += 1
    loader.sampler.weights[epoch] *= 3


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"num_workers": 1}, PERSISTENT], ids=str)
def test_small_writes_before_within_and_after_the_batches_count_once(options):
    def make() -> DataLoader:
        return DataLoader(Data(), 2, sampler=WeightedRandomSampler([1] * 8, 8), **options)

    Training(make, grow, grow, grow).assert_exact()


class Lazy(Data):
    """Has a generator, and its first load creates another one, opens a file and fills caches."""

    def __init__(self) -> None:
        super().__init__()
        self.early, self.late, self.is_open = random.Random(1), None, False
        self.seen, self.decoded = {}, numpy.zeros(1000)

    def noise(self, index: int) -> float:
        if self.late is None:
            self.late, self.file = numpy.random.default_rng(2), memoryview(b"12345678")
        self.is_open = self.seen[index] = self.decoded[index] = True
        return self.early.random() + self.late.random() + self.file[index]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"num_workers": 2}, PERSISTENT], ids=str)
def test_the_generators_of_a_data_set_continue_and_its_caches_are_accepted(options):
    Training(lambda: DataLoader(Lazy(), 2, **options)).assert_exact((1, *FAULTS))


def test_the_caches_in_a_kept_loader_are_accepted():
    class Filling(Lazy):
        def noise(self, index: int) -> float:
            self.file = memoryview(b"12345678")
            self.seen[index] = self.decoded[index] = True
            return self.early.random()

    Training(lambda: DataLoader(Filling(), 2), rebuild=False).assert_exact()


def new_transform(loader: Any, epoch: int) -> None:
    loader.dataset.transform = functools.partial(max, epoch + 2.0)
    loader.dataset.factor += 1


def one_entry(loader: Any, epoch: int) -> None:
    loader.dataset.table[777] += 1


@pytest.mark.parametrize("rebuild", [True, False])
@pytest.mark.parametrize(
    ("code", "faults", "name", "step"),
    [
        ({"after": new_transform}, (), "transform", 4),
        ({"after": one_entry}, (), "table", 4),
        ({"within": new_transform}, (), "transform", 1),
        ({"within": one_entry}, (), "table", 1),
        ({"before": one_entry}, (6,), "table", 6),
    ],
)
def test_a_large_change_is_refused_as_soon_as_it_is_known_to_be_lost(
    code, faults, name, step, rebuild
):
    training = Training(lambda: DataLoader(Data(), 2), **code, rebuild=rebuild)
    with pytest.raises(ConfigError, match=f"has changed loader.dataset.{name}, and a recovery"):
        training.with_faults(faults)
    assert training.job.step == step


@pytest.mark.parametrize("rebuild", [True, False])
def test_a_large_value_that_the_repeated_code_makes_again_is_exact(rebuild):
    training = Training(lambda: DataLoader(Data(), 2), new_transform, rebuild=rebuild)
    training.assert_exact((2, 6, 9))


@pytest.mark.parametrize("rebuild", [True, False])
def test_options_that_the_data_holds_are_restored_if_the_loop_reaches_them(rebuild):
    class Scaled(Data):
        def noise(self, index: int) -> float:
            return self.options.scale

    def make() -> DataLoader:
        data = Scaled()
        data.options = training.options = SimpleNamespace(scale=1)
        return DataLoader(data, 2)

    def scale_up(loader: Any, epoch: int) -> None:
        training.options.scale += 1

    (training := Training(make, within=scale_up, rebuild=rebuild)).assert_exact()


def test_a_number_does_not_come_back_without_the_large_value_that_it_describes():
    def switch_once(loader: Any, epoch: int) -> None:
        if epoch and loader.dataset.factor == 1:
            new_transform(loader, 1)

    Training(lambda: DataLoader(Data(), 2), switch_once).assert_exact((6, 9))


def test_data_that_is_too_large_for_a_hash_is_accepted(monkeypatch):
    monkeypatch.setattr(contents, "MAX_COST", 1000)
    Training(lambda: DataLoader(Data(), 2)).assert_exact((2,))


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before", "within", "after"])
@pytest.mark.parametrize("options", [{"num_workers": 1}, PERSISTENT], ids=str)
def test_another_number_of_data_workers_counts_from_the_next_pass(moment, options):
    def change(loader: Any, epoch: int) -> None:
        loader.num_workers = max((loader.num_workers + 1) % 3, loader.persistent_workers)

    Training(lambda: DataLoader(Data(), 2, **options), **{moment: change}).assert_exact()


def test_a_write_that_the_order_of_this_epoch_cannot_follow_is_refused():
    class Shifted(WeightedRandomSampler):
        def __iter__(self):
            yield from (int(self.weights[0] + index) % 8 for index in range(8))

    training = Training(
        lambda: DataLoader(Data(), 2, sampler=Shifted([1], 8)),
        within=lambda loader, _: grow(loader, 0),
    )
    with pytest.raises(ConfigError, match=r"loader.sampler.weights.*built.*mark_handled"):
        training.with_faults(())


@pytest.mark.parametrize("fault", [2, 4])
def test_samples_that_follow_a_counter_are_refused_unlike_noise(fault):
    class Counting(Data):
        num_loaded = 0

        def noise(self, index: int) -> float:
            self.num_loaded += 1
            return self.num_loaded

    class Unseeded(Data):
        def noise(self, index: int) -> float:
            self.index = index
            return random.SystemRandom().random()

    Training(lambda: DataLoader(Unseeded(), 2)).with_faults((fault,))
    with pytest.raises(ConfigError, match=r"each load changes loader.dataset.num_loaded"):
        Training(lambda: DataLoader(Counting(), 2)).with_faults((fault,))


@pytest.mark.parametrize("kind", [list, numpy.array, torch.tensor])
def test_one_other_entry_of_a_column_is_refused(kind):
    values = iter([1, 1, 2])

    def make() -> DataLoader:
        return DataLoader(kind([*range(777), next(values), *range(222)]), 2, sampler=range(8))

    with pytest.raises(ConfigError, match=r"some entries of loader.dataset"):
        Training(make).with_faults((2, 6))


@pytest.mark.parametrize("kind", [str, Path])
def test_files_may_move(kind):
    def checksum(root: str, name: str) -> int:
        files = [(kind(f"{root}/{name if n == 777 else n}.png"), 0) for n in range(1000)]
        return checksum_of_samples(files, is_whole=True)

    assert checksum("/data/1", "a") == checksum("/scratch/22", "a") != checksum("/data/1", "b")


@pytest.mark.parametrize(
    "make",
    [
        lambda n: lambda: n,
        lambda n: SimpleNamespace(sizes={(1, 2): n}),
        lambda n: [torch.tensor([n * (index == 77)], dtype=torch.bfloat16) for index in range(99)],
        lambda n: numpy.array(["text", n], dtype=object),
        lambda n: torch.nn.Sequential(torch.nn.Dropout(n / 2)),
        lambda n: multiprocessing.Value("i", n),
    ],
)
def test_a_hash_shows_the_content_and_not_the_identity(make):
    first, again, other = map(contents.Hasher().hash_of, [make(1), make(1), make(2)])
    assert first == again != other


@pytest.fixture
def held_out():
    """A list for loaders. In a cycle of references, they would keep their data workers."""
    yield (loaders := [])
    loaders.clear()


def evaluating(held_out: list[Any], form: str, data: Any) -> Training:
    """Return a training that evaluates on one loader in epoch 1, and otherwise on another one."""

    def create() -> None:
        held_out[:] = (DataLoader(data, 4, **PERSISTENT) for _ in range(2))
        if training.job is not None and form in ("kept", "built"):
            held_out[:] = (training.job.loader(one, rebuild=form == "built") for one in held_out)

    def make() -> DataLoader:
        held_out.clear() if form == "late" else create()
        return DataLoader(range(8), 2)

    def evaluate(loader: Any, epoch: int) -> None:
        if not held_out:
            create()
        with torch.no_grad():
            list(held_out[epoch == 1])

    return (training := Training(make, before=evaluate))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["plain", "kept", "built"])
def test_persistent_workers_of_an_evaluation_draw_their_seed_once(held_out, form):
    evaluating(held_out, form, range(4)).assert_exact((2, 4, 8))


@pytest.mark.parametrize("form", ["plain", "built"])
def test_persistent_workers_that_could_not_continue_are_refused(held_out, form):
    with pytest.raises(ConfigError, match=r"Data .*random numbers"):
        evaluating(held_out, form, Data()).with_faults(())


@pytest.mark.slow
@pytest.mark.parametrize("form", ["plain", "built"])
def test_persistent_workers_may_draw_without_an_effect(held_out, form):
    class Certain(Data):
        def noise(self, index: int) -> float:
            return random.random() < 1

    evaluating(held_out, form, Certain()).assert_exact((8,))


def test_persistent_workers_that_the_loop_creates_and_keeps_are_refused(held_out):
    with pytest.raises(ConfigError, match="has created a DataLoader over Data"):
        evaluating(held_out, "late", Data()).with_faults(())
