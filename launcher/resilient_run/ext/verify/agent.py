"""Tells the workers how often to verify a step."""

from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.verify.messages import VerifySettings
from resilient_run.core.agent.service import AgentService


class VerifyService(AgentService):
    def __init__(self, every: int) -> None:
        self._every = every

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        return VerifySettings.update(settings, verify_every=self._every)
