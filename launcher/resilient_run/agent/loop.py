"""The agent: the event loop of one node.

Two pure functions decide what the agent does: `node.step`, and `leader.step` while this node leads.
Data flows in one direction: event, decision, effects. An event is, for example, a message of a
worker, the end of a process, a signal, or a change in the rendezvous. The agent carries out the
effects of a decision in their order. A job with one node works in the same way, and has its
rendezvous in memory.

    workers/pool.py   the workers of this node
    agent/session.py  this node in the rendezvous: its lease, its reports, and the changes
    agent/leading.py  one term of leadership: the decisions of the coordinator, and the journal
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import deque
from typing import Any

from msgspec.structs import replace

from resilient.control import events as ev
from resilient.control.cluster import leader, node
from resilient.control.cluster import log as ch
from resilient.control.cluster.liveness import judge_silence
from resilient.control.cluster.log import NodeArrived
from resilient.control.job import failover
from resilient.control.job.slow_ranks import SlowRanks
from resilient.control.model import Fault, FaultKind, Outcome, Phase, Plan
from resilient.control.state import JobState
from resilient.errors import ConfigError, RendezvousError
from resilient.rendezvous.tcp.handshake import job_key
from resilient.report.copies import setbacks
from resilient.report.text import fault_text, place_text
from resilient_run.agent import backends, init_reaper
from resilient_run.agent.health import Health
from resilient_run.agent.leading import Leading
from resilient_run.agent.session import Presence, RendezvousSession
from resilient_run.agent.stores import Stores
from resilient_run.checkpoints.lock import claim
from resilient_run.checkpoints.upload import CheckpointCopies
from resilient_run.exit_codes import exit_code
from resilient_run.network import names, peers
from resilient_run.options import Options
from resilient_run.output.console import Console
from resilient_run.output.exporters import Exporters
from resilient_run.output.journal import JournalWriter
from resilient_run.output.status import StatusServer
from resilient_run.output.web import Web
from resilient_run.workers.diagnostics import write_error_file
from resilient_run.workers.logs import Logs
from resilient_run.workers.pool import WorkerPool
from resilient_run.workers.process import ZygoteChannel
from resilient_run.zygote import scratch

SHOW_S = 0.25
STORE_LINGER_S = 0.25
SAME_SIGNAL_S = 0.5
UNFIT_S = 3.0  # between two health checks of a node that waits until it may train
SUCCESSFUL = (Outcome.DONE, Outcome.DRAINED, Outcome.SIGNALLED)
LOST_ZYGOTE = "the zygote (the process that workers are forked from) has ended, or is stopped"


class Agent:
    """Runs one node of one job to its end."""

    def __init__(self, options: Options, zygote: ZygoteChannel) -> None:
        self.options = options
        self.zygote = zygote
        self.logs = Logs(options.logs, options.num_slots, options.run_id)
        self.stores = Stores(options.host, options.master_port, options.ports)
        self.console = Console()
        self.journal = JournalWriter(self.logs.run_directory, self.console.say)
        self.status = StatusServer(self.logs.run_directory, self.describe)
        self.web = Web(options, self.journal.path, self.describe, self.console.say)
        self.exporters = Exporters(self.console.say)
        self.pool = WorkerPool(
            options,
            zygote,
            self.logs,
            see=self.see,
            say=self.console.say,
            resume=self._advance,
            lost=self._lose_zygote,
            connect=self._connect_to_next_node,
            fail=self._end_with,
        )
        self.health = Health(
            options.health,
            options.node,
            options.num_slots,
            see=self.see,
            say=self.console.say,
            processes=self.pool.pids,
            drain=self._drain_unfit,
        )
        self.copies = CheckpointCopies(
            options.checkpoint_dir,
            options.checkpoint_copy_to,
            options.checkpoint_keep,
            newest=lambda: self.pool.newest_checkpoint,
            say=self.console.say,
            stored=lambda step: self.journal.add_bucket_step(time.monotonic(), step),
        )
        self.leading: Leading | None = None
        self.slow_ranks = SlowRanks(replaces=options.slow_ranks == "replace")
        meeting = options.rendezvous
        self.key = job_key(meeting.secret, meeting.run_id, peers.PURPOSE)
        self.listener = peers.Listener(
            self._hello, self.key, self.console.say, self.pool.writer.receive
        )
        self.peers = peers.Peers(
            self._hello,
            self.key,
            dead=self._peer_is_dead,
            silent=self._peers_are_silent,
        )
        first = node.initial(options.node_config)
        self.state = first.state
        self._first_effects = first.effects
        self._events: deque[node.NodeEvent] = deque()
        self._effects: deque[node.NodeEffect] = deque()
        self._advancing = False
        self._wake: asyncio.TimerHandle | None = None
        self._logged: set[str] = set()
        self._expelled: set[NodeArrived] = set()
        self._drains: list[tuple[float, int]] = []
        self._start_s = time.monotonic()

    # ------------------------------------------------------------ life

    def run(self) -> int:
        """Run until the job or this node ends, and return the exit code.

        Raises:
            ConfigError: the job cannot begin.
        """
        directory, claimed = self.options.checkpoint_dir, -1
        try:
            if directory and not self.options.rendezvous.has_peers:
                claimed = claim(directory)
            return asyncio.run(self._run())
        finally:
            if claimed >= 0:
                os.close(claimed)
            self.console.close()
            self.zygote.close()
            scratch.remove(self.options.launch.scratch)  # if the zygote could not
            self.logs.close()
            self.journal.close()

    async def _run(self) -> int:
        loop = self.loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._on_bug)
        self._done: asyncio.Future[node.End] = loop.create_future()
        for signum in self.options.signals:
            if signal.getsignal(signum) is not signal.SIG_IGN:
                loop.add_signal_handler(signum, self._asked_to_stop, signum)
        for signum in (signal.SIGUSR1, signal.SIGUSR2):
            loop.add_signal_handler(signum, self.pool.forward, signum)
        init_reaper.reap_if_first(loop, self.zygote.pid)
        self.exporters.start(self.options, self.logs.run_directory)
        await self.web.start()
        self.status.start(loop)  # first, so that each job with a journal answers `resilient status`
        options = self.options
        self.journal.begin(
            options.config,
            options.argv,
            self._start_s,
            time.time(),
            os.path.basename(options.launch.target),
        )
        is_fit = loop.create_task(self._wait_fit())  # the zygote imports torch meanwhile
        has_copies = loop.create_task(self._start_copies())
        is_warm = self.pool.open(loop)
        loop.call_later(SHOW_S, self._show)
        self.meeting: RendezvousSession | None = None
        try:
            await self._wait_first(is_warm)
            if not self._done.done():
                await self._wait_first(is_fit)
            if not self._done.done():
                await self._wait_first(has_copies)
            if not self._done.done():
                await self._meet()
                self.health.start()
            end = await self._done
            leads = self.leading is not None
        finally:
            is_fit.cancel()
            has_copies.cancel()
            self.health.stop()
            await self._leave()
            self.status.close(loop)
            await self.web.end()
            if self._wake is not None:
                self._wake.cancel()
        await self.pool.writer.finish(has_failed=end.outcome not in SUCCESSFUL)
        await self.exporters.end(has_succeeded=end.outcome is Outcome.DONE)
        self.console.close()
        self.logs.close()
        self._tell_end(end, leads)
        if end.outcome not in SUCCESSFUL:
            logs = self.pool.worker_logs.get(end.cause.worker) if end.cause else None
            source = logs.error_file if logs is not None else ""
            write_error_file(self.options.error_file, end.reason, end.cause, source)
        await self.copies.finish()
        return exit_code(end.outcome or Outcome.UNRECOVERABLE, end.cause, end.signum)

    async def _wait_first(self, other: asyncio.Future[None]) -> None:
        """Wait until this future or the job is done."""
        either: list[asyncio.Future[Any]] = [other, self._done]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)

    async def _wait_fit(self) -> None:
        """Wait until the health checks allow this node to train.

        If the job has no other node, or after a timeout, this node ends instead.
        """
        by_s = time.monotonic() + self.options.config.min_nodes_timeout_s
        logged = ""
        while why := await self.health.look():
            if not self.options.rendezvous.has_peers or time.monotonic() > by_s:
                self._finish(f"this node should not train: {why}", Outcome.UNFIT)
                return
            if why != logged:
                self.console.say(f"this node should not train, and waits: {why}")
            logged = why
            await asyncio.sleep(UNFIT_S)
        if logged:
            self.console.say("this node is clean again")

    async def _start_copies(self) -> None:
        try:
            await self.copies.start()
        except ConfigError as error:
            self._end_with(error)

    async def _meet(self) -> None:
        """Join the rendezvous."""
        options = self.options
        address = ""
        if options.rendezvous.has_peers:
            address = await self.listener.start(options.host, options.ports)
        rendezvous = await backends.open_rendezvous(options.rendezvous, self.console.say)
        self.meeting = RendezvousSession(
            rendezvous,
            Presence(
                options.node,
                options.num_slots,
                address,
                identity=names.identity() if options.rendezvous.has_peers else "",
                role=options.role,
                ttl_s=options.rendezvous.ttl_s,
                connect_timeout_s=options.rendezvous.connect_timeout_s,
            ),
            feed=self.feed,
            fail=self._end_with,
            say=self.console.say,
            is_dead=names.is_dead,
            reaches=lambda node, address: peers.reaches(node, address, self._hello(), self.key),
            changed=self._watch_peers,
        )
        self.pool.roles = self.meeting.roles
        self.meeting.start()
        self._effects.extend(self._first_effects)
        self._advance()

    async def _leave(self) -> None:
        """End all workers of this node, and then tell the other nodes."""
        self.peers.close()
        if self.leading is not None:
            self.leading.stop()
        gone = await self.pool.wait_all_gone(self.options.config.kill_timeout_s)
        self.pool.close()
        if self.meeting is not None:
            await self.meeting.end(certain=gone)
        self.listener.close()  # last: for the other nodes, this is the end of the agent

    def _tell_end(self, end: node.End, leads: bool) -> None:
        """Write the report if this node leads, or else one line if the job has not succeeded."""
        if end.outcome is not None and leads and self.pool.plan is not None:
            logs = self.pool.worker_logs.get(end.cause.worker) if end.cause else None
            # A rank does not print the traceback of a failed collective.
            is_shown = logs is not None and logs.is_shown
            is_shown &= end.cause is None or end.cause.kind is not FaultKind.COLLECTIVE
            self.console.report(
                self.journal,
                end.outcome,
                self.pool.managed,
                self.options.checkpoint_dir,
                written_step=self.pool.newest_checkpoint or 0,
                with_traceback=not is_shown,
            )
        elif end.outcome is not Outcome.DONE:
            if end.cause is not None and end.outcome not in SUCCESSFUL:
                self.console.say(f"FAILED: {fault_text(end.cause, with_message=True)}")
                self.console.say(place_text(end.cause))
            self.console.say(end.reason)
        if end.outcome is Outcome.DONE and not self.options.rendezvous.has_peers:
            for spec in self.pool.rank_pages.injections_missed(self.options.injections):
                self.console.say(f"--inject {spec} did not happen: no rank came to this place")

    def _on_bug(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End the job after an exception in a callback, which is a bug of resilient-run."""
        error = context.get("exception")
        if isinstance(error, (OSError, RendezvousError)):
            # It is an error of the network in a task that nobody waits for any more.
            text = f"{context['message']}: {error}"
            if text not in self._logged:  # asyncio repeats some errors a thousand times a second
                self._logged.add(text)
                self.console.say(text)
            return
        self._end_with(error if isinstance(error, Exception) else RuntimeError(context["message"]))

    def _end_with(self, error: Exception) -> None:
        if isinstance(error, RendezvousError) and not isinstance(error, ConfigError):
            # The store has lost its content.
            self._finish(str(error), Outcome.UNRECOVERABLE)
        elif isinstance(error, OSError):
            # For example, no file descriptor is left, or a directory has been removed.
            self._give_up(f"this machine refuses what the agent needs: {error}")
        elif not self._done.done():
            self._done.set_exception(error)

    def _finish(
        self, reason: str, outcome: Outcome, cause: Fault | None = None, signum: int | None = None
    ) -> None:
        if not self._done.done():
            self._done.set_result(node.End(reason, outcome, cause, signum))

    # ------------------------------------------------------------ event -> decision -> effects

    def see(self, event: ev.Event) -> None:
        """Take in an event of a worker or of this machine."""
        if isinstance(event, ev.DrainRequested):
            event = replace(event, node=self.options.node)
        self.feed(node.Seen(event))

    def feed(self, event: node.NodeEvent) -> None:
        """Take in an event, and carry out its effects, unless the worker pool holds them back."""
        self._events.append(event)
        self._advance()

    def _advance(self) -> None:
        if self._advancing:
            return  # an effect has caused this event, which comes after the other effects
        self._advancing = True
        try:
            while not self.pool.is_holding and not self._done.done():
                if self._effects:
                    self._carry_out(self._effects.popleft())
                elif self._events:
                    self._decide(self._events.popleft())
                else:
                    return
        except ConnectionError:
            self._lose_zygote()
        except (ConfigError, OSError) as error:
            self._end_with(error)
        finally:
            self._advancing = False

    def _decide(self, event: node.NodeEvent) -> None:
        now_s = time.monotonic()
        decision = node.step(self.state, event, now_s)
        before, self.state = self.state, decision.state
        if before.waits_s is None and self.state.waits_s is not None and self.state.plan:
            self.console.say(
                "this node has no lease, so its ranks do not train: waits for the rendezvous, for "
                f"{self.state.config.give_up_s:g} s at most"
            )
        self.pool.allow_checkpoints(node.may_enter(self.state, now_s))
        self._effects.extend(decision.effects)
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        if decision.wake_s is not None:
            self._wake = self.loop.call_at(decision.wake_s, self.feed, ev.TimePassed())
        if isinstance(event, node.Changed) and isinstance(event.change, ch.Published):
            self._close_stores(event.change.plan.generation)

    def _carry_out(self, effect: node.NodeEffect) -> None:
        assert self.meeting is not None
        match effect:
            case node.Register():
                self.meeting.register()
            case node.Campaign():
                self.meeting.campaign()
            case node.SendReports(reports):
                self.meeting.report(reports)
            case node.Advise(event):
                self.meeting.advise(event)
            case node.Forget(up_to):
                self.meeting.forget(up_to)
            case node.Lead(term):
                self._lead(term)
            case node.StepDown():
                self._step_down()
            case node.EnterGeneration(plan):
                self._enter(plan)
            case node.Fence(generation, reason):
                self.console.say(f"leaves generation {generation}: {reason}")
                self.pool.abort_all(generation, reason)
            case node.CarryOut(inner):
                self._do(inner)
            case node.End():
                if not self._done.done():
                    self._done.set_result(effect)

    def _do(self, effect: ev.Effect) -> None:
        """Carry out an effect of the leader on workers of this node."""
        if isinstance(effect, ev.Release):
            self._finish(effect.reason, Outcome.DRAINED)
        elif isinstance(effect, ev.StartWorker):
            plan = self.state.newest_plan
            self.pool.start_worker(effect, plan)
            if plan is not None and not self.pool.managed:
                self._close_stores(plan.generation)
        else:
            self.pool.carry_out(effect)
        if isinstance(effect, ev.AbortGeneration):
            # This frees the workers that are still blocked in the store.
            self._close_stores(effect.generation + 1)

    def _enter(self, plan: Plan) -> None:
        self.pool.enter(plan)
        if self.leading is None:
            self.loop.call_soon(self.console.tell_plan, plan)

    def _close_stores(self, before: int) -> None:
        self.loop.call_later(STORE_LINGER_S, self.stores.close_before, before)

    # ------------------------------------------------------------ leadership

    def _lead(self, term: int) -> None:
        self._step_down(resign=False)
        assert self.meeting is not None and self.meeting.lease is not None
        if self.options.rendezvous.has_peers:
            self.console.say(f"this node leads (term {term})")
        self.leading = Leading(
            self.meeting.rendezvous,
            self.meeting.lease,
            term,
            self.options.config,
            self.stores,
            on_decision=self._on_decision,
            took_over=self._took_over,
            stopped=self.meeting.campaign,
            fail=self._end_with,
        )
        self.leading.start()

    def _step_down(self, *, resign: bool = True) -> None:
        leading, self.leading = self.leading, None
        if leading is not None:
            leading.stop()
            if resign and self.meeting is not None:
                self.meeting.resign(leading.term)

    def _on_decision(
        self, before: JobState, event: ev.Event, decision: ev.Decision, now_s: float
    ) -> None:
        if isinstance(event, ev.WorkMeasured):
            if self.options.slow_ranks != "off":
                self.loop.call_soon(self._compare_ranks, event)
            return
        self.journal.add(now_s, event, decision)
        # The message comes after the effects, because a slow terminal must not delay a recovery.
        step = self.pool.newest_step
        self.loop.call_soon(self.console.tell, before, event, decision, now_s, step)

    def _compare_ranks(self, measured: ev.WorkMeasured) -> None:
        job = self.leading.job if self.leading is not None else None
        if job is None or job.plan is None:
            return
        now_s = time.monotonic()
        for finding in self.slow_ranks.compare(measured, job.plan, now_s, job.min_world_size):
            self.console.say(f"step {self.pool.newest_step}: {finding.text}")
            for rank in finding.ranks if finding.is_slow else ():
                worker = job.plan.members[rank].worker
                slow = ev.WorkerSlow(
                    worker, measured.generation, finding.text, worker in finding.replace
                )
                if self.leading is not None:
                    self.leading.feed(leader.Local(slow))
            if finding.exclude is not None and self.leading is not None:
                failed = ev.HealthCheckFailed(finding.exclude, "it is slow with a new process, too")
                self.leading.feed(leader.Local(failed))

    def _took_over(self, state: JobState, inputs: failover.FailoverInputs, now_s: float) -> None:
        if self.leading is not None and not inputs.is_beginning:
            self.journal.add_failover(now_s, inputs, self.leading.term, state)

    # ------------------------------------------------------------ other agents

    def _hello(self) -> peers.AgentHello:
        return peers.AgentHello(self.options.node, self.state.incarnation)

    async def _connect_to_next_node(self) -> peers.Connection | None:
        """Open a connection for a peer checkpoint, to the node with the next GROUP_RANK."""
        plan, own = self.pool.plan, self.options.node
        if plan is None or self.meeting is None or own not in plan.nodes:
            return None
        nodes = list(plan.nodes)
        other = self.meeting.addresses.get(nodes[(nodes.index(own) + 1) % len(nodes)])
        if other is None:
            return None
        hello = peers.AgentHello(own, self.state.incarnation, sends_checkpoint=True)
        answer = await peers.dial(other.node, other.address, hello, self.key, peers.DIAL_TIMEOUT_S)
        return answer if isinstance(answer, peers.Connection) else None

    def _watch_peers(self) -> None:
        """Connect to the agents that this one has to watch.

        The leader watches all other nodes, and each of them watches the leader.
        """
        if self.meeting is None or self._done.done():
            return
        nodes, leader = self.meeting.addresses, self.meeting.leader
        if leader != self.options.node:
            nodes = {leader: nodes[leader]} if leader in nodes else {}
        self.peers.watch(k for name, k in nodes.items() if name != self.options.node)

    def _peer_is_dead(self, other: NodeArrived) -> None:
        """Remove a node whose agent has ended, without waiting for the end of its lease."""
        # The job may have ended, and this agent learns it a moment later. Then no message is due.
        self.loop.call_later(SHOW_S, self._tell_dead, other.node)
        if self.meeting is not None:
            self.meeting.expel(None, other, certain=True)

    def _tell_dead(self, name: str) -> None:
        if not self._done.done():
            self.console.say(f"node {name}: its agent is gone")

    def _peers_are_silent(self, silent_s: dict[NodeArrived, float], num_peers: int) -> None:
        """Remove the nodes that keep their leases but cannot be reached, or else this node."""
        leading, meeting = self.leading, self.meeting
        if leading is None or meeting is None or not meeting.lease_is_renewed:
            return
        by_name = {other.node: its_s for other, its_s in silent_s.items()}
        verdict = judge_silence(by_name, num_peers, self.options.rendezvous.ttl_s)
        if verdict.abstains:
            self.console.say("most other nodes cannot be reached: it is this one that is cut off")
            meeting.abstain()
        for other in silent_s:
            if other.node in verdict.expelled:
                if other not in self._expelled:  # the request is repeated until it succeeds
                    self._expelled.add(other)
                    self.console.say(f"node {other.node} cannot be reached: continuing without it")
                meeting.expel(leading.term, other, certain=False)

    # ------------------------------------------------------------ ends that nobody decides

    def _lose_zygote(self) -> None:
        """End this node. Without the zygote, its workers end, and no others can be started."""
        self._give_up(LOST_ZYGOTE)
        self.pool.kill_without_zygote()

    def _give_up(self, reason: str) -> None:
        """End this node at once, and record the end of its workers for the report."""
        if self._done.done():
            return
        self.console.say(reason)
        self._effects.clear()
        self._events.clear()
        job = self.leading.job if self.leading is not None else None
        cause = job.root_cause if job is not None else None
        outcome, signum = Outcome.UNRECOVERABLE, self._drains[-1][1] if self._drains else None
        if job is not None and job.outcome in (Outcome.DRAINED, Outcome.SIGNALLED):
            outcome = job.outcome  # the workers had been released, so nothing is lost
        if self.leading is not None:
            for exited in self.pool.ends(reason):
                self.leading.decide(exited)
            if outcome is Outcome.UNRECOVERABLE:
                self.journal.add_giving_up(time.monotonic(), reason)
        self._finish(reason, outcome, cause, signum)

    def _asked_to_stop(self, signum: int) -> None:
        """Stop the job after the step in progress; after a second signal, stop it at once.

        A signal that arrives twice within SAME_SIGNAL_S counts once.
        """
        now_s = time.monotonic()
        if self._drains and now_s - self._drains[-1][0] < SAME_SIGNAL_S:
            return
        self._drains.append((now_s, signum))
        # The last checkpoint must be written and uploaded within --shutdown-timeout, too.
        grace_s = self.options.config.grace_s if len(self._drains) == 1 else 0.0
        self.loop.call_later(grace_s, self.copies.cancel)
        self.loop.call_later(grace_s, self.pool.writer.cancel)
        self._leave_by(signum, f"asked to stop by signal {signum}", again=len(self._drains) > 1)

    def _drain_unfit(self, why: str) -> None:
        """Let this node leave the job after a failed health check, as if it had got SIGTERM.

        The next signal still counts as the first one.
        """
        self.console.say(f"this node should not train, and leaves: {why}")
        self._leave_by(signal.SIGTERM, f"this node should not train: {why}", again=False)

    def _leave_by(self, signum: int, reason: str, *, again: bool) -> None:
        if self.state.plan is None and not self.pool.processes:
            self._finish("asked to stop before the start", Outcome.SIGNALLED, signum=signum)
        elif not self.pool.processes or (again and self.options.rendezvous.has_peers):
            self._finish(reason, self._when_asked, signum=signum)  # the other nodes continue
        else:
            self.see(ev.DrainRequested(signum, force=again))
            config = self.options.config
            late = f"{reason}, and no leader has answered"
            self.loop.call_later(
                config.grace_s + 2 * config.kill_timeout_s,
                lambda: self._finish(late, self._when_asked, signum=signum),
            )

    @property
    def _when_asked(self) -> Outcome:
        return Outcome.DRAINED if self.pool.managed else Outcome.SIGNALLED

    # ------------------------------------------------------------ for people

    def _show(self) -> None:
        if self._done.done():
            return
        self.loop.call_later(SHOW_S, self._show)
        if self.pool.managed:
            status = self.describe()
            self.console.show(status)
            self.exporters.show(status)

    def describe(self) -> dict[str, Any]:
        """Return what this node does now, for `resilient status`, the progress line and `Web`."""
        pool = self.pool.describe()
        phase = self._phase()
        if phase == Phase.FORMING.value and "training" in pool["states"].values():
            phase = Phase.RUNNING.value  # an unmodified script stays in the phase FORMING
        if copies := self.pool.newest_copies():
            copies["bucket"] = self.copies.stored_step
            step = max(pool["steps"].values(), default=0)
            pool.update(copies=copies, setbacks=setbacks(step, copies, pool["world_size"]))
        return {
            "phase": phase,
            "leads": self.leading is not None,
            "wait": self._wait(),
            **pool,
            "since_s": round(time.monotonic() - self._start_s, 3),
        }

    def _wait(self) -> dict[str, Any] | None:
        """Return the wait of the job if this node leads."""
        job = self.leading.job if self.leading is not None else None
        if job is None or job.wait is None:
            return None
        until_s = job.wait.until_s
        left_s = None if until_s is None else until_s - time.monotonic()
        return {"kind": job.wait.kind.value, "text": job.wait.text, "left_s": left_s}

    def _phase(self) -> str:
        """Return the phase of the job if this node leads, or else the phase of this node."""
        job = self.leading.job if self.leading is not None else None
        if job is not None:
            return job.phase.value
        if self.state.fenced or self.state.lost_lease:
            return "without a lease"
        if self.state.plan is None:
            return "forming"
        return "running" if self.state.entered == self.state.plan.generation else "waiting"
