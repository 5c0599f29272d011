"""Lets the exchange of the compiler caches follow the plans, and answer other agents."""

from collections.abc import Awaitable, Callable, Mapping

from resilient.core.protocol import wire
from resilient_run.builtin.compiler_cache import sharing
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.parts import PlanPart
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.options import Options

TIMEOUT_S = 10.0
MAX_ANSWER_BYTES = 256 << 20


class CacheService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._variables: Mapping[str, str] = {}  # with which the script has moved the caches
        others = agent.network.other_agents(sharing.QUESTION, TIMEOUT_S, MAX_ANSWER_BYTES)
        self._sharing = sharing.CacheSharing(
            options.node, others, lambda: self._variables, agent.say
        )

    def questions(self) -> Mapping[str, Callable[..., Awaitable[object]]]:
        return {sharing.QUESTION: self._sharing.answer}

    def on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        if isinstance(message, wire.CacheVariables):
            self._variables = message.values

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        if isinstance(event, nm.Changed) and isinstance(event.change, PlanPart):
            self._sharing.follow(event.change.plan)

    def stop(self) -> None:
        self._sharing.close()
