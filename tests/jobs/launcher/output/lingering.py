"""`resilient-run`, whose page stays after the end of the job until the file `read` exists."""

import asyncio
import os

from resilient_run.commands import run
from resilient_run.output import web
from tests.support.waiting import ENDLESS_S, POLL_S


def main(arguments: list[str]) -> int:
    linger = web.Web.end

    async def end(self: web.Web) -> None:
        lingering = asyncio.ensure_future(linger(self))
        while not lingering.done() and not os.path.exists("read"):
            await asyncio.sleep(POLL_S)

    web.LINGER_S = web.CONNECTION_TIMEOUT_S = ENDLESS_S
    web.Web.end = end
    return run.main(arguments)
