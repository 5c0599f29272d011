"""Gives the command of `--on-incident` a notice of each incident, each wait for nodes, and the end.

**An incident is told by the node that leads when the job trains again after it.** So the whole job
tells it once, and a new leader needs to know nothing of the notices before it. The entries are
those of the report, which a thread reads from the journals.

Each notice has a process of its own (incident_runner.py), so one that hangs delays no other.
"""

import asyncio
import json
import math
import subprocess
import sys
import time
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Phase, WaitKind
from resilient.core.stderr import one_line
from resilient_run.builtin import incident_runner
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentResult, AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.exit_codes import EXIT_CODES, SUCCESSFUL
from resilient_run.core.threads import in_thread
from resilient_run.core.waits import within
from resilient_run.options import Options
from resilient_run.report.as_json import summary_to_json
from resilient_run.report.history import History
from resilient_run.report.incidents import Incident, incidents_of
from resilient_run.report.text.words import cost_text, counted, fault_text

TIMEOUT_S = 60.0
"""A command is killed after this time."""
LINGER_S = 5.0
"""At its end, the agent waits at most this long for the commands, because a scheduler may kill all
processes as soon as it has ended. The last look at the journals has the same limit."""
NUM_WITNESSES = 2
"""If the rendezvous is lost, no node leads. Then so many of the first nodes tell that they have
failed, because one of them may be the machine that was lost with it."""
_TOTALS = "num_steps", "num_incidents", "lost_s", "effective_training_time_ratio", "root_cause"


class IncidentService(AgentService):
    """It is the first service, so that it learns the final exit code."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self._history: History | None = None
        self._led_since_s = math.inf
        self._told: set[int] = set()  # the numbers of the incidents, in this term
        self._waited_after = -1  # the generation after which a wait for nodes was told
        self._has_news = False
        self._looking: asyncio.Task[dict[str, Any]] | None = None
        self._running: list[Future[None]] = []

    # ------------------------------------------------------------ while the job runs

    def on_effect(self, effect: object) -> None:
        if isinstance(effect, nm.Lead):
            self._led_since_s, self._told = time.monotonic(), set()

    def on_leader_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        self._has_news = True

    def poll(self) -> None:
        # The leader has no plan between two attempts of an unmodified script, but its node has.
        job, plan = self._agent.leadership.job, self._agent.state.plans.newest
        if job is None or plan is None or self._agent.pump.is_done:
            return  # each job on several nodes waits for them at its start
        if job.wait is not None and job.wait.kind == WaitKind.NODES:
            if self._waited_after != plan.generation:
                self._waited_after, why = plan.generation, job.wait.text
                self._tell("waiting", f"the job waits for {why}", {"reason": why})
            return
        # A recovery needs the processor of the leader. An unmodified script stays in FORMING.
        is_calm = job.phase in (Phase.RUNNING, Phase.FORMING)
        if self._has_news and is_calm and (self._looking is None or self._looking.done()):
            self._has_news, self._looking = False, asyncio.create_task(self._look())

    async def _look(self, *, is_over: bool = False) -> dict[str, Any]:
        """Tell the new incidents, and return the report. It is empty if it cannot be read.

        Args:
            is_over: the job has ended, so the incident from which it has not recovered counts, too.
        """
        try:
            incidents, report = await asyncio.wrap_future(in_thread(self._read))
        except Exception as error:  # the training must not suffer from it
            self._agent.say(f"--on-incident cannot read the incidents: {error}")
            return {}
        for incident, entry in zip(incidents, report["incidents"], strict=True):
            due_s = _due_s(incident)
            is_due = is_over if due_s is None else due_s >= self._led_since_s
            if is_due and entry["number"] not in self._told:
                self._told.add(entry["number"])
                self._tell("incident", _incident_text(entry), entry)
        return report

    def _read(self) -> tuple[list[Incident], dict[str, Any]]:
        self._history = self._history or History(self._agent.journal.path, ends_here=True)
        summary = self._history.read(time.monotonic() - self._history.header.now_s)
        return incidents_of(summary), summary_to_json(summary)

    # ------------------------------------------------------------ the end

    async def finish(self, result: AgentResult) -> AgentResult:
        is_over = result.has_seen_end or not self._options.rendezvous.has_peers
        report: dict[str, Any] = {}
        with suppress(TimeoutError):  # the end is told even if the storage of the logs hangs
            if result.leads:
                report = await within(LINGER_S, self._look_last(is_over))
        if self._agent.host.goes_on:  # the next training of the script follows
            return result
        self._tell_end(result, report, is_leader=result.leads and is_over)
        if running := [asyncio.wrap_future(one) for one in self._running if not one.done()]:
            await asyncio.wait(running, timeout=LINGER_S)
        return result

    async def _look_last(self, is_over: bool) -> dict[str, Any]:
        if self._looking is not None:
            await self._looking  # two threads must not read the history at once
        return await self._look(is_over=is_over)

    def _tell_end(self, result: AgentResult, report: dict[str, Any], *, is_leader: bool) -> None:
        """Tell the end of the job, or a failure of this node that no leader may know of."""
        end, code, plan = result.end, result.code, self._agent.state.plans.newest
        outcome, reason = end.outcome or Outcome.UNRECOVERABLE, end.reason
        if lacks_upload := outcome in SUCCESSFUL and code == EXIT_CODES[Outcome.NOT_SAVED]:
            outcome, reason = Outcome.NOT_SAVED, "the last checkpoint was not uploaded"
        fields = {"outcome": outcome.value, "exit_code": code, "reason": reason}
        is_witness = plan is not None and plan.own and plan.own.node_rank < NUM_WITNESSES
        has_failed_alone = outcome not in SUCCESSFUL and not result.has_seen_end
        if is_leader:
            how = "stopped" if outcome in SUCCESSFUL else "failed"
            text = f"the job has {how} with exit code {code}: {reason}"
            if outcome is Outcome.DONE:
                text = "the job has finished"
                if report:
                    text += f", with {counted(report['num_incidents'], 'incident')}"
            elif end.cause is not None and outcome not in SUCCESSFUL:
                text += f". The cause: {fault_text(end.cause)}"
            self._tell("end", text, fields | {key: report.get(key) for key in _TOTALS})
        elif lacks_upload or (has_failed_alone and is_witness):
            text = f"node {self._options.node} has failed with exit code {code}: {reason}"
            self._tell("node failed", text, fields)

    # ------------------------------------------------------------ the command

    def _tell(self, event: str, text: str, fields: dict[str, Any]) -> None:
        # Neither the job's id nor a path of its logs is told, because the id may let others join.
        script, node = self._options.launch.target.rpartition("/")[2], self._options.node
        text = one_line(f"{script}: {text} (sent by {node})")
        notice: dict[str, Any] = {"text": text, "event": event}
        notice |= {"script": script, "node": node, "unix_s": time.time(), **fields}
        self._running = [one for one in self._running if not one.done()]
        self._running.append(in_thread(self._run, json.dumps(notice, indent=2) + "\n"))

    def _run(self, notice: str) -> None:
        runner = [sys.executable, "-I", "-S", incident_runner.__file__, str(TIMEOUT_S)]
        try:
            problem = subprocess.run(
                [*runner, *self._options.on_incident],
                input=notice.encode(),
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,  # or whoever reads the job's output would wait for it
                start_new_session=True,  # so that Ctrl-C does not reach it
            ).stdout.decode(errors="replace")
        except OSError as error:
            problem = f"cannot be started: {error.strerror}"
        if problem:  # the arguments may contain a secret
            self._agent.say(f"--on-incident: {self._options.on_incident[0]} {problem}")


def _due_s(incident: Incident) -> float | None:
    """Return when the job has made its first step after an incident, or when a slowdown began."""
    if incident.began_slowly:
        return incident.began_s
    ends_s = (stop.ended_s for stop in incident.standstills if stop.ended_s is not None)
    return next(ends_s, None)


def _incident_text(entry: dict[str, Any]) -> str:
    step = "" if entry["step"] is None else f" at step {entry['step']}"
    nodes = f" on {entry['machine']}" if entry["sites"] else ""
    cost = f"Time lost: {cost_text(entry['cost_s'])}"
    return f"incident{step}{nodes}: {entry['cause']}. Remedy: {entry['remedy']}. {cost}"
