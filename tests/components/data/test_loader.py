"""Map-style data from any position, also if data workers die or hang. See also test_sampling.py."""

import gc
import io
import logging
import os
import random
import resource
import signal
import subprocess
import sys
import textwrap
import time
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from resilient.core.data.loader import JobLoader
from resilient.core.data.processes import MAX_DEATHS, Loading, LoadRequest
from resilient.core.torch_private.data_loader import data_workers
from resilient.errors import ConfigError, Interrupted
from tests.components.data.loaders import Hooks, hand_over, joined, make_loader, steps_of
from tests.support import commands, waiting

ROOT = Path(__file__).parents[3]

torch.set_num_threads(1)


class Numbers(Dataset):
    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> int:
        if not 0 <= index < self.count:
            raise IndexError(index)
        return index


class Random(Numbers):
    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor([index, torch.randint(1 << 30, (1,)).item(), random.getrandbits(30)])


class Waiting(Numbers):
    """Loads at once, except for samples from `slow` on: those take for ever."""

    def __init__(self, count: int, slow: int) -> None:
        super().__init__(count)
        self.slow = slow

    def __getitem__(self, index: int) -> int:
        while index >= self.slow:
            time.sleep(60)
        return index


class CustomError(Exception):
    def __init__(self, index: int, reason: str) -> None:
        super().__init__(index, reason)
        self.index = index


class Raising(Numbers):
    def __getitem__(self, index: int) -> int:
        if index == 5:
            raise CustomError(index, "bad sample")
        return index


class Deadly(Numbers):
    """Kills the process that loads sample 5: the first `deaths` times, counted in a file."""

    def __init__(self, count: int, counter: Path, deaths: int, how: str = "kill") -> None:
        super().__init__(count)
        self.counter, self.deaths, self.how = counter, deaths, how

    def __getitem__(self, index: int) -> int:
        if index == 5 and len(self.counter.read_bytes()) < self.deaths:
            with self.counter.open("ab") as file:
                file.write(b"x")
            if self.how == "exit":
                os._exit(3)
            os.kill(os.getpid(), signal.SIGKILL)
        return index


class BigTexts(Numbers):
    """Larger than a pipe: a message is received in pieces."""

    def __getitem__(self, index: int) -> str:
        return f"{index}:" + "x" * 300_000


def as_list(samples: list[Any]) -> list[Any]:
    return samples


LOADERS: list[JobLoader] = []


@pytest.fixture(autouse=True)
def closes_loaders():
    others = children()  # servers of other tests
    yield
    while LOADERS:
        LOADERS.pop().close()
    assert children() <= others


def children() -> set[int]:
    """Of this process, ended ones that nobody has waited for included."""
    return {child.pid for child in psutil.Process().children()}


def make(
    dataset: Any, hooks: Hooks | None = None, batch_size: int = 8, **options: Any
) -> JobLoader:
    options = {"shuffle": True, "collate_fn": as_list} | options
    LOADERS.append(make_loader(dataset, batch_size, hooks, **options))
    return LOADERS[-1]


def flat(loader: JobLoader, num_epochs: int = 1) -> list[Any]:
    return [sample for step in steps_of(loader, num_epochs) for batch in step for sample in batch]


def iterator_of(loader: Any) -> Any:
    """Return torch's iterator, which has the data workers of the loader."""
    return loader.source._workers._stream


def pids_of(loader: Any) -> list[Any]:
    return [worker.pid for worker in data_workers(iterator_of(loader))]


wait_until = partial(waiting.wait_until, timeout_s=10.0)


def is_running(pid: int) -> bool:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


# ---------------------------------------------------------------- order, cursor, parts


@pytest.mark.parametrize("num_workers", [0, 2])
@pytest.mark.parametrize("drop_last", [True, False])
def test_every_sample_once_an_epoch(num_workers, drop_last):
    loader = make(Numbers(29), drop_last=drop_last, num_workers=num_workers)
    samples = flat(loader, 2)
    per_epoch = 24 if drop_last else 29
    assert len(samples) == 2 * per_epoch
    for epoch in (samples[:per_epoch], samples[per_epoch:]):
        assert len(set(epoch)) == per_epoch
    assert samples[:per_epoch] != samples[per_epoch:]
    assert len(loader) == (3 if drop_last else 4)


@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, True])
@pytest.mark.parametrize("num_workers", [0, 2])
def test_a_world_that_changes_sees_the_same_global_batches(num_workers, exact):
    def of_rank(rank: int, world_size: int, **options: Any) -> JobLoader:
        options |= {"rank": rank, "world_size": world_size, "num_replicas": 4, "exact": exact}
        return make(Numbers(50), batch_size=2, **options)

    whole = [sorted(joined(step)) for step in steps_of(of_rank(0, 1), 2)]
    last, seen = of_rank(0, 1), []
    for world_size, num_steps in ((4, 3), (3, 2), (1, 1), (5, 4), (2, 4)):
        shares = []
        for rank in range(world_size):
            loader = of_rank(rank, world_size, num_workers=num_workers)
            shares.append(list(islice(steps_of(hand_over(last, loader), 2), num_steps)))
        last = loader
        seen += [sorted(joined(joined(step))) for step in zip(*shares, strict=True)]
    assert seen == whole and len(whole) == 14


def test_batches_of_a_fixed_size_are_padded():
    """The 11 samples make a step of four batches of 2, and a step of four batches of 1."""

    def weights(rank: int) -> list[tuple[float, bool]]:
        options = {"rank": rank, "world_size": 3, "num_replicas": 4, "exact": True}
        loader = make(Numbers(11), batch_size=2, **options)
        return [(loader.batch_weight, loader.step_due) for batch in loader if batch]

    assert weights(0) == [(2, False), (2, True), (1, False), (1, True)]
    assert weights(2) == [(2, False), (0, True), (1, False), (0, True)]


def test_default_collate_and_getitems():
    class Many(Numbers):
        def __getitems__(self, indices: list[int]) -> list[int]:
            return [-index for index in indices]

    [batch] = list(make(Many(8), shuffle=False, collate_fn=None))
    assert batch.tolist() == [0, -1, -2, -3, -4, -5, -6, -7]


def test_data_workers_follow_a_position_that_jumps():
    loader = make(Numbers(32), shuffle=False, num_workers=2)
    assert next(iter(loader)) == list(range(8))
    loader.load_state_dict({**loader.state_dict(), "num_taken": 2})
    assert flat(loader) == list(range(16, 32))


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ({"seed": 1}, "seed"),
        ({"shuffle": False}, "shuffle"),
        ({"batch_size": 4}, "batch_size"),
        ({"num_replicas": 2}, "global_batch_size"),
        ({"drop_last": True}, "drop_last"),
    ],
)
def test_a_cursor_of_another_order_is_refused(change, word):
    state = make(Numbers(24)).state_dict()
    with pytest.raises(ConfigError, match=f"{word} is .* and was"):
        make(Numbers(24), **change).load_state_dict(state)
    with pytest.raises(ConfigError, match=r"num_samples.* 25 .* 24"):
        make(Numbers(25)).load_state_dict(state)


class OwnLoader(DataLoader):
    def __iter__(self):
        return reversed(list(super().__iter__()))


class WithEpochs(DataLoader):
    def set_epoch(self, epoch: int) -> None:
        self.dataset.epoch = epoch


class NoLength(Dataset):
    def __getitem__(self, index: int) -> int:
        return index


@pytest.mark.parametrize(
    ("dataset", "options", "words"),
    [
        (NoLength(), {}, "NoLength has no length"),
        (Numbers(0), {}, "too few samples"),
        (Numbers(7), {"drop_last": True}, "too few samples for one batch"),
        (Numbers(8), {"num_workers": -1}, "num_workers must be 0 or more"),
        (Numbers(8), {"num_replicas": 0}, "num_replicas must be a whole number"),
        (Numbers(8), {"batch_size": 8.0}, "batch_size must be a whole number"),
        (Numbers(8), {"sampler": range(8)}, "sampler option is mutually exclusive with shuffle"),
        (Numbers(8), {"sampler": iter([0]), "shuffle": False}, "list_iterator has no length"),
        (Numbers(8), {"equal_batches": True, "exact": True}, "equal_batches=True needs"),
        (OwnLoader(Numbers(8)), {}, "pass its dataset and its arguments"),
        (WithEpochs(Numbers(8)), {}, "its own set_epoch: pass it without rebuild=True"),
    ],
)
def test_what_cannot_be_loaded_is_refused(dataset, options, words):
    with pytest.raises(ConfigError, match=words):
        make(dataset, **options)


# ---------------------------------------------------------------- data workers


def test_tensors_and_messages_larger_than_the_pipe_arrive_whole():
    batches = make(BigTexts(16), shuffle=False, num_workers=2)
    assert [text.split(":")[0] for text in flat(batches)] == [str(i) for i in range(16)]
    batches = make(Random(16), shuffle=False, num_workers=2, collate_fn=None)
    assert [row[0].item() for row in flat(batches)] == list(range(16))


def test_each_epoch_draws_other_numbers_for_the_same_samples():
    samples = flat(make(Random(8), shuffle=False, exact=True), num_epochs=2)
    assert len({tuple(sample.tolist()) for sample in samples}) == 16


@pytest.mark.parametrize("more", [{"max_batch_size": 8}, {"whole_batches": True}], ids=str)
def test_the_options_for_fewer_ranks_change_and_refuse_nothing_on_the_first_ones(more):
    hooks, reasons = Hooks(), []
    hooks.keep_size = reasons.append
    torch.manual_seed(3)
    expected = torch.cat(list(DataLoader(Random(16), 8, num_workers=1)))
    torch.manual_seed(3)
    loader = make_loader(Random(16), 8, hooks, num_workers=1, **more)
    assert torch.equal(torch.cat(list(loader)), expected)
    assert "write `if loader.step_due:`" in reasons[0]
    with pytest.raises(ConfigError, match="more batches"):
        list(make_loader(Random(16), 8, num_replicas=2, **more))


def test_what_is_drawn_in_data_workers_depends_on_the_microbatch_only():
    def drawn(**options: Any) -> list[Any]:
        batches = make(Random(32), None, 2, num_replicas=4, exact=True, **options)
        samples = [tuple(sample.tolist()) for sample in flat(batches)]
        return sorted(samples)

    one = drawn(num_workers=1)
    assert one == drawn(num_workers=3)
    two_ranks = drawn(num_workers=1, world_size=2, rank=0) + drawn(
        num_workers=2, world_size=2, rank=1
    )
    assert one == sorted(two_ranks)
    assert len({sample[1] for sample in one}) > 30


def test_a_rank_loads_its_data_itself_if_no_data_worker_can_be_started(capfd):
    """The samples are the same, and data workers are started as soon as that is possible."""

    def rows(batch: list[Any]) -> list[list[int]]:
        return [row.tolist() for row in batch]

    torch.manual_seed(3)
    expected = [rows(batch) for batch in make(Random(32), num_workers=2)]
    after = torch.rand(3)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    torch.manual_seed(3)
    loader = make(Random(32), num_workers=2)
    batches = iter(loader)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        found = [rows(next(batches))]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not pids_of(loader)
    found.append(rows(next(batches)))
    assert pids_of(loader)
    found += map(rows, batches)
    assert found == expected and torch.equal(torch.rand(3), after)
    assert capfd.readouterr().err.count("data workers cannot load the data") == 1


def test_a_microbatch_that_does_not_fit_into_shared_memory_is_loaded_by_the_rank(capfd):
    rank = os.getpid()

    def collate(samples: list[int]) -> list[int]:
        if os.getpid() != rank and 5 in samples:
            raise RuntimeError("unable to allocate shared memory(shm): No space left on device")
        return samples

    options = {"shuffle": False, "num_workers": 2, "collate_fn": collate}
    assert flat(make(Numbers(32), **options)) == list(range(32))
    assert capfd.readouterr().err.count("No space left on device") == 1


def test_nothing_of_a_generation_is_held_by_the_loader():
    import weakref

    hooks = Hooks()
    dataset = Numbers(64)
    batches = make_loader(dataset, 8, hooks, num_workers=1)
    next(iter(batches))
    gone = weakref.ref(batches), weakref.ref(hooks)
    del batches, hooks
    assert [ref() for ref in gone] == [None, None]  # by reference counts alone


@pytest.mark.usefixtures("torch_never_looks")
@pytest.mark.parametrize("how", ["kill", "exit"])
def test_a_dead_data_worker_is_replaced_at_the_cursor(tmp_path, how, monkeypatch):
    log = io.StringIO()
    monkeypatch.setattr(logging.getLogger("resilient"), "handlers", [logging.StreamHandler(log)])
    counter = tmp_path / "deaths"
    counter.touch()
    before = signal.getsignal(signal.SIGCHLD)
    batches = make(Deadly(64, counter, 1, how), None, 2, shuffle=False, num_workers=2)
    assert flat(batches) == list(range(64))
    assert counter.read_bytes() == b"x"
    assert signal.getsignal(signal.SIGCHLD) is before
    assert ("signal 9" if how == "kill" else "exit code 3") in log.getvalue()


def test_idle_data_workers_that_are_killed_are_replaced():
    batches = make(Numbers(640), shuffle=False, num_workers=2)
    samples = []
    for step, batch in enumerate(batches):
        samples += batch
        if step in (3, 7):
            for pid in pids_of(batches):
                os.kill(pid, signal.SIGKILL)
    assert samples == list(range(640))


def test_a_data_worker_killed_half_way_through_a_message_is_replaced():
    """It holds the lock of the pipe then, and the message never ends."""
    batches = make(BigTexts(64), None, 1, shuffle=False, num_workers=2)
    seen = []
    for step, batch in enumerate(batches):
        seen += [int(text.split(":")[0]) for text in batch]
        if step == 15:
            # The next ones are on their way and fill the pipe; nobody reads.
            fd = iterator_of(batches)._worker_result_queue._reader.fileno()
            wait_until(lambda fd=fd: waiting_bytes(fd) >= 60_000, "the pipe is full")
            for pid in pids_of(batches):
                os.kill(pid, signal.SIGKILL)
    assert seen == list(range(64))


def test_an_abort_ends_the_wait_for_the_rest_of_a_message():
    hooks, answers = Hooks(), []

    def check_interrupted() -> None:
        if answers and answers.pop():
            raise Interrupted

    hooks.check_interrupted = check_interrupted  # type: ignore[method-assign]
    loader = make(BigTexts(8), hooks, 1, num_workers=1, persistent_workers=True)
    batches = iter(loader)
    next(batches)
    [pid], fd = pids_of(loader), iterator_of(loader)._worker_result_queue._reader.fileno()
    wait_until(lambda: waiting_bytes(fd) >= 60_000, "the pipe is full")
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED, "it is stopped")
    answers += [True, False]  # the first check comes before the message
    with pytest.raises(Interrupted):
        next(batches)
    assert not is_running(pid)


def waiting_bytes(fd: int) -> int:
    import array
    import fcntl
    import termios

    size = array.array("i", [0])
    fcntl.ioctl(fd, termios.FIONREAD, size)
    return size[0]


def test_a_data_worker_may_die_before_torch_has_sent_all_first_requests(monkeypatch):
    """Torch's handler of SIGCHLD could raise inside a queue, which would then stay locked."""
    kind = torch.utils.data.dataloader._MultiProcessingDataLoaderIter
    put = kind._try_put_index

    def put_and_kill(iterator: Any) -> None:
        monkeypatch.undo()
        put(iterator)
        os.kill(pid := iterator._workers[0].pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    monkeypatch.setattr(kind, "_try_put_index", put_and_kill)
    assert flat(make(Numbers(16), shuffle=False, num_workers=1)) == list(range(16))


def test_a_sample_that_always_kills_is_the_data_sets_fault(tmp_path):
    counter = tmp_path / "deaths"
    counter.touch()
    batches = make(Deadly(64, counter, 1000), shuffle=False, num_workers=1)
    with pytest.raises(RuntimeError, match=r"died 3 times .* batch 0 .* signal 9"):
        flat(batches)
    assert len(counter.read_bytes()) == MAX_DEATHS


@pytest.mark.parametrize("num_workers", [0, 2])
def test_an_exception_of_the_data_set_arrives_as_it_is(num_workers):
    batches = make(Raising(16), shuffle=False, num_workers=num_workers)
    with pytest.raises(CustomError) as raised:
        flat(batches)
    assert raised.value.index == 5
    assert raised.value.args == (5, "bad sample")
    if num_workers:
        assert "in __getitem__" in str(raised.value.__cause__)


def test_what_cannot_be_pickled_is_an_error_and_no_hang():
    class Local(ValueError):
        pass

    class Dataset(Numbers):
        def __getitem__(self, index: int) -> int:
            raise Local("lost")

    with pytest.raises(Local, match="lost"):  # the rank loads the part again, and raises it itself
        flat(make(Dataset(16), num_workers=1))
    with pytest.raises(Exception, match="pickle"):
        flat(
            make(
                Numbers(16),
                num_workers=1,
                collate_fn=lambda microbatch: lambda: microbatch,
            )
        )


@pytest.mark.usefixtures("torch_never_looks")
def test_an_abort_ends_the_wait_for_data_and_the_data_workers():
    dataset, hooks = Waiting(64, slow=16), Hooks()
    loader = make(dataset, hooks, shuffle=False, num_workers=1)
    batches = iter(loader)
    assert [next(batches), next(batches)] == [list(range(8)), list(range(8, 16))]
    hooks.is_aborted = True
    with pytest.raises(Interrupted):
        next(batches)
    assert not pids_of(loader)


def test_sigchld_is_as_it_was_and_a_users_handler_still_works():
    seen = []

    def handler(signum: int, frame: Any) -> None:
        seen.append(signum)

    before = signal.signal(signal.SIGCHLD, handler)
    try:
        batches = make(Numbers(64), num_workers=2, persistent_workers=True)
        next(iter(batches))
        assert signal.getsignal(signal.SIGCHLD) is handler
        for pid in pids_of(batches):
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda: len(seen) > 0, "the handler was called")
    finally:
        signal.signal(signal.SIGCHLD, before)


@pytest.mark.slow
def test_no_descriptors_threads_or_processes_are_left_behind():
    def numbers() -> tuple[int, int]:
        return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))

    others = children()
    first = None
    for _ in range(4):
        batches = make(Random(64), num_workers=2, collate_fn=None)
        for step, batch in enumerate(batches):
            if step == 2 and len(batch):
                os.kill(pids_of(batches)[0], signal.SIGKILL)
        del batch, batches
        gc.collect()
        if first is None:
            first = numbers()
    wait_until(lambda: numbers() <= first, f"{numbers()} is no more than {first}")
    assert children() <= others


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_data_workers_die_with_their_rank(method):
    script = textwrap.dedent(
        f"""
        import multiprocessing, signal
        multiprocessing.set_start_method({method!r})
        from tests.components.data.loaders import make_loader
        loader = make_loader(range(64), 8, num_workers=2, persistent_workers=True)
        list(loader)
        print(*(its.pid for its in loader.source._workers._stream._workers), flush=True)
        signal.pause()
        """
    )
    with subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, text=True, cwd=ROOT
    ) as rank:
        assert rank.stdout is not None
        pids = [int(pid) for pid in rank.stdout.readline().split()]
        assert len(pids) == 2 and all(is_running(pid) for pid in pids)
        rank.kill()
        wait_until(
            lambda: not any(is_running(pid) for pid in pids), "data workers are gone", timeout_s=2.0
        )


@pytest.mark.parametrize("dtype", [torch.complex64, torch.bool, torch.float32, torch.int64])
def test_samples_of_any_kind_are_compared(dtype):
    sample = torch.tensor([1, 0]).to(dtype)
    if dtype is torch.float32:
        sample[0] = float("nan")
    Loading([sample] * 3, list, True).load(LoadRequest(0, 0, [0, 1], is_checked=True))
    other = iter([sample, sample.logical_not().to(dtype)])

    class Changing:
        def __getitem__(self, index):
            return next(other)

    with pytest.raises(ConfigError, match="same index"):
        Loading(Changing(), list, True).load(LoadRequest(0, 0, [0], is_checked=True))


PATIENT = """
import multiprocessing, signal, time, torch.utils.data._utils
multiprocessing.set_start_method("fork")
torch.utils.data._utils.MP_STATUS_CHECK_INTERVAL = 1000.0
def hang():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    time.sleep(1000)
"""
"""Who waits for a data worker that hangs waits so long that no busy machine looks like it."""


@pytest.mark.slow
def test_a_script_ends_at_once_though_its_data_workers_hang():
    script = PATIENT + textwrap.dedent(
        """
        from tests.components.data.loaders import make_loader
        class Numbers:
            def __len__(self): return 64
            def __getitem__(self, index):
                return index if index < 8 else hang()  # beyond the first batch: read ahead
        loader = make_loader(Numbers(), 8, num_workers=2, persistent_workers=True)
        next(iter(loader))
        print(*(its.pid for its in loader.source._workers._stream._workers), flush=True)
        """
    )
    done = commands.run(
        [sys.executable, "-c", script],
        capture_output=True,
        text=True,
        timeout_s=110,
        check=False,
        cwd=ROOT,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    pids = done.stdout.split()
    assert len(pids) == 2 and not any(is_running(int(pid)) for pid in pids)


@pytest.mark.parametrize("drop_last", [False, True])
def test_a_new_batch_size_gives_the_batches_of_torch(drop_last):
    loader = make_loader(own := DataLoader(range(11), 2, drop_last=drop_last), 2)
    for size in (2, 4, 3):
        own.batch_sampler.batch_size = size
        assert len(loader) == len(own)
        assert [batch.tolist() for batch in loader] == [batch.tolist() for batch in own]
        loader.end_epoch()


def test_a_new_batch_size_within_an_epoch_is_never_ignored():
    loader = make_loader(range(8), 2)
    loader.watch_writes("loader", {})
    next(batches := iter(loader))
    loader.batch_sampler.batch_size = 4
    with pytest.raises(ConfigError, match=r"batch size.*between epochs"):
        next(batches)
