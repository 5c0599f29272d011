"""Lets a spare run the train function once, so that it is warm when it gets a rank.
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


def agent_service(options: Options, agent: AgentContext) -> AgentService | None:
    if not options.rehearse:
        return None
    from resilient_run.ext.rehearsal.agent import RehearsalService

    return RehearsalService(options, agent)


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.rehearsal.policy import RehearsalPolicy

    return RehearsalPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    if options.rehearse:
        yield "resilient.ext.rehearsal.worker"
