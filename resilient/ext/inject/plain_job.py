"""The job that a script gets in the run "with plain torch" of `resilient check`.

It turns the script back into what it was before its conversion. The loader is torch's DataLoader
with a DistributedSampler, DDP and the frameworks are untouched, and nothing is copied or restored.
`Job` describes the methods.
"""

import itertools
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from contextlib import contextmanager, nullcontext, suppress
from inspect import signature
from math import inf
from threading import TIMEOUT_MAX
from typing import Any

import msgspec
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, DistributedSampler

from resilient.adapter import CallPlace
from resilient.adapter import registry as adapters
from resilient.core.data.base import StandIn, WithPrefetcher, check_lookahead
from resilient.core.data.kinds import (
    arguments_of,
    in_own_loader,
    is_builtin_iterator,
    is_own_loader,
    iterator_of,
)
from resilient.core.data.lookahead import BatchQueue, as_lists
from resilient.core.data.prefetch import Prefetcher
from resilient.core.data.sampling import Shuffler
from resilient.core.devices import groups
from resilient.core.loop.epochs import AlreadyReturned
from resilient.core.patches import patch
from resilient.core.setup.build import modules_in
from resilient.core.state.gather import broadcast
from resilient.core.state.objects.nested import with_nested
from resilient.core.state.objects.optimizers import with_driven
from resilient.core.state.small_state.rng import RandomState, seed_rank
from resilient.core.torch_private import ddp
from resilient.ext.inject.check_records import TRIAL_SEED, TrialRun, read_trial
from resilient.ext.inject.recorder import Recorder, simplify_layers
from resilient.frameworks.lightning import fabric

_REBUILDING = ("rebuild", "max_batch_size", "whole_batches", "equal_batches")


def divert(function: Callable[[Any], object], init_process_group: bool) -> None:
    """Prepare this process for its trial. For plain torch, call the train function and exit."""
    trial = read_trial()
    assert trial is not None
    if trial.is_simplified:
        simplify_layers()
    if not trial.is_plain:
        return
    job = PlainJob(trial)
    if trial.is_seeded:
        seed_rank(TRIAL_SEED, job.rank)
    if init_process_group:
        groups.join_from_environment(job.device)
    with groups.made_already() if init_process_group else nullcontext(), suppress(AlreadyReturned):
        adapters.begin_call(CallPlace(job.device, job.rank, 0))
        function(job)
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
    sys.exit(0)


class PlainJob:
    """Has the attributes of `Job` that make sense without `parallel=`."""

    def __init__(self, trial: TrialRun) -> None:
        self.rank, self.local_rank = int(os.environ["RANK"]), int(os.environ["LOCAL_RANK"])
        self.world_size = self.first_world_size = int(os.environ["WORLD_SIZE"])
        self.device = groups.pick_device(self.local_rank)
        self.step = self.generation = 0
        self.is_rehearsal = self.is_skipped = False
        self._trial, self._is_made, self._num_records = trial, False, 0
        self._epoch, self._max_steps = -1, sys.maxsize
        self._samplers: list[Any] = []
        self._tasks: list[tuple[int, Callable[[], object]]] = []

    @property
    def mesh(self) -> Any:
        return init_device_mesh(self.device.type, (self.world_size,), mesh_dim_names=("dp",))

    data_mesh = mesh

    def build(self, factory: Callable[[], Any]) -> Any:
        result = factory()
        for module in modules_in(result):
            module.to(self.device)
        return result

    def loader(
        self,
        dataset: Any,
        batch_size: Any = ...,
        shuffle: bool = False,
        *,
        accumulate: int = 1,
        lookahead: int | None = None,
        seed: int = 0,
        **options: Any,
    ) -> Any:
        check_lookahead(lookahead)
        known = signature(DataLoader.__init__).parameters
        has_arguments = batch_size is not ... or shuffle or not known.keys().isdisjoint(options)
        rebuild = any(map(options.get, _REBUILDING))
        if has_arguments:
            of_torch = {name: value for name, value in options.items() if name in known}
            dataset = in_own_loader(dataset, batch_size, shuffle, of_torch)
        if not rebuild and is_own_loader(dataset, has_arguments):
            adapters.accept_kept_loaders()
            return PlainKeptLoader(
                dataset, accumulate, lookahead, self.world_size, lambda: self._epoch
            )
        batch_size = 1 if batch_size is ... else batch_size
        if (prefetcher := Prefetcher.find(dataset)) is not None:
            dataset = prefetcher.plain
        if isinstance(dataset, DataLoader):
            dataset, batch_size, options = arguments_of(dataset)
        options = {name: value for name, value in options.items() if name in known}
        state = sys.modules.get("accelerate.state")
        name = "sampler" if options.get("batch_sampler") is None else "batch_sampler"
        if state is not None and state.is_initialized():  # `Accelerator.prepare` divides the data
            options["shuffle"] = shuffle
        elif (sampler := options.get(name)) is None:
            options[name] = DistributedSampler(dataset, shuffle=shuffle, seed=seed)
            self._samplers.append(options[name])
        elif Shuffler(sampler, None, dataset).is_whole:
            options[name] = DividedSampler(sampler)
        loader: Any = PlainLoader(dataset, batch_size, **options)
        loader.accumulate, loader.first_world_size = accumulate, self.world_size
        loader.lookahead, loader.prefetcher = lookahead, prefetcher
        return loader

    def epochs(self, num_epochs: int | None = None, *, max_steps: int | None = None) -> Any:
        self._max_steps = sys.maxsize if max_steps is None else max_steps
        for epoch in itertools.islice(itertools.count(), self._epoch + 1, num_epochs):
            self.commit()
            if self.step >= self._max_steps:
                return
            self._epoch = epoch
            for sampler in self._samplers:
                sampler.set_epoch(epoch)
            yield epoch

    def protect(self, **objects: Any) -> None:
        objects = adapters.declare(objects)
        for name, wrapped in objects.items():
            value = fabric.unwrap(wrapped)
            if isinstance(value, (DataLoader, PlainKeptLoader)):
                if value is not wrapped and value.sampler in self._samplers:
                    value.sampler.seed = value.sampler.seed or fabric.global_seed()  # type: ignore[union-attr]
                self._follow(value)
            is_prepared = type(value).__name__ == "AcceleratedOptimizer"
            objects[name] = value.optimizer if is_prepared else ddp.unwrap(value)
        objects = with_driven(with_nested(objects, ddp.unwrap))
        recorder = Recorder(self._trial, objects, f"0-{self.rank}", self._count)
        recorder.begin(0, self.world_size, is_exact=False, has_mesh=False)
        for optimizer in recorder.optimizers:
            optimizer.register_step_post_hook(self._end_if_done)

    def _count(self) -> int:
        self._is_made, self._num_records = True, self._num_records + 1
        return self._num_records

    def _end_if_done(self, *_: Any) -> None:
        if self._num_records >= self._trial.num_steps:
            raise AlreadyReturned

    def _follow(self, loader: Any) -> None:
        """Count the steps in the loop over a loader, which Accelerate may have created."""

        def batches(source: Any, iterator: Iterator[Any]) -> Iterator[Any]:
            for batch in iterator:
                yield batch
                if source is loader:
                    self.commit()
                    if self.step >= self._max_steps:
                        return

        iterate = patch(type(loader), "__iter__", lambda _: lambda one: batches(one, iterate(one)))

    def adapt(self, trainer: Any, *, rebuild: bool | None = None, **objects: Any) -> None:
        adapters.of_trainer(trainer).observe(
            trainer, lambda found: self.protect(**found, **objects)
        )

    def commit(self) -> None:
        if self._is_made:
            self.step, self._is_made = self.step + 1, False
            for num_steps, call in self._tasks:
                if self.step % num_steps == 0:
                    with self.section(""):
                        call()

    def skip(self) -> None:
        self._is_made = True
        self.commit()

    def roll_back(self, num_steps: int, skip: range | None = None) -> None:
        pass

    def mark_handled(self, *names: str) -> None:
        pass

    def log(self, **values: Any) -> None:
        pass

    def wait(self, future: Any, *, name: str, timeout_s: float | None = None) -> Any:
        if (
            not future.done()
            and not futures.wait([future], min(timeout_s or inf, TIMEOUT_MAX)).done
        ):
            raise TimeoutError(f"the service {name} has not answered in {timeout_s} s")
        return future.result()

    def stop_requested(self) -> bool:
        return False

    def stop(self) -> None:
        sys.exit(os.EX_TEMPFAIL)

    @contextmanager
    def section(self, name: str, timeout_s: float | None = None) -> Iterator[None]:
        self.commit()
        generators = RandomState()
        before = generators.read()
        yield
        generators.write(before)

    def every(self, num_steps: int, call: Callable[[], object], **_: Any) -> None:
        self._tasks.append((num_steps, call))


class DividedSampler:
    """Gives the ranks the items of a sampler in turns, as `DistributedSampler` does."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler

    def __len__(self) -> int:
        return -(-len(self._sampler) // dist.get_world_size())

    def __iter__(self) -> Iterator[Any]:
        own = msgspec.msgpack.encode(list(self._sampler), enc_hook=lambda value: value.tolist())
        items = msgspec.msgpack.decode(broadcast(own, 0, None))  # a random order is that of rank 0
        places: Iterable[int] = DistributedSampler(items, shuffle=False)
        yield from (items[place] for place in places)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)


class PlainLoader(WithPrefetcher, DataLoader):
    """Torch's DataLoader, with the attributes that a script may read from `job.loader`."""

    accumulate = 1
    lookahead: int | None = None
    num_done, batch_weight, step_due, is_at_end = 0, 0, True, False

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        batches: Iterator[Any] = super().__iter__()
        if self.prefetcher is not None:
            batches = self.prefetcher.over(batches, len(self))
        for number, batch in enumerate(as_lists(batches, self.lookahead), 1):
            self.is_at_end = number == len(self)
            self.step_due = self.is_at_end or number % self.accumulate == 0
            size = self.batch_size or 1
            self.batch_weight = min(size, len(self.sampler) - (number - 1) * size)  # type: ignore[arg-type]
            yield batch
            self.num_done = number if self.step_due else self.num_done
        self.num_done = 0


class PlainKeptLoader(StandIn):
    """The script's own loader, with the attributes that a script may read from `job.loader`."""

    num_done, batch_weight, step_due, is_at_end = 0, 1.0, True, False

    def __init__(
        self,
        iterable: Any,
        accumulate: int,
        lookahead: int | None,
        world_size: int,
        epoch: Callable[[], int],
    ) -> None:
        self.first_world_size, self._accumulate, self._epoch = world_size, accumulate, epoch
        self._queue = None if lookahead is None else BatchQueue(lookahead)
        self.iterable = iterable

    def __iter__(self) -> Iterator[Any]:
        batches = iterator_of(self.iterable, max(0, self._epoch()))
        if self._queue is not None:
            if not is_builtin_iterator(self.iterable):  # a generator goes on with these batches
                self._queue.clear()
            batches = self._queue.lists(batches)
        return self._counted(batches)

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        length = None
        with suppress(TypeError):
            length = len(self)
        try:
            for number, batch in enumerate(batches, 1):
                self.is_at_end = number == length
                self.step_due = self.is_at_end or number % self._accumulate == 0
                yield batch
                self.num_done = number if self.step_due else self.num_done
            self.is_at_end = True
        finally:
            self.num_done = 0
