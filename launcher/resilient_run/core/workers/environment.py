"""The environment variables of a worker. They are the same as with torchrun."""

import os

from resilient.core.protocol import startup
from resilient.core.protocol.model import Member, Slot
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster.parts import NodePlan, NodeRanks
from resilient_run.core.journal.lines import METRICS_FOLDER

OF_A_RANK = (
    "RANK",
    "LOCAL_RANK",
    "WORLD_SIZE",
    "LOCAL_WORLD_SIZE",
    "GROUP_RANK",
    "GROUP_WORLD_SIZE",
    "ROLE_RANK",
    "ROLE_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
)
"""Variables that depend on the rank. A spare does not have them."""


def of_member(
    options: AgentOptions, plan: NodePlan, ranks: NodeRanks, member: Member, restart_count: int
) -> dict[str, str]:
    """Return the variables that depend on the rank and the generation.

    Args:
        ranks: those of the node that has the rank of the member.
    """
    index = [other.rank for other in ranks.members].index(member.rank)
    return {
        "RANK": str(member.rank),
        "LOCAL_RANK": "0" if options.virtual_local_rank else str(member.slot.local_rank),
        "WORLD_SIZE": str(plan.world_size),
        "LOCAL_WORLD_SIZE": str(len(ranks.members)),
        "GROUP_RANK": str(ranks.node_rank),
        "GROUP_WORLD_SIZE": str(plan.num_nodes),
        "ROLE_RANK": str(ranks.role_ranks[index]),
        "ROLE_WORLD_SIZE": str(ranks.role_world_size),
        "MASTER_ADDR": plan.store[0],
        "MASTER_PORT": str(plan.store[1]),
        "TORCHELASTIC_RESTART_COUNT": str(restart_count),
        **_of_device(options, member.slot),
    }


def of_process(
    options: AgentOptions,
    plan: NodePlan | None,
    slot: Slot | None,
    restart_count: int,
    error_file: str,
) -> dict[str, str | None]:
    """Return the variables of a new process, in addition to those of the agent. None removes a
    variable.

    A spare does not get the variables of a rank.
    """
    environment: dict[str, str | None] = {
        "ROLE_NAME": options.role,
        "TORCHELASTIC_RESTART_COUNT": str(restart_count),
        "TORCHELASTIC_MAX_RESTARTS": str(options.config.max_restarts),
        "TORCHELASTIC_RUN_ID": options.run_id,
        # The agent runs the store. Rank 0 connects to it like the other ranks.
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_ERROR_FILE": "" if error_file == os.devnull else error_file,
        "TORCHELASTIC_SIGNALS_TO_HANDLE": options.signals_to_handle,
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1"),
        # The health checks number the devices like NVML, which uses the order on the PCI bus. By
        # default, CUDA puts the fastest device first.
        "CUDA_DEVICE_ORDER": os.environ.get("CUDA_DEVICE_ORDER", "PCI_BUS_ID"),
    }
    # Without this, gloo would look up the name of the host, and use the address that it gets.
    variables = ["GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME"]
    if options.rendezvous.has_peers:
        variables.append("NCCL_SOCKET_IFNAME")
    if options.interface:
        environment |= {name: os.environ.get(name) or options.interface for name in variables}
    member = next((m for m in plan.members if m.slot == slot), None) if plan is not None else None
    if plan is not None and plan.own is not None and member is not None:
        environment.update(of_member(options, plan, plan.own, member, restart_count))
    else:
        environment.update(dict.fromkeys(OF_A_RANK))
        if slot is not None:
            environment.update(_of_device(options, slot))
        elif options.virtual_local_rank:
            # `torch.cuda.is_available()` would fix the visible devices before the spare has one.
            environment["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    return environment


def settings(options: AgentOptions, run_directory: str, memory_fd: int) -> startup.WorkerSettings:
    """Return the kernel's part of the settings, which are the same for all workers."""
    return startup.WorkerSettings(
        memory_path=f"/proc/{os.getpid()}/fd/{memory_fd}",
        memory_every=options.memory_checkpoint_every,
        commits=options.commits,
        metrics_directory=os.path.abspath(os.path.join(run_directory, METRICS_FOLDER)),
        grace_s=options.config.grace_s,
        new_processes=options.new_processes or options.adapt,
        adapts=options.adapt,
        has_restart_arguments=bool(options.launch.restart_arguments),
        has_checkpoint_dir=options.config.is_durable,
        program_runner=options.program_runner,
        resizing_option=_resizing_option(options),
        max_nodes=options.config.max_nodes,
        num_slots=options.num_slots,
        job_directory=options.launch.scratch,
        interrupt_timeout_s=options.config.interrupt_timeout_s,
        kill_timeout_s=options.config.kill_timeout_s,
    )


def _resizing_option(options: AgentOptions) -> str:
    config = options.config
    allows = {
        "--nnodes MIN:MAX": config.min_nodes < config.max_nodes,
        "--replace no": not config.replace,
        "--min-world-size": config.min_world_size is not None,
    }
    return next((name for name, is_given in allows.items() if is_given), "")


def _of_device(options: AgentOptions, slot: Slot) -> dict[str, str]:
    """Return the variables for --virtual-local-rank, with which each worker sees only one device.

    If the job has fewer devices than workers, several workers share a device.
    """
    if not options.virtual_local_rank:
        return {}
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return {"CUDA_VISIBLE_DEVICES": str(slot.local_rank), "RESILIENT_OWN_DEVICE": "1"}
    devices = [device.strip() for device in visible.split(",")]
    found = {"CUDA_VISIBLE_DEVICES": devices[slot.local_rank % len(devices)]}
    if options.num_slots <= len(devices):
        found["RESILIENT_OWN_DEVICE"] = "1"
    return found
