"""Starts a zygote in place of a lost one, so that the node keeps its memory.

A new zygote imports torch from a storage that may have an outage. So the agent tries again after
growing delays. All attempts share one socket, in which the requests wait. To the job, the workers
of this node only start slowly, and no attempt counts as their death.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time

from resilient.system_calls import pidfd_open
from resilient_run.agent import init_reaper
from resilient_run.options import Options
from resilient_run.waits import wait_until_stuck
from resilient_run.workers.process import ZygoteChannel

FIRST_DELAY_S, MAX_DELAY_S = 1.0, 30.0


async def keep_starting(
    zygote: ZygoteChannel, theirs: socket.socket, options: Options, until_s: float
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
