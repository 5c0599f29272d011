"""Tells the workers to look for values that are not finite."""

from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.nan.messages import NanSettings
from resilient_run.core.agent.service import AgentService


class NanService(AgentService):
    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        return NanSettings.update(settings, checks_finite=True)
