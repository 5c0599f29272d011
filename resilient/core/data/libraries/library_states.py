"""The positions in the loaders of libraries, and what these loaders leave behind after a call.

The checksums of a few batches verify a loaded state. So this module must prevent the damage that
would show only later, such as in the next epoch. It corrects such a state, or does not use it.

* **litdata** finds the rank in the constructor of its set. It applies a loaded state again and
  again, until a pass has reached its end.
* **mosaicml-streaming** keeps its epoch in shared memory of the node. Each constructor and each
  pass has barriers, so all ranks of a node must create the same sets and the same iterators.
* **torchdata** has a state even if its stream has none.
* **Grain** has the state in its iterator.
"""

import atexit
import functools
import json
import re
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from multiprocessing import resource_tracker, shared_memory, util
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from resilient.core.data.libraries import (
    GRAIN_ITERATOR,
    GRAIN_LOADER,
    LITDATA_LOADER,
    LITDATA_MIXTURE,
    LITDATA_PARALLEL,
    LITDATA_SET,
    MOSAIC_SET,
    Parts,
    among,
    class_of,
    is_stateful,
)
from resilient.core.patches import around, patch
from resilient.core.private_names import Names, missing, require
from resilient.core.torch_private.data_loader import Check, are_all_working
from resilient.core.torch_private.process_groups import is_group_fake
from resilient.errors import ConfigError

LITDATA_NAMES: Names = {
    "litdata/streaming/dataset": "_close_reader _resume _state_dict distributed_env worker_env",
    "litdata/streaming/dataloader": "backend restore _num_samples_yielded_wrapper",
    "litdata/streaming/combined": "_batching_method _datasets _uses_extended_mixer "
    "_get_weight_scheduler",
}
MOSAIC_NAMES: Names = {
    "streaming/base/dataset": "_event _executor _parallel_rank_world next_epoch sleep",
    "streaming/base/shared/barrier": "sleep",
    "streaming/base/shared/memory": "cleanup created_shms",
}


def check_sets(name: str, parts: Parts, rank: int, world_size: int, is_divided: bool) -> None:
    """Raise ConfigError if a set was made without the process group of this call.

    A first process then knows only the number of ranks, and a spare knows nothing. Any other
    share of litdata is a choice of the script, for example with tensor parallelism.

    Args:
        is_divided: the ranks should get different batches.
    """
    shares = [data.distributed_env for data in among(parts, LITDATA_SET)]
    is_early = is_divided and any(
        share.world_size == 1 or (share.world_size == world_size and share.global_rank != rank)
        for share in shares
    )
    if sets := among(parts, MOSAIC_SET):
        require(MOSAIC_NAMES)
        is_early |= _mosaic is not None and not all(id(data) in _mosaic.sets for data in sets)
    if is_early:
        raise ConfigError(
            f"the StreamingDataset of {name} was created without the process group of the job, so "
            "several ranks would get the same share: create it in each call of the train function"
        )
    if among(parts, LITDATA_LOADER):
        require(LITDATA_NAMES)


# ---------------------------------------------------------------- positions


def read_state(loader: Any, parts: Parts, iterator: Any, num_read: int) -> Any:
    """Return the position of a loader after its newest batch, or None if it has none now.

    Args:
        num_read: the number of batches since the beginning of the pass.
    """
    if (owner := _owner_of_state(loader)) is None:
        return iterator.get_state() if hasattr(iterator, "set_state") else None
    if among([owner], MOSAIC_SET):
        per_step = owner._parallel_rank_world.num_ranks * (
            owner is loader or loader.batch_size or 1
        )
        return owner.state_dict(num_read * per_step, from_beginning=True)
    if not all(map(_can_litdata_continue, among(parts, LITDATA_LOADER))):
        return None
    state = owner.state_dict()
    return None if is_at_its_end(state, iterator) or _only_counts(state) else state


def continue_from(state: Any, loader: Any, parts: Parts, begin: Callable[[], Any]) -> Any:
    """Return an iterator that continues from a result of `read_state`.

    Call `end_continuing` after its first batch.

    Args:
        begin: returns a new iterator of the loader.
    """
    if (owner := _owner_of_state(loader)) is not None:
        owner.load_state_dict(state)
        for part in among(parts, LITDATA_LOADER):
            _correct_litdata(part)
        return begin()
    iterator = begin()
    if among(parts, GRAIN_LOADER) and isinstance(state, bytes):
        state = _with_new_addresses(state, iterator.get_state())
    iterator.set_state(state)
    return iterator


def end_continuing(parts: Parts) -> None:
    """Let the next pass begin a new epoch, even if the script leaves this pass with `break`."""
    for loader in among(parts, LITDATA_LOADER):
        loader.restore = False


def _owner_of_state(loader: Any) -> Any:
    kind = type(loader).__name__
    if kind == "_FabricDataLoader":
        return _owner_of_state(loader._dataloader)
    if kind in ("DataLoaderShard", "DataLoaderDispatcher") and hasattr(loader, "base_dataloader"):
        # Accelerate reads one batch ahead, which only the state of a shard makes up for.
        return loader if kind == "DataLoaderShard" and is_stateful(loader.base_dataloader) else None
    owners = [loader]
    # The position of another data set with data workers is in these processes.
    if isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset):
        owners += among([loader.dataset], MOSAIC_SET) if loader.num_workers else [loader.dataset]
    owner = next(filter(is_stateful, owners), None)
    needs_loader = among([owner], LITDATA_SET, LITDATA_MIXTURE, LITDATA_PARALLEL)
    return None if needs_loader else owner


def is_at_its_end(state: Any, iterator: Any = None) -> bool:
    """Return whether a data worker has read all its data, according to its iterator or to the state
    of a loader of torchdata.

    Such a state must not be saved. If the loader continued from it, the data worker would iterate
    over its data set again. Many data sets then begin again, so all data would come a second time.
    """
    return not are_all_working(iterator) or any(
        one.get("fetcher_ended") for one in _dicts_in(state)
    )


def _only_counts(state: Any) -> bool:
    """Return whether torchdata would read its stream again, in one call that looks like a hang."""
    return any(
        one.get("dataset_state") is None and fetcher.get("dataset_iter_state") is None
        for one in _dicts_in(state)
        if isinstance(fetcher := one.get("fetcher_state"), dict)
    )


def _dicts_in(state: Any) -> Iterator[dict[Any, Any]]:
    if isinstance(state, dict):
        yield state
        for value in state.values():
            yield from _dicts_in(value)


def _with_new_addresses(saved: bytes, new: bytes) -> bytes:
    """Return a state that Grain accepts, although it compares the `repr` of its source."""
    state, plain = json.loads(saved), functools.partial(re.sub, r" at 0x\w+", "")
    for key, value in json.loads(new).items():
        if isinstance(value, str) and plain(value) == plain(state.get(key, "")):
            state[key] = value
    return json.dumps(state).encode()


# ---------------------------------------------------------------- litdata


def _can_litdata_continue(loader: Any) -> bool:
    """Return whether the state has the position in each set. The verified batches may lack a set.

    A simple mixture repeats one random choice for each sample. This fails once a set has run out.
    A persistent data worker counts the epochs of each set by itself.
    """
    data, num_workers = loader.dataset, max(1, loader.num_workers)
    if not among([data], LITDATA_MIXTURE):
        return bool(among([data], LITDATA_SET))
    is_simple = not data._uses_extended_mixer and data._get_weight_scheduler() is None
    is_simple &= data._batching_method == "stratified"
    if not is_simple or loader.persistent_workers or loader.backend != "process":
        return False
    size = loader.batch_size
    limits = [len(one) // (size * num_workers) * size for one in data._datasets]
    return all(
        count < limit
        for counts in loader._num_samples_yielded_wrapper.values()
        for count, limit in zip(counts, limits, strict=True)
    )


def _correct_litdata(loader: Any) -> None:
    """Complete the `load_state_dict` of a loader."""
    sets = among([loader.dataset], LITDATA_SET) or loader.dataset._datasets
    for number, data in enumerate(sets):
        if not data._state_dict:
            continue
        _take_epoch(data, data._state_dict)  # the call may have imported litdata itself
        if loader.num_workers and loader.backend == "process":
            by_worker = loader._num_samples_yielded_wrapper.items()
            counts = {worker: of_sets[number] for worker, of_sets in by_worker}
            resume = functools.partial(_resume_data_worker, data, counts)
            patch(data, "_resume", lambda _, resume=resume: resume)  # type: ignore[misc]


def _take_epoch(data: Any, state: Any) -> None:
    """Give a set the epoch of its loaded state. litdata does this only where it iterates, so each
    `state_dict` would return an older epoch, and would even write it into the loaded state."""
    if state:
        data.current_epoch = state["current_epoch"]


def _load_set(load: Any, data: Any, state_dict: Any) -> None:
    load(data, state_dict)
    _take_epoch(data, state_dict)


def _resume_data_worker(data: Any, counts: dict[int, int], *plan: Any) -> None:
    """Apply the loaded state of a set only once, because a data worker may be persistent.

    Args:
        counts: the samples that each data worker has taken from this set of a mixture. litdata
            would deal out their sum in whole batches, so it gets a sum that gives the right count.
    """
    worker, state = data.worker_env, data._state_dict
    if counts:
        num_batches, rest = divmod(counts[worker.rank], state["batch_size"])
        num_before = num_batches * worker.world_size + worker.rank
        state["num_samples_yielded"] = num_before * state["batch_size"] + rest
    type(data)._resume(data, *plan)
    data._state_dict = None


# ---------------------------------------------------------------- the calls of the train function


class _MosaicCall:
    """Notes what mosaicml-streaming creates in one call, also for an evaluation.

    The library frees its shared memory only at the end of the process. Until then, it may refuse
    another set with the same directory.

    Attributes:
        sets: by their ids.
    """

    def __init__(self, check: Check) -> None:
        self.sets: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._check = check
        self._created: list[Any] = []
        self._thread = threading.get_native_id()
        dataset, barrier = sys.modules[MOSAIC_SET[0]], sys.modules["streaming.base.shared.barrier"]
        patch(dataset.StreamingDataset, "__init__", around(self._create_set), until=_patches)
        patch(dataset.SharedMemory, "__init__", around(self._open_memory), until=_patches)
        for module in (dataset, barrier):
            patch(module, "sleep", around(self._sleep), until=_patches)

    def _create_set(self, create: Any, data: Any, /, *args: Any, **kwargs: Any) -> None:
        if is_group_fake():  # this process only pretends to be a rank
            raise ConfigError("a StreamingDataset would share its cache with the running ranks")
        self.sets[id(data)] = data
        create(data, *args, **kwargs)

    def _open_memory(self, create: Any, memory: Any, /, *args: Any, **kwargs: Any) -> None:
        create(memory, *args, **kwargs)
        # Otherwise each `state_dict` after a recovery would keep two files open.
        atexit.unregister(memory.cleanup)
        self._created += memory.created_shms
        is_read = kwargs.get("create") is False and kwargs.get("name", "").endswith("_resume")
        if is_read and not memory.buf[0]:
            raise FileNotFoundError("another rank has only begun to load its state")

    def _sleep(self, sleep: Any, duration_s: float) -> None:
        if threading.get_native_id() == self._thread:  # it may wait for a dead rank
            self._check()
        sleep(duration_s)

    def close(self, is_interrupted: bool) -> None:
        """End the threads, and remove the names of the memory. It stays mapped for its users."""
        for data in list(self.sets.values()):
            if is_interrupted and hasattr(data, "_event"):
                data._event.set()
                data._executor.shutdown(wait=False)
        for memory in reversed(self._created):
            prefix, _, purpose = memory.name.partition("_")
            # A data worker of this rank may have been killed while it shared the order of an epoch.
            if purpose == "locals":
                for name in ("epoch_shape", "epoch_data"):
                    with suppress(FileNotFoundError, ValueError):
                        shared_memory.SharedMemory(f"{prefix}_{name}").unlink()
            if memory.buf is not None:  # else the library has removed it
                with suppress(FileNotFoundError):
                    memory.unlink()


_mosaic: _MosaicCall | None = None
_patches = ExitStack()  # of the current call


def begin_call(check: Check) -> None:
    """Prepare the libraries that the script has imported for a call of the train function."""
    global _mosaic
    if class_of(MOSAIC_SET) or class_of(GRAIN_ITERATOR):
        _start_resource_tracker()
    if kind := class_of(LITDATA_SET):  # any protected object may have the state of such a set
        patch(kind, "load_state_dict", around(_load_set), until=_patches)
    if class_of(MOSAIC_SET) and not missing(MOSAIC_NAMES):
        _mosaic = _MosaicCall(check)


def end_call(*, is_interrupted: bool) -> None:
    """Free what the libraries have created since `begin_call`, after their data workers."""
    global _mosaic
    _patches.close()
    ended, _mosaic = _mosaic, None
    if ended is not None:
        ended.close(is_interrupted)


def _start_resource_tracker() -> None:
    """Start Python's process that removes the shared memory of a dead rank, and then ends.

    It gets a session of its own, because the agent kills the whole process group of this rank.
    """

    def spawn(usual: Any, path: Any, command: list[Any], fds: Any) -> Any:
        *python, code = command
        if "resource_tracker" in code:  # its warning about leaks would only confuse
            code = f"import os, warnings; os.setsid(); warnings.simplefilter('ignore'); {code}"
        return usual(path, [*python, code], fds)

    with ExitStack() as starting:
        patch(util, "spawnv_passfds", around(spawn), until=starting)
        resource_tracker.ensure_running()


def closers_of(loader: Any, parts: Parts, iterator: Any) -> list[Callable[[], object]]:
    """Return the functions that end the threads and the processes of a pass. They may block."""
    inner = getattr(iterator, "__dict__", {}).values()
    of_grain = [] if iterator is loader else among([iterator, *inner], GRAIN_ITERATOR)
    readers = [getattr(data, "_close_reader", None) for data in among(parts, LITDATA_SET)]
    return [*(one.close for one in of_grain), *filter(None, readers)]
