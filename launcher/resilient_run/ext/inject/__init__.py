"""Injects the faults of `--inject`, and records the runs of `resilient check`.
Begin to read at agent.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient_run.core.agent.context import AgentContext
    from resilient_run.core.agent.service import AgentService
    from resilient_run.options import Options

REQUIRES = ("machines", "trainings")


def agent_service(options: Options, agent: AgentContext) -> AgentService | None:
    if not options.injections:
        return None
    from resilient_run.ext.inject.agent import InjectService

    return InjectService(options, agent)


def preloaded_modules(options: Options) -> Iterator[str]:
    if options.injections:
        yield "resilient.ext.inject.worker"
        yield "resilient.ext.inject.call"
