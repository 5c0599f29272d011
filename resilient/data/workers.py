"""The data workers of a map-style data set: processes that load microbatches in advance.

A request to a data worker contains all that a microbatch depends on: the indices of the samples,
and a seed. So the data does not depend on which data worker loads it, on the number of ranks, or on
earlier faults.

The data workers are those of torch's `DataLoader`, with three differences:

* The data workers continue to run after a fault, and the next generation uses them.
* A wait for data can be interrupted, see resilient/torch_private/data_loader.py.
* If a data worker dies, all data workers are replaced, and the missing microbatches are requested
  again. The others cannot continue, because the dead one may have held the lock of the pipe that
  they share.
"""

from __future__ import annotations

import ctypes
import functools
import logging
import multiprocessing
import os
import pickle
import signal
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch

from resilient.data.contents import checksum_of
from resilient.data.sampling import LoadRequest, RankSampling
from resilient.errors import ConfigError
from resilient.state.rng import RandomState, set_seed
from resilient.stderr import say
from resilient.torch_private.data_loader import (
    DataWorkerDied,
    InterruptibleIterator,
    InterruptibleLoader,
    data_workers,
    keeping_child_handler,
)

log = logging.getLogger("resilient")

MAX_DEATHS = 3
"""If data workers die this often while they load the same microbatch, this is an error."""

_PR_SET_PDEATHSIG = 1
_NUM_REPEATED = 8
"""Number of samples that `check_repeats` compares. With fewer samples, random values could be equal
by chance."""


class Loading:
    """Loads microbatches from a data set.

    The `DataLoader` of the data workers gets this object as its data set. The index is a
    `LoadRequest`, and the item is the microbatch.

    Args:
        exact: raise an error if the data set returns other values for the same index the second
            time. Otherwise, only print a warning.
    """

    def __init__(
        self, dataset: Any, collate_fn: Callable[[list[Any]], Any], exact: bool = False
    ) -> None:
        self.dataset = dataset
        self.collate_fn = collate_fn
        self._exact = exact
        self._get_many = getattr(dataset, "__getitems__", None)

    def is_same(self, other: Loading) -> bool:
        """Return whether both objects load the same data in the same way."""
        return self.dataset is other.dataset and self.collate_fn == other.collate_fn

    def load(self, indices: list[int]) -> Any:
        """Return the microbatch that consists of these samples."""
        return self.collate_fn(self._samples(indices))

    def _samples(self, indices: list[int]) -> Any:
        if self._get_many is not None:
            return self._get_many(indices)
        dataset = self.dataset
        return [dataset[index] for index in indices]

    def check_repeats(self, indices: list[int], rewind: Callable[[], object]) -> None:
        """Check that the data set returns the same values again for the same index and the same
        random numbers. This is called before the first microbatch of a job is loaded.

        Args:
            rewind: sets the random number generators to their state for this microbatch.

        Raises:
            ConfigError: the data set returns other values, and `exact` is set.
        """
        few = indices[:_NUM_REPEATED]
        first = checksum_of(self._samples(few))
        rewind()
        again = checksum_of(self._samples(few))
        rewind()
        if first == again:
            return
        line = (
            f"the data set {type(self.dataset).__name__} returns other values for the same index, "
            "also after a fault: it probably has its own generator (numpy.random.default_rng, "
            "torch.Generator). Use the global generators, which are restored"
        )
        if self._exact:
            raise ConfigError(line)
        say(line)

    def __getitem__(self, request: LoadRequest) -> bytes:
        """Load a microbatch. This runs in a data worker.

        Returns:
            The pickled tuple (step, number of the microbatch, microbatch or `_Raised`). The tuple
            is pickled here and not in the thread of the queue, because this thread ignores errors
            of pickle. The rank would then wait for ever. Tensors are still sent through shared
            memory.
        """
        set_seed(request.seed)
        try:
            if request.step == request.microbatch == 0:
                self.check_repeats(request.indices, lambda: set_seed(request.seed))
            answer = request.step, request.microbatch, self.load(request.indices)
            return bytes(ForkingPickler.dumps(answer))
        except Exception as error:
            text = traceback.format_exc()
            try:  # keep the class of the error, so that the script can handle it
                data = pickle.dumps(_Raised(error, text))
                pickle.loads(data)
            except Exception:
                substitute = RuntimeError(f"{type(error).__qualname__} in a data worker: {error}")
                data = pickle.dumps(_Raised(substitute, text))
            return pickle.dumps((request.step, request.microbatch, pickle.loads(data)))


class _Raised:
    """An exception that was raised in a data worker, with its traceback as text."""

    def __init__(self, error: Exception, text: str) -> None:
        self.error = error
        self.text = text


class _DataWorkerTraceback(Exception):
    """The traceback of an exception in a data worker. It becomes the cause of the exception that
    is raised in the rank."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        return f'\n"""\n{self.text}"""'


# ---------------------------------------------------------------- data workers


class _CannotStart(Exception):
    """Data workers cannot start, because the machine has no shared memory, processes or file
    descriptors left."""


class Loader:
    """The data workers of one data set, and the requests to them.

    The requests are sent in advance, in the order in which the rank needs the microbatches. If the
    rank needs another microbatch than the next one, for example in a new generation, the requests
    start again with this microbatch.
    """

    def __init__(
        self, loading: Loading, num_workers: int, options: dict[str, Any] | None = None
    ) -> None:
        """Create the object. The data workers start at the first request.

        Args:
            options: further arguments of the DataLoader that starts the data workers.
        """
        self.loading = loading
        self.num_workers = num_workers
        self.options = options or {}
        self._requests: Iterator[LoadRequest] = iter(())
        self._sampling: RankSampling | None = None  # determines the requests
        self._outstanding: deque[tuple[int, int]] = deque()  # (step, microbatch), the next first
        self._loader: InterruptibleLoader | None = None
        self._stream: InterruptibleIterator | None = None
        self._has_warned = False

    @property
    def pids(self) -> list[int]:
        """The pids of the data workers. There are none before the first request."""
        return [int(worker.pid or 0) for worker in data_workers(self._stream)]

    def get(
        self,
        step: int,
        microbatch: int,
        sampling: RankSampling,
        check_interrupted: Callable[[], object] | None,
    ) -> Any:
        """Return a microbatch, and request the following ones in advance.

        Args:
            step: number of the global batch.
            microbatch: number of the microbatch in it.
            sampling: determines the next microbatches.
            check_interrupted: is called often during the wait, and can end it by raising an
                exception.

        Raises:
            Exception: any error of the data set.
            RuntimeError: data workers have died again and again while they loaded this microbatch.
        """
        for attempt in range(1, MAX_DEATHS + 1):
            try:
                if self._sampling is not sampling or not self._is_next(step, microbatch):
                    self._restart(step, microbatch, sampling, check_interrupted)
                answer = self._next(check_interrupted)
                if not isinstance(answer, _Raised):
                    return answer
                if type(answer.error) not in (OSError, RuntimeError):
                    raise answer.error from _DataWorkerTraceback(answer.text)
                # torch raises a RuntimeError if /dev/shm has no space for the microbatch.
                return self._load_here(next(sampling.requests(step, microbatch)), answer.error)
            except _CannotStart as error:
                self.close()
                return self._load_here(next(sampling.requests(step, microbatch)), error)
            except DataWorkerDied as died:
                self.close()
                if attempt == MAX_DEATHS:
                    raise RuntimeError(
                        f"data workers died {attempt} times while loading microbatch {microbatch} "
                        f"of step {step}; the last one: {died}. Try num_workers=0 to see what "
                        "happens, and look for a lack of memory"
                    ) from None
                log.warning("%s; it is replaced, and loading resumes at step %d", str(died), step)
        raise AssertionError("unreachable")

    def _load_here(self, request: LoadRequest, why: Exception) -> Any:
        """Load a microbatch in this process, with the random numbers that a data worker would draw.

        This is necessary if /dev/shm is full, because the job must not end then. If the cause was
        an error of the data set, the data set raises it again here. The data workers still load the
        microbatches that follow.
        """
        generators = RandomState()
        before = generators.read()
        set_seed(request.seed)
        try:
            microbatch = self.loading.load(request.indices)
        finally:
            generators.write(before)
        if not self._has_warned:
            self._has_warned = True
            say(f"data workers cannot load the data ({why}): this rank loads it itself")
        return microbatch

    def close(self) -> None:
        """Kill the data workers."""
        stream, self._stream, self._loader = self._stream, None, None
        self._sampling = None
        self._requests = iter(())
        self._outstanding.clear()
        if stream is not None:
            stream.kill()

    def _is_next(self, step: int, microbatch: int) -> bool:
        return bool(self._outstanding) and self._outstanding[0] == (step, microbatch)

    def _restart(
        self,
        step: int,
        microbatch: int,
        sampling: RankSampling,
        check_interrupted: Callable[[], object] | None,
    ) -> None:
        """Begin the requests with this microbatch."""
        self._sampling = None  # stays None if an exception ends this method
        self._requests = sampling.requests(step, microbatch)
        self._outstanding.clear()
        if self._stream is None:
            self._start()
        else:
            assert self._loader is not None
            try:
                with self._stream.interruptible(check_interrupted):
                    iter(self._loader)  # waits until the workers are done with the old requests
            except DataWorkerDied:
                raise
            except BaseException:
                self.close()  # the next answers could belong to the old requests
                raise
        self._sampling = sampling

    def _start(self) -> None:
        """Start the data workers.

        Raises:
            _CannotStart: the machine has no resources for them.
        """
        is_main = threading.current_thread() is threading.main_thread()
        options = dict(self.options)
        # The data workers ask the kernel to kill them when their parent ends. The kernel does so as
        # soon as the thread ends that has created them, so this works only in the main thread. It
        # does not work with a fork server, because then this server is the parent.
        context = options.get("multiprocessing_context")
        if context is None or isinstance(context, str):
            context = multiprocessing.get_context(context)
        is_child = context.get_start_method() != "forkserver"
        parent_pid = os.getpid() if is_main and is_child else None
        of_script = options.pop("worker_init_fn", None)
        self._loader = InterruptibleLoader(
            self.loading,  # type: ignore[arg-type]  # each item is a microbatch
            batch_size=None,
            sampler=self,
            collate_fn=_identity,
            persistent_workers=True,
            generator=torch.Generator(),  # the default is the generator of the training
            num_workers=self.num_workers,
            worker_init_fn=functools.partial(_init_data_worker, parent_pid, of_script),
            **options,
        )
        try:
            with keeping_child_handler():
                stream = iter(self._loader)
        except OSError as error:
            raise _CannotStart(error.strerror or str(error)) from None
        assert isinstance(stream, InterruptibleIterator)
        self._stream = stream

    def __iter__(self) -> Iterator[LoadRequest]:
        """Yield the requests. This object is the sampler of the DataLoader."""
        for request in self._requests:
            self._outstanding.append((request.step, request.microbatch))
            yield request

    def _next(self, check_interrupted: Callable[[], object] | None) -> Any:
        """Return the answer to the oldest request: a microbatch or `_Raised`."""
        assert self._stream is not None
        with self._stream.interruptible(check_interrupted):
            answer = next(self._stream)
        try:
            step, microbatch, data = ForkingPickler.loads(answer)
        except (OSError, EOFError):
            # To read a tensor, this process needs its data worker, which may have died.
            self._stream.raise_if_dead(timeout_ms=1000)
            raise
        assert (step, microbatch) == self._outstanding.popleft()
        return data


def _identity(microbatch: Any) -> Any:
    return microbatch


def _init_data_worker(
    parent_pid: int | None, of_script: Callable[[int], object] | None, worker_id: int
) -> None:
    """Prepare a new data worker, so that it ends together with its rank.

    Args:
        parent_pid: the pid of the rank. None: the kernel cannot kill this data worker.
        of_script: the `worker_init_fn` of the script.
    """
    if parent_pid is not None:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent_pid:
            os._exit(1)
    if of_script is not None:
        of_script(worker_id)


class LoaderCache:
    """Keeps the data workers of this process from one generation to the next.

    If the data set object, `collate_fn` and the options are the same, the data workers are used
    again. A new data set object gets new data workers. Unused data workers of another data set of
    the same class are then killed.
    """

    def __init__(self) -> None:
        self._loaders: list[tuple[Loader, weakref.ref[Any] | None]] = []

    def claim(
        self,
        loading: Loading,
        num_workers: int,
        user: Any,
        options: dict[str, Any] | None = None,
    ) -> Loader:
        """Return a loader that nobody else uses.

        Args:
            user: the object that uses the loader. The loader is free again when this object is
                deleted, or after `reclaim`.
            options: see `Loader`.
        """
        options = options or {}
        free = [entry for entry in self._loaders if entry[1] is None or entry[1]() is None]
        for entry in free:
            loader = entry[0]
            is_same = loader.num_workers == num_workers and loader.options == options
            if is_same and loader.loading.is_same(loading):
                self._loaders[self._loaders.index(entry)] = (loader, weakref.ref(user))
                return loader
        for entry in free:
            if type(entry[0].loading.dataset) is type(loading.dataset):
                self._loaders.remove(entry)
                entry[0].close()
        loader = Loader(loading, num_workers, options)
        self._loaders.append((loader, weakref.ref(user)))
        return loader

    def reclaim(self) -> None:
        """Make all loaders free, because the generation has ended."""
        self._loaders = [(loader, None) for loader, _ in self._loaders]

    def close(self) -> None:
        """Kill all data workers."""
        for loader, _ in self._loaders:
            loader.close()
        self._loaders = []
