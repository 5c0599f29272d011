"""Repeats the decisions of a real job with the current code, and shows where they differ.

A journal contains every event of a job, its time, and the decision that followed. The coordinator
is a pure function: the same events give the same decisions, unless the code has changed since. So a
replay shows how a change of the code would have changed the decisions in a real job.

The phase and the effects of each decision are compared. Texts for people (reason, note) are not. A
field that only one of the two releases has cannot be compared. It does not count as a difference,
but the user is told about it. After a difference, the replay continues from the new state. But the
recorded events are reactions to the old decisions, so later differences may only be consequences of
the first one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

import msgspec

from resilient.control.events import Event
from resilient.control.job import coordinator, failover
from resilient.control.model import Config, Plan

TEXTS = frozenset({"reason", "note"})
"""Fields with texts for people. If only these differ, the decision is the same."""

MAX_TEXT = 60  # number of characters of a text that `brief` shows
MAX_ITEMS = 8  # number of elements of a list that `brief` shows
RAISED = "raised an error"
"""The phase of a `Difference` if the current code raises an error instead of deciding."""


@dataclass(frozen=True)
class Recorded:
    """One line of a journal.

    Attributes:
        line: its number in the file.
        now_s: the time of the event, on the clock of the recorded job.
        phase: the value of the phase after the decision.
        effects: as JSON values, each with a "type".
        inputs: if a new leader took over at this line, what it had read then. None: the line is an
            event.
    """

    line: int
    now_s: float
    event: Event
    phase: str
    effects: tuple[Mapping[str, Any], ...]
    inputs: failover.FailoverInputs | None = None


@dataclass(frozen=True)
class Difference:
    """A recorded event for which the current code takes another decision.

    Attributes:
        phase, effects: the new decision.
        where: the first difference, with both values.
        reason: the reason of the new decision, for people.
    """

    recorded: Recorded
    phase: str
    effects: tuple[Mapping[str, Any], ...]
    where: str
    reason: str


@dataclass(frozen=True)
class Replayed:
    """The result of a replay.

    Attributes:
        differences: in the order of the records.
        of_one: how often each field was found in only one of the two releases, by names such as
            "PublishPlan.plan".
    """

    differences: tuple[Difference, ...]
    of_one: Counter[str]


def replay(config: Config, records: Iterable[Recorded]) -> Replayed:
    """Give the recorded events to `coordinator.step`, with their times, and return the differences.

    Raises:
        ConfigError: the configuration is not possible with the current code.
    """
    state = coordinator.initial(config)
    differences: list[Difference] = []
    of_one: Counter[str] = Counter()
    for recorded in records:
        if recorded.inputs is not None:
            state = recorded.inputs.resume(config, recorded.now_s).state
            continue
        try:
            decision = coordinator.step(state, recorded.event, recorded.now_s)
        except Exception as error:  # an error on a real job is the most important difference
            where = f"phase: {recorded.phase} then, {type(error).__name__}: {error} today"
            differences.append(Difference(recorded, RAISED, (), where, ""))
            continue
        state = decision.state
        effects = tuple(map(msgspec.to_builtins, decision.effects))
        for then, today in zip(recorded.effects, effects, strict=False):
            of_one.update(fields_of_one(then, today))
        found = _first_difference(
            {"phase": recorded.phase, "effects": recorded.effects},
            {"phase": state.phase.value, "effects": effects},
        )
        if found is not None:
            differences.append(
                Difference(recorded, state.phase.value, effects, found, decision.reason)
            )
    return Replayed(tuple(differences), of_one)


def fields_of_one(then: Mapping[str, Any], today: Mapping[str, Any]) -> set[str]:
    """Return the fields that only one of the two releases has, such as "PublishPlan.plan".

    If the types differ, the result is empty, because these are different events or effects.

    Args:
        then: an event or effect from the journal.
        today: the same one, as the current code writes it.
    """
    if then.get("type") != today.get("type"):
        return set()
    return set(_of_one(then, today, str(today.get("type"))))


def _of_one(then: object, today: object, path: str) -> Iterator[str]:
    if isinstance(then, Mapping) and isinstance(today, Mapping):
        yield from (f"{path}.{key}" for key in (then.keys() ^ today.keys()) - TEXTS)
        for key in then.keys() & today.keys():
            yield from _of_one(then[key], today[key], f"{path}.{key}")
    elif isinstance(then, list | tuple) and isinstance(today, list | tuple):
        for one, other in zip(then, today, strict=False):
            yield from _of_one(one, other, path)


def _first_difference(then: object, today: object, path: str = "") -> str | None:
    """Return where two JSON values differ first, and how. None if they are equal."""
    if isinstance(then, Mapping) and isinstance(today, Mapping):
        if then.get("type") != today.get("type"):
            return f"{path}.type: {then.get('type')} then, {today.get('type')} today"
        for key in then:
            if key in today and key not in TEXTS:
                found = _first_difference(then[key], today[key], f"{path}.{key}" if path else key)
                if found is not None:
                    return found
        return None
    if isinstance(then, list | tuple) and isinstance(today, list | tuple):
        for index, (one, other) in enumerate(zip(then, today, strict=False)):
            found = _first_difference(one, other, f"{path}[{index}]")
            if found is not None:
                return found
        if len(then) != len(today):
            return f"{path}: {len(then)} of them then, {len(today)} today"
        return None
    return None if then == today else f"{path}: {brief(then)} then, {brief(today)} today"


# ---------------------------------------------------------------- texts


def difference_text(difference: Difference, began_s: float) -> str:
    """Return several lines with the event, both decisions, and the first difference.

    Args:
        began_s: when the job began.
    """
    recorded = difference.recorded
    head = f"line {recorded.line}, at {recorded.now_s - began_s:.3f} s: {brief(recorded.event)}"
    lines = [head, f"  then:  {recorded.phase}", *_effect_lines(recorded.effects)]
    lines += [f"  today: {difference.phase}", *_effect_lines(difference.effects)]
    lines += [f"  differs in {difference.where}"]
    if difference.reason:
        lines += [f"  today's reason: {difference.reason}"]
    return "\n".join(lines)


def _effect_lines(effects: Iterable[Mapping[str, Any]]) -> list[str]:
    return [f"    > {brief(effect)}" for effect in effects] or ["    > nothing"]


def brief(value: object) -> str:
    """Return a value as one short line.

    The value is an event (a struct), or a value from a journal (a mapping with a "type").
    """
    if isinstance(value, msgspec.Struct):
        return _named(type(value).__name__, msgspec.structs.asdict(value))
    if isinstance(value, Mapping) and {"generation", "runs", "resume_point"} <= value.keys():
        try:
            return _plan(msgspec.convert(value, Plan))
        except msgspec.ValidationError:
            pass  # the journal may contain anything, so show an unknown value as it is
    if isinstance(value, Mapping):
        fields = {str(key): item for key, item in value.items() if key != "type"}
        return _named(str(value.get("type", "")), fields)
    if isinstance(value, list | tuple):
        if len(value) == 2 and isinstance(value[0], str) and isinstance(value[1], int):
            return f"{value[0]}/{value[1]}"
        more = [f"... {len(value) - MAX_ITEMS} more"] * (len(value) > MAX_ITEMS)
        return f"[{', '.join([*map(brief, value[:MAX_ITEMS]), *more])}]"
    if isinstance(value, Enum):
        return str(value.value)
    if isinstance(value, str):
        text = " ".join(value.split())
        return text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}..."
    return str(value)


def _named(name: str, fields: Mapping[str, object]) -> str:
    """Return a text like `name(key=value)`. Empty fields are left out."""
    shown = [
        f"{key}={brief(item)}" for key, item in fields.items() if item not in (None, "", (), [])
    ]
    return f"{name}({', '.join(shown)})"


def _plan(plan: Plan) -> str:
    """Return a text like `1[0=a/0 1=a/3] memory 5 from [0]`: the generation, the worker of each
    rank, and the resume point."""
    members, point = plan.members, plan.resume_point
    ranks = [f"{member.rank}={member.worker}" for member in members[:MAX_ITEMS]]
    ranks += [f"... {len(members) - MAX_ITEMS} more"] * (len(members) > MAX_ITEMS)
    sources = f" from {brief(point.source_ranks)}" if point.sources else ""
    return f"{plan.generation}[{' '.join(ranks)}] {point.kind.value} {point.step}{sources}"
