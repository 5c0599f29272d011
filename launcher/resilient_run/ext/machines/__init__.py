"""Finds broken and slow machines, and moves ranks away from them.
Begin to read at agent.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.machines.messages import MachineConfig

if TYPE_CHECKING:
    import argparse

    from resilient.core.protocol.model import Config
    from resilient_run.core.agent.context import AgentContext
    from resilient_run.core.agent.service import AgentService
    from resilient_run.core.decisions.cluster.node_policy import NodePolicy
    from resilient_run.core.decisions.cluster.node_state import NodeConfig
    from resilient_run.core.decisions.policy import Policy
    from resilient_run.options import Options


def agent_service(options: Options, agent: AgentContext) -> AgentService:
    from resilient_run.ext.machines.agent import MachineService

    return MachineService(options, agent)


def create_node_policy(config: NodeConfig) -> NodePolicy:
    from resilient_run.ext.machines.node_policy import HealthPolicy

    return HealthPolicy()


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.machines.policy import MachinesPolicy

    return MachinesPolicy()


def config_extra(args: argparse.Namespace) -> MachineConfig:
    return MachineConfig(node_test_timeout_s=args.node_test_timeout)
