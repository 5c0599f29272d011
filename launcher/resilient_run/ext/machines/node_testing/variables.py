"""The environment with which a test or a check chooses the same links as a rank."""

import os
from collections.abc import Mapping

from resilient.core.protocol.model import Slot
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.network import addresses
from resilient_run.core.workers.environment import of_process


def of_tester(
    options: AgentOptions, slot: Slot | None, of_script: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables of a process of the node test, in addition to those of the agent.

    Args:
        slot: None for the process without a device. It uses gloo on the interface of the training.
        of_script: the variables for the network that the script has set.
    """
    values = of_process(options, None, slot, 0, os.devnull)
    environment = {name: value for name, value in values.items() if value is not None}
    environment.update(of_script)
    if slot is None:
        environment["CUDA_VISIBLE_DEVICES"] = ""
        given = {**os.environ, **of_script}
        of_nccl = addresses.interface_of_nccl(given.get("NCCL_SOCKET_IFNAME", ""))
        if of_nccl and not given.get("GLOO_SOCKET_IFNAME"):
            environment["GLOO_SOCKET_IFNAME"] = of_nccl
    return environment


def of_network(options: AgentOptions, of_script: Mapping[str, str]) -> dict[str, str]:
    """Return the whole environment from which a rank chooses its links. See `of_tester`."""
    return {**os.environ, **of_tester(options, Slot(options.node, 0), of_script)}
