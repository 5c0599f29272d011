"""Runs the services of `--service`, and reports how the ranks wait for any service."""

import time
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Outcome,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.services.messages import ExcuseRanks, WaitSettings
from resilient.ext.services.page_rows import ServiceRows
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.service import AgentResult, AgentService, Handlers
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.ext.services.excuses import Excuses
from resilient_run.ext.services.usage import NodeServices
from resilient_run.options import Options

if TYPE_CHECKING:
    from resilient_run.ext.services.supervisor import ServiceSupervisor


class ExternalServices(AgentService):
    """A script may also wait for a service that this node does not run. So only the supervisor of
    the instances depends on the options."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self._supervisor = _supervisor_of(options, agent.host) if options.instances else None
        earlier = self._restarts()
        self._usage = NodeServices(options.node, lambda: self._restarts() - earlier)
        self._has_outcome = False
        self._excuses: Excuses | None = None

    def _restarts(self) -> Counter[str]:
        return self._supervisor.restarts if self._supervisor else Counter()

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        settings = WaitSettings.update(
            settings, wait_timeout_s=self._options.config.outage_timeout_s
        )
        if (supervisor := self._supervisor) is None:
            return settings
        return WaitSettings.update(
            settings, desk_path=supervisor.path, services=supervisor.settings
        )

    async def before_join(self) -> None:
        if self._supervisor is not None:
            self._supervisor.start(self._agent.run_directory)

    def effects(self) -> Handlers:
        return {ExcuseRanks: self._excuse}

    def _excuse(self, effect: ExcuseRanks) -> None:
        if self._excuses is not None:
            self._excuses.excuse(effect.generation)

    def on_effect(self, effect: object) -> None:
        if isinstance(effect, nm.EnterGeneration):
            plan, own = effect.plan, effect.plan.own
            turn = own.members[0].rank / plan.world_size if own and plan.num_nodes > 1 else None
            self._excuses = Excuses(self._agent.heartbeats.detector, plan.generation, turn)
            if self._supervisor is not None:
                self._supervisor.enter(own.node_rank if own else None, plan.num_nodes)
        elif isinstance(effect, ev.Close | ev.Stop):
            # Report the final sums, while the leader still waits for the workers to end.
            self._has_outcome = True
            self._count(self._agent.processes.values())
            if used := self._usage.take():
                self._agent.pump.see(used)

    def on_exit(self, process: WorkerProcess, status: int) -> None:
        self._count([process])

    def _count(self, processes: Iterable[WorkerProcess]) -> None:
        for process in processes:
            if process.slot is not None:
                self._usage.add(
                    process.worker, process.slot.local_rank, ServiceRows(process.page).uses()
                )

    def poll(self) -> None:
        """Read how the ranks wait for services, and name the long waits and the restarts."""
        agent, plan = self._agent, self._agent.pool.plan
        if self._supervisor is not None:
            trains = plan is not None and agent.pool.trains(plan)
            step = agent.heartbeats.newest_step if trains else None
            for line in self._supervisor.poll(step):
                if not self._has_outcome:  # a rank that ends may leave a load, which is no fault
                    agent.say(f"step {step}: {line}" if trains else line)
        if plan is None or not plan.members:
            return
        living = agent.heartbeats.living_ranks()
        self._count(living.values())
        self._ask_for_excuse(living.values())
        waits = {rank: ServiceRows(process.page).current_wait() for rank, process in living.items()}
        for line in self._usage.note_waits({rank: wait for rank, wait in waits.items() if wait}):
            agent.say(f"step {agent.heartbeats.newest_step}: {line}")
        if used := self._usage.take_if_due(plan, plan.members[0].rank, time.monotonic()):
            agent.pump.see(used)

    def _ask_for_excuse(self, ranks: Iterable[WorkerProcess]) -> None:
        waited_s = {
            process.worker: sum(use.waited_s for use in ServiceRows(process.page).uses().values())
            for process in ranks
        }
        if self._excuses is not None and (request := self._excuses.observe(waited_s)):
            self._agent.pump.see(request)

    def add_to_status(self, status: dict[str, Any]) -> None:
        status["services"] = {name: use._asdict() for name, use in self._usage.uses.items()}
        status["instances"] = self._supervisor.describe() if self._supervisor else []
        status["awaited"] = {rank: wait.name for rank, wait in self._usage.waits.items()}

    def report(self, result: AgentResult) -> None:
        """Keep the user from taking the job for a practice that it was not."""
        is_last = result.end.outcome is Outcome.DONE and not self._agent.host.goes_on
        if is_last and self._supervisor is not None:
            where = " of this node" if self._options.rendezvous.has_peers else ""
            for spec in self._supervisor.missed():
                self._agent.say(
                    f"--inject {spec} did not happen: no instance{where} was ready then"
                )


def _supervisor_of(options: Options, host: AgentHost) -> ServiceSupervisor:
    """Return the supervisor, which outlives the job of one training."""
    from resilient_run.ext.services.instance import InstanceLimits
    from resilient_run.ext.services.supervisor import ServiceSupervisor

    def create() -> ServiceSupervisor:
        limits = InstanceLimits(options.config.outage_timeout_s, options.service_timeout)
        supervisor = ServiceSupervisor(options.instances, limits, options.service_injections)
        host.cleanup.callback(supervisor.close)
        return supervisor

    return host.keep(ServiceSupervisor, create)
