"""Gives each rank the faults of `--inject` that are still due, and names those that never came."""

import time

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import (
    Outcome,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.inject.injections import OF_MACHINES, parse
from resilient.ext.inject.messages import InjectSettings, InjectStart
from resilient.ext.trainings.messages import TrainingConfig
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentResult, AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.ext.inject.injected_faults import FaultLedger
from resilient_run.options import Options


class InjectService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self._faults = agent.host.keep(FaultLedger, lambda: FaultLedger(options.injections))
        self._faults.training = TrainingConfig.of(options.config).training.number
        self._by_rank: dict[int, tuple[str, ...]] = {}  # in the generation that is entered

    async def open(self) -> None:
        if any(parse(spec).kind in OF_MACHINES for spec in self._options.injections):
            from resilient_run.ext.machines.agent import MachineService

            for service in self._agent.services:
                if isinstance(service, MachineService):
                    service.node_tests.spoil = self._faults.spoil

    def on_effect(self, effect: object) -> None:
        agent = self._agent
        if isinstance(effect, nm.EnterGeneration):
            plan, pages = effect.plan, [process.page for process in agent.processes.values()]
            self._note_ranks(plan)
            due = self._faults.of_members(plan.generation, plan.members, pages, time.monotonic())
            self._by_rank = dict(zip((member.rank for member in plan.members), due, strict=True))
        elif isinstance(effect, ev.StartWorker) and not agent.pool.managed:
            newest = agent.state.plans.newest
            if effect.slot is not None and newest is not None:
                self._note_ranks(newest)

    def _note_ranks(self, plan: NodePlan) -> None:
        ranks = [member.rank for member in plan.members]
        self._faults.note_ranks(plan.generation, ranks, plan.world_size)

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        return InjectSettings.update(settings, is_on=True)

    def add_to_start(self, start: wire.Start) -> wire.Start:
        return InjectStart.update(start, injections=self._by_rank[start.rank])

    def poll(self) -> None:
        self._faults.observe(process.page for process in self._agent.processes.values())

    def on_exit(self, process: WorkerProcess, status: int) -> None:
        self._faults.on_exit(process.page)

    def report(self, result: AgentResult) -> None:
        """Keep the user from taking the job for a practice that it was not."""
        if result.end.outcome is Outcome.DONE and not self._agent.host.goes_on:
            has_peers = self._options.rendezvous.has_peers
            where = " of this node" if has_peers else ""
            why = f"no rank{where} came to this place"
            if not self._agent.pool.managed:
                why = "it needs a train function. Send a rank SIGKILL or SIGSTOP yourself"
            for spec in self._faults.missed(has_peers=has_peers, leads=result.leads):
                self._agent.say(f"--inject {spec} did not happen: {why}")
