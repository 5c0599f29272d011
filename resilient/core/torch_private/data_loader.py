"""Data workers of torch's DataLoader that can be interrupted, watched and killed.

This module works around four problems of torch's data workers:

* torch's handler of SIGCHLD may raise an exception at any place in the main thread. So the handler
  of the script is restored each time (`keeping_child_handler`).
* While torch waits for data, it looks for dead data workers only every 5 s, and it reads from their
  pipe without a time limit. Here, a wait ends at once if a data worker dies, or if the caller
  interrupts it (`watching`).
* When torch stops data workers, it can wait for a lock that a dead data worker holds. So they are
  killed instead (`kill_data_workers`).
* At the end of a script, multiprocessing sends SIGTERM to the data workers. If one of them ignores
  this signal, the script waits for it for ever. So all data workers are killed before
  (`_take_over`).
"""

import contextlib
import functools
import multiprocessing
import os
import random
import signal
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from multiprocessing import connection, util
from queue import Empty
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader, IterDataPipe, _utils
from torch.utils.data._utils import signal_handling
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from resilient.core.patches import patch
from resilient.errors import Interrupted

_POLL_S = 0.01  # how long a wait for data may last before it checks for an interruption
_DEATH_TIMEOUT_S = 1.0  # how long a data worker may take to end after its connection has broken
_JOIN_TIMEOUT_S = 5.0  # how long to wait for the end of a process after SIGKILL

Check = Callable[[], object]
"""A function that is called often during a wait, and raises an exception to end it."""


class DataWorkerDied(Exception):
    """A data worker has died.

    Attributes:
        how: its signal or its exit code, in words.
    """

    def __init__(self, pid: int | None, code: int) -> None:
        self.how = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
        super().__init__(f"data worker {pid} died ({self.how})")


@contextlib.contextmanager
def keeping_child_handler() -> Iterator[None]:
    """Restore the handler of SIGCHLD that torch replaces when it starts data workers."""
    handler = signal.getsignal(signal.SIGCHLD)
    had_handler = signal_handling._SIGCHLD_handler_set
    try:
        yield
    finally:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and handler is not None and signal.getsignal(signal.SIGCHLD) != handler:
            signal.signal(signal.SIGCHLD, handler)
            signal_handling._SIGCHLD_handler_set = had_handler


def data_workers(iterator: Any) -> list[multiprocessing.Process]:
    """Return the processes that load data for this iterator, unless they were stopped."""
    return [] if getattr(iterator, "_shutdown", True) else list(getattr(iterator, "_workers", ()))


def is_thread_of_torch(thread: threading.Thread) -> bool:
    """Return whether the thread only moves the requests or the batches of data workers."""
    return thread.name == "QueueFeederThread" or "_pin_memory_loop" in thread.name


def failed_indices(error: BaseException) -> list[Any]:
    """Return the indices that a DataLoader without data workers has failed to load, if known."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    found = (frame.f_locals.get("possibly_batched_index") for frame in frames)
    indices = next((value for value in found if type(value) is list), [])
    return [index for index in indices if index is not None]


def are_all_working(iterator: Any) -> bool:
    """Return whether all data workers still have data to read."""
    return all(getattr(iterator, "_workers_status", ()))


# ---------------------------------------------------------------- waiting for data


@contextlib.contextmanager
def watching(iterator: Any, check: Check) -> Iterator[None]:
    """Call `check` often while the iterator waits for its data workers in this block.

    The iterator can be of any class. Nothing changes unless it waits in the same way as torch's
    own. Its data workers are also killed at the end of the script.

    Raises:
        DataWorkerDied: the death of a data worker has ended the block.
    """
    if not data_workers(iterator) or not hasattr(type(iterator), "_try_get_data"):
        yield
        return
    _take_over(iterator)
    pipe = iterator._worker_result_queue._reader
    _patch_iterators(iterator.__class__)
    _patch_pipes()
    _watched[id(iterator)] = iterator, check
    if not hasattr(iterator, "_pin_memory_thread"):  # otherwise that thread reads from the pipe
        _watched[id(pipe)] = iterator, check
    try:
        yield
    except Exception as error:
        # To read a tensor, this process needs its data worker. If that fails, the data worker may
        # be about to end.
        is_breaking = isinstance(error, (OSError, EOFError))
        _raise_if_dead(iterator, _DEATH_TIMEOUT_S if is_breaking else 0.0)
        raise
    finally:
        del _watched[id(iterator)]
        _watched.pop(id(pipe), None)


_watched: dict[int, tuple[Any, Check]] = {}
"""The arguments of each open block of `watching`, by the ids of its iterator and of its pipe."""


class LoaderWatch:
    """Watches the data workers of a loader, also if a generator hides the iterator of torch."""

    def __init__(self, check: Check) -> None:
        self._check = check
        self._iterators: weakref.WeakSet[Any] = weakref.WeakSet()

    @contextlib.contextmanager
    def reading(self, iterator: Any = None) -> Iterator[None]:
        """Apply `watching` to this iterator, and to each one for which this thread waits."""
        _patch_iterators(_MultiProcessingDataLoaderIter)
        if data_workers(iterator):
            self._iterators.add(iterator)
        thread = threading.get_native_id()  # it differs in a forked data worker
        outer, _readers[thread] = _readers.get(thread), self
        try:
            with keeping_child_handler(), watching(iterator, self._check):
                yield
        finally:
            _readers[thread] = outer

    @contextlib.contextmanager
    def watching_inner(self, iterator: Any) -> Iterator[None]:
        self._iterators.add(iterator)
        try:
            with watching(iterator, self._check):
                yield
        except DataWorkerDied, Interrupted:
            kill_data_workers(iterator)  # the generator would wait for them while it ends
            raise

    def kill(self, loaders: Iterable[Any]) -> None:
        """Kill all data workers that were seen, unless an unknown loader will use them again."""
        owners = {id(getattr(one, "__dict__", {}).get("_iterator")): one for one in loaders}
        for iterator in list(self._iterators):
            if id(iterator) in owners or not getattr(iterator, "_persistent_workers", False):
                kill_data_workers(iterator, owners.get(id(iterator)))


_readers: dict[int, LoaderWatch | None] = {}
"""The open block of `LoaderWatch.reading` in each thread."""


@functools.cache  # a temporary patch of the iterator would slow down each batch
def _patch_iterators(kind: Any) -> None:
    def get(iterator: Any, *args: Any, **kwargs: Any) -> Any:
        if block := _watched.get(id(iterator)):
            return _try_get_data(*block, *args, **kwargs)
        if (reader := _readers.get(threading.get_native_id())) and data_workers(iterator):
            with reader.watching_inner(iterator):
                return get(iterator, *args, **kwargs)
        return usual_get(iterator, *args, **kwargs)

    usual_get = patch(kind, "_try_get_data", lambda state: functools.wraps(state)(get))


@functools.cache
def _patch_pipes() -> None:
    def receive(pipe: Any, *args: Any, **kwargs: Any) -> Any:
        if block := _watched.get(id(pipe)):
            kwargs.update(read=functools.partial(_read, *block))
        return usual_receive(pipe, *args, **kwargs)

    usual_receive = patch(connection.Connection, "_recv", lambda _: receive)


def _try_get_data(iterator: Any, check: Check, timeout: float = 0.0) -> tuple[bool, Any]:
    """Return (True, data), or (False, None) if no data has arrived yet. torch calls this in a
    loop."""
    deadline_s = time.monotonic() + timeout
    while True:
        check()
        with contextlib.suppress(Empty):
            return True, iterator._data_queue.get(timeout=_POLL_S)
        _raise_if_dead(iterator)
        if time.monotonic() >= deadline_s:
            return False, None


def _read(iterator: Any, check: Check, fd: int, size: int) -> bytes:
    """Return the next bytes of a message that has begun to arrive, like `os.read`.

    The rest of the message never arrives if its data worker has died or hangs.
    """
    while not connection.wait([fd], _POLL_S):
        _raise_if_dead(iterator)
        try:
            check()
        except BaseException:
            kill_data_workers(iterator)  # nobody could find the beginning of the next message
            raise
    return os.read(fd, size)


def _raise_if_dead(iterator: Any, timeout_s: float = 0.0) -> None:
    """Raise DataWorkerDied if a data worker has died, or dies within this time. A data worker that
    has read all its data may exit with the code 0."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        for worker, is_working in zip(iterator._workers, iterator._workers_status, strict=True):
            if (code := worker.exitcode) or (code == 0 and is_working):
                raise DataWorkerDied(worker.pid, code)
        if time.monotonic() >= deadline_s:
            return
        time.sleep(_POLL_S)


# ---------------------------------------------------------------- killing data workers


def kill_data_workers(iterator: Any, loader: Any = None) -> None:
    """Kill the data workers of an iterator. The iterator yields nothing any more.

    Args:
        loader: the loader of the iterator. If it keeps the iterator for the next epoch, it will
            create a new one instead.
    """
    if iterator is not None and getattr(loader, "_iterator", None) is iterator:
        loader._iterator = None
    if not data_workers(iterator):
        return
    iterator._shutdown = True
    for worker in iterator._workers:
        worker.kill()
    for worker in iterator._workers:
        worker.join(_JOIN_TIMEOUT_S)
    if hasattr(iterator, "_pin_memory_thread"):
        # This thread reads from the queue until it has seen the event. So the queue must stay open.
        iterator._pin_memory_thread_done_event.set()
        return
    for queue in [*iterator._index_queues, iterator._worker_result_queue]:
        queue.cancel_join_thread()
        queue.close()


def kill_persistent_workers(loader: Any) -> None:
    """Kill the data workers that a loader keeps. Its next pass starts new ones."""
    _take_over(iterator := getattr(loader, "_iterator", None))
    kill_data_workers(iterator, loader)


def _take_over(iterator: Any) -> None:
    """Hide the data workers from torch's handler of SIGCHLD, which raises if one of them dies. Kill
    them at the end of the script, before multiprocessing waits for them."""
    if getattr(iterator, "_worker_pids_set", False):
        signal_handling._remove_worker_pids(id(iterator))
        iterator._worker_pids_set = False
        weak = weakref.ref(iterator)
        util.Finalize(iterator, lambda: kill_data_workers(weak()), exitpriority=0)


# ---------------------------------------------------------------- starting data workers


def seed_as_data_worker(base_seed: int, worker_id: int) -> None:
    """Give the generators of the CPU the states with which a data worker of torch begins."""
    random.seed(base_seed + worker_id)
    torch.default_generator.manual_seed(base_seed + worker_id)
    numpy.random.seed(_utils.worker._generate_state(base_seed, worker_id))


def send_at_next_pass(loader: DataLoader, value: Any) -> None:
    """Put a value into the message with which each further pass begins, if persistent data workers
    are running. Each worker sends it back. Only a data pipe needs its place, for a seed."""
    iterator: Any = getattr(loader, "_iterator", None)
    is_of_torch = type(iterator) is _MultiProcessingDataLoaderIter
    if is_of_torch and not isinstance(loader.dataset, IterDataPipe):
        iterator._shared_seed = value


class _SeededIterator(_MultiProcessingDataLoaderIter):
    """An iterator that ignores the seed which it draws for its data workers."""

    base_seed: int
    _base_seed: Any = property(lambda self: self.base_seed, lambda self, drawn: None)

    def _reset(self, *args: Any, **kwargs: Any) -> None:
        _take_over(self)  # the first request may kill a data worker before the constructor returns
        super()._reset(*args, **kwargs)


class CarefulLoader(DataLoader):
    """A DataLoader with data workers that leaves no process behind if one of them cannot start.

    Attributes:
        base_seed: data worker i gets the seed `base_seed + i`.
    """

    base_seed = 0

    def _get_iterator(self) -> Any:
        iterator: Any = object.__new__(_SeededIterator)
        iterator.base_seed = self.base_seed
        try:
            with keeping_child_handler():
                iterator.__init__(self)
        except BaseException:
            kill_data_workers(iterator)
            iterator._shutdown = True  # its destructor would use attributes that it may lack
            raise
        return iterator


def act_as_first_data_worker(loader: DataLoader[Any]) -> None:
    """Show the data set of a loader what its first data worker would. Call this only in a fork."""
    values = {"id": 0, "num_workers": loader.num_workers, "seed": 0, "dataset": loader.dataset}
    _utils.worker._worker_info = _utils.worker.WorkerInfo(**values)  # type: ignore[arg-type]
    if loader.worker_init_fn is not None:
        loader.worker_init_fn(0)
