"""The `Job` object, which gives a train function its rank, its data, and its recovery from faults.

This file has only the public calls and their documentation. resilient/core/loop and the extensions
have the work behind them. A method imports its extension only when it is called.

If the generation is aborted, the next call of a method raises `Interrupted`, which ends the train
function. The job then returns to its newest checkpoint.
"""

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager
from types import EllipsisType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from resilient.api.features import is_exact, services_of
from resilient.core.data.kinds import (
    in_own_loader,
    is_builtin_iterator,
    is_own_loader,
    is_standard,
    is_standard_on_one,
)
from resilient.core.loop.between_steps.call_sites import site_of
from resilient.core.loop.call import TrainCall
from resilient.core.loop.protect import protect
from resilient.core.loop.tasks import Task
from resilient.core.setup.build import name_of
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.adapter import Loop
    from resilient.core.data.kept import KeptLoader
    from resilient.core.data.loader import JobLoader

    AnyLoader = JobLoader | KeptLoader
    from resilient.core.gradients.pipeline import Pipeline
    from resilient.ext.services.orders import Service
    from resilient.ext.services.versions import Versions, WeightVersion


class Job:
    """The object that the train function gets as its first argument.

    A `Job` belongs to one call of the train function. After a fault, the next call gets a new one.

    Attributes:
        rank: number of this process in the job, from 0. It can change after a fault.
        local_rank: number of this process on its node, from 0.
        world_size: number of ranks. It changes when ranks are lost for good, or join the job.
        generation: 0 at first. It grows by at least 1 before each further call of the function.
        device: GPU of this rank, or the CPU.
        is_rehearsal: whether this call is only made for `--rehearse`. Its results are thrown away.
    """

    def __init__(self, call: TrainCall) -> None:
        self.rank = call.generation_context.rank
        self.local_rank = call.generation_context.local_rank
        self.world_size = call.generation_context.world_size
        self.generation = call.generation_context.generation
        self.device = call.device
        self.is_rehearsal = call.is_dry_run
        self._call = call

    def __repr__(self) -> str:
        return (
            f"Job(rank={self.rank}, world_size={self.world_size}, "
            f"generation={self.generation}, step={self.step})"
        )

    # ------------------------------------------------------------ position and mesh

    @property
    def step(self) -> int:
        """Number of steps that have ended, which is also the index of the step in progress.

        Before the call of `protect`, it is the step from which the job continues. In the code
        after the batches of an epoch, it includes the last step of this epoch. If the job continues
        within an epoch, the code before the batches gets the step of the next batch, too.
        """
        return self._call.step

    @property
    def first_world_size(self) -> int:
        """Number of ranks with which the training began. On a mesh, it counts the replicas.

        Like the global batch size, it stays the same when the job is resized or resumed, so compute
        hyperparameters from it.
        """
        return self._call.first_world_size

    @property
    def mesh(self) -> DeviceMesh:
        """The `DeviceMesh` of all ranks. Each call of the train function gets a new one.

        With `parallel=`, it has the axes "pp" (pipeline stages), "dp" (replicas) and "tp" (tensor
        parallelism). Some of them can have the size 1. With `mesh=`, it has the axes that this
        function returns. Otherwise it has only the axis "dp".
        """
        return self._call.mesh()

    @property
    def data_mesh(self) -> DeviceMesh:
        """The `DeviceMesh` for `fully_shard(module, mesh=...)`, which is the axis "dp" of `mesh`.

        If `shard_data` of `resilient.Parallel` is a number, the axis is split into the two axes
        "dp_replicate" and "dp_shard". With `mesh=`, its only axis joins all `data_axes`.
        """
        return self._call.data_mesh()

    # ------------------------------------------------------------ before the loop

    def build[Result](self, factory: Callable[[], Result]) -> Result:
        """Call `factory()`, and keep its result for the next call of the train function.

        After a fault, a surviving process gets the same result again. This saves the time to load a
        pretrained model or to tokenize a dataset. The random number generators, the options, the
        global variables and the environment continue as if `factory` had run.

        A module is moved to `device`, also if it is in a tuple. `factory` is called again if the
        script has changed such a module between `build` and `protect`, and always with `parallel=`
        or FSDP2. Any other result is made again if the script has changed it, or if `rank` or
        `world_size` has changed. So is a result whose factory changes a local object of its caller.

        Args:
            factory: function without arguments and without collectives. The train function must
                build the same things in the same order each time.

        Raises:
            ConfigError: the result is a `DistributedDataParallel` module, an optimizer, a loader of
                the job or an iterator.
        """
        return self._call.build(factory)  # type: ignore[no-any-return]

    def loader(
        self,
        dataset: Any,
        batch_size: int | EllipsisType | None = ...,
        shuffle: bool = False,
        *,
        accumulate: int = 1,
        lookahead: int | None = None,
        rebuild: bool | None = None,
        max_batch_size: int | None = None,
        whole_batches: bool = False,
        equal_batches: bool = False,
        normalization: str | None = None,
        num_replicas: int | None = None,
        seed: int = 0,
        state_every: int = 100,
        **options: Any,
    ) -> "AnyLoader":
        """Return a loader that resumes after a fault without skipping or repeating a sample.

        Pass the loader to `protect`, and train on it once in each epoch of `epochs`. Any other
        loader is for evaluation, unless an epoch creates it and trains on it. There are two forms:

        * `job.loader(loader)` *keeps* your own loader. Each rank reads it as under torchrun, and
          the result has its attributes. After a fault, the job finds the position with its
          `state_dict()` or by reading it again, and verifies the batches. The job keeps its size.
        * `job.loader(dataset, batch_size, ...)` *builds* a `torch.utils.data.DataLoader` that gives
          each rank the batches of a `DistributedSampler`. If ranks are lost for good, the other
          ranks share the same global batch. With `parallel=`, a replica takes the place of a rank.

        Args:
            dataset: your loader, which is any iterable of batches, or a function that returns one
                and may take the epoch. With arguments of a DataLoader, it is the whole data, which
                is the same on every rank: a map-style or an iterable dataset, or a function
                `make(shard, num_shards, epoch)` that returns the samples of one shard.
            batch_size: number of samples in a batch on one rank, if the job has `num_replicas`
                ranks. None means that each item of the data is a ready batch. Fewer ranks then
                get more batches, so write `if loader.step_due:` before `optimizer.step()`.
            shuffle: whether the order of a map-style dataset changes in each epoch.
            accumulate: number of batches for each `optimizer.step()`. Divide the loss by this
                number, as with `DistributedDataParallel`.
            lookahead: each item of the loop is then a list of the current batch and copies of up
                to this many following batches. Only the first one counts for the position. A list
                ends with its epoch, and before a skipped step.
            rebuild: build a loader from the arguments of your DataLoader, instead of keeping it.
                It may be in a prefetcher, which makes one batch of each of its batches. This
                follows from the next three arguments and from `exact=True`. A plain DataLoader
                with a plain `DistributedSampler` is rebuilt unless you pass False, or the ranks of
                one replica would need equal numbers from their data workers. So is one without a
                sampler, once the job has shrunk to a single rank. A kept loader that gives all
                ranks the same samples is refused, unless you pass False.
            max_batch_size: number of samples that fit into the memory of the GPU. If ranks are
                lost, the other ranks then get more batches for each optimizer step, instead of
                larger ones. Write `if loader.step_due:` before `optimizer.step()`.
            whole_batches: never join or cut batches, for example those with a budget of tokens.
                Fewer ranks then get more batches, so write `if loader.step_due:`.
            equal_batches: give all ranks batches of the same size, and do not weight them. This is
                for a forward pass or a loss with a collective. On another number of ranks, a few
                samples of each step may then be used twice.
            normalization: how the loss is averaged, which matters on another number of ranks.
                "batch" is the mean of one batch, and the job weights the gradients. "step" is a sum
                that you multiply by `world_size`, and divide by the tokens of all ranks in the
                step. Nothing is weighted then, so mask the labels if `loader.batch_weight` is 0.
                None means "batch".
            num_replicas: the global batch has `batch_size * accumulate * num_replicas` samples, and
                the data has this number of shards. By default, it is the number of ranks with
                which the job began. With 1, a kept loader may give all ranks the same batches.
            seed: the seed for the order of the samples, and for all random numbers in iterable
                data. Data workers draw what they draw under torchrun, unless a replica has several
                ranks. They use this seed then. With `exact=True`, it is the seed for all random
                numbers of a step.
            state_every: number of steps after which the job saves the `state_dict()` of a kept
                loader or of iterable data. A recovery reads the batches since then again.
            options: other arguments of a `DataLoader`. A `sampler` or `batch_sampler` with the
                attributes `rank` and `num_replicas` is used as it is. Any other one describes the
                whole data, and is divided among the ranks.

        Raises:
            ConfigError: an argument is not supported.
        """
        call, has_arguments = self._call, batch_size is not ... or shuffle or bool(options)
        allows_same = rebuild is False
        if rebuild is None:
            replica = call.generation_context.replica
            is_shared = replica[1] < self.world_size  # a built loader seeds its data workers then
            rebuild = is_standard(dataset, replica)
            if not rebuild and replica[1] == 1 < call.first_world_size:
                rebuild = is_standard_on_one(dataset, call.saved_objects)
            rebuild = rebuild and not (is_shared and dataset.num_workers)
        rebuild |= bool(is_exact(call) or max_batch_size or whole_batches or equal_batches)
        if has_arguments:
            dataset = in_own_loader(dataset, batch_size, shuffle, options)
        if not rebuild and is_own_loader(dataset, has_arguments):
            from resilient.core.data.kept import KeptIterator, KeptLoader

            return call.loader(
                KeptIterator if is_builtin_iterator(dataset) else KeptLoader,
                dataset,
                accumulate=accumulate,
                lookahead=lookahead,
                num_replicas=num_replicas,
                state_every=state_every,
                allows_same=allows_same,
            )
        from resilient.core.data.loader import JobLoader

        options |= {
            "shuffle": shuffle,
            "accumulate": accumulate,
            "lookahead": lookahead,
            "max_batch_size": max_batch_size,
            "whole_batches": whole_batches,
            "equal_batches": equal_batches,
            "normalization": normalization,
            "num_replicas": num_replicas,
            "seed": seed,
            "state_every": state_every,
        }
        if is_exact(call):
            from resilient.ext.exact.loading import exact_options

            options = exact_options(options)
        return call.loader(JobLoader, dataset, 1 if batch_size is ... else batch_size, **options)

    def pipeline(
        self,
        schedule: Callable[..., Any],
        stage: Any,
        loss_fn: Callable[[Any, Any], Tensor],
        loader: "AnyLoader",
    ) -> "Pipeline":
        """Return an object that runs a pipeline schedule of torch on the batches of a loader.

        Write `loss = pipeline.step(x, target=y)` in place of the forward and the backward pass.

        Args:
            schedule: a class of `torch.distributed.pipelining`, such as `Schedule1F1B`.
            stage: the `PipelineStage` of this rank, or a list for an interleaved schedule.
            loss_fn: function of an output and a target that returns the mean loss of the samples.
            loader: the loader of the training.
        """
        from resilient.core.gradients.pipeline import Pipeline
        from resilient.core.protocol.mesh.parallel import Parallel

        steps, parallel = self._call.steps, self._call.context.parallel or Parallel()
        steps.check()
        return Pipeline(
            schedule, stage, loss_fn, loader, parallel=parallel, gradients=steps.gradients
        )

    def versions(
        self,
        model: nn.Module | Mapping[str, Tensor],
        *,
        keep: int = 1,
        every: int = 1,
        dtype: torch.dtype | None = None,
        directory: str | os.PathLike[str] | None = None,
    ) -> "Versions":
        """Publish the weights of a model as files, for programs such as an inference engine.

        `versions[step]` has the weights after that many steps. The job writes only the finite
        weights of an ended step, as safetensors in the layout of transformers. The kept versions
        are a part of the state, so they survive faults, rollbacks and stops. They need `keep`
        copies of the weights on the device, which are sharded like the model. Call this method on
        all ranks, before `protect`.

        Args:
            model: a module, which may use DDP, FSDP2 or tensor parallelism. For a PEFT model, only
                the adapter is published, in the layout of PEFT. For another choice or other names,
                pass a dict of protected parameters and buffers. A copy of one is refused.
            keep: number of versions that are kept. To train on rollouts that are k steps old, keep
                k + 1.
            every: number of steps between two versions.
            dtype: the dtype of the published parameters. By default, they keep their own.
            directory: where the files are written. Only this job may use it. By default, each node
                has a temporary one, which the services of this node can read.

        Raises:
            ConfigError: an argument is wrong, or `protect` was already called. A later call raises
                it if the ranks have different tensors, as the stages of a pipeline do.
        """
        from resilient.ext.services.versions import Versions

        versions = Versions(model, keep=keep, every=every, dtype=dtype, directory=directory)
        services_of(self._call).add_versions(versions)
        return versions

    def service(
        self,
        name: str,
        *,
        load: "Callable[[str, WeightVersion], object] | None" = None,
        loaded: Callable[[str], str | None] | None = None,
        timeout_s: float | None = None,
    ) -> "Service":
        """Return the instances of `resilient-run --service NAME=...`, to which a rank gives orders.

        The job calls both functions in other threads, with an address such as
        "http://127.0.0.1:8000".

        Args:
            load: `load(address, version)` makes an instance use these weights, and returns when it
                does. No order runs at this instance meanwhile.
            loaded: `loaded(address)` asks an instance for the name of the version that it has. The
                job calls it after each answer. It is needed if somebody else may restart an engine,
                so always with a list of addresses.
            timeout_s: an instance that has orders, but ends none of them for this number of
                seconds, has hung. By default, it is `--outage-timeout`.

        Raises:
            ConfigError: this node has no such service, or `loaded` is missing.
        """
        return services_of(self._call).service(name, load, loaded, timeout_s)

    def adapt(self, trainer: Any, *, rebuild: bool | None = None, **objects: Any) -> None:
        """Add fault recovery to a `Trainer` of Hugging Face, TRL or Lightning.

        Call this method before `trainer.train()` or `trainer.fit()`.

        Args:
            rebuild: whether the job builds a training loader of its own, or keeps that of the
                trainer; see `loader`. By default, it rebuilds only a plain DataLoader with a usual
                sampler. With True, it also divides a whole stream, so the job can change its size.
                With False, all ranks may have the same batches.
            objects: further objects that change during the training, such as a reward model. They
                are protected as by `protect`.

        Raises:
            ConfigError: the trainer uses an option that is not supported.
        """
        from resilient.api.framework_loop import adapt

        adapt(self._call, trainer, objects, rebuild)

    def epochs(
        self, num_epochs: int | None = None, *, max_steps: int | None = None
    ) -> Iterator[int]:
        """Return the numbers of the epochs that are left.

        The epochs have the numbers from 0 to `num_epochs` - 1. The code after the loop over the
        loader belongs to the epoch, for example an evaluation or `scheduler.step()`. If a fault
        interrupts this code, the last batch and this code run again, and its changes to protected
        objects take effect exactly once. After a fault within the batches, the epoch begins again
        with the per-rank state that it began with, and the loader skips to the restored batch.

        If the script leaves this loop for any reason other than a stop, a resumed job skips the
        loop, unless its arguments have changed.

        Args:
            num_epochs: number of epochs of the whole training. None means that there is no limit.
            max_steps: number of steps of the whole training. The loader and this loop end after
                this step. If it is within an epoch, a later loop or job continues this epoch.

        Raises:
            ConfigError: no loader was passed to `protect`.
        """
        self._call.stopping.return_if_left_for_stop()
        return self._call.epochs.numbers(num_epochs, max_steps, sys._getframe(1).f_lineno)

    def protect(self, *unnamed: Any, **objects: Any) -> None:
        """Restore the state of these objects after a fault.

        Pass the modules, optimizers, schedulers and gradient scalers, the loader, and a
        `resilient.State` for the local variables that the loop carries. You may also pass lists,
        dicts, tensors, random number generators, plain objects, and any object with `state_dict()`
        and `load_state_dict()`. The global random number generators, and the changes of all other
        objects that the loop can reach, are restored as well.

        Each object needs a name, as in `job.protect(model=model, optimizer=optimizer)`. Call this
        method once, directly before the training loop. A value of None is ignored, as for an unused
        scaler. The modules, optimizers and schedulers inside a plain object are restored, too. An
        object that only some ranks pass belongs to the numbers of these ranks.

        At the beginning of a job with FSDP2 or `parallel=`, the call makes all replicas of the
        modules equal. Otherwise only DDP does that, for the module that it wraps. After a fault,
        the call gives all ranks the state from which the job continues. Each rank gets its own
        per-rank state, such as its running loss. The objects are changed in place.

        Raises:
            ConfigError: this is the second call, an object cannot be restored, or the names or
                shapes differ from those of the state that is restored.
        """
        given = {name: value for name, value in objects.items() if value is not None}
        protect(self._call, given, lambda: loop_of(self._call), has_unnamed=bool(unnamed))
        self._call.context.client.ask_for_stop_notice(always=False)
        self._call.context.client.defer_exits()

    # ------------------------------------------------------------ in the loop

    def mark_handled(self, *names: str) -> None:
        """Accept that a fault resets these variables, which the loop carries without protection.

        The job refuses such a loop otherwise. Use this if the script itself restores or recomputes
        the variables, or if their loss does no harm. Call this before the first step.

        A recovery whose first step gets another loss than before the fault still ends the job. The
        name `"repeated steps"` accepts that, too.

        Args:
            names: the names of the variables, as the error message shows them.

        Raises:
            ConfigError: an argument is not a string.
        """
        if not all(isinstance(name, str) for name in names):
            raise ConfigError('job.mark_handled() takes names, as in job.mark_handled("loss")')
        self._call.handled_names.update(names)

    def commit(self) -> None:
        """End the step that a protected optimizer has made.

        Call this method at the end of each step, in a loop that draws its own batches. If no
        optimizer is protected, each call counts as one step. The call only counts the step, and the
        job chooses which steps get a checkpoint.
        """
        self._call.commit(site_of(sys._getframe(1)))

    def skip(self) -> None:
        """Skip a batch: end the step in progress without an optimizer step.

        A loop over a protected loader can simply `continue` instead, and then `step` does not count
        the batch. All ranks must skip the same batches, so decide by a value that is equal on all
        ranks, such as the norm of the averaged gradients, and not by the loss of one rank.

        Raises:
            ConfigError: `protect` was not called, or the optimizer has already made the step.
        """
        self._call.skip(site_of(sys._getframe(1)))

    def roll_back(self, num_steps: int, skip: range | None = None) -> None:
        """Roll back the last steps and skip their batches, for example after a loss spike.

        One rank is enough. The call ends the train function. The job returns to its newest
        checkpoint that is at least `num_steps` old and has not trained on `skip`. It repeats the
        steps from there, so the result does not depend on which checkpoint this is. A job that has
        reached `--max-skips` ends instead.

        The call does nothing in a skipped step, or if the job skips all of these steps already. If
        no checkpoint is old enough, it warns and returns.

        Args:
            num_steps: number of steps to go back at least.
            skip: the steps to skip, which may include future ones. By default, they are
                `range(job.step - num_steps, job.step + 1)`.

        Raises:
            ConfigError: `protect` was not called, `num_steps` is negative, or `skip` is empty or
                has gaps.
        """
        from resilient.ext.nan.call import Anomalies

        self._call.extensions[Anomalies].roll_back(num_steps, skip)

    @property
    def is_skipped(self) -> bool:
        """Whether the job skips the step in progress.

        Such a step runs as usual, but its optimizers change nothing, and a protected loader gives
        it the batch of another step. A spike detector or a running loss should ignore it. To save
        its time, call `skip` and then `continue`.
        """
        from resilient.ext.nan.skipping import Skipping

        return self._call.extensions[Skipping].ask()

    def log(self, **values: Any) -> None:
        """Record numbers for the step in progress, such as `loss=0.7`.

        They are written to the log directory of the job. The dashboard and `resilient report
        --html` draw each of them, up to 64 names. If several ranks log the same name, the plot
        shows the mean. In a step, the call does not wait for a tensor on a GPU.

        Raises:
            ConfigError: a value is not a number.
        """
        self._call.log(values)

    def wait[Result](
        self, future: Future[Result], *, name: str, timeout_s: float | None = None
    ) -> Result:
        """Wait for something outside the job, such as a server, and return `future.result()`.

        A fault interrupts the wait at once, and leaves the future as it is. The waiting time does
        not make any rank count as hanging or slow. An error of the future is raised as it is. If
        the script does not handle it, the job repeats the step as in any outage, and blames no
        machine. A bug such as a NameError ends the job without this wait.

        Any rank may wait alone, even in the setup or in a section. Avoid a long wait between
        `optimizer.step()` and the next batch, because a stop can take no checkpoint there. From the
        first wait on, the job takes a checkpoint in each step.

        Args:
            future: a `concurrent.futures.Future`, such as that of `ThreadPoolExecutor.submit`.
            name: name of the service. The report shows the time and the errors for each name.
            timeout_s: limit of this wait in seconds. By default, it is `--outage-timeout`.

        Raises:
            TimeoutError: the limit has passed. This counts as an error of the service.
            ConfigError: an argument is wrong, or the caller is another thread or a data worker.
        """
        return services_of(self._call).waits.wait(future, name, timeout_s)

    def section(self, name: str, timeout_s: float | None = None) -> AbstractContextManager[None]:
        """Mark work between two steps, such as an evaluation that uses collectives.

        Use it on every rank, as `with job.section("evaluation"):` after the optimizer step. The
        section first counts this step. Its changes to protected objects take effect when every
        rank has completed the section, so the ranks wait for each other at its end. Its random
        numbers do not change those of the training.

        If a fault or a stop interrupts the section, the job goes back and runs it again, so it must
        be able to write its files twice. A step with a section gets a checkpoint, and so does the
        step before it if the section comes at its previous period.

        Args:
            name: name of the section in the report, and in messages about hanging ranks.
            timeout_s: seconds without progress after which a rank counts as hanging. It takes the
                place of `--hang-timeout`, and of the timeout of the process group.
        """
        return self._call.steps.section(name, timeout_s, site_of(sys._getframe(1)))

    def every(
        self,
        num_steps: int,
        call: Callable[[], object],
        *,
        name: str = "",
        timeout_s: float | None = None,
    ) -> None:
        """Call a function on every rank after each `num_steps` steps.

        Call this method before `protect`. If a fault or a stop interrupts the function, it runs
        again. So the function must be able to write its files twice. Its changes to protected
        objects take effect when every rank has completed it. In a loop without a protected loader,
        it runs again at the end of `protect`. Each step with a call gets a checkpoint.

        Args:
            num_steps: number of steps between two calls.
            call: function without arguments.
            name: name in the report. By default, it is the name of the function.
            timeout_s: seconds without progress after which a rank counts as hanging. It takes the
                place of `--hang-timeout`, and of the timeout of the process group.

        Raises:
            ConfigError: `protect` was already called.
        """
        self._call.add_task(Task(name or name_of(call), num_steps, call, timeout_s))

    # ------------------------------------------------------------ stopping early

    def stop_requested(self) -> bool:
        """Return whether the job was asked to stop, by SIGTERM or SIGINT on any node.

        Call it on all ranks, at the beginning of a step. All of them get the same answer. If steps
        take less than a fifteenth of `--shutdown-timeout`, the call sends no message, and may
        answer a few steps late.

        After the first call, a signal no longer interrupts the ranks at once. They have half of
        `--shutdown-timeout` to save their files and to return. The job then ends with exit code 75.
        """
        return self._call.stopping.is_requested()

    def stop(self) -> None:
        """Stop the whole job after the step in progress, for example at a time limit of the script.

        The call returns, and the job stops when this step has ended. The last step of an epoch
        includes the code after the batches. One rank is enough, but the job may then make a few
        more steps. With `--checkpoint-dir`, the step is written to disk. The exit code
        is 75, and the next start continues from there. This also holds if the script leaves its
        loop directly after the call. If it goes on, and the train function returns after this
        step, the training is finished, and the exit code is 0.
        """
        self._call.stopping.stop(site_of(sys._getframe(1)))


def loop_of(call: TrainCall) -> Loop:
    """Return the view of a call for an adapter. A job without a framework never needs it."""
    from resilient.api.framework_loop import FrameworkLoop

    return FrameworkLoop(call, {})


def call_of(job: object) -> TrainCall | None:
    """Return the call behind a job, or None for the plain job of `resilient check`."""
    return job._call if isinstance(job, Job) else None
