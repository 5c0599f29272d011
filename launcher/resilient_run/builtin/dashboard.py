"""Serves the page and the metrics of the job, and gives other nodes its history for their pages."""

from collections.abc import Awaitable, Callable, Mapping

from resilient_run.builtin.copy_survey import CopySurvey
from resilient_run.builtin.status import describe
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.options import Options
from resilient_run.output import web


class DashboardService(AgentService):
    def __init__(self, options: Options, agent: AgentContext, survey: CopySurvey) -> None:
        self._network = agent.network
        self._web = web.Web(
            options,
            agent.journal.path,
            lambda: describe(agent),
            agent.say,
            survey.recent,
            self._ask_for_history,
        )

    async def open(self) -> None:
        await self._web.start()

    def questions(self) -> Mapping[str, Callable[..., Awaitable[object]]]:
        return {web.QUESTION: self._web.history}

    async def close(self) -> None:
        await self._web.end()

    async def _ask_for_history(self) -> bytes | None:
        """Return what the page of the leader shows of the past, or None if it does not answer."""
        if (leader := self._network.contacts.leader) is None:
            return None
        if leader not in self._network.contacts.nodes:  # a node of a large job knows only a few
            await self._network.look_around()
        timeout_s, max_bytes = web.HISTORY_TIMEOUT_S, web.MAX_HISTORY_BYTES
        return await self._network.ask(leader, web.QUESTION, bytes, timeout_s, max_bytes)
