"""Creates the parts of one call of the train function, connects them, and releases them again.

The script sees a `TrainCall` through its `Job`. The worker calls `finish` when the function has
returned, and `close` in any case.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from operator import attrgetter
from typing import Any, TypeVar
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient import migration
from resilient.adapter import CallPlace
from resilient.adapter import registry as adapters
from resilient.adapter.kept import AnyFrameworkLoader
from resilient.data import libraries, samples
from resilient.data.base import SAME_DATA, LoaderContext
from resilient.data.kept import AnyLoader, KeptLoader
from resilient.data.loader import JobLoader
from resilient.data.processes import FirstPasses
from resilient.data.streams.shards import Shards
from resilient.devices import groups
from resilient.devices.generation import GenerationContext
from resilient.devices.mesh import is_fully_sharded
from resilient.errors import ConfigError
from resilient.ext.arena.fills import Fills
from resilient.ext.diloco.rounds import DiLoCo, Rounds
from resilient.ext.nan import roll_backs
from resilient.ext.nan.call import Anomalies
from resilient.ext.script_checks.evidence.recomputation import Evidence
from resilient.ext.script_checks.reads import OtherReads
from resilient.ext.script_checks.script import ScriptChecks
from resilient.ext.script_checks.unsaved.variables import GlobalVariables
from resilient.ext.services.orders import Load, Loaded, Service
from resilient.ext.services.publishing import VersionWriter
from resilient.ext.services.versions import Versions
from resilient.ext.services.waiting import ServiceWaits
from resilient.ext.storage import starts
from resilient.ext.storage.checkpoint_reader import newest_objects
from resilient.ext.storage.final_weights import Result
from resilient.ext.updates.loading import CODE
from resilient.gradients.pipeline import Pipeline
from resilient.gradients.wrappers import GradientState, with_hook_states
from resilient.loop import choices, epochs, sections
from resilient.loop.batch_hooks import BatchHooks
from resilient.loop.between_steps.monitors import Monitors
from resilient.loop.context import NoAgent, ProcessContext
from resilient.loop.framework_loop import FrameworkLoop
from resilient.loop.steps import Steps
from resilient.notices import warn
from resilient.protocol import events as ev
from resilient.protocol import wire
from resilient.protocol.activity import Activity
from resilient.protocol.check_records import TRIAL_SEED
from resilient.protocol.mesh.parallel import Parallel
from resilient.protocol.model import ResumeKind
from resilient.setup import first_call, first_weights
from resilient.setup.build import modules_in
from resilient.setup.first_values import FirstValues, restored_ids
from resilient.state.encoding import note_device
from resilient.state.gather import distinct_words, make_own_group, maxima, reduce_words
from resilient.state.manifest import Mesh
from resilient.state.objects.nested import SEPARATOR, with_nested
from resilient.state.objects.optimizers import with_driven
from resilient.state.objects.plain import State
from resilient.state.objects.shard import derived_ids, shards_in
from resilient.state.objects.walk import ATOMS
from resilient.state.small_state.rng import Generators, seed_rank
from resilient.stderr import say
from resilient.torch_private import ddp
from resilient.torch_private.process_groups import backend_of, join_axes, split_axis
from resilient.torch_private.tensors import mark_as_stepped, sharded_parameters

Loader = TypeVar("Loader", bound=AnyLoader)


class TrainCall:
    """Everything that belongs to one call of the train function, in one generation.

    The methods that `Job` also has are described there.

    Attributes:
        first_values: None if this process calls the train function only once.
        global_variables: None in a rehearsal, and without an agent.
        handled_names: the arguments of `job.mark_handled`.
        after_set_up: functions that are called at the beginning of `protect`.
        must_stop: the script has called `job.stop`, and the job has not stopped yet.
    """

    is_rehearsal = False

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, device: torch.device
    ) -> None:
        self.context, self.generation_context, self.device = context, generation_context, device
        note_device(device)
        self.steps = Steps(context, generation_context, device)
        self.result = Result(context, generation_context, self.steps)
        self.epochs = epochs.Epochs(context, generation_context, self.steps, self.result)
        self.monitors = Monitors(context, generation_context, self.steps)
        self.anomalies = Anomalies(context, generation_context, self.steps, device)
        self.evidence = Evidence(context, generation_context, self.steps, device)
        self.services = ServiceWaits(context, self.steps)
        point = generation_context.resume_point
        # A checkpoint of an earlier start may lack a module, which then needs its first values.
        self.fills = Fills(
            context.fill_record, puts_off=point.step > 0 and not point.may_lack_objects
        )
        if context.has_sequel and point.step:
            self.steps.before_commit.append(_refuse_further_step)
        self.first_values: FirstValues | None = None
        self.global_variables: GlobalVariables | None = None
        self.handled_names: set[str] = set()
        self.after_set_up: list[Callable[[], None]] = []
        self._checks: ScriptChecks | None = None
        self._other_reads: OtherReads | None = None
        self._mesh: DeviceMesh | None = None
        self._data_mesh: DeviceMesh | None = None
        self._batch_hooks: list[BatchHooks] = []
        self._of_loop = WeakSet[BatchHooks]()  # the data of an old epoch must not stay in memory
        self._versions: list[Versions] = []
        self._has_requested_batch = self._needs_first_weights = False
        self.must_stop = False
        self._stop_place: object = None  # the value of `_place_in_loop` at the newest `stop`
        self._stop_poll: _StopPoll | None = None
        self._began_s = time.monotonic()
        context.builds.begin_generation(
            (generation_context.rank, generation_context.world_size, generation_context.mesh)
        )
        ddp.begin_generation(
            begin=self._begin_building,
            broadcast=self._broadcast,
            waiting=self.steps.clock.waiting,
            add=self.steps.gradients.add,
            group=lambda: self.steps.gradients.group,
        )
        samples.begin_generation()
        self._first_passes = FirstPasses(
            lambda: not self.steps.is_protected or self.epochs.are_ahead,
            self._is_in_protected,
            lambda: self.steps.has_loaders and not self.epochs.loaders,
            self.handled_names,
        )
        self.place = CallPlace(device, generation_context.rank, point.step)

    @property
    def step(self) -> int:
        if self.epochs.shown_step is not None:
            return self.epochs.shown_step
        self.epochs.note_use_of_progress()
        return self.steps.step

    @property
    def first_world_size(self) -> int:
        context, first = self.context, self.context.first_call
        if not first.world_size:
            first.world_size = self.saved_objects.get(first_call.NAME, {}).get("world_size", 0)
        return first.world_size or context.first_world_size

    def seed_generators(self, unseeded: Collection[str], seed_of_start: int) -> None:
        """Let the set-up draw the same numbers as in the first call on this rank.

        Args:
            unseeded: the generators that the preamble has not seeded.
            seed_of_start: becomes the seed of the training, unless an earlier start has chosen one.
        """
        first, trial = self.context.first_call, self.context.trial
        if trial is not None and trial.is_seeded:
            seed_of_start = TRIAL_SEED
            unseeded = unseeded if self.generation_context.generation else Generators._fields
        if not first.seed:
            first.seed = self.saved_objects.get(first_call.NAME, {}).get("seed") or seed_of_start
        seed_rank(first.seed, self.generation_context.rank, unseeded)

    @property
    def is_repeated(self) -> bool:
        """Whether the train function was called before, also in an earlier start."""
        return bool(self.generation_context.generation or self.generation_context.resume_point.step)

    def choose_once(self, name: str, choose: Callable[[Any], Any]) -> Any:
        """See `Loop.choose_once`."""
        has_group = dist.is_initialized() and backend_of(dist.group.WORLD, "cpu") is not None
        if self.is_rehearsal or (self.generation_context.world_size > 1 and not has_group):
            return None
        context, on_disk = self.context, self.saved_objects
        return choices.choose_once(context, self.generation_context, on_disk, name, choose)

    @functools.cached_property
    def saved_objects(self) -> dict[str, Any]:
        """The metadata of the newest checkpoint up to the resume point, or {}. Scripts need some of
        its values before `protect` restores them."""
        checkpoints, point = self.context.checkpoints, self.generation_context.resume_point
        running = point.precautions.running_recomputation  # it needs the seed of the training
        step = point.step or (running.step if running and running.is_saved else 0)
        return newest_objects(checkpoints.directory, step) if checkpoints and step else {}

    @property
    def _has_stages(self) -> bool:
        parallel = self.context.parallel
        return parallel is not None and max(parallel.pipeline) > 1

    def _begin_building(self) -> None:
        self.steps.check()
        self.steps.reached("building")

    # ------------------------------------------------------------ the model

    def use_diloco(self, options: DiLoCo | None) -> None:
        """Divide the ranks into groups, before the script creates its DDP modules. Collective."""
        if options is None or self.is_rehearsal:  # a rehearsal warms up the same kernels with DDP
            return
        self.steps.rounds = Rounds(options, self.context.protected)
        self.steps.gradients.group = self.steps.rounds.group

    def mesh(self) -> DeviceMesh:
        self.steps.check()
        if self._mesh is None:
            axes, world_size = self.generation_context.axes, self.generation_context.world_size
            names, sizes = (("dp",), (world_size,)) if axes is None else (axes.names, axes.sizes)
            self._mesh = init_device_mesh(self.device.type, sizes, mesh_dim_names=names)
        return self._mesh

    def data_mesh(self) -> DeviceMesh:
        axes, parallel, mesh = self.generation_context.axes, self.context.parallel, self.mesh()
        if axes is None or parallel is None:
            return mesh
        if not axes.data_axes:
            raise ConfigError("job.data_mesh needs data_axes: use an axis of job.mesh")
        if self._data_mesh is None:
            self._data_mesh = axis = join_axes(mesh, axes.data_axes)
            if not isinstance(parallel.shard_data, bool):
                shards = parallel.shards_of(*axes.mesh)
                names = "dp_replicate", "dp_shard"
                self._data_mesh = split_axis(axis, (axis.size() // shards, shards), names)
        return self._data_mesh

    def build(self, factory: Callable[[], Any]) -> Any:
        self._begin_building()
        has_mesh = self.generation_context.mesh is not None
        result = self.context.builds.build(
            factory, self.device, has_mesh=has_mesh, first_values=self.first_values
        )
        if not has_mesh and any(ddp.unwrap(module) is not module for module in modules_in(result)):
            raise ConfigError(
                "the factory of job.build() returns a DistributedDataParallel module, which "
                "belongs to one generation: write DDP(job.build(make)), with a factory that makes "
                "the plain module"
            )
        return result

    def _broadcast(self, tensors: list[Tensor], group: Any, send: ddp.Send) -> None:
        """Take part in the broadcast of DDP's constructor; see first_weights.py."""
        if self.steps.is_protected:  # no restore follows
            send(tensors)
            return
        if self.generation_context.resume_point.kind is not ResumeKind.INITIAL:
            tensors = first_weights.to_broadcast_again(tensors, group, self.context.protected)
        if tensors:
            with self.context.builds.allowing_changes():
                self.fills.watch(first_weights.broadcast(tensors, group, send))

    def pipeline(self, *arguments: Any) -> Pipeline:
        self.steps.check()
        parallel = self.context.parallel or Parallel()
        return Pipeline(*arguments, parallel=parallel, gradients=self.steps.gradients)

    # ------------------------------------------------------------ the data

    def loader(self, kind: type[Loader], *arguments: Any, **options: Any) -> Loader:
        """Create a loader of this class, and connect it with the steps."""
        self._begin_building()
        context, generation_context = self.context, self.generation_context
        hooks = BatchHooks(
            self.steps,
            self.epochs,
            context,
            generation_context,
            self._at_request,
            self.monitors.verify,
            self._first_passes,
            self.handled_names,
        )
        hooks.trains = not any(other.protected for other in self._batch_hooks)
        own_shards: Shards | None = {} if self.epochs.loaders else None  # they end with the epoch

        def claim_shards() -> Shards:
            return context.streams.claim(hooks.name) if own_shards is None else own_shards

        of_job = LoaderContext(
            hooks,
            generation_context.replica,
            generation_context.is_first_of_replica,
            next((its.first_world_size for its in self.epochs.loaders), context.first_world_size),
            self.saved_objects,
            claim_shards,
            context.protected.changes.note if generation_context.resume_point.is_start else None,
            is_shared=generation_context.replica[1] < generation_context.world_size,
            rank=generation_context.rank,
            world_size=generation_context.world_size,
        )
        loader = hooks.loader = kind(of_job, *arguments, **options)
        if isinstance(loader, JobLoader):
            for adapter in adapters.active():
                adapter.add_loader(loader, hooks)
            if len(self._batch_hooks) in migration.read_loaders(self.saved_objects):
                self._first_passes.note_drawn(loader)
        else:
            adapters.accept_kept_loaders()
        if self.epochs.loaders:
            self._of_loop.add(hooks)
            self.epochs.new_loaders.add(hooks)
        else:
            self._batch_hooks.append(hooks)
        return loader

    def _wait_in_join(self) -> None:
        """Follow a backward pass of other ranks, or raise ConfigError if they would need a vote."""
        if not any(hooks.has_tail for hooks in (*self._batch_hooks, *self._of_loop)):
            raise ConfigError(
                "this rank waits in join() of DDP, which works only directly after an optimizer "
                "step, in a loop over your own loader that job.loader() keeps. Give each rank "
                "whole steps and at least one of them, or pass throw_on_early_termination=True"
            )
        self.steps.check()
        self.context.page.progress()

    def _is_in_protected(self, loader: DataLoader) -> bool:
        """Return whether a protected loader reads this one."""
        watched = [its.writes for its in (*self._batch_hooks, *self._of_loop) if its.protected]
        parts = (part for writes in watched for part in writes.watch.parts.values())
        return any(writes.is_reading for writes in watched) or any(part is loader for part in parts)

    def _watch_data(self, objects: dict[str, Any]) -> dict[str, Any]:
        """Return the objects that keep what the training changes in its loaders."""
        holders = (vars(value) if isinstance(value, State) else value for value in objects.values())
        inner = (value for holder in holders if type(holder) is dict for value in holder.values())
        by_id = {
            id(one): one for one in (*objects.values(), *inner) if type(one) not in (*ATOMS, tuple)
        }
        by_id[id(torch.default_generator)] = torch.default_generator
        self._first_passes.protected, self.epochs.new_loaders.protected = set(by_id), by_id
        found: dict[str, Any] = {FirstPasses.NAME: self._first_passes}
        for hooks in self._batch_hooks:
            if hooks.protected:
                hooks.loader.watch_writes(hooks.name, by_id)
                found[f"{hooks.name}{SEPARATOR}writes"] = hooks.writes
        return found

    def _at_request(self) -> None:
        """Handle the first request for a protected batch.

        Raises:
            ConfigError: the script has changed parameters since `protect`.
        """
        if self._has_requested_batch:
            return
        self._has_requested_batch = True
        context = self.context
        is_first_call = self.generation_context.generation == 0 and not self.epochs.are_restored
        if is_first_call and not context.protected.live.is_untouched():
            raise ConfigError(
                "parameters were changed between job.protect() and the first batch. After a "
                "fault, this code would overwrite trained parameters. Initialise or load the "
                "parameters before job.protect()"
            )
        if not self.epochs.loaders:  # else `Epochs` does this
            context.protected.replay.rewind_rng()

    # ------------------------------------------------------------ the services

    def service(
        self, name: str, load: Load | None, loaded: Loaded | None, timeout_s: float | None
    ) -> Service:
        self.steps.check()
        context, steps = self.context, self.steps

        def place() -> tuple[int, bool]:
            if self.is_rehearsal:
                raise ConfigError("a rehearsal gives no orders to a service")
            if not steps.is_made:  # a step that is made can still be committed
                steps.check()
            return steps.step, not (self.generation_context.generation or steps.has_committed)

        default_s = context.wait_timeout_s or sys.float_info.max  # JSON has no infinity
        limit_s = default_s if timeout_s is None else timeout_s
        return Service(name, context.orders, (load, loaded), limit_s, place)

    def add_versions(self, versions: Versions) -> Versions:
        """See `Job.versions`."""
        self._begin_building()
        if self.steps.is_protected:
            raise ConfigError("job.versions() comes before job.protect()")
        self._versions.append(versions)
        return versions

    def _with_versions(
        self, objects: dict[str, Any], unwrap: Callable[[Any], Any]
    ) -> dict[str, Any]:
        """Give each result of `job.versions` its slots, and a name unless it has one."""
        if self._versions and shards_in(objects):
            raise ConfigError("job.versions() does not support the shards of a framework")
        given = set(map(id, objects.values()))
        for versions in self._versions:
            versions.allocate(unwrap, objects.values())
        numbered = enumerate(self._versions)
        return objects | {f"versions-{n}": one for n, one in numbered if id(one) not in given}

    def _attach_services(self, objects: dict[str, Any]) -> None:
        context, steps = self.context, self.steps
        if context.orders.services:
            steps.after_commit.append(context.orders.note_commit)
        calls = self.generation_context, steps.votes.wait_for_all, context.page.progress
        for name, value in sorted(objects.items()):
            if isinstance(value, Versions) and not self.is_rehearsal:
                value.attach(name, context, steps, functools.partial(VersionWriter, *calls))

    # ------------------------------------------------------------ the state

    def add_task(self, task: sections.Task) -> None:
        """See `Job.every`."""
        self.steps.check()
        if self.steps.is_protected:
            raise ConfigError("job.every() comes before job.protect()")
        self.steps.sections.recurring.add(task)

    def protect(self, objects: dict[str, Any], *, has_unnamed: bool = False) -> None:
        steps, context = self.steps, self.context
        self._begin_building()
        self._check_protectable(objects, has_unnamed)
        CODE.end_set_up()
        for call in self.after_set_up:
            call()
        self._name_back_end()
        objects = self._with_own_objects(adapters.declare(objects))
        self._check_loaders_resize()
        self._check_mesh_shrinks()
        self._end_set_up(objects)
        self._needs_first_weights = self.fills.needs_watched(_tensors_of(objects.values()))
        mesh = self._find_mesh(objects)
        if steps.rounds is not None:
            if mesh is not None or len(self.epochs.loaders) != 1:
                raise ConfigError(
                    "diloco= needs DistributedDataParallel, and a loop of the script over exactly "
                    "one protected job.loader()"
                )
            params = steps.gradients.parameters
            objects[Rounds.NAME] = steps.rounds.make_outer_optimizer(objects, params)
        steps.watch([value for value in objects.values() if isinstance(value, Optimizer)])
        context.builds.forget_changed()
        context.page.act(Activity.RESTORING)
        steps.reached("restoring")
        has_peers = self.generation_context.world_size > 1 and dist.is_initialized()
        if has_peers:
            steps.connections.add_group(make_own_group)
        steps.votes.confirm()  # the set-up may have used collectives
        self._compare_data()
        generation = self.generation_context.generation
        if generation and self.generation_context.rank == 0:  # it has waited for the other ranks
            steps.set_up_s = time.monotonic() - self._began_s
        generators = context.random_state.read()
        self._end_fills(objects, mesh)
        self._watch_variables()
        step = self._restore_and_compare(objects, mesh)
        self.fills.close(is_restored=True)
        self._check_optimizers_resize()
        self._keep_for_update(step)
        roll_backs.check_skips(
            self.generation_context.resume_point, context.protected.skipped.loaded
        )
        if context.checkpoints is not None and self.generation_context.rank == 0:
            starts.leave_newer(context.checkpoints, self.generation_context.resume_point)
        if self.generation_context.resume_point.kind is ResumeKind.INITIAL:
            context.protected.replicas.compare_tensors(has_ddp=steps.gradients.has_ddp)
        if self.epochs.are_restored:
            # The code between `protect` and `job.epochs` runs again, and may draw a fixed random
            # tensor. `job.epochs` then sets the generators to those of the restored step.
            context.random_state.write(generators)
            context.protected.replay.expect_repetition(is_unknown=self.epochs.repeats_later_code)
            context.protected.replay.drop_added_groups()
            self.epochs.begin_repetition()
        for optimizer in steps.optimizers if step else ():
            mark_as_stepped(optimizer)
        is_restored = context.protected.rank_state.is_restored_tensor
        self._checks = ScriptChecks(
            objects, self.generation_context, steps, is_restored, self.handled_names
        )
        self.monitors.attach()
        steps.between_steps.append(self._stop_if_due)
        steps.after_tail.append(self._stop_if_due)
        steps.after_commit.append(self._name_changes)
        steps.begin(step)
        if not self.is_rehearsal:
            self.anomalies.attach(objects)
            self.evidence.attach()
        self._attach_services(objects)
        self.result.watch_loads()
        self.monitors.record(objects, self._stop_now)
        self._approach_loop(step)
        steps.check()

    @property
    def is_on_probation(self) -> bool:
        probation = self.generation_context.resume_point.probation
        return probation is not None and self.context.step < probation.end_step

    def _keep_for_update(self, step: int) -> None:
        """Leave the restored state in the memory of the node, if this is all that the generation
        has to do; see ext/updates/policy.py. Raise Interrupted then."""
        if not self.generation_context.resume_point.only_keeps:
            return
        context, steps = self.context, self.steps
        is_kept = context.protected.memory.keep_for_update()
        steps.leave_with(context.protected.poison.refused)
        steps.begin(step)
        if is_kept:  # or the next process would get a further copy
            context.protected.sources.give_up()
        context.page.act(Activity.PERSISTING)  # a change of the leader is no hang
        context.client.wait_abort(self.generation_context.generation, threading.TIMEOUT_MAX)
        steps.check()

    def _end_set_up(self, objects: dict[str, Any]) -> None:
        if self.first_values is None:
            return
        self.first_values.end_set_up(restored_ids(objects))
        context = self.generation_context
        place = context.rank, context.world_size, context.mesh, self.is_rehearsal
        self.context.first_call.compare_settings(objects, place)

    def _watch_variables(self) -> None:
        """Let a recovery compare the global variables, except for what the loaders look after."""
        self.context.protected.rank_state.unrestored.variables = self.global_variables
        if self.global_variables is not None:
            for hooks in filter(attrgetter("protected"), self._batch_hooks):
                self.global_variables.left_out += hooks.writes.watch.parts.values()

    def _approach_loop(self, step: int) -> None:
        """Prepare for the code between `protect` and the first step."""
        steps = self.steps
        ddp.watch_joins(self._wait_in_join)
        watched = self.epochs.new_loaders.watched
        watched += [hooks.writes for hooks in self._batch_hooks if hooks.protected]
        if steps.has_loaders:
            self._other_reads = OtherReads(watched, steps, self.handled_names)
        for hooks in self._batch_hooks:
            if hooks.protected and isinstance(hooks.loader, KeptLoader):
                hooks.loader.begin_training(hooks.name, is_over=self.epochs.has_returned)
            elif (
                hooks.protected
                and isinstance(hooks.loader, JobLoader)
                and not self.epochs.has_returned
            ):
                hooks.loader.resume()
        if self.epochs.loaders:
            steps.claim_batches = self.epochs.new_loaders.adopt
            if self.epochs.passes.members:
                steps.before_optimizer.append(self._note_passes)
            self.context.protected.rank_state.before_record.append(
                self.epochs.new_loaders.keep_writes
            )
            self.context.protected.replay.watch_writes()
            return
        if not steps.has_loaders:  # the next call of the runtime comes after the next step
            self.monitors.run_tasks()
        self.context.injector.reached_loop(step)

    def _note_passes(self, optimizer: Optimizer | None) -> None:
        if optimizer is not None or not self.steps.optimizers:
            self.epochs.passes.before_optimizer()

    def _name_back_end(self) -> None:
        """Say what the job trains on. A script with groups of its own has made them by now."""
        context, place = self.context, self.generation_context
        if context.has_named_back_end or isinstance(context.client, NoAgent):
            return
        context.has_named_back_end = True
        if place.rank == 0:
            context.client.send(wire.TrainsOn(groups.describe(self.device)))
        if place.local_rank == 0 and place.world_size > 1 and dist.is_initialized():
            groups.warn_if_not_abortable(self.device)

    def _check_protectable(self, objects: dict[str, Any], has_unnamed: bool) -> None:
        if self.steps.is_protected:
            raise ConfigError("call job.protect() only once, with all objects")
        if has_unnamed:
            raise ConfigError(
                "job.protect() needs a name for each object: write job.protect(model=model, "
                "optimizer=optimizer, loader=loader)"
            )
        if dist.is_initialized() and backend_of(dist.group.WORLD, "cpu") is None:
            raise ConfigError(
                "the default process group has no backend for the CPU, which a recovery needs: "
                'call init_process_group("cpu:gloo,cuda:nccl")'
            )
        for name, value in objects.items():
            if isinstance(value, DataLoader) and not hasattr(value, "state_dict"):
                raise ConfigError(
                    f"job.protect({name}=...) is a DataLoader: write {name} = job.loader({name}) "
                    "before it, and read that loader in the loop"
                )

    def _with_own_objects(self, objects: dict[str, Any]) -> dict[str, Any]:
        """Return the objects without their wrappers, and with those that the runtime needs."""
        names = {id(value): name for name, value in objects.items()}
        for hooks in self._batch_hooks:
            hooks.name = names.get(id(hooks.loader), "")
        loaders = [hooks.loader for hooks in self._batch_hooks if hooks.protected]
        for hooks in self._batch_hooks:
            hooks.trains = hooks.protected or not loaders
        self.steps.has_loaders = bool(loaders)
        # A framework has its own loop over the epochs.
        self.epochs.loaders = [its for its in loaders if not isinstance(its, AnyFrameworkLoader)]
        num_ranks = self.context.first_world_size
        for loader in self.epochs.loaders:
            loader.end_epoch()  # the script may have read batches from it
            num_ranks = loader.first_world_size
        for hooks in self._batch_hooks if len(self.epochs.loaders) > 1 else ():
            if hooks.protected:
                hooks.passes.join(self.epochs.passes, hooks.name, hooks)

        def unwrap(value: Any) -> Any:
            return ddp.unwrap(adapters.unwrap(ddp.unwrap(value), num_ranks))

        objects = with_nested({name: unwrap(value) for name, value in objects.items()}, unwrap)
        objects = with_hook_states(objects)
        objects = self._with_versions(objects, unwrap)
        objects = with_driven(objects) | _generators_of_loaders(objects)
        objects[first_call.NAME] = self.context.first_call
        objects[self.evidence.history.NAME] = self.evidence.history
        for adapter in adapters.active():
            objects |= adapter.own_objects(FrameworkLoop(self, {}))
        optimizers = [its for its in objects.values() if isinstance(its, Optimizer)]
        objects[GradientState.NAME] = GradientState(optimizers, self.steps.gradients)
        if self.steps.sections.recurring.tasks:
            objects[sections.NAME] = self.steps.sections.recurring
        if loaders:
            objects[epochs.NAME] = self.epochs
        return objects | self._watch_data(objects)

    def _check_loaders_resize(self) -> None:
        """Let the job keep its size if a protected loader can serve no other one."""
        for hooks in self._batch_hooks:
            if hooks.protected and (why := hooks.loader.why_fixed()):
                hooks.keep_size(f"{hooks.name} {why}")

    def _check_optimizers_resize(self) -> None:
        """Let the job keep its size if the state of an optimizer may follow from this size."""
        context, registry = self.context, self.context.protected.live.registry
        entries = registry.optimizers if registry and context.may_resize else ()
        if name := next((entry.name for entry in entries if entry.reads_world_size), ""):
            why = f"{name} computes with the number of ranks: let only its constructor read it"
            context.client.send(ev.SizeFixed(wire.SELF, self.generation_context.generation, why))

    def _check_mesh_shrinks(self) -> None:
        """Let the job keep its size if `--replace no` would end it at the first death."""
        context, place = self.context, self.generation_context
        listed = context.parallel.listed if context.parallel else ()
        if not listed or place.generation or context.resizing_option != "--replace no":
            return
        if not any(series.largest(place.world_size - 1) for series in listed):
            why = f"the script has no mesh for fewer than {place.world_size} ranks"
            context.client.send(ev.SizeFixed(wire.SELF, place.generation, why))

    def _compare_data(self) -> None:
        """Say at a start if the ranks have given a protected loader different data. Collective."""
        context, point = self.generation_context, self.generation_context.resume_point
        says = context.rank == 0 and (point.is_start or not context.generation)
        for hooks in self._batch_hooks:
            is_divided = hooks.protected and isinstance(hooks.loader, JobLoader)
            if is_divided and not hooks.loader.compare_data(context.has_peers) and says:
                warn(
                    "different data",
                    f"the ranks have given {hooks.name} different data, but job.loader() divides "
                    "the data itself, as a DistributedSampler does. So an epoch may skip or repeat "
                    f"samples. {SAME_DATA}",
                )

    def _find_mesh(self, objects: dict[str, Any]) -> Mesh | None:
        """Return the mesh if the job has one or the script has used FSDP2. Prepare the average of
        the gradients, unless a framework makes it."""
        context, steps, generation_context = self.context, self.steps, self.generation_context
        if shards := shards_in(objects):
            self._check_fixed_size(min(shards))
            context.builds.drop_modules()
            steps.gradients.add_declared(objects)
            return None
        if is_fully_sharded(objects.values(), generation_context.world_size):
            if context.exact:
                raise ConfigError("exact=True does not support FSDP2: use DistributedDataParallel")
        elif context.parallel is None and not self._is_rest_of_mesh():
            steps.gradients.check_covers(objects)
            steps.gradients.add_unwrapped(objects)
            return None
        context.builds.drop_modules()  # a sharded module belongs to one generation
        if not context.has_own_mesh:
            steps.gradients.add_protected(objects, self.mesh()["dp"])
        return generation_context.sizes

    def _check_fixed_size(self, name: str) -> None:
        """Raise ConfigError if the job has an option that a `Shard` cannot serve."""
        context = self.context
        if context.resizing_option:
            raise ConfigError(
                f"the framework cannot divide {name} among another number of ranks: remove "
                f"{context.resizing_option}, and add standby nodes"
            )
        options = {
            "exact=True": context.exact,
            "mesh=" if context.has_own_mesh else "parallel=": context.parallel,
            "diloco=": self.steps.rounds,
            "--verify-every": context.protected.context.verify_every,
        }
        for option in filter(options.get, options):
            raise ConfigError(f"{option} does not support the shards of a framework: remove it")

    def _is_rest_of_mesh(self) -> bool:
        """Return whether this is the only rank that is left of a mesh. Its script may leave FSDP2
        out until the job grows again."""
        protected, point = self.context.protected, self.generation_context.resume_point
        if self.generation_context.world_size > 1:
            return False
        parts = protected.sources.parts_of(point)
        old = protected.live.placement, *(its.manifest.placement for its in parts)
        return any(its.has_mesh for its in old)

    def _end_fills(self, objects: dict[str, Any], mesh: Mesh | None) -> None:
        """Drop the fills of the protected parameters, because all of these are restored next."""
        modules = [its for its in objects.values() if isinstance(its, nn.Module)]
        params = [param for module in modules for _, param in sharded_parameters(module)]
        context = self.generation_context
        is_source = context.rank in context.resume_point.source_ranks
        derived, is_cut = derived_ids(objects), mesh is not None or bool(shards_in(objects))
        restored = [param for param in params if id(param) not in derived]
        self.fills.end(restored, allocates=is_cut or not is_source)

    def _restore_and_compare(self, objects: dict[str, Any], mesh: Mesh | None) -> int:
        """Call `_restore`, and say if the optimizers were built otherwise in the first call."""
        first = self.context.first_call
        built = first_call.hyperparameters_of(objects, has_stages=self._has_stages)
        first.built = built
        point = self.generation_context.resume_point
        # A restored step comes with the first values.
        if not first.world_size and (not self.step or point.kind is ResumeKind.INITIAL):
            first.world_size, first.hyperparameters = self.context.first_world_size, built
        try:
            step = self._restore(objects, mesh)
        except ConfigError as error:
            if point.probation or not point.is_start:
                raise
            raise ConfigError(
                f"{error}. The checkpoint of step {point.step} is unchanged. To keep its weights "
                "and its optimizer, go back to the old settings. A script with job.protect() can "
                "also protect a changed loader or value under a new name"
            ).with_traceback(error.__traceback__) from None
        is_new_setting = point.is_start and first.world_size == self.context.first_world_size
        line = first.note_changes(is_new_setting=is_new_setting or point.follows_update)
        if self.generation_context.rank == 0 and line:
            say(line)
        return step

    def _name_changes(self) -> None:
        """Say once how the script differs from the checkpoint of an earlier start."""
        changes, step = (
            self.context.protected.changes.take(),
            self.generation_context.resume_point.step,
        )
        if changes and self.generation_context.rank == 0:
            say(f"changed since the checkpoint of step {step}: {'; '.join(changes)}")

    def _restore(self, objects: dict[str, Any], mesh: Mesh | None) -> int:
        """Restore the state of the objects, and return the number of committed steps."""
        generation_context, parallel = self.generation_context, self.context.parallel
        return self.context.protected.protect(
            objects,
            resume_point=generation_context.resume_point,
            rank=generation_context.rank,
            world_size=generation_context.world_size,
            local_rank=generation_context.local_rank,
            generation=generation_context.generation,
            group=dist.group.WORLD if dist.is_initialized() else None,
            mesh=mesh,
            copy_every=None if parallel is None else parallel.copy_every,
            predecessor=generation_context.predecessor,
            confirm=self.steps.votes.confirm,
            needs_first_weights=self._needs_first_weights,
            handled=self.handled_names,
            own_axes=generation_context.axes if self.context.has_own_mesh else None,
            keeps_older=self.evidence.decide,
        )

    # ------------------------------------------------------------ in the loop

    def commit(self, *, has_tail: bool = False) -> None:
        always = self.steps.is_protected and not self.steps.optimizers
        self.steps.end_step(always=always, has_tail=has_tail)
        self.steps.go_on()

    def skip(self, *, has_tail: bool = False) -> None:
        self.steps.begin_call()
        if not self.steps.is_protected:
            raise ConfigError("job.skip() comes after job.protect()")
        if self.steps.rounds is not None:
            self.steps.rounds.refuse_within("job.skip()")
        if self.context.protected.live.stepped:
            raise ConfigError("job.skip() comes instead of optimizer.step(), not after it")
        self.epochs.new_loaders.adopt()
        self.steps.end_step(always=True, has_tail=has_tail)
        if not any(hooks.protected for hooks in self._batch_hooks):  # `commit` may not follow
            self.steps.go_on()

    def roll_back(self, num_steps: int, skip: range | None) -> None:
        self.steps.begin_call()
        if not self.steps.optimizers:
            raise ConfigError(
                "job.roll_back() comes after job.protect(), which needs the optimizer"
            )
        if not isinstance(num_steps, int) or num_steps < 0:
            raise ConfigError(f"job.roll_back({num_steps!r}): give an int of at least 0")
        is_range = isinstance(skip, range) and skip.step == 1 and skip.stop > max(skip.start, 0)
        if skip is not None and not is_range:
            raise ConfigError(f"job.roll_back(skip={skip!r}): give steps such as range(100, 300)")
        if not self.is_rehearsal:
            self.anomalies.roll_back(num_steps, skip)

    def log(self, values: dict[str, Any]) -> None:
        self.steps.check()
        repeated = self.epochs.repeated_step  # a repeated line takes the place of the first one
        step = self.steps.step if repeated is None else repeated
        self.steps.lines.add(step, values, self.context.protected.context.verdict)
        self.steps.lines.write(waits=self.steps.sections.is_running)  # it may not run again

    # ------------------------------------------------------------ the end

    def stop_requested(self) -> bool:
        self.steps.check()
        self._stop_poll = self._stop_poll or _StopPoll(self.context, self.steps)
        if self.generation_context.world_size > 1 and dist.is_initialized():
            is_requested = self._stop_poll.ask_all()
        else:
            is_requested = self.context.client.has_stop_notice
        self.epochs.has_told_of_stop |= is_requested
        return is_requested

    def stop(self) -> None:
        # A repeated step may ask for the stop with which the last start has ended.
        self.must_stop |= not self.evidence.repeats_last_start
        self._stop_place = self._place_in_loop
        if not self.steps.is_protected:  # no step will be committed
            self._stop_if_due()

    @property
    def _place_in_loop(self) -> object:
        return self.steps.step + self.steps.is_made, self.epochs.place

    def _may_return_for_stop(self) -> bool:
        """Return whether a stop may be the reason why the train function has returned.

        A script that has gone on after its `job.stop` relies on the job to stop it. So it has
        another reason to return, such as an early stopping in the same step.
        """
        return self.epochs.may_follow_signal or self._stop_place == self._place_in_loop

    def return_if_left_for_stop(self) -> None:
        """End the train function before a further loop, if the script has left the last one for a
        stop. The checkpoint would otherwise belong to the further loop. Collective after a `break`.
        """
        if not self.epochs.is_in_loop:
            return
        own = (int(self.epochs.has_told_of_stop or self._stop_place == self._place_in_loop),)
        if (1,) in (distinct_words(own, None) if self.generation_context.has_peers else {own}):
            raise epochs.AlreadyReturned

    def _stop_if_due(self) -> None:
        """Carry out `stop`, or the exit of a signal handler. An exit without a code is a stop."""
        if self.steps.body.goes_on and self.steps.keeps_step_until_optimizer:
            return  # the code after job.commit() runs first
        deferred = self.context.client.deferred_exit
        if deferred is not None and deferred.code:
            self.steps.votes.wait_for_cast()
            raise deferred
        if self.must_stop or deferred is not None:
            self._stop_now()

    def _stop_now(self) -> None:
        self.steps.body.end()  # if the step were repeated, it would ask for the same stop again
        self.steps.request_stop()
        self.context.client.wait_abort(self.generation_context.generation, threading.TIMEOUT_MAX)
        self.steps.check()
        sys.exit(os.EX_TEMPFAIL)  # there is no agent

    def finish(self) -> None:
        """Commit the last step after the train function has returned, and wait for the device.

        The training is finished, unless the function has returned because of a stop.
        """
        is_stopped = self._may_return_for_stop()
        self.steps.settle()
        self.evidence.begin_return(is_stopped=is_stopped)
        self.result.begin_return()
        self.epochs.finish(is_stopped=is_stopped)
        self.steps.end_step()
        self.evidence.finish(is_stopped=is_stopped)
        self.result.undo_sections()
        self._name_changes()
        point, is_first = self.generation_context.resume_point, self.generation_context.rank == 0
        is_idle = point.is_start and self.steps.is_protected and not self.steps.has_committed
        if is_idle and is_first and not self.context.has_sequel:
            say(
                f"no step was left to make after the checkpoint of step {point.step}. To train "
                f"further, {self.epochs.advice_for_more()}. To begin a new training, choose "
                "another --checkpoint-dir"
            )
        self.steps.votes.confirm()  # the last checkpoint has the changes after the last step
        if self.device.type != "cpu":
            torch.accelerator.synchronize(self.device)
        self.steps.lines.write(waits=True)
        self.monitors.finish()
        self.services.finish()
        if self.steps.has_committed or not self.epochs.has_returned:  # else the code ran twice
            self.context.protected.result.end_function()
        self.anomalies.finish()
        if is_stopped or self.context.client.deferred_exit is not None:
            self._stop_if_due()
        self.steps.check()
        self.context.protected.context.probation_end = 0  # the leader decides about this result

    def close(self, *, is_interrupted: bool = False) -> None:
        """Release everything that belongs to the generation, because the script may still have its
        `Job`.

        Args:
            is_interrupted: the train function will be called again.
        """
        self.evidence.close()
        self.fills.close()
        ddp.end_generation()
        adapters.end_call()
        self.steps.close()
        self.epochs.close()
        self.epochs.at_ended_loop.clear()
        self.result.close()
        self.monitors.close()
        self.services.close()
        self.context.orders.end_call()
        self.anomalies.close()
        if self._checks is not None:
            self._checks.close()
        if self._other_reads is not None:
            self._other_reads.close()
        for hooks in (*self._batch_hooks, *self._of_loop):
            if is_interrupted and not self.is_rehearsal:
                with suppress(RuntimeError):  # the fault may be one of the device
                    hooks.writes.suspect_unrecorded()
            hooks.loader.release()
        self.epochs.new_loaders.close()
        self.epochs.passes.close()
        self._first_passes.close(is_interrupted=is_interrupted)
        libraries.end_call(is_interrupted=is_interrupted)
        self.context.protected.rank_state.before_record.clear()
        self._batch_hooks, self.epochs.loaders, self._versions = [], [], []
        self._mesh = self._data_mesh = self._checks = self._other_reads = None
        self.context.protected.release()
        self.context.protected.rank_state.detach(resets=is_interrupted)


class _StopPoll:
    """Gives all ranks the same answer to `job.stop_requested`.

    If the script asks once in each step, the ranks send a message only after one of them has raised
    the flag of its vote. All ranks know this two steps later. A stop has no time for two slow
    steps, so such a step raises the flag, too.
    """

    SLOW_SHARE = 0.1
    """A step is slow if it takes more than this part of the grace period."""

    def __init__(self, context: ProcessContext, steps: Steps) -> None:
        self._client, self._steps = context.client, steps
        self._step, self._asked_s, self._is_slow = steps.step, time.monotonic(), True
        self._slow_s = self.SLOW_SHARE * context.grace_s
        self._num_usual = 0  # questions in a row that came one step after a no
        self._client.ask_for_stop_notice(always=True)
        steps.votes.flag = lambda: self._is_slow or self._client.has_stop_notice

    def ask_all(self) -> bool:
        """Return whether any rank has a notice. Collective."""
        step, now_s = self._steps.step, time.monotonic()
        self._num_usual = self._num_usual + 1 if step == self._step + 1 else 0
        self._is_slow = now_s - self._asked_s > self._slow_s
        self._step, self._asked_s = step, now_s
        if self._num_usual > 2 and not self._steps.votes.was_flagged:
            return False
        (has_notice,) = reduce_words([self._client.has_stop_notice], maxima, None)
        if has_notice:
            self._num_usual = 0
        return bool(has_notice)


def _refuse_further_step() -> None:
    raise ConfigError(
        "this training has finished before, and a later one has used its result, but now it makes "
        "a further step. Keep its number of steps, and test a condition for an early stop at the "
        "top of the loop, from protected state"
    )


def _generators_of_loaders(objects: dict[str, Any]) -> dict[str, torch.Generator]:
    """Return the generators from which protected loaders draw the seed of each epoch, unless the
    script has protected them itself."""
    given = set(map(id, objects.values()))
    return {
        f"{name}{SEPARATOR}generator": its.generator
        for name, its in objects.items()
        if isinstance(its, JobLoader) and its.generator and id(its.generator) not in given
    }


def _tensors_of(objects: Iterable[Any]) -> list[Tensor]:
    """Return the parameters and the buffers of the modules among these objects."""
    modules = [its for its in objects if isinstance(its, nn.Module)]
    return [tensor for its in modules for tensor in (*its.parameters(), *its.buffers())]
