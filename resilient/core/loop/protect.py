"""The work behind `job.protect`: it ends the set-up, restores the state, and begins the steps.

All ranks run the same sequence, because several of its parts are collectives.
"""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient.adapter import registry as adapters
from resilient.core import on_demand
from resilient.core.data.base import BaseLoader
from resilient.core.devices import groups
from resilient.core.devices.mesh import is_fully_sharded
from resilient.core.gradients.wrappers import GradientState, with_hook_states
from resilient.core.loop import epochs, tasks
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import NoAgent
from resilient.core.loop.extension import Objects
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ResumeKind
from resilient.core.setup import first_call
from resilient.core.setup.initial_globals import restored_ids
from resilient.core.state.gather import make_own_group
from resilient.core.state.manifest import Mesh
from resilient.core.state.objects.nested import SEPARATOR, with_nested
from resilient.core.state.objects.optimizers import with_driven
from resilient.core.state.objects.shard import shards_in
from resilient.core.stderr import say
from resilient.core.torch_private import ddp
from resilient.core.torch_private.process_groups import backend_of
from resilient.core.torch_private.tensors import mark_as_stepped
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.adapter import Loop
    from resilient.core.state.disk import starts
else:
    starts = on_demand.module("resilient.core.state.disk.starts")


def protect(
    call: TrainCall, objects: Objects, create_loop: Callable[[], Loop], *, has_unnamed: bool = False
) -> None:
    """Restore the state of these objects, and keep it from now on. Collective.

    Args:
        create_loop: returns the view of the call for the adapter of a framework.
        has_unnamed: the script has passed an object without a name.
    """
    steps, extensions = call.steps, call.extensions
    call.begin_building()
    _check_protectable(call, objects, has_unnamed)
    for extension in extensions:
        extension.end_set_up()
    _name_back_end(call)

    # Complete the objects, and check that the job can serve them.
    objects = _with_own_objects(call, adapters.declare(objects), create_loop)
    call.loaders.check_resize()
    _check_mesh_shrinks(call)
    if call.initial_globals is not None:
        call.initial_globals.end_set_up(restored_ids(objects), call.handled_names)
    _check_shards_keep_size(call, objects)
    for extension in extensions:
        extension.check_objects(objects)
    mesh = _find_mesh(call, objects)
    steps.watch(objects, mesh)
    of_script = call.context.protected.fields.of_script
    of_script.depth = steps.body.depth()
    for hooks in call.loaders.protected:
        call.leave_out(*hooks.writes.watch.parts.values())

    # Restore them.
    _meet_other_ranks(call)
    generators = call.context.random_state.read()
    call.context.protected.context.find_models = adapters.find_models
    for extension in extensions:
        extension.before_restore(objects, mesh)
    step = _restore_and_compare(call, objects, mesh)
    _check_optimizers_resize(call)
    for extension in extensions:
        extension.restored(objects, step)
    if call.disk_options is not None and call.generation_context.rank == 0:
        starts.leave_newer(call.disk_options, call.generation_context.resume_point)
    if call.generation_context.resume_point.kind is ResumeKind.INITIAL:
        replicas = call.context.protected.replicas
        replicas.compare_tensors(has_ddp=steps.gradients.has_ddp)
    if call.epochs.are_restored:
        call.epochs.begin_repetition(generators)
    if step > 0:
        for optimizer in steps.optimizers:
            mark_as_stepped(optimizer)

    # Begin the steps.
    call.begin_steps(objects, step)
    for extension in extensions:
        extension.begin_training(objects)
    if steps.checkpoints.disk is not None:
        steps.checkpoints.disk.begin_training()
    for extension in extensions:
        extension.before_loop(objects)
    if call.final_weights is not None:
        call.final_weights.watch_loads()
    _approach_loop(call)
    steps.check()


def _check_protectable(call: TrainCall, objects: Objects, has_unnamed: bool) -> None:
    if call.steps.is_protected:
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
    # A training that has stored such a name must continue under it.
    is_new = call.generation_context.resume_point.kind is ResumeKind.INITIAL
    for name, value in objects.items():
        if "." in name and is_new:
            raise ConfigError(
                f"job.protect() cannot take the name {name!r}, because a dot separates an object "
                f"from its parts: call it {name.replace('.', '_')!r}"
            )
        if isinstance(value, DataLoader) and not hasattr(value, "state_dict"):
            raise ConfigError(
                f"job.protect({name}=...) is a DataLoader: write {name} = job.loader({name}) "
                "before it, and read that loader in the loop"
            )


def _name_back_end(call: TrainCall) -> None:
    """Say what the job trains on. A script with groups of its own has made them by now."""
    context, place = call.context, call.generation_context
    if context.has_protected or isinstance(context.client, NoAgent):
        return
    context.has_protected = True
    if place.local_rank == 0:
        context.client.send(wire.TrainsOn(groups.describe(call.device)))
    if place.local_rank == 0 and place.world_size > 1 and dist.is_initialized():
        groups.warn_if_not_abortable(call.device)


def _with_own_objects(
    call: TrainCall, objects: Objects, create_loop: Callable[[], Loop]
) -> Objects:
    """Return the objects without their wrappers, and with those that the runtime needs."""
    steps, num_ranks = call.steps, call.loaders.name(objects)

    def unwrap(value: Any) -> Any:
        return ddp.unwrap(adapters.unwrap(ddp.unwrap(value), num_ranks))

    objects = with_nested({name: unwrap(value) for name, value in objects.items()}, unwrap)
    objects = with_hook_states(objects)
    for extension in call.extensions:
        objects = objects | extension.own_objects(objects, unwrap)
    objects = with_driven(objects) | _generators_of_loaders(objects)
    objects[first_call.NAME] = call.context.first_call
    for adapter in adapters.active():
        objects |= adapter.own_objects(create_loop())
    optimizers = [value for value in objects.values() if isinstance(value, Optimizer)]
    objects[GradientState.NAME] = GradientState(optimizers, steps.gradients)
    if steps.sections.recurring.tasks:
        objects[tasks.NAME] = steps.sections.recurring
    if steps.has_loaders:
        objects[epochs.NAME] = call.epochs
    return objects | call.loaders.watch_data(objects)


def _generators_of_loaders(objects: Objects) -> dict[str, torch.Generator]:
    """Return the generators from which protected loaders draw the seed of each epoch, unless the
    script has protected them itself."""
    given = set(map(id, objects.values()))
    return {
        f"{name}{SEPARATOR}generator": value.generator
        for name, value in objects.items()
        if isinstance(value, BaseLoader) and isinstance(value, DataLoader)
        if value.generator and id(value.generator) not in given
    }


def _check_mesh_shrinks(call: TrainCall) -> None:
    """Let the job keep its size if `--replace no` would end it at the first death."""
    context, place = call.context, call.generation_context
    listed = context.parallel.listed if context.parallel else ()
    if not listed or place.generation or context.resizing_option != "--replace no":
        return
    if not any(series.largest(place.world_size - 1) for series in listed):
        why = f"the script has no mesh for fewer than {place.world_size} ranks"
        context.client.send(ev.SizeFixed(wire.SELF, place.generation, why))


def _check_shards_keep_size(call: TrainCall, objects: Objects) -> None:
    """Raise ConfigError if the job has a `Shard`, and an option that it cannot follow."""
    context = call.context
    fixed = [name for name, shard in shards_in(objects).items() if not shard.can_reshard]
    if context.resizing_option and fixed:
        raise ConfigError(
            f"the framework cannot divide {min(fixed)} among another number of ranks: remove "
            f"{context.resizing_option}, and add standby nodes"
        )
    if context.parallel:
        refuse_shards(objects, "mesh=" if context.has_own_mesh else "parallel=")


def refuse_shards(objects: Objects, option: str) -> None:
    """Raise ConfigError if there is a `Shard`, which this option of the job cannot serve."""
    if shards_in(objects):
        raise ConfigError(f"{option} does not support the shards of a framework: remove it")


def _find_mesh(call: TrainCall, objects: Objects) -> Mesh | None:
    """Return the mesh if the job has one or the script has used FSDP2. Prepare the average of
    the gradients, unless a framework makes it."""
    context, steps, generation_context = call.context, call.steps, call.generation_context
    if shards_in(objects):
        context.builds.drop_modules()
        steps.gradients.add_declared(objects)
        return None
    is_sharded = is_fully_sharded(objects.values(), generation_context.world_size)
    if not is_sharded and context.parallel is None and not _is_rest_of_mesh(call):
        steps.gradients.check_covers(objects)
        steps.gradients.add_unwrapped(objects)
        return None
    context.builds.drop_modules()  # a sharded module belongs to one generation
    if not context.has_own_mesh:
        steps.gradients.add_protected(objects, call.mesh()["dp"])
    return generation_context.sizes


def _is_rest_of_mesh(call: TrainCall) -> bool:
    """Return whether this is the only rank that is left of a mesh. Its script may leave FSDP2
    out until the job grows again."""
    protected, point = call.context.protected, call.generation_context.resume_point
    if call.generation_context.world_size > 1:
        return False
    parts = protected.sources.parts_of(point)
    old = protected.placement, *(part.manifest.placement for part in parts)
    return any(placement.has_mesh for placement in old)


def _meet_other_ranks(call: TrainCall) -> None:
    """Wait until all ranks have ended their set-up. Collective."""
    steps, place = call.steps, call.generation_context
    call.context.builds.forget_changed()
    call.context.page.act(Activity.RESTORING)
    steps.reached("restoring")
    if place.world_size > 1 and dist.is_initialized():
        steps.connections.add_group(make_own_group)
    steps.votes.confirm()  # the set-up may have used collectives
    call.loaders.compare_data()
    if place.generation and place.rank == 0:  # it has waited for the other ranks
        steps.set_up_s = time.monotonic() - call.began_s


def _restore_and_compare(call: TrainCall, objects: Objects, mesh: Mesh | None) -> int:
    """Restore the state, and say if the optimizers were built otherwise in the first call."""
    first, parallel = call.context.first_call, call.context.parallel
    has_stages = parallel is not None and max(parallel.pipeline) > 1
    built = first_call.hyperparameters_of(objects, has_stages=has_stages)
    first.built = built
    point = call.generation_context.resume_point
    # A restored step comes with the first values.
    if not first.world_size and (not call.step or point.kind is ResumeKind.INITIAL):
        first.world_size, first.hyperparameters = call.context.first_world_size, built
    try:
        step = call.restore(objects, mesh)
    except ConfigError as error:
        if not point.is_start or point.first_public_step:  # the job itself returns from such steps
            raise
        raise ConfigError(
            f"{error}. The checkpoint of step {point.step} is unchanged. To keep its weights "
            "and its optimizer, go back to the old settings. A script with job.protect() can "
            "also protect a changed loader or value under a new name"
        ).with_traceback(error.__traceback__) from None
    is_new_setting = point.is_start and first.world_size == call.context.first_world_size
    line = first.note_changes(is_new_setting=is_new_setting or point.is_of_other_code)
    if call.generation_context.rank == 0 and line:
        say(line)
    return step


def _check_optimizers_resize(call: TrainCall) -> None:
    """Let the job keep its size if the state of an optimizer may follow from this size."""
    context, registry = call.context, call.context.protected.registry
    entries = registry.optimizers if registry and context.may_resize else ()
    if name := next((entry.name for entry in entries if entry.reads_world_size), ""):
        why = f"{name} computes with the number of ranks: let only its constructor read it"
        context.client.send(ev.SizeFixed(wire.SELF, call.generation_context.generation, why))


def _approach_loop(call: TrainCall) -> None:
    """Prepare for the code between `job.protect` and the first step."""
    call.epochs.new_loaders.watched += [hooks.writes for hooks in call.loaders.protected]
    call.loaders.begin_training()
    of_script, steps = call.context.protected.fields.of_script, call.steps
    call.context.client.around_handler = of_script.ignoring_changes
    if call.epochs.loaders:
        call.epochs.approach_loop()
        return
    if steps.has_loaders:  # a framework runs the loop
        of_script.begin()
    else:  # the next call of the runtime comes after the next step
        run_tasks = steps.run_tasks if any(steps.sections.recurring.due(steps.step)) else None
        call.loop_start.approach(is_restored=steps.step > 0, run_tasks=run_tasks)
    call.steps.reached("loop")
