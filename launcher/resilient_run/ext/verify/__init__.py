"""Detects silent data corruption by comparing replicas and repeating steps.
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

REQUIRES = ("nan",)


def agent_service(options: Options, agent: AgentContext) -> AgentService | None:
    if not options.verify_every:
        return None
    from resilient_run.ext.verify.agent import VerifyService

    return VerifyService(options.verify_every)


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.verify.policy import VerifyPolicy

    return VerifyPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    if options.verify_every:
        yield "resilient.ext.verify.worker"
        yield "resilient.ext.verify.call"
        yield "resilient.ext.verify.checks"
