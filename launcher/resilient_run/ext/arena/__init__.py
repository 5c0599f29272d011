"""Keeps the state in memory that outlives its process, and skips its initialization.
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
    if options.arena == "no":
        return None
    from resilient_run.ext.arena.agent import ArenaService

    return ArenaService(options, agent)


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.arena.policy import ArenaPolicy

    return ArenaPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.arena.worker"
    yield "resilient.ext.arena.call"
    if options.arena != "no":
        yield "resilient.ext.arena.state"
