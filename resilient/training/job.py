"""The `Job` object, which gives a train function its rank, its data, and its recovery from faults.

A `Job` belongs to one call of the train function in one generation. If the generation is aborted,
the next call of a method of the `Job` raises `Interrupted`, which ends the train function. In the
training loop, the method first commits the step in progress, if the optimizer has made this step.
So no step is lost that all ranks have made.
"""

from __future__ import annotations

import functools
import gc
import operator
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader
from torch.utils.hooks import RemovableHandle

from resilient import frameworks, imports, wire
from resilient.core.model import Mismatch
from resilient.data.indexed import Batches
from resilient.data.loader import JobLoader
from resilient.data.stream import Stream
from resilient.devices.device import is_capturing
from resilient.devices.step_clock import NUM_STEPS, StepClock
from resilient.errors import ConfigError, Interrupted, StaleGeneration
from resilient.frameworks import accelerate
from resilient.gradients.averaging import Gradients
from resilient.page import Activity
from resilient.state.gather import gather_words, make_own_group
from resilient.state.protect import WHOLE, Shard
from resilient.state.registry import LARGE_VARIABLES, VARIABLES
from resilient.state.sharded import ShardedState
from resilient.state.snapshot import checksum
from resilient.stderr import say
from resilient.torch_private import ddp
from resilient.torch_private.gloo import ConnectionWatch
from resilient.torch_private.process_groups import backend_of, split_axis
from resilient.torch_private.tensors import mark_as_stepped, scale_of
from resilient.training.batch_hooks import BatchHooks
from resilient.training.build import name_of
from resilient.training.context import GenerationContext, ProcessContext
from resilient.training.epochs import NAME as EPOCHS
from resilient.training.epochs import EpochNumbers, Epochs
from resilient.training.loop_variables import (
    LargeVariables,
    LoopVariables,
    count_on,
    find_restarting_iterator,
    is_counted_from_start,
    is_left_by_script,
    read_carried_variables,
)
from resilient.training.sections import NAME as RECURRING
from resilient.training.sections import Recurring, Sections, Task
from resilient.training.verifier import Verifier
from resilient.training.votes import Votes

Module = TypeVar("Module", bound=nn.Module)
Loader = TypeVar("Loader", bound=JobLoader)

_WITHOUT_OPTIMIZERS = (
    nn.Module, torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler, Batches, JobLoader, Stream,
    Recurring, Epochs, LoopVariables, LargeVariables,
)  # fmt: skip
"""Types of protected objects that contain no optimizer. An object of another type may have one."""

_TRAINED_ALONG = (LRScheduler, torch.amp.GradScaler, AveragedModel)
"""Objects that change together with an optimizer, so they must be protected together with it."""

MAX_UNCOMMITTED = 300
"""Number of optimizer steps that are allowed before the first commit. In reinforcement learning,
many optimizer steps can belong to one commit."""

MAX_ROUNDING = 1e-6
"""Largest difference of a parameter between the ranks, relative to its largest element. Ranks with
different devices round differently."""

MAX_NAMED = 10
"""The maximum number of variables that one warning lists."""

_ABORT_WAIT_S = 10.0
"""How long to wait for an abort after a connection was lost. It usually comes within
milliseconds."""


class Job:
    """The object that the train function gets as its first argument.

    A `Job` belongs to one call of the train function. After a fault, the next call gets a new one.

    Attributes:
        rank: number of this process in the job, from 0. It can change after a fault.
        local_rank: number of this process on its node, from 0.
        world_size: number of ranks. It changes when ranks are lost for good, or join the job.
        generation: 0 at first. It grows by at least 1 before each further call of the function.
        device: GPU of this rank, or the CPU.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, device: torch.device
    ) -> None:
        self.rank = generation_context.rank
        self.local_rank = generation_context.local_rank
        self.world_size = generation_context.world_size
        self.generation = generation_context.generation
        self.device = device
        self._context = context
        self._generation_context = generation_context
        self._page = context.page
        self._mesh: DeviceMesh | None = None
        self._data_mesh: DeviceMesh | None = None
        self._sizes = generation_context.mesh
        self._clock = StepClock(context.page, device)
        self._rebalance_due = generation_context.resume_point.step + NUM_STEPS + 1
        self._gradients = Gradients(
            generation_context,
            device,
            exact=context.exact,
            parallel=context.parallel,
            clock=self._clock,
        )
        self._batch_hooks: list[BatchHooks] = []
        self._step_hooks: list[RemovableHandle] = []
        self._objects: dict[str, Any] | None = None  # the protected objects
        self._known_optimizers: list[torch.optim.Optimizer] = []  # optimizers that may step
        self._restored = False
        self._committed = False  # a step was committed in this generation
        self._has_requested_batch = False  # a batch was requested in this generation
        self._has_ended = False
        self._num_uncommitted = 0  # optimizer steps before the first commit of the job
        self._votes = Votes(
            device, self.world_size, functools.partial(context.check, self.generation)
        )
        self._sections = Sections(context, generation_context, self._votes)
        self._connections = ConnectionWatch()
        self._shard = WHOLE
        self._verifier: Verifier | None = None
        self._mismatch: Mismatch | ConfigError | None = None  # raised by `_check`
        self._loaders: list[JobLoader] = []
        self._variables = LoopVariables(
            context.changes_in_modules, f"{self.rank}/{self.world_size}"
        )
        self._lost_variables: set[str] = set()  # that a message has named
        self._carried: dict[str, str] = {}  # see `_warn_of_restarting_variables`
        # While the code before the batches runs again: the step that it saw the first time, and a
        # hook that notices whether it runs a model.
        self._step_of_repeated_code: int | None = None
        self._forward_hook: RemovableHandle | None = None
        self._module_versions: dict[str, list[int]] = {}  # of the last step
        self.before_protect: Callable[[], None] | None = None  # called at the start of `protect`
        # The variables of a loop without a loader are kept. None: the loop has not begun.
        self._follows_loop: bool | None = None
        context.builds.begin_generation()
        if self._sizes is None:  # with a mesh, the script decides which ranks are replicas
            ddp.replace_reducer(self.world_size, self.data_parallel)
        accelerate.begin_generation(device)

    # ------------------------------------------------------------ position and mesh

    @property
    def step(self) -> int:
        """Number of committed steps, which is also the index of the step in progress.

        Before the call of `protect`, it is the step from which the job continues.
        """
        if self._follows_loop is None and self._objects is not None:
            self._follow_loop(sys._getframe(1))
        if self._step_of_repeated_code is not None:
            return self._step_of_repeated_code
        if self._restored or self._has_ended:
            return self._context.step
        return self._generation_context.resume_point.step

    def _follow_loop(self, frame: FrameType) -> None:
        """Keep the local variables of a training loop that reads `job.step` and has no loader.

        Args:
            frame: the frame of the function with the loop.
        """
        if VARIABLES not in (self._objects or {}) or self._loaders:
            self._follows_loop = False
        elif self._variables.watch(frame, has_batches=False):
            self._follows_loop = True
            if not self._committed:
                self._variables.write(in_batches=False)
                self._name_lost_variables()
                if self.generation and self._context.step:
                    # The code after `protect` has run again, and may have drawn random numbers.
                    self._context.protected.rewind_rng()

    @property
    def mesh(self) -> DeviceMesh:
        """The `DeviceMesh` of all ranks. Each call of the train function gets a new one.

        With `parallel=`, it has the axes "pp" (pipeline stages), "dp" (replicas) and "tp" (tensor
        parallelism). Some of them can have the size 1. Without `parallel=`, it has only the axis
        "dp".
        """
        self._check()
        if self._mesh is None:
            sizes: tuple[int, ...] = self._sizes or (self.world_size,)
            names = ("dp",) if self._sizes is None else ("pp", "dp", "tp")
            self._mesh = init_device_mesh(self.device.type, sizes, mesh_dim_names=names)
        return self._mesh

    @property
    def data_mesh(self) -> DeviceMesh:
        """The `DeviceMesh` for `fully_shard(module, mesh=...)`, which is the axis "dp" of `mesh`.

        If `shard_data` of `resilient.Parallel` is a number, the axis is split into the two axes
        "dp_replicate" and "dp_shard".
        """
        axis = self.mesh["dp"] if self._sizes is not None else self.mesh
        parallel = self._context.parallel
        if self._sizes is None or parallel is None or isinstance(parallel.shard_data, bool):
            return axis
        if self._data_mesh is None:
            shards = parallel.shards_of(*self._sizes)
            sizes = self._sizes[1] // shards, shards
            self._data_mesh = split_axis(axis, sizes, ("dp_replicate", "dp_shard"))
        return self._data_mesh

    def __repr__(self) -> str:
        return (
            f"Job(rank={self.rank}, world_size={self.world_size}, "
            f"generation={self.generation}, step={self.step})"
        )

    # ------------------------------------------------------------ before the loop

    def build(self, factory: Callable[[], Module]) -> Module:
        """Call `factory()`, and return its module on `device`.

        After a fault, the next call of the train function gets the same module again. This saves
        the time to initialise a large model. `factory` is called again if the script changed the
        module between `build` and `protect`. With `parallel=`, it is always called again, because
        the module depends on the mesh.

        Args:
            factory: function without arguments that returns a module. The train function must build
                the same modules in the same order each time.

        Raises:
            ConfigError: the module is a `DistributedDataParallel` module.
        """
        self._check()
        self._reached("building")
        if self._sizes is not None:
            return factory().to(self.device)
        module = self._context.builds.build(factory, self.device)
        if ddp.unwrap(module) is not module:
            raise ConfigError(
                "the factory of job.build() returns a DistributedDataParallel module, which "
                "belongs to one generation: write DDP(job.build(make)), with a factory that makes "
                "the plain module"
            )
        return module  # type: ignore[return-value]

    def data_parallel(self, module: Module) -> Module:
        """Average the gradients of a module over all ranks, and return the module.

        Use it with `batches` and `stream`. With `loader`, use `DistributedDataParallel`.

        The ranks exchange the gradients during the backward pass, weighted by the number of
        samples. With `parallel=`, they average over the axis "dp" of `mesh`. With `shard_data`,
        `fully_shard` adds up the gradients, and this method only applies the weights in the forward
        pass. So call the module itself, and not another method of it.

        Raises:
            ConfigError: the module, or one of its parameters, was already passed to this method.
        """
        self._check()
        self._reached("building")
        mesh = None if self._sizes is None else self.mesh
        self._gradients.add(module, mesh, self._others_may_commit)
        return module

    def batches(
        self,
        dataset: Any,
        global_batch_size: int,
        num_microbatches: int | None = None,
        epochs: int | None = 1,
        max_steps: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = True,
        num_workers: int = 0,
        collate_fn: Callable[[list[Any]], Any] | None = None,
    ) -> Batches:
        """Return an iterable of global batches. Each of them yields the microbatches of this rank.

        Every sample is used once in each epoch. The order of the samples depends only on the seed
        and the epoch. Pass the result to `protect`. The request for the next batch then commits the
        step before.

        Args:
            dataset: data set with `__len__` and `__getitem__`.
            global_batch_size: number of samples in one step, over all ranks. It must be divisible
                by `num_microbatches`.
            num_microbatches: number of microbatches in a global batch. It never changes, even if
                the job is started again with another number of ranks. By default, it is the number
                of ranks with which the job begins.
            epochs: number of epochs. None means that `max_steps` ends the loop.
            max_steps: number of global batches after which the loop ends.
            shuffle: whether the order of the samples changes in each epoch.
            seed: seed for the order of the samples, and with `exact=True` for all random numbers.
            drop_last: whether to leave out the last batch of an epoch if it is too short.
            num_workers: number of processes that load the data.
            collate_fn: function that makes a microbatch from a list of samples, as for a
                `DataLoader`.
        """
        self._check()
        self._reached("building")
        hooks = BatchHooks(self)
        parallel = self._context.parallel
        rank, num_replicas = self._generation_context.replica
        batches = hooks.batches = Batches(
            dataset,
            job_hooks=hooks,
            rank=rank,
            world_size=num_replicas,
            even=parallel is not None and bool(parallel.shard_data),
            global_batch_size=global_batch_size,
            num_microbatches=num_microbatches,
            default_num_microbatches=self._context.first_world_size,
            epochs=epochs,
            max_steps=max_steps,
            shuffle=shuffle,
            seed=seed,
            drop_last=drop_last,
            num_workers=num_workers,
            collate_fn=collate_fn,
            loaders=self._context.loaders,
            exact=self._context.exact,
        )
        self._batch_hooks.append(hooks)
        return batches

    def loader(
        self,
        dataset: Any,
        batch_size: int = 1,
        shuffle: bool = False,
        *,
        accumulate: int = 1,
        max_batch_size: int | None = None,
        seed: int = 0,
        **options: Any,
    ) -> JobLoader:
        """Return a `torch.utils.data.DataLoader` that gives each rank its share of every batch.

        Pass the loader to `protect`, and read it once in each epoch of `epochs`. Every sample is
        used exactly once in an epoch. If ranks are lost for good, the other ranks share the same
        global batch. A loader that is not passed to `protect` is for evaluation.

        Args:
            dataset: data set with `__len__` and `__getitem__`.
            batch_size: number of samples in a batch on one rank, as long as the job has as many
                ranks as at its beginning.
            shuffle: whether the order of the samples changes in each epoch.
            accumulate: number of batches for each `optimizer.step()`. Divide the loss by this
                number, as with `DistributedDataParallel`.
            max_batch_size: number of samples that fit into the memory of the GPU. If ranks are
                lost, the other ranks then get more batches for each optimizer step, instead of
                larger ones. Write `if loader.step_due:` before `optimizer.step()`.
            seed: seed for the order of the samples. `generator=` also sets it.
            options: other arguments of a `DataLoader`, except `batch_sampler`. If `sampler` is
                random, it must use the global random number generators, or its attribute
                `generator`.

        Raises:
            ConfigError: an argument is not supported.
        """
        self._check()
        self._reached("building")
        if self._context.exact or self._sizes is not None:
            what = "exact=True" if self._context.exact else "parallel="
            raise ConfigError(f"job.loader() does not support {what}: use job.batches()")
        loader = self._make_loader(
            JobLoader,
            dataset,
            batch_size,
            shuffle,
            accumulate=accumulate,
            max_batch_size=max_batch_size,
            seed=seed,
            options=options,
        )
        self._loaders.append(loader)
        return loader

    def _make_loader(self, kind: type[Loader], *arguments: Any, **options: Any) -> Loader:
        """Create a loader of this class, and connect it with the job."""
        hooks = BatchHooks(self)
        checkpoints = self._context.checkpoints
        loader = kind(
            *arguments,
            epochs=self._sections.epochs,
            first_world_size=self._context.first_world_size,
            checkpoint_directory=(
                checkpoints.directory
                if checkpoints and self._generation_context.resume_point.step
                else None
            ),
            job_hooks=hooks,
            rank=self.rank,
            world_size=self.world_size,
            loaders=self._context.loaders,
            **options,
        )
        hooks.batches = loader
        self._batch_hooks.append(hooks)
        return loader

    def adapt(self, trainer: Any) -> None:
        """Add fault recovery to a `Trainer` of Hugging Face, TRL or Lightning.

        Call this method before `trainer.train()` or `trainer.fit()`.

        Raises:
            ConfigError: the trainer uses an option that is not supported.
        """
        self._check()
        if self._context.exact or self._sizes is not None:
            what = "exact=True" if self._context.exact else "parallel="
            raise ConfigError(f"job.adapt() does not support {what}")
        self._follows_loop = False
        frameworks.adapt(self, trainer)

    def epochs(self, num_epochs: int | None = None) -> Iterator[int]:
        """Return the numbers of the epochs that are left.

        The epochs have the numbers from 0 to `num_epochs` - 1. The code after the loop over the
        loader belongs to the epoch, for example an evaluation or `scheduler.step()`. If a fault
        interrupts this code, it runs again, with the state after the last step.

        Args:
            num_epochs: number of epochs of the whole training. None means that the script leaves
                the loop itself.

        Raises:
            ConfigError: no loader was passed to `protect`.
        """
        self._check()
        try:
            num_epochs = None if num_epochs is None else operator.index(num_epochs)
        except TypeError:
            raise ConfigError(
                f"job.epochs({num_epochs!r}): the number of epochs must be a whole number"
            ) from None
        numbers = self._run_epochs(num_epochs)
        if num_epochs is None:
            return numbers
        epochs = self._sections.epochs
        return EpochNumbers(
            numbers, max(0, num_epochs - epochs.num_ended - epochs.is_in_code_after)
        )

    def _run_epochs(self, num_epochs: int | None) -> Iterator[int]:
        loaders = [loader for loader in self._loaders if loader.hooks.protected]
        if not loaders:
            raise ConfigError(
                "job.epochs() needs a protected loader: call job.protect(model=model, "
                "optimizer=optimizer, loader=loader) before the loop, with a loader that "
                "job.loader() returned"
            )
        epochs, variables, frame = self._sections.epochs, self._variables, sys._getframe(1)
        epochs.enter_loop(num_epochs, frame.f_lineno, is_after_fault=self.generation > 0)
        continues = epochs.was_in_loop and not self._committed
        if continues:
            self._context.protected.rewind_modules()
            self._rewind()
        variables.watch(frame, has_batches=False)
        variables.num_loops = epochs.num_loops  # they differ if this call has skipped a loop
        del frame  # the frame refers to this generator, which must end with a `break`
        if epochs.has_left_loop:
            variables.skip_loop()
            return
        if continues:
            variables.repeats_code = self._is_within_epoch
            variables.write(in_batches=False)
            count_on(epochs.num_ended - epochs.first)
            if epochs.num_loops > 1:
                self._warn_of_newer_model("between the loops over job.epochs()")
        if epochs.is_in_code_after:  # the last epoch of an earlier loop over job.epochs()
            self._end_epoch(loaders)
        while num_epochs is None or epochs.num_ended < num_epochs:
            if num_epochs is not None:
                num_left = min(loader.steps_until(num_epochs) for loader in loaders)
                self._page.set_total_steps(self._context.step + num_left)
            self._begin_epoch()
            try:
                yield epochs.num_ended
            except GeneratorExit:
                if is_left_by_script(sys._getframe().f_back):
                    variables.end_loop()
                raise
            finally:
                self._end_repeated_code()
            if epochs.num_ended + 1 == num_epochs:
                break  # the epoch ends with the next loop, or with the train function
            self._end_epoch(loaders)
        variables.end_loop()

    def _begin_epoch(self) -> None:
        """Prepare for the code between `for epoch` and the loop over the batches."""
        variables, random = self._variables, self._context.random_state
        self._sections.epochs.begin()
        if not variables.repeats_code:
            variables.begin_epoch(self._context.step, random.read())
            self._context.protected.begin_section()  # this code may change parameters, too
            return
        if variables.epoch_start.generators:
            random.write(variables.epoch_start.generators)
        self._step_of_repeated_code = variables.epoch_start.step

        def warn(*_: Any) -> None:
            if not torch.compiler.is_compiling():
                hook.remove()
                self._warn_of_newer_model("before the batches of the epoch")

        # A hook of the model itself would also get into its copies, and into pickles of it.
        hook = self._forward_hook = register_module_forward_pre_hook(warn)

    def _end_repeated_code(self) -> None:
        self._step_of_repeated_code = None
        if self._forward_hook is not None:
            self._forward_hook.remove()

    def _warn_of_newer_model(self, where: str) -> None:
        if self.rank == 0:
            say(
                f"the code {where} runs again, but with the model of step {self._context.step}. If "
                "this code evaluates or saves the model, its results differ from the first time. "
                "To avoid this, move it into the epoch, after the batches"
            )

    @property
    def _is_within_epoch(self) -> bool:
        """Whether the job has already trained on batches of the current epoch."""
        return any(loader.hooks.protected and loader.num_done for loader in self._loaders)

    def _begin_batches(self) -> None:
        """Handle the end of the code between `for epoch` and the loop over the batches."""
        context, variables = self._context, self._variables
        self._end_repeated_code()
        if not self._is_within_epoch:
            variables.begin_batches(context.random_state.read())
            if VARIABLES in (self._objects or {}):
                # Record the variables now. Otherwise a rank that dies in the first step would get
                # the running sums of the previous epoch.
                context.protected.set_variables(
                    context.step, variables.state_dict(with_large=False)
                )
        elif not self._committed:  # the restored state already includes the changes of this code
            context.protected.rewind_modules()
            self._rewind()
            variables.write(in_batches=True)
            if self.rank == 0 and (names := variables.sums_of_other_world_size()):
                say(
                    "the number of ranks has changed within an epoch. If the script adds up one of "
                    "these variables over all ranks, this sum is wrong in this epoch: "
                    f"{', '.join(names[:MAX_NAMED])}"
                )
        if not self._committed:
            self._name_lost_variables()

    def _name_lost_variables(self) -> None:
        """Name the variables that may be wrong because they were not restored."""
        self._variables.check_settings(is_within_epoch=self._is_within_epoch)
        if names := sorted(self._variables.of_lost_process - self._lost_variables):
            self._lost_variables.update(names)
            say(
                f"rank {self.rank} has lost its own values of these variables: {', '.join(names)}. "
                "They are too large to copy at each step, so only its old process had them"
            )
        if names := sorted(self._variables.behind - self._lost_variables):
            self._lost_variables.update(names)
            say(
                f"rank {self.rank} was interrupted in step {self._context.step - 1}, which other "
                "ranks have completed. The model is correct, but these variables of this rank may "
                f"lack its values of this step: {', '.join(names)}"
            )
        lost, reset = (
            [name for name in names if name not in self._lost_variables]
            for names in self._variables.reset_by_fault()
        )
        self._lost_variables |= {*lost, *reset}
        if reset and self.rank == 0:
            more = f" and {len(reset) - MAX_NAMED} more" if len(reset) > MAX_NAMED else ""
            say(
                f"these values may be different after the fault: {', '.join(reset[:MAX_NAMED])}"
                f"{more}. They are not restored. If the result depends on such a value, compute it "
                "from the epoch, or store it in an object with state_dict() and load_state_dict(), "
                "and pass this object to job.protect()"
            )
        if lost and self.rank == 0:
            say(
                f"these variables were not restored after the fault: {', '.join(lost)}. They are "
                "too large to copy at each step, or a container of an unusual type. Store them in "
                "an object with state_dict() and load_state_dict(), and pass this object to "
                "job.protect()"
            )

    def _warn_of_missing_variables(self) -> None:
        """Warn in the first epoch if the code after the batches reads variables that a fault would
        lose."""
        names, self._variables.missing_after_epoch = self._variables.missing_after_epoch, set()
        if names and self.rank == self.generation == self._sections.epochs.num_ended == 0:
            say(
                f"the code after the batches reads {', '.join(sorted(names))}, which cannot be "
                "restored. A fault in this code would end the job. In the loop over the batches, "
                "store the tensors or numbers that this code needs in variables of their own"
            )

    def _end_epoch(self, loaders: list[JobLoader]) -> None:
        """End the epoch when every rank has run the code after it."""
        self._begin_call()
        if self._is_commit_due():  # the code after the epoch may have made an optimizer step
            self._commit()
        self._check()
        self._votes.wait_for_all()
        self._variables.end_epoch()
        for loader in loaders:
            loader.end_epoch(self._sections.epochs.num_ended + 1)
        self._sections.epochs.end()

    def stream(
        self,
        make: Callable[[int, int, int], Iterable[Any]],
        *,
        num_microbatches: int | None = None,
        epochs: int | None = 1,
        max_steps: int | None = None,
        state_every: int = 100,
        num_samples: Callable[[Any], int] | None = None,
        seed: int = 0,
    ) -> Stream:
        """Return an iterable of global batches that are read from iterable data.

        Use the result like that of `batches`. Each global batch has one microbatch from every shard
        of the data.

        Args:
            make: function that is called as `make(shard, num_shards, epoch)`. It returns an
                iterable of the microbatches of this shard, and must return the same ones each time.
            num_microbatches: number of shards. It never changes. By default, it is the number of
                ranks with which the job begins.
            epochs: number of epochs. None means that `max_steps` ends the loop.
            max_steps: number of global batches after which the loop ends.
            state_every: number of global batches after which the ranks exchange the states of the
                iterables, if these have `state_dict()` and `load_state_dict()`. A rank that takes
                over a shard reads at most this many microbatches again.
            num_samples: function that returns the number of samples in a microbatch. By default, it
                is the first dimension of the first tensor.
            seed: seed for random numbers that are drawn while this process reads a microbatch.
        """
        self._check()
        self._reached("building")
        if self.world_size > 1 and not dist.is_initialized():
            raise ConfigError("call init_process_group() before job.stream()")
        if self._sizes is not None:
            raise ConfigError(
                "job.stream() is for data parallel training, without parallel=: use job.batches()"
            )
        hooks = BatchHooks(self)
        key = (name_of(make), len(self._batch_hooks))
        stream = hooks.batches = Stream(
            make,
            job_hooks=hooks,
            rank=self.rank,
            world_size=self.world_size,
            num_microbatches=num_microbatches,
            default_num_microbatches=self._context.first_world_size,
            epochs=epochs,
            max_steps=max_steps,
            state_every=state_every,
            num_samples=num_samples,
            seed=seed,
            claim=lambda: self._context.streams.claim(key),
            random_state=self._context.random_state,
            exact=self._context.exact,
        )
        self._batch_hooks.append(hooks)
        return stream

    def shard(self, index: int, num_shards: int) -> None:
        """Declare that this rank has only one part of the state.

        Every rank calls this method before `protect`, in each call of the train function. Ranks
        with the same index must have the same state, and every index must belong to a rank.

        If an index belongs to a single rank, all ranks vote before the optimizer step, and copy
        their state. So an error on one rank costs at most one step. If its process dies, all ranks
        return to the newest checkpoint.

        Args:
            index: number of the part, from 0. It must depend only on the rank.
            num_shards: number of parts. It is the same on every rank and for the whole job.

        Raises:
            ConfigError: the index is out of range, or `protect` was already called.
        """
        self._check()
        if self._sizes is not None:
            raise ConfigError("job.shard() does not support parallel=: remove the call")
        if self._objects is not None:
            raise ConfigError("job.shard() comes before job.protect()")
        if not 0 <= index < num_shards:
            raise ConfigError(f"job.shard({index}, {num_shards}): the index is 0 to num_shards - 1")
        if num_shards > 1 and not dist.is_initialized():
            raise ConfigError("call init_process_group() before job.shard()")
        if num_shards > 1 and self._context.protected.verify_every:
            raise ConfigError("--verify-every does not support job.shard(): remove the option")
        self._shard = Shard(index, num_shards)

    def protect(self, *unnamed: Any, **objects: Any) -> None:
        """Restore the state of these objects after a fault.

        Pass everything that changes during the training: modules, optimizers, schedulers, gradient
        scalers, the loader, and any other object with `state_dict()` and `load_state_dict()`. Each
        object needs a name, as in `job.protect(model=model, optimizer=optimizer, loader=loader)`.
        Call this method once, before the first batch.

        At the beginning of a job, the call makes all replicas of the state equal. After a fault, it
        gives all ranks the state from which the job continues.

        Raises:
            ConfigError: this is the second call, an object has no `state_dict()`, or the names or
                shapes differ from those of the state that is restored.
        """
        self._check()
        self._reached("building")
        if self._objects is not None:
            raise ConfigError("call job.protect() only once, with all objects")
        if self._committed:
            raise ConfigError("job.protect() must come before the first job.commit()")
        if unnamed:
            raise ConfigError(
                "job.protect() needs a name for each object: write job.protect(model=model, "
                "optimizer=optimizer, loader=loader)"
            )
        if dist.is_initialized() and backend_of(dist.group.WORLD, "cpu") is None:
            raise ConfigError(
                "the default process group has no backend for the CPU, which a recovery needs: "
                'call init_process_group("cpu:gloo,cuda:nccl")'
            )
        if self.before_protect is not None:
            self.before_protect()
        for name, value in objects.items():
            if isinstance(value, DataLoader) and not hasattr(value, "state_dict"):
                raise ConfigError(
                    f"job.protect({name}=...) is a DataLoader: replace DataLoader(...) by "
                    "job.loader(...), which takes the same arguments except batch_sampler"
                )
        num_ranks = self._context.first_world_size
        for loader in self._loaders:
            if any(value is loader for value in objects.values()):
                num_ranks = loader.first_world_size
        objects = {
            name: accelerate.unwrap(ddp.unwrap(value), num_ranks) for name, value in objects.items()
        }
        self._gradients.check_covers(objects)
        if self._sections.recurring.tasks:
            objects[RECURRING] = self._sections.recurring
        has_loader = any(value is loader for loader in self._loaders for value in objects.values())
        if has_loader:
            objects[EPOCHS] = self._sections.epochs
        if self._shard is WHOLE and self._sizes is None and (has_loader or not self._batch_hooks):
            objects[VARIABLES] = self._variables
            objects[LARGE_VARIABLES] = self._variables.large
            self._variables.leave_out(objects)
        else:
            self._context.changes_in_modules.clear()  # nothing would restore these variables
        self._objects = objects
        for hooks in self._batch_hooks:
            hooks.protected = any(value is hooks.batches for value in objects.values())
        for loader in self._loaders:
            if loader.hooks.protected:
                loader.end_epoch(0)  # the script may have read batches from it
        # Register these hooks before those of `Protected`, which mark the state as changed. If one
        # of these hooks is interrupted, the state is still that of the last commit.
        for optimizer in self._optimizers():
            self._step_hooks.append(optimizer.register_step_pre_hook(self._before_optimizer))
        self._context.builds.begin_protect()
        self._page.act(Activity.RESTORING)
        self._reached("restoring")
        if self.device.type != "cpu" and self.world_size > 1 and dist.is_initialized():
            make_own_group()
        self._votes.confirm()  # the set-up may have used collectives
        self._sections.agree()
        random = self._context.random_state.read()
        self._set_step(self._restore(objects))
        if has_loader and self._sections.epochs.are_restored:
            # The code between `protect` and `job.epochs` runs again, and may draw a fixed random
            # tensor. `job.epochs` then sets the generators to those of the restored step.
            self._context.random_state.write(random)
            self._context.protected.begin_section()  # for `rewind_modules`
        if every := self._context.protected.verify_every:
            self._verifier = Verifier(every, self._generation_context.resume_point)
        self._votes.in_each_step |= self._context.protected.votes
        self._votes.watch_scalers(self._optimizers())
        if not self._gradients.are_exchanged and self.world_size > 1:
            self._hook_foreign_exchange()
        self._known_optimizers = self._optimizers()
        if self._context.step:
            for optimizer in self._known_optimizers:
                mark_as_stepped(optimizer)
        if all(isinstance(value, _WITHOUT_OPTIMIZERS) for value in objects.values()):
            hook = register_optimizer_step_pre_hook(self._check_optimizer)
            self._step_hooks.append(hook)
        self._hook_injections()
        self._record()
        self._report_restored()
        self._check()

    def _hook_foreign_exchange(self) -> None:
        """Keep the random numbers of this rank if DDP or FSDP exchanges the gradients.

        Then it is not known when the other ranks have all gradients of a step and may commit it.
        But they cannot have them before this rank has computed its first gradients. So the random
        numbers are kept in each backward pass. They are kept again after each optimizer step,
        because an optimizer may draw random numbers, too.
        """

        def keep(*_: Any) -> None:
            # The random number generator cannot be read while a CUDA graph is captured.
            if not is_capturing(self.device):
                self._others_may_commit()

        for optimizer in self._optimizers():
            self._step_hooks.append(optimizer.register_step_post_hook(keep))
            params = [param for group in optimizer.param_groups for param in group["params"]]
            trained = [param for param in params if param.requires_grad and param.is_leaf]
            if trained:
                hook = trained[-1].register_post_accumulate_grad_hook(keep)
                self._step_hooks.append(hook)

    def _restore(self, objects: dict[str, Any]) -> int:
        """Restore the state of the objects, and return the number of committed steps."""
        generation_context, protected = self._generation_context, self._context.protected
        if generation_context.mesh is not None:
            assert isinstance(protected, ShardedState)
            parallel = self._context.parallel
            copy_every = None if parallel is None else parallel.copy_every
            protected.enter(generation_context.mesh, copy_every)
        return protected.protect(
            objects,
            resume_point=generation_context.resume_point,
            rank=generation_context.rank,
            world_size=generation_context.world_size,
            generation=generation_context.generation,
            group=dist.group.WORLD if dist.is_initialized() else None,
            predecessor=generation_context.predecessor,
            shard=self._shard,
        )

    # ------------------------------------------------------------ in the loop

    def commit(self) -> None:
        """Commit the step that a protected optimizer has made.

        Call this method at the end of each step, in a loop that does not use `loader`, `batches` or
        `stream`. If no optimizer is protected, each call counts as one step.
        """
        self._begin_call()
        if self._is_commit_due() or (self._objects is not None and not self._optimizers()):
            self._commit()
        self._check()
        if self.step == 1:
            self._check_ranks_agree()
            self._check_forgotten()
            self._warn_of_early_batches()
        self._run_tasks()
        self._between_steps()

    def skip(self) -> None:
        """Leave out a batch: commit the step in progress without an optimizer step.

        All ranks must skip the same batches. So decide by a value that is equal on all ranks, such
        as the norm of the averaged gradients, and not by the loss of one rank.

        Raises:
            ConfigError: `protect` was not called, or the optimizer has already made the step.
        """
        self._begin_call()
        if self._objects is None:
            raise ConfigError("job.skip() comes after job.protect()")
        if self._context.protected.stepped:
            raise ConfigError("job.skip() comes instead of optimizer.step(), not after it")
        self._commit()
        self._check()
        if not any(hooks.protected for hooks in self._batch_hooks):  # `commit` may not follow
            self._run_tasks()
            self._between_steps()

    def log(self, **values: Any) -> None:
        """Record numbers for the step in progress, such as `loss=0.7`.

        `resilient report --plot` draws them. They are written to the log directory of the job. If
        several ranks log the same name, the plot shows the mean. If a value is a tensor on a GPU,
        the call waits for the GPU.

        Raises:
            ConfigError: a value is not a number.
        """
        self._check()
        numbers = self._context.metrics.log(self.step, self.generation, self.rank, values)
        if "loss" in numbers:
            self._page.set_loss(numbers["loss"])

    @contextmanager
    def section(self, name: str, timeout_s: float | None = None) -> Iterator[None]:
        """Mark work between two steps, such as an evaluation that uses collectives.

        Use it on every rank, as `with job.section("evaluation"):` after the optimizer step. The
        section first commits this step. Its changes to protected objects take effect when every
        rank has completed the section. Its random numbers do not change those of the training.

        If a fault interrupts the section, it does not run again. To repeat it, use `every`.

        Args:
            name: name of the section in the report, and in messages about hanging ranks.
            timeout_s: seconds without progress after which a rank counts as hanging. The default is
                300.
        """
        self._begin_call()
        if self._is_commit_due():
            self._commit()
        self._check()
        with self._sections.once(name, timeout_s):
            yield

    def every(
        self,
        num_steps: int,
        call: Callable[[], object],
        *,
        name: str = "",
        timeout_s: float | None = None,
    ) -> None:
        """Call a function on every rank after each `num_steps` committed steps.

        Call this method before `protect`. If a fault or a stop interrupts the function, it runs
        again. So the function must be able to write its files twice. Its changes to protected
        objects take effect when every rank has completed it.

        Args:
            num_steps: number of steps between two calls.
            call: function without arguments.
            name: name in the report. By default, it is the name of the function.
            timeout_s: seconds without progress after which a rank counts as hanging. The default is
                300.

        Raises:
            ConfigError: `protect` was already called.
        """
        self._check()
        if self._objects is not None:
            raise ConfigError("job.every() comes before job.protect()")
        self._sections.recurring.add(Task(name or name_of(call), num_steps, call, timeout_s))

    def _begin_call(self) -> None:
        """Refuse a call after the end of the generation. The first call without `protect` reports
        that the rank trains."""
        if self._has_ended:
            self._check()
        if not self._restored:
            self._report_restored()

    def _ask_for_batch(self, hooks: BatchHooks) -> None:
        """Commit the last step, because the script has requested the next protected batch.

        The batches also call this method when they have no batch left.
        """
        self._begin_call()
        if self._is_commit_due():
            self._variables.is_last_step = hooks.is_last_step or self._has_other_loader_ended(hooks)
            self._commit()
        elif hooks.is_pending:
            self._refuse_missing_step()
        self._check()
        if hooks.begins_pass:
            hooks.begins_pass = False
            self._begin_batches()
        if self.rank == 0 and VARIABLES not in (self._objects or {}):
            self._warn_of_restarting_variables(hooks)
        if not self._has_requested_batch:
            self._has_requested_batch = True
            if isinstance(hooks.batches, Batches):
                self._page.set_total_steps(hooks.batches.schedule.num_steps)
            is_rewound = self._sections.epochs.was_in_loop
            if self.generation == 0 and not (is_rewound or self._context.protected.is_untouched()):
                raise ConfigError(
                    "parameters were changed between job.protect() and the first batch. After a "
                    "fault, this code would overwrite trained parameters. Initialise or load the "
                    "parameters before job.protect()"
                )
            if not self._context.exact and not self._loaders:
                self._context.protected.rewind_rng()
        if self.step == 1:
            self._check_ranks_agree()
            self._check_forgotten()
            self._warn_of_restarting_iterator()
        self._run_tasks()
        self._check()
        self._between_steps(ends_epoch=hooks.is_last_step)

    def _has_other_loader_ended(self, hooks: BatchHooks) -> bool:
        """Return whether the loop ends because of a shorter loader, as in `zip(long, short)`."""
        others = [loader for loader in self._loaders if loader.hooks is not hooks]
        return any(loader.hooks.is_pending and loader.num_done == len(loader) for loader in others)

    def _warn_of_restarting_iterator(self) -> None:
        if self.rank == 0 and self._loaders and (what := find_restarting_iterator()):
            say(
                f"{what} starts again after a fault, but the training continues. This changes the "
                "result. Count with enumerate(), look values up by this number, and leave the loop "
                "with `break`. Read a second data set with another protected job.loader()"
            )

    def _warn_of_restarting_variables(self, hooks: BatchHooks) -> None:
        """Name the sums and counters of a loop whose variables are not restored.

        The variables are compared before and after the first step, so that the warning comes before
        any fault.
        """
        if self._has_requested_batch:
            if self._carried and self._committed:
                before, self._carried = self._carried, {}
                now = read_carried_variables()
                if names := sorted(name for name in now if before.get(name) != now[name]):
                    say(
                        "these variables start again with their initial values after a fault: "
                        f"{', '.join(names[:MAX_NAMED])}. Local variables are not restored with "
                        "job.batches(), job.stream() or job.shard(). Use job.step, or store the "
                        "values in an object with state_dict() and load_state_dict(), and pass "
                        "this object to job.protect()"
                    )
            return
        if self.generation == 0:
            self._carried = read_carried_variables()
        if self._context.step > 1 and is_counted_from_start(hooks.batches):
            say(
                "enumerate() counts the batches from the beginning again, but the training "
                f"continues at step {self._context.step}. Use job.step instead of this counter"
            )

    def _between_steps(self, *, ends_epoch: bool = False) -> None:
        """Do what all ranks do together between two steps."""
        if self.rank == 0 and self._context.step in (1, 2):
            self._warn_of_changed_modules()
        if self._verifier is None:
            self._context.protected.checkpoint_in_memory()
        elif ends_epoch or self._verifier.is_due(self._context.step):
            self._verify()
        is_rebalanced = self._context.protected.rebalances
        if is_rebalanced and self._context.step >= self._rebalance_due:
            self._rebalance()
        self._reached("batch")

    def _run_tasks(self) -> None:
        """Run the due tasks of `every`. They may save the model, so verify the state first."""
        if self._verifier is not None and any(self._sections.recurring.due(self._context.step)):
            self._compare_ranks(self._verifier)
        self._sections.do_due()

    def _compare_ranks(self, verifier: Verifier) -> None:
        """Raise Interrupted if the states of the ranks differ."""
        mismatch = verifier.compare(self._context.step, self._context.protected.live_tensors())
        self._mismatch = mismatch and (verifier.script_error(mismatch) or mismatch)
        self._check()

    def _verify(self) -> None:
        """Compare the state of all ranks. If they agree, make the checkpoints of this step.

        All ranks also call this method before code that may save the model. It does nothing without
        `--verify-every`, or if this step is already verified.
        """
        verifier, step = self._verifier, self._context.step
        if verifier is None or verifier.last_due_step == step:
            return
        is_first, verifier.last_due_step = verifier.last_due_step is None, step
        self._compare_ranks(verifier)
        if self._committed:
            self._checkpoint_on_disk()
        if is_first or step % verifier.every == 0:  # the first call only reserves the memory
            self._context.protected.checkpoint_in_memory()

    def _warn_of_changed_modules(self) -> None:
        """Name modules that the script changes in each step, but has not protected.

        An example is a copy of the model with averaged weights.
        """
        protected = list((self._objects or {}).values())
        parts = [part for value in protected for part in getattr(value, "__dict__", {}).values()]
        modules = [value for value in (*protected, *parts) if isinstance(value, nn.Module)]
        known = {id(param) for module in modules for param in module.parameters()}
        versions = self._variables.versions_of_modules(known)
        before, self._module_versions = self._module_versions, versions
        changed = [name for name in versions if before.get(name, versions[name]) != versions[name]]
        if changed:
            name = changed[0]
            say(
                f"the parameters of {name} change in each step, but {name} is not protected. A "
                "fault would reset it: pass it to job.protect(), too"
            )

    def _rebalance(self) -> None:
        """Give slow ranks fewer samples, and fast ranks more. All ranks call this at the same step.

        If a device had too little memory once, the samples stay evenly divided, because the device
        may have too little memory for more of them.
        """
        step = self._context.step
        self._rebalance_due = step + NUM_STEPS
        if self.world_size == 1 or not dist.is_initialized():
            return
        work_ns = sorted(self._clock.work_ns)
        usual_ns = work_ns[len(work_ns) // 2] if work_ns else 0
        if self._context.ran_out_of_memory:
            usual_ns = 0
        times_s = [time_ns / 1e9 for (time_ns,) in gather_words([usual_ns], dist.group.WORLD)]
        if not all(times_s):  # a rank has measured nothing, or had too little memory
            return
        for loader in [hooks.batches for hooks in self._batch_hooks if hooks.trains]:
            shares = loader.rebalance(times_s) if isinstance(loader, JobLoader) else ()
            if shares and self.rank == 0:
                least, most = shares.index(min(shares)), shares.index(max(shares))
                say(
                    f"step {step}: faster ranks get more samples now: rank {most} gets "
                    f"{shares[most]}, and rank {least} gets {shares[least]}"
                )

    def _rewind(self) -> None:
        """Undo what the function has done since `protect`, for example to a scheduler.

        The restored state has these changes already.
        """
        self._context.protected.rewind_rng()
        self._context.protected.rewind_metadata()

    def _check_protected(self) -> None:
        """Check whether the script may read batches that are not protected.

        An evaluation may read them, but the training loop must not.

        Raises:
            ConfigError: the script trains on them.
        """
        if any(hooks.protected for hooks in self._batch_hooks):
            return
        if self._objects is None and self._gradients.has_modules:
            raise ConfigError(
                "job.protect(model=model, optimizer=optimizer, loader=loader) comes before the "
                "loop. Otherwise the ranks start with different models, and a fault loses the "
                "training state"
            )
        if self._objects is not None and self._context.protected.stepped:
            raise ConfigError(
                "the batches of the training loop are not protected, so its steps are not saved. "
                "Pass the loader or the batches to job.protect()"
            )

    def _check_optimizer(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Check an optimizer that is about to step.

        Raises:
            ConfigError: the optimizer is not protected, but trains protected parameters.
        """
        if any(optimizer is known for known in self._known_optimizers):
            return
        modules = [
            value for value in (self._objects or {}).values() if isinstance(value, nn.Module)
        ]
        protected = {id(param) for module in modules for param in module.parameters()}
        params = [param for group in optimizer.param_groups for param in group["params"]]
        if any(id(param) in protected for param in params):
            raise ConfigError(
                f"{type(optimizer).__name__} trains protected parameters, but is not "
                "protected itself. Pass it to job.protect(), too (optimizer=optimizer)"
            )
        self._known_optimizers.append(optimizer)

    def _refuse_missing_step(self) -> None:
        """Raise an exception because the last batch had no optimizer step.

        Raises:
            ConfigError: the loop is wrong.
            Interrupted: the generation was aborted.
        """
        self._check()
        if self.has_lost_connection:
            # The loop may be right: the train function may have caught the error of a collective,
            # and left out the optimizer step.
            self._context.client.wait_abort(self.generation, _ABORT_WAIT_S)
            self._check()
        raise ConfigError(
            f"the next batch was requested after step {self.step} without an optimizer step: call "
            "optimizer.step() once for each batch, and protect the optimizer (and the GradScaler, "
            "if there is one). To accumulate gradients over several batches, pass accumulate= to "
            "job.loader(). To leave a batch out, call job.skip()"
        )

    def _is_commit_due(self) -> bool:
        """Return whether the step in progress is made, but not committed yet."""
        if self._objects is None:
            return False
        if not self._optimizers():
            return any(hooks.is_pending for hooks in self._batch_hooks)
        return self._context.protected.stepped

    def _optimizers(self) -> list[torch.optim.Optimizer]:
        values = (self._objects or {}).values()
        return [value for value in values if isinstance(value, torch.optim.Optimizer)]

    def _commit(self) -> None:
        """Commit the step in progress. The state of the objects now belongs to this step."""
        self._gradients.settle()
        context = self._context
        step = context.step + 1
        with self._votes.committing():
            self._variables.count_step()
            context.protected.commit(step)
        # If an error has interrupted a section, the script has handled it.
        context.step, context.interrupted_section_step = step, -1
        # The agent replaces slow ranks. It must not replace one with the only copy of its shard.
        if self._shard is WHOLE:
            self._clock.commit(step)
        self._page.commit(step)
        self._record()
        for hooks in self._batch_hooks:
            hooks.is_pending = False
        self._connections.update()
        if not self._committed:
            self._committed = True
            context.client.send(wire.Stepped(self.generation, step))
            if self.local_rank == 0:
                context.client.send(wire.Imported(*imports.report()))
        if self._verifier is None:
            self._checkpoint_on_disk()

    def _checkpoint_on_disk(self) -> None:
        """Begin to write the committed step to disk, if it is time."""
        context, step = self._context, self._context.step
        checkpoints = context.checkpoints
        due = checkpoints is not None and checkpoints.every and step % checkpoints.every == 0
        if checkpoints is not None and due and context.client.may_persist:
            context.protected.persist(
                step,
                checkpoints.directory,
                keep=checkpoints.keep,
                keep_every=checkpoints.keep_every,
                compress=bool(checkpoints.compress),
            )

    def _save_interrupted_step(self) -> bool:
        """Commit the step in progress if this process would have no state otherwise.

        A fault can interrupt the code between `optimizer.step()` and the next batch, such as a
        validation. If this process has a copy of the state before the step, the step is repeated.
        But there may be no copy yet when such code runs for the first time. Then the state after
        the optimizer step is better than none, unless it may have values of an aborted collective.

        Returns:
            Whether the step was committed.
        """
        context = self._context
        if not self._is_commit_due() or not self._votes.is_step_confirmed:
            return False
        if context.protected.has_step(context.step):
            return False
        context.protected.commit(context.step + 1)
        context.interrupted_section_step = context.step + 1
        return True

    def _check_ranks_agree(self) -> None:
        """Compare the parameters of all ranks after the first step.

        Raises:
            ConfigError: they differ by more than rounding errors.
        """
        is_replicated = self._shard is WHOLE and self._sizes is None
        snapshot = self._context.protected.snapshot()
        if (
            snapshot is None
            or not is_replicated
            or self.world_size == 1
            or not dist.is_initialized()
        ):
            return
        sums = [checksum(param) for param in snapshot.parameters.values()]
        sums_by_rank = gather_words(sums, dist.group.WORLD)
        sums_by_name = zip(*sums_by_rank, strict=True)
        for name, sums_of_param in zip(snapshot.parameters, sums_by_name, strict=True):
            if len(set(sums_of_param)) == 1:
                continue
            param = snapshot.parameters[name].detach()
            first = param.clone()
            dist.broadcast(first, 0)  # the parameter of rank 0
            difference = (param - first).abs().max() / first.abs().max().clamp(min=1e-30)
            dist.all_reduce(difference, dist.ReduceOp.MAX)
            if not difference.item() < MAX_ROUNDING:
                raise ConfigError(
                    f"{name} differs between the ranks after the first step. Wrap every trained "
                    "module in DistributedDataParallel, and use the same optimizer settings on all "
                    "ranks"
                )

    def _warn_of_early_batches(self) -> None:
        """Warn if the first step has read a batch that only the next step uses.

        After a fault, this rank would get this batch back, but a rank that is replaced would not.
        """
        found = self._variables.large.tensors()
        if self.world_size == 1 or not dist.is_initialized():
            return
        words = [len(found), sum(map(checksum, found.values())) % (1 << 62)]
        if len(set(map(tuple, gather_words(words, dist.group.WORLD)))) > 1 and self.rank == 0:
            say(
                f"each rank has its own {' and '.join(found) or 'batch'}, set in one step and read "
                "in the next. A rank that is replaced after a fault gets the value of another "
                "rank, which changes the result. Draw each batch in the step that uses it"
            )

    def _check_forgotten(self) -> None:
        """Check that all schedulers, gradient scalers and averages of the training are protected.

        Raises:
            ConfigError: one of them is not protected. A fault would reset it to its initial state.
        """
        if forgotten := self._find_forgotten():
            gc.collect()  # the script may have dropped this object
            forgotten = self._find_forgotten()
        if forgotten:
            raise ConfigError(
                f"a fault would reset the {forgotten[0]}, because it is not protected: pass it to "
                "job.protect(), too"
            )

    def _find_forgotten(self) -> list[str]:
        """Return the class names of the objects that should be protected, but are not."""
        known = list((self._objects or {}).values())
        inside = known
        for _ in range(3):  # the schedulers of Accelerate and SequentialLR contain other schedulers
            inside = [part for value in inside for part in _parts_of(value)]
            known += inside
        protected = set(map(id, known))
        optimizers = set(map(id, self._optimizers()))
        found = []
        for value in gc.get_objects():
            kind = type(value)
            if not issubclass(kind, _TRAINED_ALONG) or id(value) in protected:
                continue
            if isinstance(value, LRScheduler):
                is_used = id(getattr(value, "optimizer", None)) in optimizers
            elif isinstance(value, AveragedModel):
                is_used = bool(value.n_averaged)
            else:
                is_used = scale_of(value) is not None
            if is_used:
                found.append(kind.__name__)
        return found

    def _record(self) -> None:
        """Record the fingerprints of the committed step, if they are due."""
        context, generation_context = self._context, self._generation_context
        if context.recorder is None or not context.recorder.is_due(context.step):
            return
        snapshot = context.protected.snapshot()
        if snapshot is not None:
            context.recorder.record(
                snapshot,
                rank=generation_context.rank,
                world_size=generation_context.world_size,
                generation=generation_context.generation,
                prefix=context.protected.shard_name,
            )

    def _others_may_commit(self) -> None:
        """Keep the random numbers of this rank, because other ranks may commit the step now.

        The other ranks have the gradients of this rank, or get the last of them now. If this
        process then dies before it commits the step, its replacement needs these random numbers.
        """
        if self._objects is not None:
            self._context.protected.tentative(self.step + 1)

    def _before_optimizer(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
        """Prepare the step of a protected optimizer. This is a pre-hook of `optimizer.step()`.

        A closure runs the backward pass. It is called here, because the gradients must be complete
        on all ranks before any optimizer changes a parameter.

        Returns:
            New arguments for `optimizer.step()`; None to keep them.
        """
        closure = kwargs.get("closure") or next(iter(args[1:]), None)
        if closure is None or isinstance(optimizer, torch.optim.LBFGS):
            self._prepare_step(optimizer)
            return None
        with torch.enable_grad():
            result = ClosureResult(closure(), type(optimizer).__name__)
        self._prepare_step(optimizer)
        return args[:1], {"closure": result}

    def _prepare_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Make sure that all gradients of the step are complete and averaged."""
        if is_capturing(self.device):
            raise ConfigError(
                "a CUDA graph would replay optimizer.step() without the job: capture only the "
                "forward and the backward pass, for example with torch.cuda.make_graphed_callables"
            )
        if any(loader.hooks.is_peek for loader in self._loaders):
            raise ConfigError(
                "the epoch was complete before the fault, and the script trains on it again: read "
                "the loader in a `for` loop, and not with next()"
            )
        if not self._committed and self.step == 0:
            self._num_uncommitted += 1
            if self._num_uncommitted > MAX_UNCOMMITTED:
                raise ConfigError(
                    f"the optimizers made more than {MAX_UNCOMMITTED} steps before the first "
                    "commit. Read the training data from a protected job.loader() instead of a "
                    "DataLoader, or call job.commit() after each step"
                )
        if self._gradients.are_exchanged:
            self._gradients.flush(optimizer)
        else:
            # DDP or FSDP has exchanged the gradients. If this exchange was interrupted, only the
            # abort of the generation shows it.
            self._check()
            self._others_may_commit()
        self._votes.before_optimizer()
        self._clock.end_wait()

    # ------------------------------------------------------------ around the train function

    def _finish(self) -> None:
        """Commit the last step after the train function has returned, and wait for the device."""
        self._begin_call()
        if self._is_commit_due():
            self._commit()
        if self._sections.epochs.num_loops and self._sections.epochs.has_left_loop:
            raise ConfigError(
                "the train function has returned before it came to the loop over job.epochs() in "
                "which the training was. Enter all loops in each call, also the finished ones"
            )
        self._votes.confirm()  # the last checkpoint has the changes after the last step
        self._sections.epochs.close()
        if self.device.type != "cpu":
            torch.accelerator.synchronize(self.device)
        if self._verifier is not None and self.rank == 0:
            self._verifier.warn_if_unverified(self._context.step)
        self._context.protected.end_function()
        self._check()

    def _close(self) -> None:
        """Release everything that belongs to the generation, because the script may still have a
        reference to this object."""
        self._has_ended = True
        ddp.restore_reducer()
        self._end_repeated_code()
        self._sections.epochs.close()
        self._variables.close()
        self._gradients.detach()
        self._votes.close()
        for hook in self._step_hooks:
            hook.remove()
        self._step_hooks.clear()
        self._batch_hooks.clear()
        self._loaders.clear()
        self._mesh = self._data_mesh = None
        self._objects = None
        self._known_optimizers.clear()
        self._context.protected.release()
        self._context.loaders.reclaim()

    @property
    def has_lost_connection(self) -> bool:
        """Whether a connection to another rank has ended in this generation."""
        return not self._connections.are_open()

    def _set_step(self, step: int) -> None:
        self._context.step = step
        self._page.set_step(step)

    def _report_restored(self) -> None:
        """Report to the agent that this rank begins to train."""
        self._restored = True
        self._page.act(Activity.TRAINING)
        self._context.client.send(wire.Restored(self.generation))

    def _check(self) -> None:
        """Check that the generation still runs.

        Raises:
            Interrupted: it was aborted.
            StaleGeneration: it has ended, and the script still uses its `Job`.
            ConfigError: the verifier has found that the script makes the ranks differ.
        """
        if self._has_ended:
            raise StaleGeneration(
                f"this Job belongs to generation {self.generation}, which has ended: use the one "
                "that the train function is given",
                generation=self.generation,
                rank=self.rank,
            )
        if isinstance(self._mismatch, ConfigError):
            raise self._mismatch
        if self._mismatch is not None:
            raise Interrupted(f"generation {self.generation} has ended")
        self._context.check(self.generation)

    def _check_in_evaluation(self) -> None:
        """Raise Interrupted like `_check`, unless that would lose the last step.

        An evaluation may run between `optimizer.step()` and the request for the next training
        batch, which commits the step. Other ranks may have committed the step already. If this rank
        has no copy of the state before the step, it completes the evaluation, and is interrupted
        after the commit.
        """
        context = self._context
        if self._objects is not None and context.protected.stepped:
            context.protected.copy_each_step("an evaluation")
            is_aborted = context.client.is_aborted(self.generation)
            if is_aborted and not context.protected.has_step(context.step):
                return
        self._check()

    # ------------------------------------------------------------ fault injection

    def _reached(self, point: str) -> None:
        """Cause the faults that are to be injected at this point."""
        self._context.injector.reached(point, self.step, self._context.protected)

    def _hook_injections(self) -> None:
        """Allow faults to be injected during and after `optimizer.step()`."""
        points = self._context.injector.points
        for optimizer in self._optimizers():
            if "optimizer" in points:
                hook = optimizer.register_step_pre_hook(lambda *_: self._reached("optimizer"))
                self._step_hooks.append(hook)
            if "after-step" in points:
                hook = optimizer.register_step_post_hook(lambda *_: self._reached("after-step"))
                self._step_hooks.append(hook)


class ClosureResult:
    """Replaces a closure that has already run, and returns its loss. It is falsy, so that later
    hooks do not treat it as a closure."""

    def __init__(self, loss: Any, optimizer: str) -> None:
        self._loss, self._optimizer, self._was_called = loss, optimizer, False

    def __call__(self) -> Any:
        if self._was_called:
            raise ConfigError(
                f"{self._optimizer} calls its closure several times in a step, which is not "
                "supported in a train function: use another optimizer"
            )
        self._was_called = True
        return self._loss

    def __bool__(self) -> bool:
        return False


def _parts_of(value: Any) -> list[Any]:
    """Return the elements of a container, or the attributes of a simple object."""
    if isinstance(value, dict):
        return list(value.values())
    if isinstance(value, (list, tuple)):
        return list(value)
    if isinstance(value, (nn.Module, torch.optim.Optimizer, DataLoader, type)):
        return []
    return list(getattr(value, "__dict__", {}).values())
