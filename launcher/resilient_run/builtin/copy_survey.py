"""Asks all nodes for their copies of the state, for `resilient status` and the live page.

The nodes are asked only while somebody looks, so the training pays nothing. The answer has a socket
of its own, because a silent node must not delay the rest of the status.
"""

import asyncio
import math
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from resilient.core import on_demand
from resilient.core.protocol.model import StateCopy
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.network.status import OwnSocket
from resilient_run.options import Options

if TYPE_CHECKING:
    from resilient_run.report import copies as copies_report
else:
    copies_report = on_demand.module("resilient_run.report.copies")

QUESTION = "copies"
SOCKET_NAME = "copies.sock"
TIMEOUT_S = 5.0
MAX_AT_ONCE = 128
PAUSE_PER_NODE_S = 0.05
"""The live page asks a large job less often."""


class CopySurvey(AgentService):
    """The questions and the answers of one agent."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._node, self._agent = options.node, agent
        self._socket = OwnSocket(
            agent.run_directory, SOCKET_NAME, lambda client: self._spawn(self._answer(client))
        )
        self._tasks: set[asyncio.Task[Any]] = set()
        self._newest: copies_report.JobCopies | None = None
        self._stale_s = -math.inf

    async def open(self) -> None:
        self._socket.start(asyncio.get_running_loop())

    async def close(self) -> None:
        self._socket.close(asyncio.get_running_loop())

    def questions(self) -> Mapping[str, Callable[..., Awaitable[object]]]:
        return {QUESTION: self.own}

    async def own(self) -> copies_report.NodeCopies | None:
        """Return the copies of the state that this node has now. None: it has no protected rank."""
        agent = self._agent
        plan, memory = agent.pool.plan, agent.memory
        if plan is None or agent.pool.is_closed or not agent.pool.managed:
            return None
        readings = [process.page.read() for process in agent.heartbeats.living_ranks().values()]
        labels = [
            StateCopy(reading.step, "live", reading.generation, shard, reading.num_shards)
            for reading in readings
            for shard in reading.shards
        ]
        labels += [image.label for image in memory.shared.checkpoints()]
        found = copies_report.NodeCopies(
            plan.generation,
            labels,
            interval=memory.shared.interval,
            shortage=memory.budget.shortage,
        )
        for service in agent.services:
            if isinstance(service, copies_report.CopyKeeper):
                found = service.add_to_copies(found)
        generation, first = plan.generation, plan.resume_point.step
        labels = [one for one in found.labels if one.generation == generation or one.step <= first]
        return msgspec.structs.replace(found, labels=labels)

    async def _ask(self, node: str) -> copies_report.NodeCopies | None:
        return await self._agent.network.ask(node, QUESTION, copies_report.NodeCopies, TIMEOUT_S)

    def recent(self) -> dict[str, Any]:
        """Return the last result at once, and begin to renew it."""
        if not self._tasks and time.monotonic() > self._stale_s:
            self._spawn(self._survey())
        return msgspec.structs.asdict(self._newest or copies_report.JobCopies())

    async def _survey(self) -> copies_report.JobCopies:
        plan, own = await self._agent.network.whole_plan(), self._node
        if plan is None:
            return copies_report.JobCopies()
        answers: dict[str, copies_report.NodeCopies | None] = {}
        limit = asyncio.Semaphore(MAX_AT_ONCE)

        async def ask(node: str) -> None:
            async with limit:
                answers[node] = await (self.own() if node == own else self._ask(node))

        tasks = [asyncio.create_task(ask(node)) for node in plan.nodes]
        await asyncio.wait(tasks, timeout=TIMEOUT_S)
        for task in tasks:
            task.cancel()
        self._newest = copies_report.job_copies(plan, answers)
        self._stale_s = time.monotonic() + PAUSE_PER_NODE_S * plan.num_nodes
        return self._newest

    async def _answer(self, client: socket.socket) -> None:
        with client, suppress(OSError):  # the client has gone, or does not read
            client.send(msgspec.json.encode(await self._survey()) + b"\n")

    def _spawn(self, work: Coroutine[Any, Any, object]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
