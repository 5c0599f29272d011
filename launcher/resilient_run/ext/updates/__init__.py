"""Pins the code of a job, and lets `resilient update` replace it while the job runs.
Begin to read at agent.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient.core.protocol.model import Config
    from resilient_run.core.agent.context import AgentContext
    from resilient_run.core.agent.service import AgentService
    from resilient_run.core.decisions.cluster.node_policy import NodePolicy
    from resilient_run.core.decisions.cluster.node_state import NodeConfig
    from resilient_run.core.decisions.policy import Policy
    from resilient_run.core.zygote.sources import SourceProvider
    from resilient_run.options import Options


def agent_service(options: Options, agent: AgentContext) -> AgentService:
    from resilient_run.ext.updates.agent import UpdateService

    return UpdateService(options, agent)


def create_node_policy(config: NodeConfig) -> NodePolicy:
    from resilient_run.ext.updates.node_policy import CodePolicy

    return CodePolicy()


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.updates.policy import UpdatesPolicy

    return UpdatesPolicy()


def source_provider() -> SourceProvider:
    from resilient_run.ext.updates.sources import PinnedSources

    return PinnedSources()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.updates.worker"
    yield "resilient.ext.updates.call"
