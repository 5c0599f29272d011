"""The code versions of one node: it gets that of each plan, and that of each new process.

A worker waits by itself until its version is in the source cache.
"""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from resilient.core import on_demand
from resilient.ext.updates import source_cache as tables
from resilient.ext.updates import version as versions
from resilient.ext.updates.messages import RunsCode, UpdatePoint
from resilient.ext.updates.source_cache import (
    VERSIONS,
    SourceCache,
)
from resilient_run.core.agent.network import OtherAgents
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.zygote.zygote import Launch
from resilient_run.ext.updates.messages import NO_ANSWER, NOWHERE, RETRY_S

if TYPE_CHECKING:
    from resilient_run.ext.updates import code_exchange
else:
    code_exchange = on_demand.module("resilient_run.ext.updates.code_exchange")

QUESTION = "code"
TIMEOUT_S = 10.0
MAX_ANSWER_BYTES = 8 * versions.MAX_BYTES
STANDBY_S = 30.0
"""The longest time after which a node without ranks asks again what the job has imported."""


class CodeVersions:
    """All code versions of this node.

    Args:
        say: prints one line for the user.
        leave: ends this node with a reason.
        cache: the source cache of an earlier job of this agent.
    """

    def __init__(
        self,
        launch: Launch,
        node: str,
        others: OtherAgents,
        say: Callable[[str], None],
        leave: Callable[[str], None],
        cache: SourceCache | None = None,
    ) -> None:
        self.cache = cache or SourceCache.create()
        self._launch, self._node, self._others = launch, node, others
        self._say, self._leave = say, leave
        self._plan: NodePlan | None = None
        self._has_had_ranks = False
        self._tasks: dict[str, asyncio.Task[Any]] = {}
        self._said: set[str] = set()
        self._refused: set[str] = set()

    def follow(self, plan: NodePlan) -> None:
        """Get the version of a published plan. Leave the job if this is impossible."""
        self._plan = plan
        self._has_had_ranks |= plan.own is not None
        if code := RunsCode.among(plan.extras).code:
            self._once(self._follow, code)

    def prepare(self, digest: str) -> None:
        """Get the version of a new process, or let this process know why it cannot be had."""
        if digest in self._refused:  # the user may have copied the files since
            self.cache.put(tables.REFUSALS, {digest: ""}, replaces=True)
            self._refused.remove(digest)
        if digest:
            self._once(self._prepare, digest)

    async def obtain(self, digest: str, holder: str = "") -> str:
        """Put a version in the cache, and return "" or why not. holder: a node that has it."""
        while True:
            with suppress(OSError):  # a lack of file descriptors says nothing about the code
                if self.cache.has(VERSIONS, digest):
                    return ""
                break
            await asyncio.sleep(RETRY_S)
        return await asyncio.shield(self._once(self.exchange.obtain, digest, holder))

    async def answer(self, topic: str = "") -> bytes:
        """Answer "listing DIGEST" or "sources DIGEST PREFIX,...", with prefixes of checksums.
        Nothing follows the signature if this node lacks the version."""
        return await self.exchange.answer(topic)

    @functools.cached_property
    def exchange(self) -> code_exchange.CodeExchange:
        """A node that has no other nodes, and gets no update, never needs this."""
        return code_exchange.CodeExchange(
            self._launch, self._node, self._others, self.cache, self._ranked
        )

    def _ranked(self) -> list[str]:
        return list(self._plan.ranked) if self._plan is not None else []

    def _once[T](
        self, work: Callable[..., Coroutine[Any, Any, T]], digest: str, *more: str
    ) -> asyncio.Task[T]:
        """Return the task that does this work for a version. Start it unless it still runs."""
        key = f"{work.__name__} {digest}"
        if key not in self._tasks:
            task = self._tasks[key] = asyncio.create_task(work(digest, *more))
            task.add_done_callback(lambda _: self._tasks.pop(key))
        return self._tasks[key]

    def _is_current(self, digest: str) -> bool:
        return self._plan is not None and RunsCode.among(self._plan.extras).code == digest

    async def _follow(self, digest: str) -> None:
        while (why := await self.obtain(digest)) == NO_ANSWER and self._is_current(digest):
            self._say_once("this node waits for the code of the job, because no node answers")
        if why == NOWHERE:
            self._say_once("no node has the job's code any more, so the files on disk count")
            self.cache.put(tables.LOST, {digest: ""})
            return
        # A node without ranks does not run the train function, which may import further files.
        pause_s = 2 * RETRY_S
        while why in ("", NO_ANSWER, NOWHERE):
            await asyncio.sleep(pause_s := min(2 * pause_s, STANDBY_S))
            if self._has_had_ranks or not self._is_current(digest):
                return
            why = await self.exchange.fetch(digest, "")
            why = "" if self._has_had_ranks else why
        if self._is_current(digest):
            self._leave(f"this node does not join the job: {why}")

    async def _prepare(self, digest: str) -> None:
        if (why := await self.obtain(digest)) and not self._is_current(digest):
            is_probation = (
                self._plan is not None
                and UpdatePoint.of(self._plan.resume_point).probation is not None
            )
            if is_probation and not self._has_had_ranks and why not in (NO_ANSWER, NOWHERE):
                # It lacks the code to which the job may return. Its machine is not to blame.
                self._leave(f"this node does not join the job: {why}")
                return
            refusal = f"node {self._node} cannot run this code: {why}"
            self.cache.put(tables.REFUSALS, {digest: refusal}, replaces=True)
            self._refused.add(digest)

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._say(line)
