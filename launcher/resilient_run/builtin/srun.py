"""Tells `resilient-srun` when a job ends, and whether another one follows."""

from resilient_run import slurm_step
from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.service import AgentResult, AgentService


class SrunService(AgentService):
    """It comes before the extensions, so it finishes after they have decided what follows."""

    def __init__(self, host: AgentHost) -> None:
        self._host = host

    def on_job_end(self) -> None:
        slurm_step.tell_end()  # at once, because the last work may take long

    async def finish(self, result: AgentResult) -> AgentResult:
        if result.has_seen_end and self._host.goes_on:
            slurm_step.tell_next_job()
        return result
