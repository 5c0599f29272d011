"""Runs the command of `--notice` in each second, and reports the preemption that it announces."""

import asyncio
import math
import time

from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.durations import seconds_in
from resilient_run.core.guarded import run_guarded
from resilient_run.core.threads import in_thread
from resilient_run.options import Options

EVERY_S, TIMEOUT_S = 1.0, 10.0
LEAD_S = 120.0
"""A node trains on until so much of a long notice is left, or until its grace period begins."""
NO_NOTICE = 1


class NoticeService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._command, self._grace_s, self._agent = options.notice, options.config.grace_s, agent
        self._has_warned = False
        self._task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        self._task = asyncio.create_task(self._watch())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        by_s = math.inf
        while True:
            # A command may repeat the first length of a notice. It may also withdraw the notice.
            within_s, now_s = await self._ask(), time.monotonic()
            by_s = math.inf if within_s == math.inf else min(by_s, now_s + within_s)
            if by_s - now_s <= max(LEAD_S, self._grace_s):
                break
            await asyncio.sleep(EVERY_S)
        self._agent.pump.feed(nm.Preempted(min(within_s, max(by_s - now_s, 0.0))))

    async def _ask(self) -> float:
        """Return the time that this machine has left."""
        began_s = time.monotonic()
        try:
            answer = await asyncio.wrap_future(
                in_thread(run_guarded, ["/bin/sh", "-c", self._command], TIMEOUT_S)
            )
        except OSError as error:
            return self._warn(f"cannot be started: {error}")
        if answer is None:
            return self._warn(f"has not ended within {TIMEOUT_S:g} s")
        code, output, errors = answer
        if code == NO_NOTICE:
            return math.inf
        if code:
            return self._warn(f"has ended with exit code {code}: {errors.strip()[-200:]}")
        if (given_s := seconds_in(output.strip().removeprefix("-"))) is None:
            return self._grace_s
        is_over = output.lstrip().startswith("-")
        return 0.0 if is_over else max(given_s - (time.monotonic() - began_s), 0.0)

    def _warn(self, problem: str) -> float:
        if not self._has_warned:
            self._has_warned = True
            self._agent.say(f"a preemption may come unnoticed, because --notice {problem}")
        return math.inf
