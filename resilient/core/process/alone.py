"""Runs a train function once, in a process that `resilient-run` has not started."""

import os
from contextlib import suppress

from resilient.core.devices import groups
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import NoAgent, ProcessContext
from resilient.core.process.training import TrainingSpec, new_state
from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.mesh.choice import choose
from resilient.core.protocol.mesh.layout import MeshLayout
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.errors import ConfigError, DeviceFault
from resilient.notices import warn


def run(training: TrainingSpec) -> None:
    """Run the train function with the rank that torchrun has given, or as the only rank."""
    parallel = training.parallel
    rank = int(os.environ.get("RANK", "0"))
    world_size = int(os.environ.get("WORLD_SIZE", "1")) if "RANK" in os.environ else 1
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    if "RANK" not in os.environ and int(os.environ.get("SLURM_STEP_NUM_TASKS", "1")) > 1:
        raise ConfigError(
            "srun has started several tasks, and each would train a model of its own. Write "
            "`srun --ntasks-per-node=1 resilient-run --nproc-per-node N` in place of `srun python`"
        )
    if "RANK" in os.environ and rank == 0:
        warn(
            "no agent",
            "launched without resilient-run: this trains as usual, but a fault ends the "
            "job instead of being recovered",
        )
    client = NoAgent()
    axes = _axes_without_agent(parallel, world_size)
    context = ProcessContext(
        client,
        new_state(client.page, training),
        first_world_size=world_size if axes is None else axes.num_replicas,
        options=training.options,
        parallel=parallel,
    )
    device = groups.pick_device(local_rank)
    if training.init_process_group and "RANK" in os.environ:
        groups.join_from_environment(device)
    elif training.init_process_group:
        groups.join_alone(device)
    generation_context = GenerationContext(
        0, rank, local_rank, world_size, ResumePoint(ResumeKind.INITIAL, 0), axes=axes
    )
    call = TrainCall(context, generation_context, device)
    try:
        training.function(call)
        call.finish()
    except BaseException:
        call.close()
        with suppress(DeviceFault):  # the error of the train function is more useful
            groups.leave()
        raise
    call.close()
    groups.leave(orderly=True)


def _axes_without_agent(parallel: Parallel | None, world_size: int) -> Axes | None:
    """Return the mesh for all ranks of a job without an agent.

    Raises:
        ConfigError: the mesh has no place for some ranks. Without an agent, they cannot wait.
    """
    if parallel is None:
        return None
    found = choose(parallel, {"": range(world_size)})
    if not isinstance(found, MeshLayout):
        raise ConfigError(found.reason)
    axes = parallel.axes_of(found.mesh)
    if found.idle:
        raise ConfigError(
            f"the mesh {axes} leaves {len(found.idle)} of {world_size} ranks idle: use "
            f"{found.world_size} ranks, or resilient-run"
        )
    return axes
