"""The agent: the event loop of one node.

Two pure functions decide what the agent does: `node.step`, and `leader.step` while this node leads.
Data flows in one direction: event, decision, effects. An event is, for example, a message of a
worker, the end of a process, a signal, or a change in the rendezvous. The agent carries out the
effects of a decision in their order. A job with one node works in the same way, and has its
rendezvous in memory. Begin to read at `Agent.serve`.

    agent/pump.py        the events and effects that wait, and the state of this node
    workers/pool.py      the workers of this node
    agent/network.py     the rendezvous, and the other agents
    agent/leadership.py  the terms in which this node leads, and the journal
    agent/service.py     the interface of everything else
"""

import asyncio
import math
import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Phase
from resilient.errors import ConfigError, RendezvousError
from resilient_run.core.agent import init_reaper
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.leadership import LeaderTerms
from resilient_run.core.agent.network import JobNetwork
from resilient_run.core.agent.new_zygote import ZygoteKeeper
from resilient_run.core.agent.pump import EventPump
from resilient_run.core.agent.service import AgentResult, AgentService, Preparation
from resilient_run.core.agent.stores import Stores
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.decisions.cluster.parts import PlanPart
from resilient_run.core.exit_codes import SUCCESSFUL, exit_code
from resilient_run.core.journal.lines import VERSION, Header
from resilient_run.core.journal.warnings import NodeWarnings
from resilient_run.core.journal.writer import JournalWriter, digest_of
from resilient_run.core.waits import IMPORTING, WAITING, Reminder
from resilient_run.core.workers.logs import Logs
from resilient_run.core.workers.pool import PoolCallbacks, WorkerPool

STORE_LINGER_S = 0.25


class AgentOutput(Protocol):
    """The stream on which the agent speaks to the user."""

    def say(self, text: str, /) -> None:
        """Print one line, without blocking."""

    def close(self) -> None:
        """Wait until all is written. Further lines may follow."""


class Agent:
    """Runs one node of one job to its end. Add the services, run `serve`, and call `close`."""

    def __init__(self, options: AgentOptions, host: AgentHost, output: AgentOutput) -> None:
        self._options, self._host, self._output = options, host, output
        self.services: list[AgentService] = []
        self._has_seen_end = self._was_stopped = False
        self._logged: set[str] = set()
        self._handlers: dict[type[Any], Callable[[Any], None]] = {}
        say, fail, services = output.say, self._fail, self.services
        self._reminder = Reminder("the directories of the logs and checkpoints", say)
        logs = Logs(options)
        host.logs.callback(logs.close)
        self._journal = journal = JournalWriter(logs.run_directory, say)
        max_ranks = options.num_slots * options.config.max_nodes
        self._stores = stores = Stores(
            host.zygote, say, max_ranks, options.host, options.master_port, options.ports
        )
        self._pump = pump = EventPump(
            node.initial(options.node_config),
            NodeWarnings(options.launch.scratch),
            decided=self._on_decision,
            carry_out=self._carry_out,
            fail=fail,
        )
        callbacks = PoolCallbacks(
            feed=pump.feed,
            polled=self._tick,
            hold=pump.hold,
            connect=lambda rank: self._network.connect_to_next_node(rank),
            lost=lambda: self._zygote.replace(),
            fail=fail,
            say=say,
        )
        self._pool = pool = WorkerPool(options, host.zygote, logs, services, callbacks)
        self._zygote: ZygoteKeeper = ZygoteKeeper(
            options,
            host.zygote,
            pool,
            say=say,
            fail=fail,
            give_up=self._give_up,
            has_ended=lambda: pump.is_done,
        )
        self._network: JobNetwork = JobNetwork(options, pump, pool, services, say=say, fail=fail)
        self._leadership = LeaderTerms(
            options,
            self._network,
            stores,
            pool.heartbeats,
            journal,
            services,
            say=say,
            carry_out=lambda effect: self._handlers[type(effect)](effect),
            fail=fail,
        )
        self.context = AgentContext(
            host=host,
            pump=pump,
            pool=pool,
            processes=pool.processes,
            starter=pool.starter,
            heartbeats=pool.heartbeats,
            memory=pool.memory,
            network=self._network,
            leadership=self._leadership,
            stores=stores,
            journal=journal,
            reminder=self._reminder,
            run_directory=logs.run_directory,
            start_s=time.monotonic(),
            services=services,
            cleanup=ExitStack(),
            say=say,
            fail=fail,
            give_up=self._give_up,
        )

    def close(self) -> None:
        """Release what belongs to this job. The zygote belongs to the host, and stays."""
        self.context.cleanup.close()
        self._reminder.begin("the temporary files to be removed, and the logs to be closed")
        self._output.close()
        self._stores.close_before(math.inf)
        self._journal.close()
        self._reminder.close()

    # ------------------------------------------------------------ life

    async def serve(self) -> AgentResult:
        """Run until the job or this node ends.

        Raises:
            ConfigError: the job cannot begin.
        """
        await self._open()
        preparations = self._begin_preparations()
        is_warm = self._pool.open()
        try:
            await self._wait_for(self._zygote.watch_imports(is_warm), is_warm, IMPORTING)
            for what, task in preparations:
                await self._wait_for(what, task)
            await self._join()
            end = await self._pump.done
            if end.outcome is Outcome.MISCONFIGURED and self._pump.state.lease.incarnation is None:
                raise ConfigError(end.reason)
            leads = self._leadership.leads
            if leads and end.outcome is Outcome.SIGNALLED and not self._has_seen_end:
                self._journal.add_giving_up(time.monotonic(), end.reason, end.outcome)
        finally:
            for _, task in preparations:
                task.cancel()
            await self._leave()
        return await self._finish(end, leads)

    async def _open(self) -> None:
        loop, options = asyncio.get_running_loop(), self._options
        loop.set_exception_handler(self._on_bug)
        self._pump.open()
        self._collect_handlers()
        for signum in options.signals:
            if signal.getsignal(signum) is not signal.SIG_IGN:
                loop.add_signal_handler(signum, self._pump.feed, nm.Signalled(signum))
        for signum in (signal.SIGUSR1, signal.SIGUSR2):
            loop.add_signal_handler(signum, self._pool.processes.forward, signum)
        init_reaper.reap_if_first(loop, self._host.zygote.pid)
        for service in self.services:  # first, so that each job with a journal answers commands
            await service.open()
        start_s = self.context.start_s
        unix_s = time.time() - (time.monotonic() - start_s)
        script = os.path.basename(options.launch.target)
        job = options.run_id and digest_of(f"{options.run_id}/1")  # the first job with this id
        header = Header(
            VERSION,
            options.config,
            unix_s,
            start_s,
            script,
            options.node,
            job,
            is_requeued=options.is_requeued,
        )
        for service in self.services:
            header = service.add_to_header(header)
        self._journal.begin(header)

    def _begin_preparations(self) -> list[tuple[str, asyncio.Task[None]]]:
        """Start the preparations of all services, and return each task with what it is for."""
        found = [one for service in self.services for one in service.preparations()]
        first = [(one.what, asyncio.create_task(one.run())) for one in found if one.comes_first]

        async def run_next(preparation: Preparation) -> None:
            for _, task in first:
                await asyncio.wait([task])
            await preparation.run()

        others = (one for one in found if not one.comes_first)
        return first + [(one.what, asyncio.create_task(run_next(one))) for one in others]

    async def _wait_for(self, what: str, future: asyncio.Future[Any], line: str = WAITING) -> None:
        """Wait until a future or this node is done. For `what` and `line`, see `Reminder`."""
        if not self._pump.is_done:
            self._reminder.begin(what, line)
            await asyncio.wait([future, self._pump.done], return_when=asyncio.FIRST_COMPLETED)

    async def _join(self) -> None:
        """Join the job, unless this node has ended while it started."""
        for service in self.services:
            if not self._pump.is_done:
                await service.before_join()
        if self._pump.is_done:
            return
        self._reminder.begin("the address of the rendezvous")
        opened = await self._network.join()
        self._handlers.update(self._network.effects())
        for service in self.services:
            opened = service.introduce(opened)
        self._pump.feed(opened)
        for service in self.services:
            service.start()

    async def _leave(self) -> None:
        """End all workers of this node, and then tell the other nodes."""
        self._reminder.begin("the workers to end, and this node to leave the rendezvous")
        for service in reversed(self.services):
            service.stop()
        self._network.stop_pings()
        self._leadership.stop()
        are_gone = await self._pool.close()
        await self._network.leave(are_workers_gone=are_gone)
        for service in reversed(self.services):
            await service.close()
        self._pump.cancel_timer()

    async def _finish(self, end: nm.End, leads: bool) -> AgentResult:
        """Complete the files of the job, and tell the user how it has ended."""
        self._reminder.begin("the last checkpoint and the report to be written")
        has_failed, timeout_s = (
            end.outcome not in SUCCESSFUL,
            self._options.config.last_write_timeout_s,
        )
        await self.context.memory.writer.finish(timeout_s, has_failed=has_failed)
        self._output.close()
        if not self._host.goes_on:
            self._host.logs.close()  # the report has the last word
        self._leadership.warnings.print_due()
        code = exit_code(end.outcome or Outcome.UNRECOVERABLE, end.cause, end.signum)
        result = AgentResult(end, code, self._has_seen_end, self._was_stopped, leads)
        for service in self.services:
            service.report(result)
        for service in reversed(self.services):
            result = await service.finish(result)
        return result

    def _tick(self) -> None:
        """Bring the warnings and the journal up to date."""
        if self._pump.is_done:
            return
        if self._pump.state.lease.incarnation is not None:
            self._pump.report_warnings()
        self._leadership.warnings.print_due(time.monotonic())
        self._leadership.note_step()

    # ------------------------------------------------------------ decisions and their effects

    def _on_decision(self, before: NodeState, event: nm.NodeEvent, now_s: float) -> None:
        state = self._pump.state
        if before.waits_s is None and state.waits_s is not None and state.plans.published:
            self._output.say(
                "this node has lost contact with the rendezvous, so its ranks do not train. It "
                f"tries to rejoin for up to {state.config.give_up_s:g} s"
            )
        for service in self.services:
            service.on_decision(event, now_s)
        change = event.change if isinstance(event, nm.Changed) else None
        if isinstance(change, PlanPart):
            self._close_stores(change.plan.generation)
        elif isinstance(change, ch.Closed):
            if not self._has_seen_end:
                for service in self.services:
                    service.on_job_end()
            self._has_seen_end, self._was_stopped = True, change.signum is not None

    def _collect_handlers(self) -> None:
        """Fill the table of the effects. Those of the rendezvous follow when it is open."""
        pool, leadership = self._pool, self._leadership
        self._handlers = {
            **pool.effects(),
            nm.EnterGeneration: lambda effect: pool.enter(effect.plan, effect.in_new_processes),
            ev.StartWorker: self._start_worker,
            ev.AbortGeneration: self._abort,
            nm.Fence: self._fence,
            nm.LimitCheckpoints: lambda effect: pool.memory.writer.cancel_after(effect.within_s),
            nm.Lead: lambda effect: leadership.lead(effect.term),
            nm.StepDown: lambda _: leadership.step_down(),
            nm.Say: lambda effect: self._output.say(effect.text),
            nm.End: self._pump.end_with,
        }
        for service in self.services:
            self._handlers.update(service.effects())

    def _carry_out(self, effect: nm.NodeEffect) -> None:
        order = effect.effect if isinstance(effect, nm.CarryOut) else effect
        for service in self.services:
            service.on_effect(order)
        self._handlers[type(order)](order)

    def _start_worker(self, order: ev.StartWorker) -> None:
        plan = self._pump.state.plans.newest
        self._pool.start_worker(order, plan)
        if plan is not None and not self._pool.managed:
            self._close_stores(plan.generation)

    def _abort(self, order: ev.AbortGeneration) -> None:
        self._pool.abort(order.generation, order.workers, order.reason)
        self._close_stores(order.generation + 1)  # this frees the workers that wait in the store

    def _fence(self, order: nm.Fence) -> None:
        self._output.say(f"the ranks of this node stop: {order.reason}")
        self._pool.abort(order.generation, tuple(self._pool.processes), order.reason)

    def _close_stores(self, before: int) -> None:
        asyncio.get_running_loop().call_later(STORE_LINGER_S, self._stores.close_before, before)

    # ------------------------------------------------------------ errors

    def _on_bug(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End the job after an exception in a callback, which is a bug of resilient-run."""
        error = context.get("exception")
        if isinstance(error, (OSError, RendezvousError)):
            # It is an error of the network in a task that nobody waits for any more.
            text = f"{context['message']}: {error}"
            if text not in self._logged:  # asyncio repeats some errors a thousand times a second
                self._logged.add(text)
                self._output.say(text)
            return
        self._fail(error if isinstance(error, Exception) else RuntimeError(context["message"]))

    def _fail(self, error: Exception) -> None:
        if isinstance(error, RendezvousError) and not isinstance(error, ConfigError):
            # The store has lost its content.
            self._give_up(str(error))
        elif isinstance(error, OSError):
            # For example, no file descriptor is left, or a directory has been removed.
            self._give_up(f"this machine refuses what the agent needs: {error}")
        elif not self._pump.is_done:
            self._pump.done.set_exception(error)

    def _give_up(self, reason: str) -> None:
        """End this node before all events and effects that wait, and record the end of its workers
        for the report."""
        if self._pump.is_done:
            return
        job, broke = self._leadership.job, nm.Broke(reason)
        if job is not None:
            broke = nm.Broke(reason, job.outcome, job.root_cause, job.phase is Phase.CLOSED)
        reports = (report.event for report in self._pump.state.outbox.reports)
        exits = (event for event in reports if isinstance(event, ev.WorkerExited))
        unread = [event for event in exits if job and job.worker(event.worker)]
        end = self._pump.break_off(broke)
        if self._leadership.leads:
            if self._pool.plan is not None:  # otherwise the last line gives the reason
                self._output.say(reason)
            self._leadership.stop([*unread, *self._pool.ends(reason)])
            if end.outcome not in SUCCESSFUL:
                self._journal.add_giving_up(time.monotonic(), reason, Outcome.UNRECOVERABLE)
