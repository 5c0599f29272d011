"""The report of a job as text, for `resilient-run` and `resilient report`.

The report of a job that has failed ends with at most four lines. They say which rank failed, at
which step, in which line of the user's code, why the job did not go on, and what to do.
"""

import itertools
import os
import signal
from collections.abc import Sequence

from resilient.core.protocol.model import ASKED_BY, Fault, FaultKind, Outcome
from resilient.core.protocol.steps import describe_steps, joined_steps
from resilient.core.protocol.storage import StorageInfo, checkpoint_name
from resilient.core.stderr import printable
from resilient_run.report import features
from resilient_run.report.incidents import Incident, incidents_of, machines_of
from resilient_run.report.summary import (
    MeshUse,
    Summary,
    time_of_day,
)
from resilient_run.report.text.incident_text import incident_lines, machine_lines
from resilient_run.report.text.words import (
    cost_text,
    counted,
    duration,
    error_message,
    fault_text,
    faults_text,
    place_text,
    signal_name,
    update_text,
)

MAX_DETAIL_LINES = 100
MAX_HEALTH_LINES = 20
PACE_COLUMNS, PACE_ROWS, MIN_PACE_S = 72, 4, 60.0
MIN_STEPS = 10
"""The duration of a step on a mesh is shown only if the mesh has made so many steps."""

_ENDS = {
    Outcome.DONE: "done",
    Outcome.DRAINED: "stopped as asked",
    Outcome.NOT_SAVED: "FAILED: the latest step is not on disk",
    Outcome.UNREADABLE: "FAILED: the checkpoint cannot be read",
    Outcome.UNFIT: "not begun: the node should not train",
    Outcome.MISCONFIGURED: "FAILED: the script must be changed",
    Outcome.SIGNALLED: "ended by a signal",
}
_STATES = {"": "running", "forming": "running", "running": "running", "closed": "closing"}
"""A running job, by its phase. An unmodified script stays in the phase "forming"."""
_FAILED = (
    Outcome.TRAIN_FUNCTION_FAILED,
    Outcome.UNRECOVERABLE,
    Outcome.NODE_LOST,
    Outcome.SCRIPT_FAILED,
    Outcome.OUTAGE,
)

_LESS_MEMORY = "use smaller batches, or fewer processes in the data loader (num_workers)"
_NO_GPU = "install a torch that supports the GPU, and run `resilient doctor`. On a CPU, use gloo"
_AFTER_OUTAGE = "check the storage or the server, and start the job again"
_REMEDIES = {
    "ModuleNotFoundError": "install the module on every node, for the Python of resilient-run",
    "FileNotFoundError": "check the path. A relative path begins at the directory in which "
    "resilient-run was started",
    "OSError: [Errno 28]": "free some space on this disk",
    "MemoryError": _LESS_MEMORY,
    "RuntimeError: [enforce fail at alloc_cpu": _LESS_MEMORY,
    "torch.OutOfMemoryError": "use smaller batches",
    "RuntimeError: DataLoader worker": "look whether the memory or /dev/shm was full. If so, use "
    "fewer processes in the data loader (num_workers)",
    "RuntimeError: Error(s) in loading state_dict": "load a checkpoint of this model, or build the "
    "model of the checkpoint",
    "RuntimeError: Distributed package doesn't have NCCL": _NO_GPU,
    "AssertionError: Torch not compiled with CUDA": _NO_GPU,
    "RuntimeError: No CUDA GPUs are available": _NO_GPU,
    "SystemExit": "read what the script has written before it ended itself",
}
"""What to do about an exception, by the beginning of its class and message. This is only advice: no
decision depends on a message."""


def summary_text(summary: Summary, checkpoint_dir: str = "", *, with_traceback: bool = True) -> str:
    """Return the report, as several lines without a newline at the end.

    Args:
        checkpoint_dir: the checkpoint directory of the job, if it is known.
        with_traceback: False if the traceback that has ended the job is on the screen already.
    """
    # Some texts come from other nodes. With the indentation, none of them can look like a line of
    # this report.
    lines = _lines(summary, checkpoint_dir, with_traceback)
    return printable("\n".join(line.replace("\n", "\n  ") for line in lines))


def is_uneventful(summary: Summary) -> bool:
    """Return whether the training has finished, and nothing has gone wrong on any machine."""
    has_findings = summary.health or summary.num_excluded or summary.num_spare_deaths
    return summary.outcome is Outcome.DONE and not (has_findings or incidents_of(summary))


def summary_line(summary: Summary, journal: str, checkpoint_dir: str) -> str:
    """Return the short form of the report of an uneventful training."""
    warnings = [counted(len(summary.warnings), "warning")] if summary.warnings else []
    tail = _tail(summary, checkpoint_dir)
    return "; ".join([_head(summary), *warnings, f"journal: {journal}", *tail])


def _lines(summary: Summary, checkpoint_dir: str, with_traceback: bool) -> list[str]:
    if summary.outcome in (Outcome.MISCONFIGURED, Outcome.UNREADABLE):
        return [_head(summary), *_warning_lines(summary)]  # the head says what to change
    has_failed = summary.outcome in _FAILED
    lines = []
    is_brief = has_failed and not summary.has_entered and not summary.standstills
    if not has_failed or (summary.training_s is not None and not is_brief):
        lines.append(_head(summary))
    if summary.collateral and summary.has_entered and summary.failure is None:
        lines.append(f"  other failures at the end: {faults_text(summary.collateral)}")
    lines += [f"missing: {text}" for text in summary.missing]
    incidents = incidents_of(summary)
    lines += incident_lines(summary, incidents)
    lines += machine_lines(machines_of(summary, incidents))
    lines += _pace_lines(summary, incidents)
    lines += _verification_lines(summary)
    lines += _mesh_lines(summary.meshes)
    lines += [
        f"service {name}: {duration(use.waited_s)} in {counted(use.num_waits, 'wait')}, "
        f"{counted(use.num_errors, 'error')}"
        + f", {counted(use.num_restarts, 'restart')}"
        * bool(use.num_restarts)
        for name, use in summary.services.items()
    ]
    lines += map(update_text, summary.updates)
    lines += [skip.text for skip in summary.skips]
    if older := summary.health[:-MAX_HEALTH_LINES]:
        lines.append(f"health: {counted(len(older), 'older line')}, which --json shows")
    lines += [f"health: {line}" for line in summary.health[-MAX_HEALTH_LINES:]]
    lines += _warning_lines(summary)
    lines += _tail(summary, checkpoint_dir)
    lines += [] if is_brief else _loss_lines(summary)
    if has_failed:
        lines += _failure_lines(summary, with_traceback)
    elif summary.outcome is Outcome.DRAINED and not summary.journal.header.config.is_durable:
        lines.append("no step was saved, because the job has no --checkpoint-dir")
    return lines


def _warning_lines(summary: Summary) -> list[str]:
    return [f"warning: {text}" for text in summary.warnings.values()]


def _verification_lines(summary: Summary) -> list[str]:
    runs = [stop for stop in summary.scale_ups if stop.is_repetition]
    num_steps, time_s = len({run.step for run in runs}), sum(run.total_s or 0 for run in runs)
    line = f"steps computed again to verify them: {num_steps}, in {duration(time_s)}"
    return [line] if runs else []


def _failure_lines(summary: Summary, with_traceback: bool) -> list[str]:
    """Return the traceback or other evidence, and then the last lines of the report."""
    cause = summary.root_cause
    if cause is None:
        return ["FAILED", f"  {summary.reason}"]
    lines = []
    if cause.error is None and not cause.hang:
        lines += _evidence("the last messages", cause, cause.note.partition("\n")[2])
    elif (
        cause.error is not None
        and with_traceback
        and StorageInfo.of(cause.error).checkpoint is None
    ):
        lines += _evidence("the traceback", cause, cause.error.text)
    when = ""
    if summary.has_entered:
        when = f" at step {cause.step}"
    elif summary.num_steps:
        when = f" after {_optimizer_steps(summary)}"
    lines.append(f"FAILED{when}: {fault_text(cause, with_message=True)}")
    samples = f", with {cause.error.batch.samples}" if cause.error and cause.error.batch else ""
    lines += [f"  {place_text(cause)}{samples}", f"  {summary.reason}"]
    remedy = _remedy(cause) + _way_past(summary, cause)
    if summary.outcome is Outcome.NODE_LOST and cause.kind in (
        FaultKind.RAISED,
        FaultKind.DEVICE,
        FaultKind.HUNG,
        FaultKind.FINDING,
    ):
        remedy = "start the job on enough nodes, without those that it has excluded"
    if summary.outcome is Outcome.OUTAGE:
        longer = ". With a longer --outage-timeout, it waits longer" if summary.num_steps else ""
        remedy = _AFTER_OUTAGE + longer
    return [*lines, f"  what to do: {remedy}{_next_start(summary)}"]


def _way_past(summary: Summary, cause: Fault) -> str:
    """Return the sentence that says how to leave out the batch of a fault, or ""."""
    step = None
    if cause.error is not None and (batch := cause.error.batch) is not None:
        if batch.ends_data:
            return ". The error ends the data, so no skip can pass it: catch it in the dataset"
        step = batch.step
    elif cause.kind is FaultKind.DIED and summary.has_entered and not cause.in_section:
        step = cause.step
    if step is None or cause.is_late or step < (summary.durable_step or 0):
        return ""
    # A start without a checkpoint needs the earlier steps again.
    earlier = joined_steps(*(skip.steps for skip in summary.skips))
    if (steps := joined_steps(earlier, [(step, step)])) == earlier:
        return ""
    listed = describe_steps(steps).partition(" ")[2]
    return f". If the batch is the cause, leave it out with --skip-steps {listed}"


def _remedy_for(anomaly: features.nan.Anomaly) -> str:
    if isinstance(anomaly, features.nan.Spike):
        return "check the code that calls job.roll_back(), and the data, or raise --max-skips"
    if not isinstance(anomaly, features.nan.WrongStep) or anomaly.was_skipped:
        return "correct the code that writes this value. If it is intended, add --on-nan ignore"
    if anomaly.is_finite:
        return (
            "test the devices with `dcgmi diag -r 3`, and run `resilient check` to see whether "
            "the script can repeat a step with bitwise identical results"
        )
    return (
        f"correct the data or the model, or leave this batch out with --skip-steps {anomaly.step}. "
        "With --on-nan skip, the job leaves out up to --max-skips such batches by itself"
    )


def _remedy(cause: Fault) -> str:
    """Return what the user should do before the job is started again."""
    if (anomaly := features.anomaly_of(cause)) is not None:
        return _remedy_for(anomaly)
    if cause.kind is FaultKind.CORRUPTED:
        return (
            "test the devices with `dcgmi diag -r 3`, and check that they are of one "
            "type, and that the script changes the parameters in the same way on all ranks"
        )
    if cause.error is not None:
        message = error_message(cause.error)
        known = (remedy for begin, remedy in _REMEDIES.items() if message.startswith(begin))
        return next(known, _AFTER_OUTAGE if cause.is_transient else "correct the script")
    if cause.kind is FaultKind.HUNG:
        return "correct the script. If the step only takes long, set a longer --hang-timeout"
    if cause.kind is FaultKind.NODE_LOST:
        return f"look whether node {cause.worker.node} is still there"
    if cause.status == -signal.SIGKILL:
        return f"look into the log of the kernel (dmesg). If memory has run out, {_LESS_MEMORY}"
    return "read what the process has written before it ended, and its stacks if there are any"


def _next_start(summary: Summary) -> str:
    if not summary.has_entered or not summary.num_steps:
        return ""
    if summary.durable_step is None:
        return ". There is no checkpoint, so the next start begins at step 0"
    return f". The next start continues from step {summary.durable_step}"


def _optimizer_steps(summary: Summary) -> str:
    """Return the steps of an unmodified script."""
    return counted(summary.num_steps, "optimizer step")


def _head(summary: Summary) -> str:
    reason = summary.reason
    if summary.is_silent:
        state = "not finished"
    elif summary.outcome is None:
        state = _STATES.get(summary.phase, f"running ({summary.phase})")
    else:
        state = _ENDS.get(summary.outcome, "failed")
    # If the job has another outcome, the signal was only for a node that has left it.
    if summary.drained_by and summary.outcome in (Outcome.DRAINED, Outcome.SIGNALLED):
        state += f" ({signal_name(summary.drained_by)})"
        asked, _, rest = reason.partition("; ")
        reason = rest if asked.startswith(ASKED_BY) else reason
    elif summary.drained_by is None and summary.outcome in (Outcome.DRAINED, Outcome.SIGNALLED):
        state = "stopped"
    parts = []
    if summary.training_s is not None:
        steps = counted(summary.num_steps, "step" if summary.has_entered else "optimizer step")
        if 0 < summary.resumed_step <= summary.num_steps:
            steps += f", the last {summary.num_steps - summary.resumed_step}"
        parts.append(f"{steps} in {summary.training_s:.1f} s")
        parts.append(f"start-up {summary.startup_s or 0.0:.1f} s")
    elif summary.num_steps:
        parts.append(_optimizer_steps(summary))
    if summary.world_size:
        parts.append(counted(summary.world_size, "rank"))
    line = f"{state}: {', '.join(parts) or 'nothing has begun'}"
    if reason and summary.outcome not in (None, Outcome.DONE, *_FAILED):
        line += f"\n{reason}"
    return line


def _pace_lines(summary: Summary, incidents: Sequence[Incident]) -> list[str]:
    """Return a picture of the pace, with a mark below the beginning of each incident."""
    paces, marks = summary.pace.steps_per_s(PACE_COLUMNS), summary.pace.marks
    if not any(paces) or (whole_s := marks[-1][0] - marks[0][0]) < MIN_PACE_S:
        return []
    heights = [round(2 * PACE_ROWS * pace / max(paces)) for pace in paces]  # in halves of a row
    rows = [
        "".join(" .#"[min(max(height - 2 * row, 0), 2)] for height in heights)
        for row in reversed(range(PACE_ROWS))
    ]
    places = {int(PACE_COLUMNS * (one.began_s - marks[0][0]) / whole_s) for one in incidents}
    axis = "".join("^" if column in places else "-" for column in range(PACE_COLUMNS))
    first, last = (time_of_day(summary.unix_s(at_s)) for at_s, _ in (marks[0], marks[-1]))
    most = float(f"{60 * max(paces):.3g}")
    return [
        f"throughput, from 0 to {most:,g} steps a minute (^: an incident begins):",
        *(f"  |{row}".rstrip() for row in rows),
        f"  +{axis}",
        f"   {first}{last.rjust(PACE_COLUMNS - len(first))}",
    ]


def _mesh_lines(meshes: Sequence[MeshUse]) -> list[str]:
    """Return a line for each mesh. Generations in a row with the same mesh share a line."""
    lines: list[str] = []
    for text, run in itertools.groupby(meshes, key=lambda use: use.text):
        uses = list(run)
        num_steps, seconds = sum(use.num_steps for use in uses), sum(use.seconds for use in uses)
        pace = ""
        if num_steps >= MIN_STEPS:
            pace = f"; {seconds / num_steps:.3g} s a step, over {num_steps} steps"
        lines.append(f"mesh {len(lines) + 1}: {text}{pace}")
    return lines


def _tail(summary: Summary, checkpoint_dir: str) -> list[str]:
    lines = []
    if summary.durable_step is not None:
        path = os.path.join(checkpoint_dir, checkpoint_name(summary.durable_step))
        known = f"latest checkpoint: {path}"
        lines.append(known if checkpoint_dir else f"latest step on disk: {summary.durable_step}")
    # Only the agent passes `checkpoint_dir`. It prints its report before the last upload ends, so
    # this step would be out of date.
    if summary.bucket_step is not None and not checkpoint_dir:
        lines.append(f"latest step in the bucket: {summary.bucket_step}")
    if summary.num_excluded:
        lines.append(
            f"{counted(summary.num_excluded, 'device')} excluded: check the hardware with "
            "`dcgmi diag -r 3`"
        )
    if summary.num_spare_deaths:
        lines.append(f"spares that died: {summary.num_spare_deaths}")
    if summary.num_damaged_lines:
        lines.append(f"damaged lines in the journal: {summary.num_damaged_lines}")
    return lines


def _loss_lines(summary: Summary) -> list[str]:
    """Return the time lost, and for an unmodified script the part that a conversion would save."""
    if (ratio := summary.effective_ratio) is None:
        return []
    num_redone = sum(stop.num_redone for stop in summary.standstills)
    lost = duration(summary.lost_s) + ", with the repeated steps" * bool(num_redone)
    lines = [f"time lost {lost}; effective training time ratio {ratio:.3f}"]
    if summary.pauses:
        lines.append(f"paused for {cost_text(summary.paused_s)}, which is not counted")
    if not summary.is_unmodified:
        return lines
    if num_redone:
        cost = cost_text(summary.lost_by_phase["repeated steps"])
        lines.append(
            f"the restarts have repeated {counted(num_redone, 'step')}, in about {cost}. "
            "@resilient.train would have continued from memory instead"
        )
    if unknown := [stop for stop in summary.standstills if stop.resume_step is None]:
        lines.append(
            f"not counted: the steps repeated after {counted(len(unknown), 'restart')}, because "
            "the job has not seen the script load a checkpoint and make a step"
        )
    return lines


def _evidence(title: str, cause: Fault, text: str) -> list[str]:
    """Return the end of a text about the rank that failed, with a title."""
    lines = text.rstrip().splitlines()
    if len(lines) > MAX_DETAIL_LINES:
        left_out = len(lines) - MAX_DETAIL_LINES
        lines = [f"({left_out} lines before this)", *lines[-MAX_DETAIL_LINES:]]
    return [f"{title} of rank {cause.rank}:", *(f"    {line}" for line in lines)] if lines else []
