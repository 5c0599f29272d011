"""The data workers of a map-style data set: processes that load microbatches in advance.

A request to a data worker contains all that a microbatch depends on: the indices of the samples,
and a seed. So the data does not depend on which data worker loads it, on the number of ranks, or on
earlier faults.

The data workers are those of torch's `DataLoader`, with two differences:

* A wait for data can be interrupted, see resilient/torch_private/data_loader.py.
* If a data worker dies, all data workers are replaced, and the missing microbatches are requested
  again. The others cannot continue, because the dead one may have held the lock of the pipe that
  they share.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import logging
import multiprocessing
import os
import pickle
import signal
import threading
from collections.abc import Callable, Iterator
from multiprocessing.pool import ExceptionWithTraceback  # type: ignore[attr-defined]
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple

import torch
from torch.utils.data import get_worker_info

from resilient.data.contents import checksum_of
from resilient.errors import ConfigError
from resilient.state.rng import RandomState, set_seed
from resilient.stderr import say
from resilient.torch_private.data_loader import (
    CarefulLoader,
    Check,
    DataWorkerDied,
    kill_data_workers,
    watching,
)

log = logging.getLogger("resilient")

MAX_DEATHS = 3
"""If data workers die this often while they load the same microbatch, this is an error."""

_PR_SET_PDEATHSIG = 1
_NUM_REPEATED = 8
"""Number of samples that `_check_repeats` compares. With fewer samples, random values could be
equal by chance."""


class LoadRequest(NamedTuple):
    """A request to load one microbatch.

    Attributes:
        number: its place among the requests of this rank in the pass.
        seed: seed for the random numbers that are drawn while it is loaded. None: the generators
            continue.
        indices: indices of its samples in the data set, or the index of a ready batch.
        is_checked: the data set must return the same samples twice, because of `exact=True`.
    """

    number: int
    seed: int | None
    indices: Any
    is_checked: bool = False


_NOTHING = LoadRequest(-1, None, None)
"""A request that only passes the turn to the next data worker."""

Requests = Callable[[int], Iterator[LoadRequest]]
"""A function that yields the requests of a pass, from the one with this number on."""


class Loading:
    """Loads microbatches from a data set.

    The `DataLoader` of the data workers gets this object as its data set. The index is a
    `LoadRequest`, and the item is the microbatch.

    Attributes:
        is_batched: False: each item of the data set is a ready batch.
    """

    def __init__(self, dataset: Any, collate_fn: Callable[[Any], Any], is_batched: bool) -> None:
        self.dataset, self.collate_fn, self.is_batched = dataset, collate_fn, is_batched
        self._is_join_checked = False

    def load(self, request: LoadRequest) -> Any:
        """Return the microbatch of a request."""
        if request.is_checked and request.seed is not None:
            self._check_repeats(request.indices, request.seed)
        return self.collate_fn(self._samples(request.indices))

    def _samples(self, indices: Any) -> Any:
        if not self.is_batched:
            return self.dataset[indices]
        if get_many := getattr(self.dataset, "__getitems__", None):
            return get_many(indices)
        return [self.dataset[index] for index in indices]

    def _check_repeats(self, indices: Any, seed: int) -> None:
        """Raise ConfigError if the data set returns other values for the same index and seed."""
        checksums = set()
        for _ in range(2):
            few = indices[:_NUM_REPEATED] if self.is_batched else indices
            checksums.add(checksum_of(self._samples(few)))
            set_seed(seed)
        if len(checksums) > 1:
            raise ConfigError(
                f"the data set {type(self.dataset).__name__} returns other values for the same "
                "index, also after a fault: it probably has its own generator (numpy.random."
                "default_rng, torch.Generator). Use the global generators, which are restored"
            )

    def check_joins(self, indices: list[Any]) -> None:
        """Raise ConfigError if `collate_fn` was written for one sample, and ignores the others."""
        if self._is_join_checked or len(indices) < 2:
            return
        self._is_join_checked, generators = True, RandomState()
        before = generators.read()
        checksums = []
        for count in (1, 2):
            checksums.append(checksum_of(self.collate_fn(self._samples(indices[:1] * count))))
            generators.write(before)
        if checksums[0] == checksums[1] != 0:
            raise ConfigError(
                "collate_fn uses only one sample, but a batch has more on fewer ranks: pass "
                "whole_batches=True to job.loader(), and write `if loader.step_due:` before "
                "optimizer.step()"
            )

    def __getitem__(self, request: LoadRequest) -> bytes:
        """Load a microbatch. This runs in a data worker.

        Returns:
            The pickled tuple (number of the request, microbatch or exception). The tuple is pickled
            here and not in the thread of the queue, because this thread ignores errors of pickle.
            The rank would then wait for ever. Tensors are still sent through shared memory. The
            cause of an exception is its traceback as text.
        """
        if request.seed is not None:
            set_seed(request.seed)
        try:
            answer = request.number, None if request.number < 0 else self.load(request)
            return bytes(ForkingPickler.dumps(answer))
        except Exception as error:
            raised = ExceptionWithTraceback(error, error.__traceback__)
            try:  # keep the class of the error, so that the script can handle it
                pickle.loads(pickle.dumps(raised))
            except Exception:
                raised.exc = RuntimeError(f"{type(error).__qualname__} in a data worker: {error}")
            return pickle.dumps((request.number, raised))


# ---------------------------------------------------------------- data workers


class _CannotStart(Exception):
    """Data workers cannot start, because the machine has no shared memory, processes or file
    descriptors left."""


class Loader:
    """The data workers of one data set, and the requests to them.

    The requests are sent in advance, in the order in which the rank needs the microbatches. If the
    rank needs another microbatch than the next one, for example in a new pass, the requests start
    again with this microbatch.

    Attributes:
        generator_state: of the generator from which torch draws the seed of new data workers.
    """

    def __init__(
        self, loading: Loading, num_workers: int, options: dict[str, Any], check: Check
    ) -> None:
        """Create the object. The data workers start at the first request.

        Args:
            options: further arguments of the DataLoader that starts the data workers.
            check: is called often during a wait, and can end it by raising an exception.
        """
        self.loading, self.num_workers, self.options = loading, num_workers, options
        self.generator_state = torch.Generator().get_state()
        self._check = check
        self._requests: Iterator[LoadRequest] = iter(())
        self._due: tuple[Requests, int] | None = None  # the pass and the number of the next answer
        self._loader: Any = None  # starts the data workers
        self._stream: Any = None  # the iterator of this loader
        self._has_warned = False

    def get(self, request: LoadRequest, requests: Requests) -> Any:
        """Return a microbatch, and request the following ones in advance.

        Raises:
            Exception: any error of the data set.
            RuntimeError: data workers have died again and again while they loaded this microbatch.
        """
        for attempt in range(1, MAX_DEATHS + 1):
            try:
                if self._due != (requests, request.number):
                    self._restart(request.number, requests)
                answer = self._next(request)
                self._due = requests, request.number + 1
                if not isinstance(answer, Exception):
                    return answer
                if type(answer) not in (OSError, RuntimeError):
                    raise answer
                # torch raises a RuntimeError if /dev/shm has no space for the microbatch.
                return self._load_here(request, answer)
            except _CannotStart as error:
                self.close()
                return self._load_here(request, error)
            except DataWorkerDied as died:
                if attempt == MAX_DEATHS:
                    raise RuntimeError(
                        f"data workers died {attempt} times while loading batch {request.number} "
                        f"of the epoch; the last one: {died}. Try num_workers=0 to see what "
                        "happens, and look for a lack of memory"
                    ) from None
                log.warning("%s; it is replaced, and its batches are loaded again", str(died))
        raise AssertionError("unreachable")

    def _load_here(self, request: LoadRequest, why: Exception) -> Any:
        """Load a microbatch in this process, with the random numbers that a data worker would draw.

        This is necessary if /dev/shm is full, because the job must not end then. If the cause was
        an error of the data set, the data set raises it again here. The data workers still load the
        microbatches that follow.
        """
        generators = RandomState()
        before = generators.read()
        set_seed(request.number if request.seed is None else request.seed)
        try:
            microbatch = self.loading.load(request)
        finally:
            generators.write(before)
        if not self._has_warned:
            self._has_warned = True
            say(f"data workers cannot load the data ({why}): this rank loads it itself")
        return microbatch

    def close(self) -> None:
        """Kill the data workers."""
        stream, self._stream, self._loader = self._stream, None, None
        self._due, self._requests = None, iter(())
        kill_data_workers(stream)

    def _restart(self, first: int, requests: Requests) -> None:
        """Begin the requests with the one of this number. It goes to the same data worker as in a
        pass from the beginning, because `worker_init_fn` may have made the data workers differ."""
        passed = [_NOTHING] * (first % self.num_workers)
        self._due, self._requests = None, itertools.chain(passed, requests(first))
        if self._stream is None:
            self._start()
        else:
            with self._waiting():
                iter(self._loader)  # waits until the workers are done with the old requests
        for request in passed:
            self._next(request)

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
        self._loader = CarefulLoader(
            self.loading,  # type: ignore[arg-type]  # each item is a microbatch
            batch_size=None,
            sampler=self,
            collate_fn=_identity,
            persistent_workers=True,
            generator=torch.Generator().set_state(self.generator_state),
            num_workers=self.num_workers,
            worker_init_fn=functools.partial(_init_data_worker, parent_pid, of_script),
            **options,
        )
        try:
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

    def _next(self, request: LoadRequest) -> Any:
        """Return the answer to the oldest request: a microbatch or an exception."""
        with self._waiting():
            number, data = ForkingPickler.loads(next(self._stream))
        assert number == request.number
        return data


def _identity(microbatch: Any) -> Any:
    return microbatch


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
    info: Any = get_worker_info()
    object.__setattr__(info, "dataset", info.dataset.dataset)  # the object is frozen
    if of_script is not None:
        of_script(worker_id)
