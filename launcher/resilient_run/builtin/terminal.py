"""Tells the user on stderr what the job does, what it waits for, and how it has ended."""

import asyncio
import math
import os
from contextlib import suppress

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import FaultKind, Outcome, WaitKind
from resilient_run.builtin.status import describe
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentResult, AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.job import late_workers
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.exit_codes import SUCCESSFUL
from resilient_run.options import Options
from resilient_run.output.console import Console
from resilient_run.output.error_file import write_error_file
from resilient_run.report import features
from resilient_run.report.text.words import fault_text, place_text

WHILE_TRAINING = (
    WaitKind.SCALE_UP,
    features.machines.NEXT_TEST_WAIT,
    features.outages.NEXT_START_WAIT,
)
"""The waits that delay nothing."""


class TerminalService(AgentService):
    """Gives the console the decisions of the leader, the progress, and the end."""

    def __init__(self, options: Options, agent: AgentContext, console: Console) -> None:
        self._options, self._agent, self._console = options, agent, console
        self._step_read = math.nan, 0  # the time of the last decision, and the step at this time
        self._expects_train_function = _expects_train_function(options)

    def on_effect(self, effect: object) -> None:
        if isinstance(effect, nm.EnterGeneration) and not self._agent.leadership.leads:
            asyncio.get_running_loop().call_soon(self._console.tell_plan, effect.plan)

    def on_leader_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        if now_s != self._step_read[0]:  # thousands of decisions may come at once
            self._step_read = now_s, self._agent.heartbeats.newest_step
        self._console.device = self._agent.pool.device_description
        # The message comes after the effects, because a slow terminal must not delay a recovery.
        loop, step = asyncio.get_running_loop(), self._step_read[1]
        loop.call_soon(self._console.tell, before, event, decision, now_s, step)

    def poll(self) -> None:
        agent = self._agent
        if agent.pump.is_done:
            return
        if agent.pool.managed:
            self._console.show(lambda: describe(agent))
        if agent.network.session is None:
            return  # the agent names the waits before the rendezvous
        if what := self._awaited():
            agent.reminder.continue_with(what)
        else:  # the next call ends this wait, unless the event loop is blocked
            agent.reminder.begin("a call that blocks resilient-run, such as a write to --log-dir")

    def _awaited(self) -> str:
        """Return what this node waits for after it has opened the rendezvous, or ""."""
        agent = self._agent
        job, state, managed = agent.leadership.job, agent.state, agent.pool.managed
        if state.lease.incarnation is None or state.waits_s is not None:
            return "the rendezvous to accept this node"
        if job is not None and job.wait is not None and job.wait.kind not in WHILE_TRAINING:
            is_for_workers = job.wait.kind == WaitKind.WORKERS
            return late_workers.in_words(job) if is_for_workers else job.wait.text
        if state.plans.newest is None or (managed and state.plans.published is None):
            return "the leader to give ranks to this node"
        if self._expects_train_function and agent.processes and not managed:
            has_trained = any(agent.heartbeats.describe()["steps"].values())
            return "" if has_trained else "the script to call its train function"
        return ""

    def report(self, result: AgentResult) -> None:
        """Write the report if this node leads, or else one line if the job has not succeeded."""
        agent, end, say = self._agent, result.end, self._console.say
        following = features.trainings.NextJob.among(end.extras).next_training
        if following is not None and following.is_unmodified:
            return  # this job has only run the setup of the script
        if following is not None and not following.nodes and result.has_seen_end:
            journal = f". The journal is {agent.journal.path}" if result.leads else ""
            say(f"{end.reason}. So the script starts again{journal}")
        elif end.outcome is not None and result.leads and agent.pool.plan is not None:
            logs = agent.processes.logs.get(end.cause.worker) if end.cause else None
            # A rank does not print the traceback of a failed collective.
            is_shown = logs is not None and logs.is_shown
            is_shown &= end.cause is None or end.cause.kind is not FaultKind.COLLECTIVE
            self._console.report(
                agent.journal,
                end.outcome,
                not (agent.pool.managed or agent.pool.plan.generation),
                self._options.checkpoint_dir,
                written_step=self._written_step(),
                with_traceback=not is_shown,
            )
        elif end.outcome is not Outcome.DONE:
            if end.cause is not None and end.outcome not in SUCCESSFUL:
                say(f"FAILED: {fault_text(end.cause, with_message=True)}")
                say(place_text(end.cause))
            say(end.reason)
        if end.outcome not in SUCCESSFUL and not agent.host.goes_on:
            self._write_error_file(end)

    def _write_error_file(self, end: nm.End) -> None:
        logs = self._agent.processes.logs.get(end.cause.worker) if end.cause else None
        source = logs.error_file if logs is not None else ""
        write_error_file(self._options.error_file, end.reason, end.cause, source)

    def _written_step(self) -> int:
        """Return the newest step on disk, which can be newer than the one in the journal."""
        if not self._options.checkpoint_dir:
            return 0
        from resilient_run.ext.storage.agent import newest_checkpoint

        return newest_checkpoint(self._agent) or 0


def _expects_train_function(options: Options) -> bool:
    """Return whether the script seems to have a train function.

    Until a script calls this function, it looks like an unmodified one, which may do anything for
    any time. So the guess only causes lines, and never ends a job.
    """
    if options.launch.kind == "script" and os.path.isfile(options.launch.target):
        with suppress(OSError), open(options.launch.target, "rb") as file:
            if b"@resilient.train" in file.read(1 << 20):
                return True
    return options.adapt or bool(options.checkpoint_dir)
