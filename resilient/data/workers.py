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

import ctypes
import functools
import itertools
import logging
import multiprocessing
import os
import pickle
import signal
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple

import torch
from torch.utils.data import get_worker_info

from resilient.data.contents import checksum_of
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
            The pickled tuple (number of the request, microbatch or `_Raised`). The tuple is pickled
            here and not in the thread of the queue, because this thread ignores errors of pickle.
            The rank would then wait for ever. Tensors are still sent through shared memory.
        """
        if request.seed is not None:
            set_seed(request.seed)
        try:
            answer = request.number, None if request.number < 0 else self.load(request)
            return bytes(ForkingPickler.dumps(answer))
        except Exception as error:
            text = traceback.format_exc()
            try:  # keep the class of the error, so that the script can handle it
                data = pickle.dumps(_Raised(error, text))
                pickle.loads(data)
            except Exception:
                substitute = RuntimeError(f"{type(error).__qualname__} in a data worker: {error}")
                data = pickle.dumps(_Raised(substitute, text))
            return pickle.dumps((request.number, pickle.loads(data)))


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
    rank needs another microbatch than the next one, for example in a new pass, the requests start
    again with this microbatch.

    Attributes:
        generator_state: of the generator from which torch draws the seed of new data workers.
    """

    def __init__(self, loading: Loading, num_workers: int, options: dict[str, Any]) -> None:
        """Create the object. The data workers start at the first request.

        Args:
            options: further arguments of the DataLoader that starts the data workers.
        """
        self.loading = loading
        self.num_workers = num_workers
        self.options = options
        self.generator_state = torch.Generator().get_state()
        self._requests: Iterator[LoadRequest] = iter(())
        self._source: Requests | None = None  # has yielded the requests
        self._outstanding: deque[LoadRequest] = deque()  # the next one is the first
        self._loader: InterruptibleLoader | None = None
        self._stream: InterruptibleIterator | None = None
        self._has_warned = False

    @property
    def pids(self) -> list[int]:
        """The pids of the data workers. There are none before the first request."""
        return [int(worker.pid or 0) for worker in data_workers(self._stream)]

    def get(
        self, request: LoadRequest, requests: Requests, check_interrupted: Callable[[], object]
    ) -> Any:
        """Return a microbatch, and request the following ones in advance.

        Args:
            check_interrupted: is called often during the wait, and can end it by raising an
                exception.

        Raises:
            Exception: any error of the data set.
            RuntimeError: data workers have died again and again while they loaded this microbatch.
        """
        for attempt in range(1, MAX_DEATHS + 1):
            try:
                if requests != self._source or not self._is_next(request):
                    self._restart(request.number, requests, check_interrupted)
                answer = self._next(check_interrupted)
                if not isinstance(answer, _Raised):
                    return answer
                if type(answer.error) not in (OSError, RuntimeError):
                    raise answer.error from _DataWorkerTraceback(answer.text)
                # torch raises a RuntimeError if /dev/shm has no space for the microbatch.
                return self._load_here(request, answer.error)
            except _CannotStart as error:
                self.close()
                return self._load_here(request, error)
            except DataWorkerDied as died:
                self.close()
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
        self._source, self._requests = None, iter(())
        self._outstanding.clear()
        if stream is not None:
            stream.kill()

    def _is_next(self, request: LoadRequest) -> bool:
        return bool(self._outstanding) and self._outstanding[0].number == request.number

    def _restart(
        self, first: int, requests: Requests, check_interrupted: Callable[[], object]
    ) -> None:
        """Begin the requests with the one of this number. It goes to the same data worker as in a
        pass from the beginning, because `worker_init_fn` may have made the data workers differ."""
        self._source = None  # stays None if an exception ends this method
        passed = [_NOTHING] * (first % self.num_workers)
        self._requests = itertools.chain(passed, requests(first))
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
        for _ in passed:
            self._next(check_interrupted)
        self._source = requests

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
            generator=torch.Generator().set_state(self.generator_state),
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
            self._outstanding.append(request)
            yield request

    def _next(self, check_interrupted: Callable[[], object] | None) -> Any:
        """Return the answer to the oldest request: a microbatch or `_Raised`."""
        assert self._stream is not None
        with self._stream.interruptible(check_interrupted):
            answer = next(self._stream)
        try:
            number, data = ForkingPickler.loads(answer)
        except (OSError, EOFError):
            # To read a tensor, this process needs its data worker, which may have died.
            self._stream.raise_if_dead(timeout_ms=1000)
            raise
        assert number == self._outstanding.popleft().number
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
