"""Holds the claims of a job to its checkpoint locations, and tells the workers the result.

The nodes of a job have no common id before the first plan. So the job takes its claims then, and
rank 0 waits for them before it touches a checkpoint. Only two agents renew them, whatever the size
of the job: the leader, which also exists while the job waits for nodes, and the one with rank 0,
which uploads the last checkpoint.
"""

import asyncio
import socket
from contextlib import suppress

from resilient.core.places import Place, place_of
from resilient.core.protocol.storage import ClaimStatus
from resilient.errors import ConfigError
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.decisions.cluster.rules import node_rules
from resilient_run.core.network import names
from resilient_run.core.threads import in_thread
from resilient_run.ext.storage.claims import RENEW_S, HeldClaim, LocationClaim
from resilient_run.options import Options

RELEASE_S = 5.0
"""How long the end of an agent waits for a storage. A claim that stays behind expires."""


class ClaimKeeper:
    """The claims of one job, as this agent holds them.

    Attributes:
        has_job_ended: the whole job has ended, and not only this node.
    """

    def __init__(self, options: Options, agent: AgentContext) -> None:
        locations = filter(None, (options.checkpoint_dir, options.checkpoint_copy_to))
        self._places, self._agent = [*map(place_of, locations)], agent
        self._has_peers, self._lease_s = options.rendezvous.has_peers, options.config.lease_s
        self._start_id, self._problem, self._untried = 0, "", set(self._places)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_closing = asyncio.Event()
        self.has_job_ended = False

    @property
    def status(self) -> ClaimStatus:
        return ClaimStatus(self._start_id, bool(self._untried), self._problem)

    def follow(self, now_s: float) -> None:
        """Begin to hold the claims if this has become the task of this agent."""
        if (plan := self._agent.state.plans.newest) is not None:
            self._start_id = plan.seed
        if not self._tasks and self._start_id and self._is_responsible(now_s):
            self._tasks = [asyncio.create_task(self._hold(place)) for place in self._places]
            for task in self._tasks:  # the event loop ends the job after a bug
                task.add_done_callback(lambda done: done.cancelled() or done.result())

    def _is_responsible(self, now_s: float) -> bool:
        """Return whether this agent renews the claims now. One without a lease does not, because
        its job may have been started again."""
        agent, plan = self._agent, self._agent.state.plans.newest
        if self.has_job_ended or not self._has_peers:
            return bool(self._tasks) or not self._has_peers
        has_rank_0 = plan is not None and plan.own is not None and plan.own.members[0].rank == 0
        is_member = not agent.pump.is_done and node_rules.may_enter(agent.state, now_s)
        return is_member and (has_rank_0 or agent.leadership.leads)

    def _claim(self) -> LocationClaim:
        agent, job = self._agent, self._agent.leadership.job
        return LocationClaim(
            self._start_id,
            socket.gethostname(),
            names.identity(),
            self._has_peers,
            linger_s=self._lease_s * self._has_peers,
            is_stopping=self.has_job_ended or agent.pump.is_done or bool(job and job.drain),
        )

    async def _hold(self, place: Place) -> None:
        held, loop = HeldClaim(place), asyncio.get_running_loop()
        while not self._is_closing.is_set():
            if self._is_responsible(loop.time()):
                try:
                    await asyncio.wrap_future(in_thread(held.renew, self._claim()))
                except OSError:
                    pass  # the job trains on from memory, and its writes report the error
                except ConfigError as error:
                    self._note(place, str(error))
                    break
                if held.has_no_rival:
                    self._note(place)
            with suppress(TimeoutError):
                async with asyncio.timeout(RENEW_S):
                    await self._is_closing.wait()
        await self._is_closing.wait()
        if self.has_job_ended or not self._has_peers:  # otherwise another agent takes it over
            with suppress(OSError):
                await asyncio.wrap_future(in_thread(held.release))

    def _note(self, place: Place, problem: str = "") -> None:
        before = self.status
        self._untried.discard(place)
        self._problem = self._problem or problem
        if self.status != before:
            for process in self._agent.processes.values():
                process.send(self.status)

    async def release(self) -> None:
        """Give up the claims, after the last write and the last upload."""
        self._is_closing.set()
        if self._tasks:
            for task in (await asyncio.wait(self._tasks, timeout=RELEASE_S))[1]:
                task.cancel()
