"""The part of an agent in an update."""

import asyncio
from unittest.mock import Mock

from resilient.ext.updates.messages import Update
from resilient_run.ext.updates.node_policy import FollowUpdate
from resilient_run.ext.updates.requests import UpdateRequests


def test_a_node_whose_disk_hangs_answers_at_the_time_limit():
    async def answer():
        code, events = Mock(), asyncio.Queue()
        code.obtain = lambda *_: asyncio.Event().wait()
        requests = UpdateRequests(Mock(), code, Mock(), Mock(), events.put_nowait)
        requests.follow(FollowUpdate(Update(1, "new", "n0", False, 20, timeout_s=0.0), True))
        return await events.get()

    assert "--timeout" in asyncio.run(answer()).problem
