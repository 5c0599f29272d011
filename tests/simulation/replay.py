"""Repeats the decisions of a real job with the current code.

    python -m tests.simulation.replay JOURNAL

A journal contains every event of a job, its time, and the decision that followed. The coordinator
is a pure function: the same events give the same decisions, unless the code has changed since. So a
replay shows how a change of the code would have changed the decisions in a real job.

The phase and the effects of each decision are compared. Texts for people (reason, note) are not.
After a difference, the replay continues from the new state. But the recorded events are reactions
to the old decisions, so later differences may only be consequences of the first one.
"""

import argparse
import itertools
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from enum import Enum

from msgspec import Struct
from msgspec.structs import asdict

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Remark
from resilient.core.protocol.model import Plan
from resilient.core.stderr import printable, say
from resilient.errors import ConfigError
from resilient_run.core.decisions.job import coordinator, failover
from resilient_run.core.decisions.state import Decision
from resilient_run.core.journal.lines import GaveUp, Record, TookOver
from resilient_run.report.journal import Journal, find_journal, read_journal
from resilient_run.report.text.words import counted

TEXTS = frozenset({"reason", "note"})
"""Fields with texts for people. If only these differ, the decision is the same."""

SHOWN_DIFFERENCES = 10
MAX_TEXT = 60  # number of characters of a text that `brief` shows
MAX_ITEMS = 8  # number of elements of a list that `brief` shows


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.replay",
        description="Read the events of a job from its journal, decide again with this release of "
        "resilient, and show where the decisions differ.",
        epilog="Exit code: 0 if every decision is the same, 1 if some differ, 2 if the command "
        "line or the journal is wrong.",
    )
    parser.add_argument(
        "journal", metavar="JOURNAL", help="a journal, or the log directory of a job"
    )
    parser.add_argument(
        "--all",
        action="store_true",
        help=f"show every difference (default: the first {SHOWN_DIFFERENCES})",
    )
    try:
        return _replay(parser.parse_args(argv))
    except ConfigError as error:
        say(str(error))
        return 2


def _replay(arguments: argparse.Namespace) -> int:
    path = find_journal(arguments.journal)
    journal = read_journal(path)
    differences = replay(journal)
    num_decisions = sum(record.phase is not None for record in journal.records)
    if not num_decisions:
        why = (
            " that this release can read"
            if journal.damaged_lines
            else ", because the job had not begun or another node has led it"
        )
        raise ConfigError(f"{path!r} has no decision{why}")
    lines = [f"journal: {path}"] if path != arguments.journal else []  # the newest in the directory
    if damaged := journal.damaged_lines:
        lines.append(f"note: damaged lines, which are left out: {len(damaged)}: {brief(damaged)}")
    shown = list(differences.values())[: None if arguments.all else SHOWN_DIFFERENCES]
    lines += shown
    if len(differences) > len(shown):
        lines.append(f"... and {len(differences) - len(shown)} more (--all shows them)")
    result = "this release decides the same"
    if differences:
        result = f"{len(differences)} differ in this release, the first at line {min(differences)}"
    if len(differences) > 1:
        result += ". The others may follow from the first one"
    print(printable("\n".join([*lines, f"{counted(num_decisions, 'decision')}: {result}"])))
    return 1 if differences else 0


def replay(journal: Journal) -> dict[int, str]:
    """Give the recorded events to `coordinator.step`, with their times.

    Returns:
        For the number of each line whose decision differs, a text with the event, both decisions
        and their first difference.

    Raises:
        ConfigError: the configuration is not possible with the current code.
    """
    config, damaged = journal.header.config, set(journal.damaged_lines)
    state = coordinator.initial(config)
    differences = {}
    numbers = (number for number in itertools.count(2) if number not in damaged)
    noted: deque[Decision] = deque()  # the decisions of the next records, if these are notes
    for index, (number, record) in enumerate(zip(numbers, journal.records, strict=False)):
        event = record.event
        if isinstance(event, TookOver):
            state = failover.resume(config, event.inputs, record.now_s).state
        if isinstance(event, TookOver | Remark | GaveUp):
            continue
        try:
            if record.has_more and not noted:
                noted += coordinator.note(state, _notes_from(journal, index), record.now_s)
            decision = noted.popleft() if noted else coordinator.step(state, event, record.now_s)
        except Exception as error:  # an error on a real job is the most important difference
            today = f"today: raised an error\n    {type(error).__name__}: {error}"
        else:
            state = decision.state
            today = _difference_text(record, Record.of(record.now_s, event, decision))
        if today:
            at_s = record.now_s - journal.records[0].now_s
            head = f"line {number}, at {at_s:.3f} s: {brief(event)}"
            differences[number] = f"{head}\n  then:  {_decision_text(record)}\n  {today}"
    return differences


def _notes_from(journal: Journal, index: int) -> list[ev.Event]:
    """Return the events that the coordinator has noted at once, from this record on."""
    records = map(journal.records.__getitem__, range(index, len(journal.records)))
    decided = (record for record in records if record.phase is not None)
    notes = itertools.takewhile(lambda record: record.has_more, decided)
    return [record.event for record in notes if isinstance(record.event, ev.Event)]


def _difference_text(then: Record, today: Record) -> str:
    """Return today's decision and its first difference from the recorded one, or "" without one."""
    phases = _differences(then.phase, today.phase, "phase")
    effects = _differences(then.effects, today.effects, "effects")
    if where := next(itertools.chain(phases, effects), ""):
        reason = f"today's reason: {today.reason}"
        return f"today: {_decision_text(today)}\n  differs in {where}\n  {reason}"
    return ""


def _differences(then: object, today: object, path: str) -> Iterator[str]:
    """Yield where two values differ, and how."""
    if isinstance(then, Struct) and type(today) is type(then):
        for name, value in asdict(then).items():
            if name not in TEXTS:
                yield from _differences(value, getattr(today, name), f"{path}.{name}")
    elif isinstance(then, tuple) and isinstance(today, tuple):
        for index, (one, other) in enumerate(zip(then, today, strict=False)):
            yield from _differences(one, other, f"{path}[{index}]")
        if len(then) != len(today):
            yield f"{path}: {len(then)} of them then, {len(today)} today"
    elif then != today:
        yield f"{path}: {brief(then)} then, {brief(today)} today"


def _decision_text(record: Record) -> str:
    """Return the phase, and a line for each effect."""
    effects = [brief(effect) for effect in record.effects] or ["nothing"]
    return "\n    > ".join([brief(record.phase), *effects])


def brief(value: object) -> str:
    """Return an event, an effect or one of their fields as one short line."""
    match value:
        case Plan():
            return _plan_text(value)
        case Struct():
            filled = (pair for pair in asdict(value).items() if pair[1] not in (None, "", ()))
            fields = ", ".join(f"{name}={brief(item)}" for name, item in filled)
            return f"{type(value).__name__}({fields})"
        case (str(node), int(number)):  # a worker or a slot
            return f"{node}/{number}"
        case tuple():
            more = [f"... {len(value) - MAX_ITEMS} more"] * (len(value) > MAX_ITEMS)
            return f"[{', '.join([*map(brief, value[:MAX_ITEMS]), *more])}]"
        case Enum():
            return str(value.value)
    text = " ".join(str(value).split())
    return text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}..."


def _plan_text(plan: Plan) -> str:
    """Return a text like `1[0=a/0 1=a/3] memory 5 from [0]`: the generation, the worker of each
    rank, and the resume point."""
    members, point = plan.members, plan.resume_point
    ranks = [f"{member.rank}={member.worker}" for member in members[:MAX_ITEMS]]
    ranks += [f"... {len(members) - MAX_ITEMS} more"] * (len(members) > MAX_ITEMS)
    sources = f" from {brief(point.source_ranks)}" if point.sources else ""
    return f"{plan.generation}[{' '.join(ranks)}] {point.kind.value} {point.step}{sources}"


if __name__ == "__main__":
    sys.exit(main())
