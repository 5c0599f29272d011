"""Puts an agent together from the kernel, the built-in services and those of the extensions."""

import asyncio
import os
from contextlib import closing

from resilient.core import extensions
from resilient_run.builtin.copy_survey import CopySurvey
from resilient_run.builtin.drain import CommandService
from resilient_run.builtin.preloading import Preloader
from resilient_run.builtin.status import StatusService
from resilient_run.builtin.terminal import TerminalService
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.loop import Agent
from resilient_run.core.agent.service import AgentResult, AgentService
from resilient_run.options import Options
from resilient_run.output.console import Console


def run_jobs(options: Options, host: AgentHost) -> AgentResult:
    """Run this node of the job of each training, and return the result of the last one."""
    if "trainings" not in extensions.installed(extensions.LAUNCHER):
        return run_job(options, host)
    from resilient_run.ext.trainings import sequence

    return sequence.run(options, host, run_job)


def run_job(options: Options, host: AgentHost) -> AgentResult:
    """Run this node of one job to its end.

    Raises:
        ConfigError: the job cannot begin.
    """
    console = Console(is_program=options.adapt)
    with closing(Agent(options, host, console)) as agent:
        agent.services.extend(create_services(options, agent.context, console))
        return asyncio.run(agent.serve())


def create_services(options: Options, agent: AgentContext, console: Console) -> list[AgentService]:
    """Return the services that these options turn on. Those that are off are not imported."""
    survey = CopySurvey(options, agent)
    services: list[AgentService] = [TerminalService(options, agent, console)]
    if options.on_incident:
        from resilient_run.builtin.on_incident import IncidentService

        services.insert(0, IncidentService(options, agent))
    # The page of one node shows the history that it gets from the leader.
    if options.dashboard or options.metrics or options.rendezvous.has_peers:
        from resilient_run.builtin.dashboard import DashboardService

        services.append(DashboardService(options, agent, survey))
    services += StatusService(agent), survey, Preloader(options, agent)
    if options.notice:
        from resilient_run.builtin.notice import NoticeService

        services.append(NoticeService(options, agent))
    if "RESILIENT_SRUN" in os.environ:
        from resilient_run.builtin.srun import SrunService

        services.append(SrunService(agent.host))
    services += extensions.create(extensions.LAUNCHER, "agent_service", options, agent)
    if options.rendezvous.has_peers:
        from resilient_run.builtin.compiler_cache.service import CacheService

        services.append(CacheService(options, agent))
    return [*services, CommandService(options, agent)]
