"""Tells `resilient-srun` at once that the job ends, because the last work may take long."""

from __future__ import annotations

from resilient_run import slurm
from resilient_run.agent.service import AgentService


class SrunService(AgentService):
    def on_job_end(self) -> None:
        slurm.tell_end()
