"""Creates the parts of one call of the train function, connects them, and releases them again.

The script sees a `TrainCall` through its `Job`, and protect.py restores its state. The worker calls
`finish` when the function has returned, and `close` in any case.
"""

import functools
import os
import threading
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from resilient.adapter import CallPlace
from resilient.adapter import registry as adapters
from resilient.core import extensions, on_demand
from resilient.core.data import samples
from resilient.core.data.base import BaseLoader
from resilient.core.devices.device import is_capturing
from resilient.core.devices.generation import GenerationContext
from resilient.core.gradients.local import GradientObservers
from resilient.core.loop import epochs
from resilient.core.loop.between_steps.call_sites import CallSite
from resilient.core.loop.between_steps.loop_start import LoopStart
from resilient.core.loop.between_steps.stopping import Stopping
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import CallExtensions, Objects
from resilient.core.loop.files import ScriptFiles
from resilient.core.loop.loaders import Loaders
from resilient.core.loop.optimizer_hooks import OptimizerHooks
from resilient.core.loop.steps import Steps
from resilient.core.loop.tasks import Task
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import ResumeKind
from resilient.core.protocol.storage import StorageSettings
from resilient.core.setup import first_call, first_weights, switches
from resilient.core.setup.build import modules_in
from resilient.core.setup.initial_globals import InitialGlobals
from resilient.core.state.encoding import note_device
from resilient.core.state.manifest import Mesh
from resilient.core.state.objects.process import ProcessSettings
from resilient.core.state.small_state.rng import seed_rank
from resilient.core.stderr import say
from resilient.core.torch_private import ddp
from resilient.core.torch_private.process_groups import backend_of, join_axes, split_axis
from resilient.errors import ConfigError, Interrupted

if TYPE_CHECKING:
    from resilient.core.loop import choices, final_weights
    from resilient.core.state.disk import checkpoint_reader
else:
    checkpoint_reader = on_demand.module("resilient.core.state.disk.checkpoint_reader")
    final_weights = on_demand.module("resilient.core.loop.final_weights")
    choices = on_demand.module("resilient.core.loop.choices")


class TrainCall:
    """Everything that belongs to one call of the train function, in one generation.

    The methods that `Job` also has are described there.

    Attributes:
        is_dry_run: the results are thrown away, and no other rank answers. So the call must
            change nothing outside of this process.
        initial_globals: None if this process calls the train function only once.
        handled_names: the arguments of `job.mark_handled`.
        needs_first_weights: the set-up may have used a weight that the broadcast of DDP has
            changed. An extension that watches the uses may find that it has not.
        disk_options, final_weights: None if the job has no checkpoint directory.
        local_gradients: shows the gradients of this rank before they are averaged.
        thread: the ids of the process and of the thread that run the train function.
        began_s: the value of `time.monotonic` at the beginning of the call.
    """

    is_dry_run = False

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, device: torch.device
    ) -> None:
        self.context, self.generation_context, self.device = context, generation_context, device
        self._result = context.protected.result
        self._live = context.protected.live
        self._fields = context.protected.fields
        note_device(device)
        self.initial_globals: InitialGlobals | None = None
        self.handled_names: set[str] = set()
        self._fields.of_script.handled = self.handled_names
        self._fields.of_script.settings = ProcessSettings(switches.of_training())
        self.loop_start = LoopStart(self._fields.of_script)
        self.needs_first_weights = False
        self.extensions = CallExtensions()
        self.steps = steps = Steps(context, generation_context, device, self.extensions)
        steps.strategy = OptimizerHooks(steps, context, generation_context, device)
        self.disk_options = StorageSettings.of(context.settings).checkpoints
        self.final_weights: final_weights.FinalWeights | None = None
        if self.disk_options is not None:
            self.final_weights = final_weights.FinalWeights(context, steps)
        self.epochs = epochs.Epochs(
            context, generation_context, steps, self.extensions, self.final_weights
        )
        self.stopping = Stopping(context, generation_context, steps, self.epochs, self.extensions)
        self.local_gradients = GradientObservers(
            lambda: not steps.is_in_section and not is_capturing(device)
        )
        self._mesh: DeviceMesh | None = None
        self._data_mesh: DeviceMesh | None = None
        self.thread = os.getpid(), threading.get_ident()
        self.began_s = time.monotonic()
        context.builds.begin_generation(
            (generation_context.rank, generation_context.world_size, generation_context.mesh)
        )
        ddp.begin_generation(
            begin=self.begin_building,
            broadcast=self._broadcast,
            waiting=self.steps.clock.waiting,
            add=self.steps.gradients.add,
            group=lambda: self.steps.gradients.group,
        )
        samples.begin_generation()
        self.loaders = Loaders(
            context,
            generation_context,
            steps,
            self.epochs,
            handled=self.handled_names,
        )
        self.files = ScriptFiles(context, generation_context, steps, self.epochs)
        if context.node_directory and not self.is_dry_run:
            self.extensions.add(self.files)
        self.place = CallPlace(
            device, generation_context.rank, generation_context.resume_point.step
        )
        for created in extensions.create(extensions.LIBRARY, "call_extension", self):
            for extension in created if isinstance(created, tuple) else [created]:
                self.extensions.add(extension)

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
        first = self.context.first_call
        if not first.seed:
            first.seed = self.saved_objects.get(first_call.NAME, {}).get("seed") or seed_of_start
        seed_rank(first.seed, self.generation_context.rank, unseeded)

    @property
    def is_repeated(self) -> bool:
        """Whether the train function was called before, also in an earlier start."""
        return bool(self.generation_context.generation or self.generation_context.resume_point.step)

    @property
    def goes_back(self) -> bool:
        """Whether the user has made the job give up steps after its resume point."""
        is_asked = any(extension.goes_back() for extension in self.extensions)
        return is_asked or (self.disk_options is not None and self.disk_options.must_go_back())

    @functools.cached_property
    def saved_objects(self) -> Objects:
        """The small values of the newest stored state up to the resume point, or {}. Scripts need
        some of them before `job.protect` restores them."""
        point, options = self.generation_context.resume_point, self.disk_options
        step = point.step
        return checkpoint_reader.newest_objects(options.directory, step) if options and step else {}

    # ------------------------------------------------------------ the set-up

    def begin(self) -> None:
        """Tell the extensions that the train function is about to run. Collective."""
        for extension in self.extensions:
            extension.begin_call()

    def begin_building(self) -> None:
        self.steps.check()
        self.steps.reached("building")

    def choose_once(self, name: str, choose: Callable[[Any], Any]) -> Any:
        """See `Loop.choose_once`."""
        has_group = dist.is_initialized() and backend_of(dist.group.WORLD, "cpu") is not None
        if self.is_dry_run or (self.generation_context.world_size > 1 and not has_group):
            return None
        context, saved = self.context, self.saved_objects
        return choices.choose_once(
            context, self.generation_context, saved, name, choose, lambda: self.goes_back
        )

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
        self.begin_building()
        has_mesh = self.generation_context.mesh is not None
        result = self.context.builds.build(
            factory, self.device, has_mesh=has_mesh, initial_globals=self.initial_globals
        )
        if not has_mesh and any(ddp.unwrap(module) is not module for module in modules_in(result)):
            raise ConfigError(
                "the factory of job.build() returns a DistributedDataParallel module, which "
                "cannot be kept across a recovery: write DDP(job.build(make)), with a factory that "
                "makes the plain module"
            )
        return result

    def _broadcast(self, tensors: list[Tensor], group: Any, send: ddp.Send) -> None:
        """Take part in the broadcast of DDP's constructor, as far as a recovery needs it."""
        if self.steps.is_protected:  # no restore follows
            send(tensors)
            return
        if self.generation_context.resume_point.kind is not ResumeKind.INITIAL:
            tensors = first_weights.to_broadcast_again(tensors, group, self.context.protected)
        if not tensors:
            return
        with self.context.builds.allowing_changes():
            changed = first_weights.broadcast(tensors, group, send)
            self.needs_first_weights |= bool(changed)
            for extension in self.extensions:
                extension.after_broadcast(changed)

    def loader[Loader: BaseLoader](
        self, kind: type[Loader], *arguments: Any, **options: Any
    ) -> Loader:
        self.begin_building()
        return self.loaders.create(kind, self.saved_objects, *arguments, **options)

    def add_task(self, task: Task) -> None:
        """See `Job.every`."""
        self.steps.check()
        if self.steps.is_protected:
            raise ConfigError("job.every() comes before job.protect()")
        self.steps.sections.recurring.add(task)

    def leave_out(self, *objects: object) -> None:
        """Note that a framework looks after the state of these objects."""
        self._fields.of_script.left_out += objects

    # ------------------------------------------------------------ the state

    def restore(self, objects: Objects, mesh: Mesh | None) -> int:
        """Restore the state of the objects, and return the number of steps."""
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
            confirm=self.steps.votes.confirm,
            needs_first_weights=self.needs_first_weights,
            handled=self.handled_names,
            own_axes=generation_context.axes if self.context.has_own_mesh else None,
        )

    def begin_steps(self, objects: Objects, step: int) -> None:
        """Let the extensions, and then the parts of this call, follow the steps."""
        self.local_gradients.modules = {
            name: value for name, value in objects.items() if isinstance(value, nn.Module)
        }
        if (checkpoints := self.context.protected.memory_checkpoints) is not None:
            checkpoints.begin_training()
        self.steps.before_vote = self.epochs.new_loaders.adopt
        self.steps.begin(step, [*self.extensions, self.stopping, self.epochs])

    # ------------------------------------------------------------ in the loop

    def commit(self, site: CallSite = (), *, is_needed: bool = False) -> None:
        """End a step. A framework passes no site, because its adapter knows what follows."""
        steps = self.steps
        if steps.is_protected:
            self.loop_start.note_commit(site)
        always = steps.is_protected and not steps.optimizers
        steps.end_step(always=always, goes_on=steps.body.goes_on_after(site))
        if is_needed:
            steps.take_checkpoint()
        steps.go_on()
        self._note_commit(site)

    def _note_commit(self, site: CallSite) -> None:
        steps = self.steps
        steps.body.note_commit(steps.step, site)
        if site and not steps.has_loaders and self.final_weights is not None:
            steps.body.call_at_end(site, self._end_loop)

    def _end_loop(self, has_failed: bool) -> None:
        with suppress(Interrupted, ConfigError, RuntimeError):  # the next call raises it again
            if not has_failed:
                self.epochs.end_loop(is_sure=False)
            elif self.final_weights is not None:
                self.final_weights.lose_loop()

    def skip(self, site: CallSite = ()) -> None:
        self.steps.begin_call()
        if not self.steps.is_protected:
            raise ConfigError("job.skip() comes after job.protect()")
        self.steps.strategy.check_may_commit("job.skip()")
        if self._live.stepped:
            raise ConfigError("job.skip() comes instead of optimizer.step(), not after it")
        self.loop_start.note_commit(site)
        self.epochs.new_loaders.adopt()
        self.steps.end_step(always=True, goes_on=self.steps.body.goes_on_after(site))
        if not self.loaders.protected:  # `commit` may not follow
            self.steps.go_on()
            self._note_commit(site)

    def log(self, values: dict[str, Any]) -> None:
        self.steps.check()
        repeated = self.epochs.repeated_step  # a repeated line takes the place of the first one
        step = self.steps.step if repeated is None else repeated
        self.steps.lines.add(step, values, self.steps.votes.verdict)
        self.steps.lines.write(waits=self.steps.sections.is_running)  # it may not run again

    # ------------------------------------------------------------ the end

    def finish(self) -> None:
        """Take the last checkpoint after the train function has returned, and wait for the device.

        The training is finished, unless the function has returned because of a stop.
        """
        steps, protected = self.steps, self.context.protected
        self.loaders.check_protected()
        is_stopped = self.stopping.may_return_for_stop()
        if not (steps.is_protected or is_stopped):
            self._report_early_return()
        steps.votes.settle()
        self._result.is_returning = True
        if self.final_weights is not None:
            self.final_weights.begin_return()
        self.epochs.finish(is_stopped=is_stopped)
        steps.end_training()
        steps.checkpoints.name_changes()
        if self.device.type != "cpu":
            torch.accelerator.synchronize(self.device)
        steps.lines.write(waits=True)
        if steps.has_stepped or not self.epochs.has_returned:  # else the code ran twice
            self._result.end_function()
        if self.final_weights is not None:
            self.final_weights.finish()
            self._say_if_idle()
        for extension in reversed(self.extensions):
            extension.finish()
        if is_stopped or self.context.client.deferred_exit is not None:
            steps.checkpoints.stop_if_due()
        steps.check()
        protected.context.first_public_step = 0  # the leader decides about this result

    def _report_early_return(self) -> None:
        """Raise ConfigError if a return before `job.protect` would abandon a running training.

        In a first call, all ranks may rightly return. If only some do, the agents notice that the
        others wait for them; see decisions/cluster/hang_detector.py.
        """
        point = self.generation_context.resume_point
        if self.context.has_protected or (point.step and not point.is_start):
            raise ConfigError(
                f"rank {self.generation_context.rank} has returned from the train function before "
                "job.protect() in a recovery, so the training cannot continue. The setup runs "
                "again after each fault: skip a check for the files of an earlier run if "
                "job.is_repeated"
            )
        self.context.client.send(ev.ReturnedEarly(wire.SELF, self.generation_context.generation))

    def _say_if_idle(self) -> None:
        """Say why a start from a checkpoint has made no step."""
        point, steps, epochs = self.generation_context.resume_point, self.steps, self.epochs
        is_idle = point.is_start and steps.is_protected and not steps.has_stepped
        if is_idle and self.generation_context.rank == 0 and not epochs.is_finished:
            say(
                f"no step was left to make after the checkpoint of step {point.step}. To train "
                f"further, {epochs.advice_for_more()}. To begin a new training, choose "
                "another --checkpoint-dir"
            )

    def close(self, *, is_interrupted: bool = False) -> None:
        """Release everything that belongs to the generation, because the script may still have its
        `Job`.

        Args:
            is_interrupted: the train function will be called again.
        """
        for extension in self.extensions:
            extension.close()
        if self.final_weights is not None:
            self.final_weights.close()
        self.local_gradients.close()
        self.loop_start.close()
        self.context.client.around_handler = nullcontext
        ddp.end_generation()
        adapters.end_call()
        self.steps.close()
        self.epochs.close()
        self.loaders.close(is_interrupted=is_interrupted)
        self._mesh = self._data_mesh = None
        if is_interrupted and (registry := self.context.protected.registry) is not None:
            registry.undo_pruning()  # the next call may get the same module
        self.context.protected.release()
        self._fields.detach(resets=is_interrupted)
