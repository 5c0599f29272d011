"""Starts the data workers of a map-style data set, and sends them their requests.

The data workers are those of torch's `DataLoader`, with two differences:

* A wait for data can be interrupted, see resilient/core/torch_private/data_loader.py.
* If a data worker dies, all data workers are replaced, and the missing microbatches are requested
  again. The others cannot continue, because the dead one may have held the lock of the pipe that
  they share.
"""

import contextlib
import ctypes
import functools
import itertools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch.utils.data import get_worker_info

from resilient.core.data.contents import leaves_of
from resilient.core.data.processes import (
    FORK,
    MAX_DEATHS,
    Drawn,
    Loading,
    LoadRequest,
    Requests,
    WorkerRandom,
)
from resilient.core.data.variables import Writes
from resilient.core.state.small_state.rng import RandomState, set_seed
from resilient.core.torch_private.data_loader import (
    CarefulLoader,
    Check,
    DataWorkerDied,
    kill_data_workers,
    seed_as_data_worker,
    watching,
)
from resilient.notices import warn

_PR_SET_PDEATHSIG = 1
_NOTHING = LoadRequest(-1, None, None)
"""A request that only passes the turn to the next data worker."""


class _CannotStart(Exception):
    """Data workers cannot start, because the machine has no shared memory, processes or file
    descriptors left."""


class Loader:
    """The data workers of one data set, and the requests to them.

    The requests are sent in advance, in the order in which the rank needs the microbatches. If the
    rank needs another microbatch than the next one, for example in a new pass, the requests start
    again with this microbatch.
    """

    def __init__(
        self,
        loading: Loading,
        num_workers: int,
        options: dict[str, Any],
        check: Check,
        writes: Writes,
    ) -> None:
        """Create the object. The data workers start at the first request.

        Args:
            options: further arguments of the DataLoader that starts the data workers.
            check: is called often during a wait, and can end it by raising an exception.
        """
        self.loading, self.num_workers, self.options = loading, num_workers, options
        self._check, self._writes = check, writes
        self._requests: Iterator[LoadRequest] = iter(())
        self._due: tuple[Requests, int] | None = None  # the pass and the number of the next answer
        self._loader: Any = None  # starts the data workers
        self._stream: Any = None  # the iterator of this loader

    def get(
        self, request: LoadRequest, requests: Requests, random: WorkerRandom
    ) -> tuple[Any, WorkerRandom]:
        """Return a microbatch and the random state after it. Request the following ones in advance.

        Args:
            random: the state after the last microbatch.

        Raises:
            Exception: any error of the data set.
            RuntimeError: data workers have died again and again while they loaded this microbatch.
        """
        worker = request.number % self.num_workers
        for attempt in range(1, MAX_DEATHS + 1):
            if attempt == MAX_DEATHS:  # or a later microbatch could get this one blamed
                requests = functools.partial(_only, request)
            try:
                if self._due != (requests, request.number):
                    self._restart(request.number, requests, random)
                answer, generators = self._next(request)
                self._due = requests, request.number + 1
                # torch raises a RuntimeError if /dev/shm has no space for the microbatch.
                if type(answer) in (OSError, RuntimeError):
                    answer, _ = self._load_here(request, random, answer)
                elif isinstance(answer, Exception):
                    raise answer
                return answer, random.after(worker, generators)
            except _CannotStart as error:
                self.close()
                answer, generators = self._load_here(request, random, error)
                return answer, random.after(worker, generators)
            except DataWorkerDied as died:
                if attempt == MAX_DEATHS:
                    raise RuntimeError(
                        f"data workers died {attempt} times while loading batch {request.number} "
                        f"of the epoch; the last one: {died}. Try num_workers=0 to see what "
                        "happens, and look for a lack of memory"
                    ) from None
                warn(
                    "dead data worker", f"{died}; it is replaced, and its batches are loaded again"
                )
        raise AssertionError("unreachable")

    def _load_here(
        self, request: LoadRequest, random: WorkerRandom, why: Exception
    ) -> tuple[Any, Drawn]:
        """Do the work of a data worker in this process, with the random numbers that it would draw.

        This is necessary if /dev/shm is full, because the job must not end then. If the cause was
        an error of the data set, the data set raises it again here. The data workers still load the
        microbatches that follow.
        """
        generators, worker = RandomState(), request.number % self.num_workers
        before = generators.read()
        seed_as_data_worker(random.base_seed, worker)
        first = generators.read()
        if request.seed is not None or random.states is None:
            set_seed(request.number if request.seed is None else request.seed)
        else:
            generators.write(random.states.get(worker, Drawn()).of_process)
        try:
            microbatch = self.loading.load(request)
            drawn = generators.read().without(first)._replace(device=b"")
        finally:
            generators.write(before)
        warn(
            "no data workers", f"data workers cannot load the data ({why}): a rank loads it itself"
        )
        return microbatch, Drawn(drawn)

    def close(self) -> None:
        """Kill the data workers."""
        stream, self._stream, self._loader = self._stream, None, None
        self._due, self._requests = None, iter(())
        kill_data_workers(stream)

    def _restart(self, first: int, requests: Requests, random: WorkerRandom) -> None:
        """Begin the requests with the one of this number. It goes to the same data worker as in a
        pass from the beginning, because `worker_init_fn` may have made the data workers differ."""
        if self._loader is not None and self._loader.base_seed != random.base_seed:
            self.close()
        passed, later = [_NOTHING] * (first % self.num_workers), requests(first)
        # A data worker may have drawn for microbatches that the rank has not used.
        rewound = [
            queued._replace(generators=states.get(queued.number % self.num_workers, Drawn()))
            if (states := random.states) is not None
            else queued
            for queued in itertools.islice(later, self.num_workers)
        ]
        self._due, self._requests = None, itertools.chain(passed, rewound, later)
        if self._stream is None:
            self._start(random.base_seed)
        else:
            with self._waiting():
                iter(self._loader)  # waits until the workers are done with the old requests
        for request in passed:
            self._next(request)

    def _start(self, base_seed: int) -> None:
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
        self._loader = CarefulLoader(
            self.loading,  # type: ignore[arg-type]  # each item is a microbatch
            batch_size=None,
            sampler=self,
            collate_fn=_Answer,  # type: ignore[arg-type]  # it gets one item
            persistent_workers=True,
            generator=torch.Generator(),  # the loader of the job has drawn the seed already
            num_workers=self.num_workers,
            worker_init_fn=functools.partial(_init_data_worker, parent_pid, of_script),
            **options,
        )
        self._loader.base_seed = base_seed
        try:
            with self._writes.as_at(self._writes.moments.get(FORK, {})):
                self._stream = iter(self._loader)
        except OSError as error:
            raise _CannotStart(error.strerror or str(error)) from None

    def __iter__(self) -> Iterator[LoadRequest]:
        """Return the requests. This object is the sampler of the DataLoader."""
        return self._requests

    @contextlib.contextmanager
    def _waiting(self) -> Iterator[None]:
        """Wait for the data workers in this block, and kill them if an exception ends it. Otherwise
        their next answers could belong to old requests."""
        try:
            with watching(self._stream, self._check):
                yield
        except BaseException:
            self.close()
            raise

    def _next(self, request: LoadRequest) -> tuple[Any, Drawn]:
        """Return the answer to the oldest request; see `Loading.__getitem__`."""
        with self._waiting():
            number, data, (generators, changed) = next(self._stream).content
        assert number == request.number
        self._writes.give_to_data(changed)
        return data, generators


def _only(request: LoadRequest, first: int) -> Iterator[LoadRequest]:
    yield request


class _Answer:
    """A result of `Loading.__getitem__` on its way to the training thread."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    @functools.cached_property
    def content(self) -> Any:
        return ForkingPickler.loads(self._data)

    def pin_memory(self) -> _Answer:
        """Move the plain tensors to pinned memory. Torch calls this in its thread for pinning, so
        the training thread neither maps nor copies them. It pins all other objects later."""
        for leaf in leaves_of(self.content[1]):
            if type(leaf) is torch.Tensor and leaf.layout is torch.strided and not leaf.is_nested:
                leaf.data = leaf.pin_memory()
        return self


def _init_data_worker(
    parent_pid: int | None, of_script: Callable[[int], object] | None, worker_id: int
) -> None:
    """Prepare a new data worker, so that it ends together with its rank, and the script finds its
    own data set in `get_worker_info()`.

    Args:
        parent_pid: the pid of the rank. None: the kernel cannot kill this data worker.
        of_script: the `worker_init_fn` of the script.
    """
    if parent_pid is not None:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent_pid:
            os._exit(1)
    else:
        threading.Thread(target=_end_with_rank, daemon=True).start()
    info: Any = get_worker_info()
    loading: Loading = info.dataset
    object.__setattr__(info, "dataset", loading.dataset)  # the object is frozen
    if of_script is not None:
        of_script(worker_id)
    loading.begin()


def _end_with_rank() -> None:
    """Wait for the end of the rank. Torch would only notice the end of a fork server, which in turn
    waits for the data workers."""
    if (rank := multiprocessing.parent_process()) is not None:
        rank.join()
        os._exit(1)
