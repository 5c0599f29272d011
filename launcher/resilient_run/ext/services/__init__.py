"""Lets the ranks wait for servers outside of the job, and send them weights.
Begin to read at agent.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient.core.protocol.model import Config
    from resilient_run.core.agent.context import AgentContext
    from resilient_run.core.agent.service import AgentService
    from resilient_run.core.decisions.policy import Policy
    from resilient_run.options import Options


def agent_service(options: Options, agent: AgentContext) -> AgentService:
    from resilient_run.ext.services.agent import ExternalServices

    return ExternalServices(options, agent)


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.services.policy import ServicesPolicy

    return ServicesPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.services.worker"
    if options.instances:
        yield "resilient.ext.services.call"
