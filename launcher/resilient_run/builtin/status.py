"""Describes what this node does, for `resilient status`, the progress line and the dashboard."""

import asyncio
import time
from typing import Any

from resilient.core.protocol.model import Phase, Status
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.decisions.job.readiness import readiness
from resilient_run.core.decisions.state import JobState
from resilient_run.core.network.status import StatusServer
from resilient_run.report import features


class StatusService(AgentService):
    """Answers `resilient status`."""

    def __init__(self, agent: AgentContext) -> None:
        self._server = StatusServer(agent.run_directory, lambda: describe(agent))

    async def open(self) -> None:
        self._server.start(asyncio.get_running_loop())

    async def close(self) -> None:
        self._server.close(asyncio.get_running_loop())


def describe(agent: AgentContext) -> dict[str, Any]:
    """Return the status of this node as JSON values."""
    ranks, job = agent.heartbeats.describe(), agent.leadership.job
    phase = job.phase.value if job is not None else _phase(agent.state)
    if phase == Phase.FORMING.value and "training" in ranks["states"].values():
        phase = Phase.RUNNING.value  # an unmodified script stays in the phase FORMING
    status = {
        "phase": phase,
        "leads": agent.leadership.leads,
        "wait": _wait(job),
        "standby": readiness(job) if job is not None else _standby(agent.state),
        **ranks,
        "recoveries": agent.pool.num_entered if agent.pool.managed else agent.starter.restart_count,
        "since_s": round(time.monotonic() - agent.start_s, 3),
    }
    for service in agent.services:
        service.add_to_status(status)
    return status


def _wait(job: JobState | None) -> dict[str, Any] | None:
    """Return the wait of the job, which only the leader knows."""
    if job is None or job.wait is None or job.wait.kind == features.machines.NEXT_TEST_WAIT:
        return None
    until_s = job.wait.until_s
    left_s = None if until_s is None else until_s - time.monotonic()
    return {"kind": str(job.wait.kind), "text": job.wait.text, "left_s": left_s}


def _standby(state: NodeState) -> dict[str, str]:
    """Say whether this node is ready, if it has no ranks. Only the leader knows this of others."""
    plan, own, workers = state.plans.newest, state.config.node, state.inventory.workers
    if plan is None or plan.own is not None:
        return {}
    if not workers:
        return {own: "not ready: it has no workers; the leader says why"}
    if any(worker.status is not Status.READY for worker in workers.values()):
        return {own: "not ready: its workers are starting"}
    return {own: "ready"}


def _phase(state: NodeState) -> str:
    """Return the phase of a node that does not know the phase of the job."""
    if state.lease.fenced or state.lease.is_lost:
        return "disconnected"
    if state.plans.published is None:
        return "forming"
    return "running" if state.plans.entered == state.plans.published.generation else "waiting"
