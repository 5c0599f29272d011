"""Starts a zygote in place of a lost one, so that the node stays in the job with its memory.

A new zygote imports torch from a storage that may have an outage. So the agent tries again after
growing delays. All attempts share one socket, in which the requests wait. To the job, the workers
of this node only start slowly, and no attempt counts as their death. The first zygote gets only one
such attempt if it dies in its imports, because these may never work.
"""

import asyncio
import os
import signal
import socket
import time
from collections.abc import Callable

from resilient.core.system_calls import pidfd_open
from resilient_run.core.agent import init_reaper
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.waits import wait_until_stuck
from resilient_run.core.workers.pool import WorkerPool
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote.zygote import AlwaysKillGroup

FIRST_DELAY_S, MAX_DELAY_S = 1.0, 30.0
ZYGOTE = "the process that starts the workers"
LOST_ZYGOTE = f"{ZYGOTE} has ended, or is stopped"


class ZygoteKeeper:
    """Makes sure that the node has a zygote, or ends the node.

    Args:
        say, fail, give_up: see `AgentContext`.
        has_ended: returns whether this node has ended.
    """

    def __init__(
        self,
        options: AgentOptions,
        zygote: ZygoteChannel,
        pool: WorkerPool,
        *,
        say: Callable[[str], None],
        fail: Callable[[Exception], None],
        give_up: Callable[[str], None],
        has_ended: Callable[[], bool],
    ) -> None:
        self._options, self._zygote = options, zygote
        self._pool, self._processes = pool, pool.processes
        self._say, self._fail, self._give_up = say, fail, give_up
        self._has_ended = has_ended
        self._by_s = 0.0  # when the agent stops trying to replace a lost zygote
        self._watch: asyncio.Task[None] | None = None

    def watch_imports(self, is_warm: asyncio.Future[None]) -> str:
        """Give up the first zygote if it gets stuck in its imports. Return their names."""
        modules = ", ".join(("torch", *self._options.launch.preload))

        async def watch() -> None:
            how = await wait_until_stuck(self._zygote.pid, self._options.config.start_s)
            self._processes.kill_without_zygote()
            self._give_up(f"{ZYGOTE} should import {modules}, but {how}")

        task = self._watch = asyncio.create_task(watch())
        is_warm.add_done_callback(lambda _: task.cancel())
        return modules

    def replace(self) -> None:
        """Replace the zygote, whose workers end with it. End this node if that is not possible."""
        self._processes.kill_without_zygote()
        if self._watch is not None:
            self._watch.cancel()
        if self._zygote.is_warm:
            self._by_s = time.monotonic() + self._options.config.outage_timeout_s
        if self._has_ended() and not self._pool.managed:  # else a checkpoint may need a writer
            return
        try:
            theirs = self._zygote.reopen()
        except OSError as error:
            self._fail(error)
            return
        keeps = ", and the node keeps its memory" if self._pool.managed else ""
        self._say(f"{LOST_ZYGOTE}. A new one takes its place{keeps}")

        async def start() -> None:
            how = await keep_starting(self._zygote, theirs, self._options, self._by_s)
            self._processes.kill_without_zygote()
            over = ", and --outage-timeout is over" if self._by_s else ""
            self._give_up(f"{LOST_ZYGOTE}{over}. The last new one {how}")

        task = self._watch = asyncio.create_task(start())
        task.add_done_callback(lambda _: theirs.close())  # so the socket shows the next loss
        if self._pool.managed:
            self._zygote.send(AlwaysKillGroup())
        self._processes.expect_zygote().add_done_callback(lambda _: task.cancel())


async def keep_starting(
    zygote: ZygoteChannel, theirs: socket.socket, options: AgentOptions, until_s: float
) -> str:
    """Start zygotes until this time. Cancel this when one of them has completed its imports.

    Returns:
        What has happened to the last one, as the end of a sentence.
    """
    delay_s = FIRST_DELAY_S
    while True:
        try:
            zygote.start_again(options.launch, theirs)
            init_reaper.reap_if_first(asyncio.get_running_loop(), zygote.pid)
            how = await _wait_for_failure(zygote.pid, options.config.start_s)
        except OSError as error:
            how = f"could not be started: {error}"
        os.kill(zygote.pid, signal.SIGKILL)  # it is not reaped yet
        if (left_s := until_s - time.monotonic()) <= 0:
            return how
        await asyncio.sleep(min(delay_s, left_s))
        delay_s = min(2 * delay_s, MAX_DELAY_S)


async def _wait_for_failure(pid: int, timeout_s: float) -> str:
    """Wait until this process has ended or is stuck, and say which it is."""
    loop, pidfd = asyncio.get_running_loop(), pidfd_open(pid)
    is_stuck = loop.create_task(wait_until_stuck(pid, timeout_s))
    loop.add_reader(pidfd, is_stuck.cancel)
    try:
        await asyncio.wait([is_stuck])
        return "has ended in its imports" if is_stuck.cancelled() else is_stuck.result()
    finally:
        is_stuck.cancel()
        loop.remove_reader(pidfd)
        os.close(pidfd)
