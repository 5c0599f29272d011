"""Lets a script run several trainings, one after another.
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

REQUIRES = ("nan", "storage")


def agent_service(options: Options, agent: AgentContext) -> AgentService:
    from resilient_run.ext.trainings.agent import TrainingService

    return TrainingService(options, agent)


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.trainings.policy import TrainingsPolicy

    return TrainingsPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.trainings.worker"
