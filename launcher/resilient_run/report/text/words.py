"""The phrases for times, faults and updates that the report, the console and the tools share."""

import signal
from collections.abc import Sequence

from resilient.core.protocol.model import ErrorInfo, Fault, FaultKind, Harm
from resilient.core.protocol.storage import StorageInfo
from resilient_run.report import features

MAX_MESSAGE_CHARS = 400
MAX_NAMED = 3
"""A cell of a table names so many nodes or incidents, and counts the others."""
UNITS_S = {"d": 86400, "h": 3600, "m": 60, "s": 1}


def fault_text(fault: Fault, *, with_message: bool = False) -> str:
    """Return in one line which rank failed, and how.

    with_message: name the message of an exception, and not the line that raised it.
    """
    if fault.error is not None and fault.error.finding is not None:
        return str(fault.error.finding)
    if (
        fault.error is not None
        and (checkpoint := StorageInfo.of(fault.error).checkpoint) is not None
    ):
        return checkpoint.problem
    who = "a process without a rank" if fault.rank is None else f"rank {fault.rank}"
    error = "an error"
    if fault.error is not None:
        error = error_message(fault.error) if with_message else _error_text(fault.error)
    if fault.kind in (FaultKind.DIED, FaultKind.DEVICE, FaultKind.VICTIM):
        return _end_text(fault, who, error)
    if fault.kind is FaultKind.RAISED and _harm(fault) is Harm.MEMORY:
        return f"{who} is out of memory: {error}"
    if fault.kind is FaultKind.RAISED:
        return f"{who} raised {error}"
    if fault.kind is FaultKind.COLLECTIVE:
        return f"a collective of {who} failed: {error}"
    if fault.hang:
        return fault.hang
    if fault.kind is FaultKind.HUNG:
        # The beginning of the note is about this rank, and the rest about the other ranks.
        note = fault.note.strip().partition("\n")[0].partition("; ")[0].rstrip(";")
        return f"{who} hung" + (f" ({note.removeprefix(f'{who} is ')})" if note else "")
    if fault.kind is FaultKind.SLOW:
        return f"{who} was slow"
    return f"the node of {who} was lost"


def _end_text(fault: Fault, who: str, error: str) -> str:
    """Return the result of `fault_text` for a fault that has cost a process."""
    if fault.kind is FaultKind.DIED:
        return f"{who} {_status_text(fault.status) if fault.error is None else f'raised {error}'}"
    if fault.kind is FaultKind.DEVICE:
        what = "'s device failed" if _harm(fault) is Harm.HARDWARE else " lost its device"
        return f"{who}{what}: {error}"
    how = _status_text(fault.status) if fault.status else f"lost its device ({error})"
    return f"{who} {how} in the abort of its collectives, which does not count against it"


def update_text(update: features.updates.Update) -> str:
    """Return one line about the progress or the result of an update."""
    name, step, cause = f"the update to code {update.code}", update.step, update.cause
    match update.stage:
        case features.updates.UpdateStage.SPREADING:
            return f"{name} waits until all nodes with ranks have this code"
        case features.updates.UpdateStage.READY if update.obstacle:
            fault = " for a fault, but at least" * update.at_next_fault
            return f"{name} waits{fault} until {update.obstacle}"
        case features.updates.UpdateStage.READY:
            return f"{name} waits for {'the next fault' if update.at_next_fault else 'a pause'}"
        case features.updates.UpdateStage.SWITCHING:
            return (
                f"{name} begins at step {step}, on probation until step {step + update.num_steps}"
            )
        case features.updates.UpdateStage.DONE if step:
            return f"{name} is done: the job runs this code from step {step} on"
        case features.updates.UpdateStage.DONE:
            return f"no source file has changed, so the job keeps its code {update.code}"
    result = f"returns to step {step} with" if step else "keeps"
    text = f"{name} is given up, and the job {result} its old code: {update.problem}"
    if cause is None:
        return text
    return f"{text}: {fault_text(cause, with_message=True)}, {place_text(cause)}"


def place_text(fault: Fault) -> str:
    """Return the node of a fault, and the line of the user's code or what else is known."""
    mismatch = features.verify.VerifyInfo.of(fault.error).mismatch if fault.error else None
    if mismatch and not mismatch.wrong_ranks:
        return "it is not known which rank was wrong"
    anomaly = features.anomaly_of(fault)
    if isinstance(anomaly, features.nan.Spike):
        return f"by rank {fault.rank}"
    if anomaly and not (isinstance(anomaly, features.nan.WrongStep) and anomaly.ranks):
        return "it is not known on which rank this began"
    place = f"on node {fault.worker.node}"
    if fault.error is not None:
        return f"{place}, at {fault.error.frame}" if fault.error.frame else place
    known = "" if fault.hang else fault.note.partition("\n")[0]
    return f"{place}: {known}" if known else place


def error_message(error: ErrorInfo) -> str:
    """Return the class and the message of an exception, in one line."""
    name = _type_name(error)
    lines = error.text.splitlines() or [name]
    starts = [index for index, line in enumerate(lines) if line.startswith(name)]
    message = " ".join(" ".join(lines[starts[-1] if starts else -1 :]).split())
    return message if len(message) <= MAX_MESSAGE_CHARS else f"{message[:MAX_MESSAGE_CHARS]}..."


def _harm(fault: Fault) -> Harm:
    return fault.error.harm if fault.error is not None else Harm.NONE


def cost_text(cost_s: float) -> str:
    """Return a text like "6.55 s" or "1.5 h". The function `cost` in live.html is the same."""
    if cost_s < 180:
        return duration(cost_s)
    return f"{cost_s / 60:.1f} min" if cost_s < 7200 else f"{cost_s / 3600:.1f} h"


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return a line for each row, with aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def first_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more


def duration(span_s: float | None) -> str:
    """Return a text like "650 ms" or "6.55 s". The function `seconds` in live.html is the same."""
    if span_s is None:
        return "not ended"
    return f"{span_s * 1000:.0f} ms" if span_s < 0.9995 else f"{span_s:.2f} s"


def faults_text(faults: Sequence[Fault]) -> str:
    """Return the faults by kind, such as "ranks 0, 1, 3: waited"."""
    kinds: dict[str, set[str]] = {}
    erred = {fault.worker for fault in faults if fault.error is not None}
    for fault in faults:
        if fault.kind is FaultKind.HUNG and fault.worker in erred:
            continue  # the error is named instead
        if fault.kind is FaultKind.COLLECTIVE:
            what = "interrupted in a collective"
        elif fault.error is not None:
            what = _type_name(fault.error)
        elif fault.kind is FaultKind.HUNG:
            what = "waited"
        elif fault.kind is FaultKind.NODE_LOST:
            what = "node lost"
        else:
            what = _status_text(fault.status)
        kinds.setdefault(what, set()).add("?" if fault.rank is None else str(fault.rank))
    phrases = []
    for what, ranks in kinds.items():
        names = ", ".join(sorted(ranks, key=lambda rank: (len(rank), rank)))
        phrases.append(f"{_plural('rank', len(ranks))} {names}: {what}")
    return "; ".join(phrases)


def _status_text(status: int | None) -> str:
    if status is None:
        return "died"
    if status < 0:
        return f"died ({signal_name(-status)})"
    if status == 0:
        return "exited with 0 before the end"
    return f"exited with {status}"


def signal_name(signum: int) -> str:
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"


def _error_text(error: ErrorInfo) -> str:
    return _type_name(error) + (f" at {error.frame}" if error.frame else "")


def _type_name(error: ErrorInfo) -> str:
    return error.type_name.removeprefix("builtins.").removeprefix("__main__.")


def short_time(seconds: float) -> str:
    """Return a time such as "0.25s" or "7.9h", in the form that `resilient plan` reads."""
    unit = next((unit for unit, unit_s in UNITS_S.items() if seconds >= 2 * unit_s), "s")
    return f"{round(seconds / UNITS_S[unit], 1 if seconds >= 10 else 3):g}{unit}"


def counted(count: int, word: str) -> str:
    """Return a text like "1 step" or "2 steps"."""
    return f"{count} {_plural(word, count)}"


def _plural(word: str, number: int) -> str:
    return word if number == 1 else f"{word}s"
