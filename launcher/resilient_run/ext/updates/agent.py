"""Gives each worker of this node its code version, and takes part in updates."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    Worker,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.updates.messages import CODE_VERSION, CodeSettings, RunsCode
from resilient.ext.updates.source_cache import SourceCache
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.control import CommandHandler, ControlReply, DrainCommand, Respond
from resilient_run.core.agent.service import AgentService, Handlers
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.parts import PlanPart
from resilient_run.core.workers.starter import failed_start
from resilient_run.ext.updates import code_versions
from resilient_run.ext.updates.command import UpdateCommand
from resilient_run.ext.updates.node_policy import FollowUpdate, KnownCode
from resilient_run.options import Options
from resilient_run.report.text.words import update_text

if TYPE_CHECKING:
    from resilient_run.ext.updates.requests import UpdateRequests

FIRST_CANARY = 10**9  # the number of the first spare for `_try_code`. No leader counts so far.


@dataclass
class _KeptCode:
    """The code versions of all jobs of this agent, and the digest of the one that has run last."""

    cache: SourceCache = field(default_factory=SourceCache.create)
    digest: str = ""


class UpdateService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self._kept = agent.host.keep(_KeptCode, _KeptCode)
        others = agent.network.other_agents(
            code_versions.QUESTION, code_versions.TIMEOUT_S, code_versions.MAX_ANSWER_BYTES
        )
        self._code = code_versions.CodeVersions(
            options.launch, options.node, others, agent.say, agent.give_up, self._kept.cache
        )
        self._requests: UpdateRequests | None = None  # from the first update on
        self._num_canaries = 0

    # ------------------------------------------------------------ code versions

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        return CodeSettings.update(settings, cache_paths=self._kept.cache.paths)

    def add_to_environment(self, order: ev.StartWorker, values: dict[str, str | None]) -> None:
        digest = RunsCode.of(order).code or self._kept.digest
        values[CODE_VERSION] = digest or None
        self._code.prepare(digest)

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        if isinstance(event, nm.Changed) and isinstance(event.change, PlanPart):
            self._code.follow(event.change.plan)

    def on_effect(self, effect: object) -> None:
        if isinstance(effect, nm.EnterGeneration):  # ranks may continue in new processes
            asyncio.get_running_loop().call_soon(
                self._code.prepare, RunsCode.among(effect.plan.extras).code
            )

    def add_to_start(self, start: wire.Start) -> wire.Start:
        assert self._agent.pool.plan is not None
        return RunsCode.update(start, code=RunsCode.among(self._agent.pool.plan.extras).code)

    def questions(self) -> Mapping[str, Callable[..., Awaitable[object]]]:
        return {code_versions.QUESTION: self._code.answer}

    async def close(self) -> None:
        if (published := self._agent.state.plans.published) is not None:
            self._kept.digest = RunsCode.among(published.extras).code

    # ------------------------------------------------------------ updates

    def _updates(self) -> UpdateRequests:
        if self._requests is None:
            from resilient_run.ext.updates.requests import UpdateRequests

            agent = self._agent
            self._requests = UpdateRequests(
                self._options,
                self._code,
                self._try_code,
                lambda: agent.state,
                agent.pump.ask_leader,
            )
        return self._requests

    def commands(self) -> Mapping[type[Any], CommandHandler]:
        return {UpdateCommand: self._update, DrainCommand: self._explain_wait}

    async def _update(self, command: UpdateCommand, respond: Respond) -> None:
        await self._updates().serve(command, respond)

    async def _explain_wait(self, command: DrainCommand, respond: Respond) -> None:
        if self._updates().is_switching():
            respond(ControlReply("a node with ranks leaves only after the probation of the update"))

    def effects(self) -> Handlers:
        return {FollowUpdate: lambda effect: self._updates().follow(effect)}

    async def _try_code(self, digest: str) -> ev.WorkerExited | None:
        """Run a spare with this code version, of which the job hears nothing. Return None if it
        reaches the train function, and else its end. It is killed in any case."""
        starter, worker = (
            self._agent.starter,
            Worker(self._options.node, FIRST_CANARY + self._num_canaries),
        )
        self._num_canaries += 1
        result: asyncio.Future[ev.WorkerExited | None] = asyncio.get_running_loop().create_future()

        def listen(message: object) -> None:
            if isinstance(message, ev.WorkerReady | ev.WorkerExited) and not result.done():
                result.set_result(message if isinstance(message, ev.WorkerExited) else None)

        try:
            order = ev.StartWorker(worker, None, starter.restart_count, extras(RunsCode(digest)))
            starter.fork(order, None).listener = listen
        except OSError as error:
            return failed_start(worker, error)
        try:
            return await result
        finally:
            self._agent.processes.kill(worker)

    def on_job_end(self) -> None:
        if self._requests is not None:
            self._requests.end_with_job()

    def add_to_status(self, status: dict[str, Any]) -> None:
        update = KnownCode.of(self._agent.state).newest
        status["update"] = update_text(update) if update else ""
