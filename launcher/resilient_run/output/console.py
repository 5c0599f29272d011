"""The messages of `resilient-run` on stderr, while the job runs and when it ends.

On a terminal, there is also a progress line. After a failure, the report has the last word.
A job without an incident gets one line at its start and one at its end, and an unmodified script
that does not fail gets none.
"""

import os
import sys
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, TextIO

from resilient.core import extensions
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    Fault,
    FaultKind,
    Outcome,
    Phase,
    Plan,
    ResumeKind,
    WaitKind,
    Worker,
)
from resilient.core.protocol.ranks import describe, from_ranks, from_spans, iterate
from resilient.core.protocol.resume_point import lost_text
from resilient.core.protocol.storage import Persist, StorageInfo
from resilient.core.stderr import one_line, printable, with_rows
from resilient.errors import CheckpointMissing, ConfigError
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.decisions.faults.verdict import CONFIG_ERRORS, explain, root_cause
from resilient_run.core.decisions.members.placement import advice
from resilient_run.core.decisions.policy import policies
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.journal.lines import Record
from resilient_run.core.journal.writer import JournalWriter
from resilient_run.core.threads import in_thread
from resilient_run.output.narrator import Narrator
from resilient_run.output.nonblocking_stderr import NonblockingStream
from resilient_run.report import features
from resilient_run.report.history import History
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import Summarizer, summarize
from resilient_run.report.summary import Recovery, Summary
from resilient_run.report.text.whole import is_uneventful, summary_line, summary_text
from resilient_run.report.text.words import (
    counted,
    duration,
    error_message,
    fault_text,
    update_text,
)

PROGRAM = "resilient-run"
NOT_SAVED = "without --checkpoint-dir, progress is lost if the job stops"
_TOLD_EFFECTS = (
    ev.ExcludeSlot,
    features.machines.JudgeNode,
    features.machines.MoveRanks,
    features.machines.NameLinks,
    features.nan.SkipSteps,
)
HISTORY_S = 5.0
"""The longest time for which an ending job reads the journals of other leaders and starts."""
_FOR_NODES = (WaitKind.NODES, WaitKind.NEWER_STEP, WaitKind.ORPHANS)
_RAISED_BY_THE_SCRIPT = (FaultKind.RAISED, FaultKind.DEVICE)
_OF_ONE_PROCESS = (FaultKind.DIED, FaultKind.VICTIM)
_TOLD_SEPARATELY = {*_RAISED_BY_THE_SCRIPT, *_OF_ONE_PROCESS, FaultKind.COLLECTIVE}
_MAX_TOLD = 16  # in one recovery, because thousands of ranks may die at once
_LONG_SET_UP_S = 1.0
_PHASES = {"forming": "starting", "collecting": "waiting for ranks", "closed": "ending"}


class StepTimer:
    """Estimates the time of a step from successive statuses of this node."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int, int]] = deque(maxlen=100)  # time, step, recoveries

    def step_s(self, status: Mapping[str, Any]) -> float | None:
        """Record a status. Return the mean time of the recent steps, or None if it is unknown.

        Until two of these steps are recorded, as after a recovery, the usual step time is used.
        """
        seen, step = self._seen, max(status["steps"].values(), default=0)
        is_stale = seen and (step < seen[-1][1] or status["recoveries"] != seen[-1][2])
        if status["phase"] != Phase.RUNNING.value or is_stale:
            seen.clear()
        elif not seen or step != seen[-1][1]:
            seen.append((status["since_s"], step, status["recoveries"]))
        if len(seen) > 1:
            return (seen[-1][0] - seen[0][0]) / (step - seen[0][1])
        return status.get("usual_step_s") if status["phase"] == Phase.RUNNING.value else None


class Console:
    """Prints events, the progress line and the report.

    Args:
        is_program: the job has `--adapt`, so advice about its train function would not help.

    Attributes:
        device: what the ranks of this node train on, or "" if none of them has told it.
    """

    def __init__(self, stream: TextIO | None = None, *, is_program: bool = False) -> None:
        self.device = ""
        self._terminal = stream or sys.stderr  # only for questions, because a write may block
        self._stream = NonblockingStream(self._terminal)
        self._num_rows = 0  # of the terminal, while the progress line has the last one
        self._is_closed = False
        self._timer = StepTimer()
        self._summarizer = Summarizer()  # so a recovery has the same duration as in the report
        self._told: set[FaultKind | Worker | None] = set()  # what was named since the last plan
        self._has_told_set_up, self._told_network = is_program, False
        self._told_advice = {""}
        self._has_started = False  # a rank has begun to train
        self._has_written = False  # the job has begun to write its last step
        self._error: tuple[str, ErrorInfo] | None = None  # of the recovery: which rank, and what
        self._last_error = "", ""  # the message and the line that were printed last
        self._narrators: list[Narrator] = []
        self._config: Config | None = None  # for which the narrators were created
        self._shown_errors: set[tuple[str, str]] = set()  # types and lines, of tracebacks

    # ------------------------------------------------------------ lines

    def tell(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float, step: int
    ) -> None:
        """Print a decision of the coordinator, if it matters to the user.

        step: the highest number of committed steps of any worker of this node.
        """
        if self._config is None:
            self._config = before.config
            self._narrators = extensions.create(
                extensions.LAUNCHER, "create_narrator", self._config
            )
        self._summarizer.read(Record.of(now_s, event, decision))
        if isinstance(event, ev.Alike):
            event = event.event
        after = decision.state
        if isinstance(event, ev.WorkerExited) and event.note and after.phase is not Phase.CLOSED:
            self.say(f"{_who(before.plan, event.worker)}: {event.note.splitlines()[0]}")
        if isinstance(event, ev.WorkerRestored) and not self._has_started:
            self._tell_start(before, event)
        self._tell_faults(before, decision, _step_of(event, max(after.committed_step, step)))
        self._tell_data(before, event, decision)
        self._tell_hang(before, decision)
        for recovery in self._summarizer.recoveries:
            has_stepped = isinstance(event, ev.WorkerStepped) or after.generation.stepped
            self._tell_recovered(recovery, has_stepped=has_stepped)
        self._summarizer.recoveries.clear()  # they have the tracebacks of all ranks
        for narrator in self._narrators:
            for line in narrator.tell(before, after, now_s):
                self.say(line)
        self._tell_wait(before, decision, now_s)
        for node in after.avoided_nodes[len(before.avoided_nodes) :]:
            if before.phase is Phase.STOPPING:  # otherwise the line about the fault says so
                self.say(f"a standby node takes over from node {node}, which has failed twice")
        told = f"{after.drain.reason}; " if after.drain is not None else ""
        for effect in decision.effects:
            if isinstance(effect, ev.PublishPlan):
                self._tell_published(effect.plan, before, after.committed_step)
            elif not any(narrator.has_told(effect, after) for narrator in self._narrators):
                self._tell_effect(before, after, effect, decision.reason.removeprefix(told))

    @property
    def _is_retrying(self) -> bool:
        return any(narrator.is_retrying for narrator in self._narrators)

    def _tell_start(self, state: JobState, restored: ev.WorkerRestored) -> None:
        """Print the first line of the job when rank 0 begins to train."""
        if (plan := state.plan) is None or plan.rank_of(restored.worker) != 0:
            return
        self._has_started, point = True, plan.resume_point
        parts = [f"training on {self.device}"] if self.device else []
        if plan.generation == 0 and point.kind is ResumeKind.DURABLE:
            parts.append(f"continuing from step {point.step}, from disk")
        if not (state.config.is_durable or restored.has_own_checkpoints):
            parts.append(NOT_SAVED)
        if parts:
            self.say("; ".join(parts))

    def _tell_wait(self, before: JobState, decision: Decision, now_s: float) -> None:
        wait = decision.wait
        if wait is not None and wait.kind in _FOR_NODES and not before.waits_for(wait.kind):
            self.say(f"waiting for {wait.text}")
        if (
            wait is not None
            and wait.kind == features.machines.NETWORK_WAIT
            and not self._told_network
        ):
            self._told_network = True  # the test is repeated every few seconds
            self.say(f"waiting for {wait.text}")
        if wait is not None and wait.kind == WaitKind.PAUSE and not before.waits_for(wait.kind):
            # Without an answer, a person would press Ctrl-C again, which kills everything.
            after = decision.state
            left_s = after.generation.pause_by_s - now_s
            keeps_steps = after.drain is None or after.config.is_durable
            purpose = ", so that no step is lost" * keeps_steps
            self.say(f"waiting up to {left_s:.0f} s for {wait.text}{purpose}")

    def _tell_faults(self, before: JobState, decision: Decision, step: int) -> None:
        """Print why the training stops. Each death, and each other kind of fault, is named once.

        A failed collective is usually the first sign of the death of another rank. So it is named
        only if it turns out to be the root cause.
        """
        after, kinds = decision.state, {fault.kind for fault in decision.faults}
        is_paused_at_once = (before.phase, after.phase) == (Phase.RUNNING, Phase.COLLECTING)
        if after.phase is Phase.STOPPING and before.phase is not Phase.STOPPING:
            self._error = None
            if not after.managed or kinds.isdisjoint(_TOLD_SEPARATELY):
                self.say(f"step {step}: " * after.managed + decision.reason)
                self._told |= kinds - {FaultKind.HUNG}  # the place of a hang is found later
        elif is_paused_at_once and before.generation.pause_reason:
            self.say(f"step {step}: {before.generation.pause_reason}")
        for fault in decision.faults:
            self._tell_raised(before.plan, fault, step)
        if after.managed and after.outcome is None:  # otherwise the report names the fault
            deaths = [fault for fault in decision.faults if fault.kind in _OF_ONE_PROCESS]
            for fault in filter(None, [*deaths, decision.cause]):
                what = fault.worker if fault.kind in _OF_ONE_PROCESS else fault.kind
                if what not in self._told and len(self._told) < _MAX_TOLD:
                    self._told.add(what)
                    self.say(f"step {step}: {fault_text(fault)}")

    def _tell_raised(self, plan: Plan | None, fault: Fault, step: int) -> None:
        """Print the exception of a fault, unless the job already waits for its outage."""
        # For a ConfigError, print only the final line, which says what to change.
        is_raised = fault.kind in _RAISED_BY_THE_SCRIPT
        if fault.is_transient and self._is_retrying:
            self._told.add(fault.kind)
        elif (
            fault.error is not None
            and (checkpoint := StorageInfo.of(fault.error).checkpoint) is not None
        ):
            self.say(checkpoint.problem)
            self._told.add(fault.kind)
        elif is_raised and fault.error is not None and fault.error.type_name not in CONFIG_ERRORS:
            self._tell_error(_who(plan, fault.worker), fault.error, step)
            self._told.add(fault.kind)

    def _tell_data(self, before: JobState, event: ev.Event, decision: Decision) -> None:
        """Print what a rank has found about its loader, unless this is the reason of an abort."""
        old, new = before, decision.state
        if isinstance(event, ev.SizeFixed) and event.why and new.keeps_size > old.keeps_size:
            self.say(decision.reason)
        if (new.sizes.min_ranks, new.sizes.max_nodes) != (old.sizes.min_ranks, old.sizes.max_nodes):
            self.say(decision.reason)
        is_abort = before.phase is not Phase.STOPPING and decision.state.phase is Phase.STOPPING
        if (
            isinstance(event, ev.WorkerFailed)
            and new.rereading_way > old.rereading_way
            and not is_abort
        ):
            self.say(f"step {event.step}: {event.error.rereading}")

    def _tell_hang(self, before: JobState, decision: Decision) -> None:
        """Print where the ranks hang before one is killed. Their root cause is decided later."""
        kills = any(isinstance(effect, ev.KillWorker) for effect in decision.effects)
        if not kills or before.phase is not Phase.STOPPING or FaultKind.HUNG in self._told:
            return
        cause = root_cause(before.recovery.faults)
        if before.managed and cause is not None and (cause := explain(before, cause)).hang:
            self._told.add(FaultKind.HUNG)
            self.say(f"step {before.committed_step}: {fault_text(cause)}")

    def _tell_recovered(self, recovery: Recovery, *, has_stepped: bool) -> None:
        """Print how long a recovery has taken, and once, how to shorten a long set-up."""
        if recovery.total_s is None or recovery.restart:
            return
        if has_stepped:  # otherwise no step was left, and the report follows
            self.say(f"recovered in {duration(recovery.total_s)}")
        set_up_s = recovery.phases.set_up_s or 0.0
        if set_up_s > max(_LONG_SET_UP_S, recovery.total_s / 2) and not self._has_told_set_up:
            self._has_told_set_up = True
            self.say(
                f"the script's setup took {duration(set_up_s)} of this recovery. Import modules "
                "and load data before the train function is called, keep other slow results with "
                "job.build(lambda: ...), and create the model with the same seed on all ranks"
            )
        self._show_traceback()

    def _tell_error(self, who: str, error: ErrorInfo, step: int) -> None:
        """Write the error of the train function, once if many ranks raise the same one."""
        known = self._error[1] if self._error is not None else None
        if known is None or (known.type_name, known.frame) != (error.type_name, error.frame):
            message = error_message(error)
            what = "the same error again" if (message, error.frame) == self._last_error else message
            is_explained = features.nan.NanInfo.of(error).empty_pass is not None and what == message
            self._last_error = message, error.frame
            why = f", because {features.nan.LACKS_VARIABLE}" * is_explained
            self.say(f"step {step}: {who} raised {what} ({error.frame}){why}")
        self._error = self._error or (who, error)

    def _show_traceback(self) -> None:
        """Write the traceback of the error that the job has recovered from, the first time.

        If the error ends the job or the process, the rank prints the traceback itself. A missing
        copy of the state needs none.
        """
        if self._error is None or self._error[1].ends_process:
            return
        who, error = self._error
        is_of_script = not error.type_name.endswith(f".{CheckpointMissing.__name__}")
        if is_of_script and (error.type_name, error.frame) not in self._shown_errors:
            self._shown_errors.add((error.type_name, error.frame))
            # The text may come from another node. With the indentation, it cannot begin a line.
            lines = printable(error.text.rstrip()).replace("\n", "\n  ")
            self._write(f"the job continues. This is the traceback of {who}:\n  {lines}")

    def tell_plan(self, plan: NodePlan) -> None:
        """Print that this node enters a generation, if another node has decided it."""
        self._summarizer, self._told = Summarizer(), set()  # the new leader tells the rest
        self._has_started = True
        what = f"continue from step {plan.resume_point.step}" if plan.generation else "start"
        self.say(f"{plan.world_size} ranks on {plan.num_nodes} nodes {what}")

    def _tell_published(self, plan: Plan, before: JobState, committed_step: int) -> None:
        """Print from where a generation continues."""
        point, self._told, self._told_network = plan.resume_point, set(), False
        if (line := advice(plan)) not in self._told_advice:
            self._told_advice.add(line)
            self.say(line)
        if plan.generation == 0:
            return  # see `_tell_start`
        if self._is_retrying and _is_same_attempt(plan, before.plan):
            return
        source = {ResumeKind.INITIAL: "the beginning", ResumeKind.DURABLE: "disk"}.get(point.kind)
        source = source or _memory_of(plan, before, committed_step)
        lost = list(iterate(from_spans(point.lost)))
        note = f"; in memory {lost_text(lost, point.num_shards)}" if lost else ""
        ranks = "1 rank continues" if plan.world_size == 1 else f"{plan.world_size} ranks continue"
        if plan.in_new_processes:
            ranks += " in new processes"
        first = features.verify.VerifyPrecautions.of(point.precautions).first_result
        purpose = ", to verify it" if first is not None and first.step == point.step else ""
        purpose += ", to keep it for the update" * bool(
            features.updates.UpdatePoint.of(point).only_keeps
        )
        self.say(f"{ranks} from step {point.step} (from {source}{note}){purpose}")
        if point.kind is ResumeKind.INITIAL and before.generation.stepped:
            self.say("the job has no checkpoint to return to, so the training begins again")
        if before.generation.pause_reason and (num_lost := before.generation.step - point.step) > 0:
            self.say(
                f"the pause has not kept the state: the job repeats {counted(num_lost, 'step')}"
            )

    def _tell_effect(
        self, before: JobState, after: JobState, effect: ev.Effect, reason: str
    ) -> None:
        if isinstance(effect, ev.KillWorker) and not _is_routine(effect.reason, before):
            what = "{} ends" if effect.after_s else "killing {}"
            self.say(f"{what.format(_who(before.plan, effect.worker))}: {effect.reason}")
        elif isinstance(effect, _TOLD_EFFECTS):
            self.say(effect.text)
        elif isinstance(effect, features.updates.AnnounceUpdate):
            self.say(update_text(effect.update))
        elif isinstance(effect, features.machines.RunNodeTest) and not (
            effect.busy or self._told_network
        ):
            self.say(f"testing the links and devices of {len(effect.nodes)} nodes")
        elif isinstance(effect, Persist) and 0 in effect.shards:
            # The last line of a finished job names this checkpoint, so only a retry is news.
            if (
                self._has_written
                or after.ending is None
                or after.ending.outcome is not Outcome.DONE
            ):
                self.say(reason)
            self._has_written = True
        elif isinstance(effect, ev.Stop) and effect.outcome is Outcome.MISCONFIGURED:
            self._write(with_rows(reason))  # for other outcomes, the report has the reason

    def say(self, text: str) -> None:
        """Print one line at once.

        The text may come from another node. So control characters and line breaks are removed from
        it.
        """
        self._write(one_line(text))

    def _write(self, text: str) -> None:
        self._stream.write(f"{PROGRAM}: {text}\n", begins_line=True)

    # ------------------------------------------------------------ the progress line

    def show(self, status: Callable[[], dict[str, Any]]) -> None:
        """Update the progress line, if stderr is a terminal.

        The workers write to the same terminal at any time. So the line has the last row for itself,
        and only the rows above it scroll.
        """
        num_columns, num_rows = self._terminal_size()
        if num_rows < 3 or self._is_closed:
            self._release_row()
            return
        text = f"{PROGRAM}: {self._progress(status())}"[: num_columns - 1]
        # Move the cursor out of the last row, and erase the old line if the terminal has grown.
        room = "" if num_rows == self._num_rows else "\x1bD\x1b7\r\x1b[J\x1b8\x1bM"
        self._num_rows = num_rows
        self._stream.write(room + _in_last_row(text, num_rows, num_rows - 1))

    def _terminal_size(self) -> tuple[int, int]:
        """Return the columns and rows of the terminal, or zeros if no line may be drawn on it."""
        if not self._terminal.isatty() or os.environ.get("TERM") == "dumb":
            return 0, 0
        with suppress(OSError):  # the terminal may belong to another session
            if os.tcgetpgrp(self._terminal.fileno()) != os.getpgrp():
                return 0, 0  # the job runs in the background of a shell
        with suppress(OSError):
            return os.get_terminal_size(self._terminal.fileno())
        return 0, 0

    def _progress(self, status: dict[str, Any]) -> str:
        step, total = max(status["steps"].values(), default=0), status["total_steps"]
        parts = [f"step {step}/{total}" if total else f"step {step}"]
        if status["loss"] is not None:
            parts.append(f"loss {status['loss']:.4g}")
        if status["phase"] != Phase.RUNNING.value:
            parts.append(_PHASES.get(status["phase"], status["phase"]))
        if step_s := self._timer.step_s(status):
            parts.append(f"{1 / step_s:.1f} steps/s" if step_s < 1 else f"{step_s:.1f} s/step")
            if total > step:
                parts.append(f"{timedelta(seconds=round(min((total - step) * step_s, 1e9)))} left")
        parts.append(f"ranks: {status['world_size']}")
        if status["recoveries"]:
            parts.append(f"recoveries: {status['recoveries']}")
        return ", ".join(parts)

    def _release_row(self) -> None:
        if self._num_rows:
            self._stream.write(_in_last_row("", self._num_rows, self._num_rows))
            self._num_rows = 0

    def close(self) -> None:
        """Remove the progress line, and wait until all output is written, if somebody reads it."""
        self._is_closed = True
        self._release_row()
        self._stream.wait_written()

    # ------------------------------------------------------------ the end

    def report(
        self,
        journal: JournalWriter,
        outcome: Outcome,
        is_plain: bool,
        checkpoint_dir: str,
        *,
        written_step: int,
        with_traceback: bool,
    ) -> None:
        """Write what `resilient report` says of the run, with the path of the checkpoint.

        A job that has finished without an incident gets only the first line of it.

        is_plain: the script is unmodified, and was never restarted.
        written_step: the newest step on disk. It can be newer than the one in the journal.
        with_traceback: False if the rank that failed first has written it to the same stream.
        """
        if outcome is Outcome.MISCONFIGURED or (outcome is Outcome.DONE and is_plain):
            return
        if outcome is Outcome.DONE:  # the job may have made no step after its last error
            self._show_traceback()
        try:
            summary = _summary_of(journal)
            if summary.journal.header.config.max_nodes == 1:  # each finding had its line
                summary = replace(summary, health=())
            if written_step > (summary.durable_step or 0):
                summary = replace(summary, durable_step=written_step)
            if is_uneventful(summary):
                self.say(summary_line(summary, journal.path, checkpoint_dir))
                return
            num_warnings, summary = len(summary.warnings), replace(summary, warnings={})
            text = summary_text(summary, checkpoint_dir, with_traceback=with_traceback)
            if num_warnings:  # each one has had its line
                advice = "see `resilient report` of the journal below"
                text += f"\n{PROGRAM}: {counted(num_warnings, 'warning')}: {advice}"
        except ConfigError as error:
            text = str(error)
        self._write(f"{text}\n{PROGRAM}: journal: {journal.path}")


def _summary_of(journal: JournalWriter) -> Summary:
    """Return the history of the training, or only this journal if the storage is too slow."""
    if journal.unwritten:  # the disk is full, so a part of the journal is only here
        return summarize(read_journal(journal.path, journal.unwritten))
    try:
        return in_thread(lambda: History(journal.path, ends_here=True).read()).result(HISTORY_S)
    except TimeoutError:
        missing = "the other journals, which took too long to read: run `resilient report`"
        return replace(summarize(read_journal(journal.path)), missing=(missing,))


def _in_last_row(text: str, num_rows: int, num_scrolled: int) -> str:
    """Return the VT100 codes that save the cursor, let the first `num_scrolled` rows scroll,
    replace the last row by the text, and restore the cursor."""
    return f"\x1b7\x1b[1;{num_scrolled}r\x1b[{num_rows};1H\x1b[2K{text}\x1b8"


def _step_of(event: ev.Event, newest: int) -> int:
    """Return the step for a line about an event. A search for wrong numbers repeats older steps."""
    error = event.error if isinstance(event, ev.WorkerFailed) else None
    return found.step if error and (found := error.finding) else newest


def _is_same_attempt(plan: Plan, last: Plan | None) -> bool:
    """Return whether the same workers continue from the same step again."""
    is_same = last is not None and last.resume_point.step == plan.resume_point.step
    return last is not None and is_same and last.runs == plan.runs


def _is_routine(reason: str, state: JobState) -> bool:
    """Return whether a kill with this reason needs no line, because another line explains it."""
    of_policies = (reason in policy.routine_kills for policy in policies(state))
    return reason == "the job has ended" or any(of_policies)


def _who(plan: Plan | None, worker: Worker) -> str:
    rank = plan.rank_of(worker) if plan else None
    return f"worker {worker.number}" if rank is None else f"rank {rank}"


def _memory_of(plan: Plan, before: JobState, committed_step: int) -> str:
    resume_point = plan.resume_point
    steps = {its.step for of_node in before.in_memory.values() for its in of_node}
    has_paused = before.is_planned_end and resume_point.step == committed_step
    if resume_point.step in steps and not has_paused:
        return "a memory checkpoint"
    return _memory_of_processes(plan, before.plan)


def _memory_of_processes(plan: Plan, last: Plan | None) -> str:
    """Say which of the living processes give the state to the ranks of this plan."""
    resume_point = plan.resume_point
    if plan.donors and not resume_point.sharding_id:
        return f"the memory of node {plan.donors[0][0].node}"
    source_ranks = {plan.members[rank].worker for rank in resume_point.source_ranks}
    source_ranks.update(worker for worker, _ in plan.donors)
    if last is None or source_ranks.isdisjoint(member.worker for member in last.members):
        return "a memory checkpoint"  # none of these processes has trained
    if resume_point.sharding_id:
        return "the shards in memory"  # which may be those of a memory checkpoint
    # An earlier line names the lost rank by its old number, so use the old numbers here, too.
    ranks = [member.rank for member in last.members if member.worker in source_ranks]
    former = "" if set(ranks) <= set(resume_point.source_ranks) else "the former "
    return f"the memory of {former}{describe(from_ranks(ranks))}"
