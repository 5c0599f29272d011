"""The history of a training: the journals of all its leaders and starts, read as one.

Only a leader writes records, so a *term* is a piece of one journal. The terms belong together by
two rules:

* **The terms of one start have the same job id and the same `Plan.seed`.**
* **A start continues the previous one with the same checkpoint directory if it resumes from a
  step.** A start that begins at step 0 is a new training.

The oldest journals name neither their job nor their checkpoint directory. There the seed alone
tells the start, and the previous start is found by the step that it has left on disk.

The journals are looked for in the run directories beside the given one. Of a node that has never
led, there is only the header to read. The times of all terms are converted to the monotonic clock
of the newest one, through the wall clocks of their nodes. `Summarizer` names the gaps.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from msgspec import structs

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Fault, Plan
from resilient.errors import ConfigError
from resilient_run.core.journal.lines import Header, Record, TookOver, lines_of
from resilient_run.report.journal import (
    Journal,
    journals_in,
    parse_record,
    read_header,
    read_journal,
)
from resilient_run.report.summarizer import Summarizer, summarize
from resilient_run.report.summary import Summary

# Quotes within a text are escaped, so no text of a job looks like one of these.
_TAKES_OVER, _PUBLISHES, _ANNOUNCES = (
    f'"type":"{kind.__name__}"'.encode() for kind in (TookOver, ev.PublishPlan, ev.AnnouncePlan)
)


@dataclass(eq=False)
class _Term:
    """The records of one leader.

    Attributes:
        offset, end: its bytes in the journal, as far as they were written.
        began_unix_s: the time of its first record.
        predecessor: the node from which it has taken over; "" if there is none, or it is unknown.
        generation: that of the plan which it has taken over; -1 if there was none.
        seed: that of its first plan; 0 if it has none.
        first_step: the step of its first published plan; None if it has none.
    """

    path: str
    header: Header
    offset: int
    began_unix_s: float
    end: int = 0
    predecessor: str = ""
    generation: int = -1
    seed: int = 0
    first_step: int | None = None

    def note_plan(self, plan: Plan, *, is_published: bool) -> None:
        self.seed = plan.seed
        self.first_step = plan.resume_point.step if is_published else None


class History:
    """Reads the history that a journal belongs to. Each `read` takes in only what is new.

    Args:
        ends_here: leave out the leaders that have followed the node of this journal.

    Raises:
        ConfigError: the file cannot be read, or its first line is not a journal's.

    Attributes:
        header: that of the given journal.
        paths: the journals that the last `read` has used, the oldest first. It is empty if the node
            has only followed, and no journal of its leader is here.
        starts: the same journals, with a list for each start.
    """

    def __init__(self, path: str, *, ends_here: bool = False) -> None:
        self._path, self.header, self._ends_here = path, read_header(path), ends_here
        self._newest: _Term | None = None
        self._summarizer = Summarizer()
        self._offset = 0
        self._num_damaged = 0
        self.paths: list[str] = []
        self.starts: list[list[str]] = []

    def read(self, since_s: float | None = None) -> Summary:
        """Return the history so far.

        since_s: for how long the agent of the given journal has run, if it still runs.
        """
        if self._newest is None or not self._read_on(self._newest):
            self._read_anew()
        newest = self._newest
        path, header = (newest.path, newest.header) if newest else (self._path, self.header)
        now_s = None
        if since_s is not None:
            now_s = self.header.now_s + since_s + _shift_s(self.header, header)
        summary = self._summarizer.summary(Journal(path, header), now_s)
        summary = replace(summary, num_damaged_lines=self._num_damaged)
        if summary.outcome and self.header.start_unix_s > summary.unix_s(self._summarizer.last_s):
            later = f"node {self.header.node} has started later, but no leader of it has a journal"
            return replace(summary, missing=(*summary.missing, f"{later} here"))
        return summary

    def _read_on(self, term: _Term) -> bool:
        """Read the new records of the newest term. Return False if they change its past."""
        for line in _lines(term.path, self._offset):
            if _TAKES_OVER in line or (term.first_step is None and _PUBLISHES in line):
                return False
            self._take(line, 0.0)
        return True

    def _read_anew(self) -> None:
        starts = _starts_of_training(self._path, self.header, self._ends_here)
        terms = [term for start in starts for term in start]
        self._summarizer, self._num_damaged = Summarizer(), 0
        self._newest = terms[-1] if terms else None
        self.paths = list(dict.fromkeys(term.path for term in terms))
        self.starts = [[term.path for term in start] for start in starts]
        for start in starts:
            self._read_start(start, terms[-1].header)

    def _read_start(self, terms: Sequence[_Term], newest: Header) -> None:
        for term, following in zip(terms, [*terms[1:], None], strict=True):
            shift_s = _shift_s(term.header, newest)
            if term is terms[0]:
                began_s = term.header.now_s + shift_s
                self._summarizer.begin_start(began_s, is_requeued=term.header.is_requeued)
            self._summarizer.lease_s = term.header.config.lease_s
            self._offset = term.offset
            for line in _lines(term.path, term.offset, term.end):
                if following is not None and self._is_deposed(line, term, following):
                    break
                self._take(line, shift_s)

    def _is_deposed(self, line: bytes, term: _Term, following: _Term) -> bool:
        """Return whether a leader has written this line after another one had taken over. It may
        have been cut off, and its decisions have had no effect."""
        if self._summarizer.generation < following.generation:
            return False  # so a wrong clock cannot hide a plan
        record = parse_record(line)
        return record is not None and term.header.unix_s(record.now_s) > following.began_unix_s

    def _take(self, line: bytes, shift_s: float) -> None:
        self._offset += len(line)
        if (record := parse_record(line)) is None:
            self._num_damaged += 1
        else:
            self._summarizer.read(_shifted(record, shift_s, self._summarizer.last_s))


def _shift_s(header: Header, other: Header) -> float:
    """Return what must be added to a time of one journal to get the time of the other one."""
    return (header.start_unix_s - other.start_unix_s) - (header.now_s - other.now_s)


def _shifted(record: Record, shift_s: float, earliest_s: float) -> Record:
    """Return the record on another clock. Its time is limited, because clocks disagree."""
    shift_s = max(shift_s, earliest_s - record.now_s)
    if not shift_s:
        return record

    def shifted(fault: Fault) -> Fault:
        began_s = None if fault.began_s is None else fault.began_s + shift_s
        return structs.replace(fault, seen_s=fault.seen_s + shift_s, began_s=began_s)

    faults, cause = tuple(map(shifted, record.faults)), record.cause and shifted(record.cause)
    return structs.replace(record, now_s=record.now_s + shift_s, faults=faults, cause=cause)


# ---------------------------------------------------------------- which terms belong together


def _starts_of_training(path: str, header: Header, ends_here: bool) -> list[list[_Term]]:
    """Return the starts of the training of this journal up to its own one, each with its terms."""
    own = _terms_in(path, header)
    terms = [*own, *_terms_beside(path, header)]
    follows = bool(header.job) and not ends_here
    of_job = own or [term for term in terms if follows and term.header.job == header.job]
    if not of_job:
        return []
    newest = max(of_job, key=lambda term: term.began_unix_s)
    starts = [_of_same_start(newest, terms)]
    if ends_here:
        del starts[0][starts[0].index(newest) + 1 :]
    while True:
        first = starts[0][0]
        terms = [term for term in terms if term not in starts[0]]
        earlier = [term for term in terms if term.began_unix_s < first.began_unix_s]
        if before := _leader_before(first, earlier):
            starts[0][:0] = _of_same_start(before, terms)
        elif before := _start_before(starts[0], earlier):
            starts.insert(0, _of_same_start(before, terms))
        else:
            return starts


def _of_same_start(one: _Term, terms: Sequence[_Term]) -> list[_Term]:
    start = one.header.job, one.seed
    same = [
        term
        for term in terms
        if term.path == one.path or (one.seed and (term.header.job, term.seed) == start)
    ]
    return sorted(same, key=lambda term: (term.generation, term.began_unix_s))


def _newest(terms: Iterable[_Term]) -> _Term | None:
    return max(terms, key=lambda term: term.began_unix_s, default=None)


def _leader_before(first: _Term, earlier: Sequence[_Term]) -> _Term | None:
    """Return the term of the predecessor, if no plan has passed its seed on."""
    if not first.predecessor or first.generation >= 0:
        return None
    leader = first.header.job, first.predecessor
    return _newest(term for term in earlier if (term.header.job, term.header.node) == leader)


def _start_before(start: Sequence[_Term], earlier: Sequence[_Term]) -> _Term | None:
    """Return a term of the start from whose checkpoint this one has resumed."""
    header = start[0].header
    step = next((term.first_step for term in start if term.first_step is not None), None)
    if not step or start[0].generation >= 0:  # then the journal of its first plan is missing
        return None
    trained = [term for term in earlier if term.first_step is not None]
    named = (term for term in trained if term.header.checkpoints == header.checkpoints != "")
    return _newest(named) or _unnamed_start_before(step, trained)


def _unnamed_start_before(step: int, earlier: Sequence[_Term]) -> _Term | None:
    """Return the newest term without a job id that has left this step on disk.

    If several starts have made the step, they are different trainings, and the result is None.
    """
    found = []
    for term in earlier:
        with suppress(ConfigError):
            if not term.header.job and summarize(read_journal(term.path)).durable_step == step:
                found.append(term)
    makers = {term.seed for term in found if term.first_step != step}
    return _newest(found) if len(makers) <= 1 else None


def _terms_beside(path: str, header: Header) -> Iterator[_Term]:
    """Yield the terms in the other run directories that may belong to the same training."""
    own = os.path.dirname(os.path.realpath(path))
    with suppress(OSError):
        # In a directory that everybody can write to, another user could leave a false history.
        owners = {os.getuid(), os.stat(own).st_uid}
        with os.scandir(os.path.dirname(own)) as entries:
            others = [
                entry.path for entry in entries if entry.path != own and not entry.is_symlink()
            ]
        for other in journals_in(others, owners):
            with suppress(ConfigError):
                theirs = read_header(other)
                if _may_belong_to(theirs, header):
                    yield from _terms_in(other, theirs)


def _may_belong_to(other: Header, header: Header) -> bool:
    if not other.job:
        return other.script == header.script
    shares_checkpoints = bool(header.checkpoints) and other.checkpoints == header.checkpoints
    return other.job == header.job or shares_checkpoints


def _terms_in(path: str, header: Header) -> list[_Term]:
    """Return the terms of a journal. Only the first lines and plans of each one are decoded."""
    terms: list[_Term] = []
    lines = _lines(path, 0)
    end = len(next(lines, b""))
    for line in lines:
        offset, end = end, end + len(line)
        lacks_plan = bool(terms) and terms[-1].first_step is None
        has_plan = lacks_plan and (_PUBLISHES in line or _ANNOUNCES in line)
        if terms and not has_plan and _TAKES_OVER not in line:
            continue
        if (record := parse_record(line)) is None or record.phase is None:
            continue
        if not terms or isinstance(record.event, TookOver):
            if terms:
                terms[-1].end = offset
            terms.append(_new_term(path, header, offset, record))
        for effect in record.effects:
            if isinstance(effect, ev.PublishPlan | ev.AnnouncePlan):
                terms[-1].note_plan(effect.plan, is_published=isinstance(effect, ev.PublishPlan))
    if terms:
        terms[-1].end = end  # a later line may change what is known of this term
    return terms


def _new_term(path: str, header: Header, offset: int, record: Record) -> _Term:
    """Return what the first record of a term says about it."""
    term = _Term(path, header, offset, header.unix_s(record.now_s))
    if isinstance(record.event, TookOver):
        inputs = record.event.inputs
        term.predecessor = record.event.predecessor if inputs.has_predecessor else ""
        if (published := inputs.published) is not None:
            term.generation = published.plan.generation
            term.note_plan(published.plan, is_published=True)
    return term


def _lines(path: str, offset: int, end: int | None = None) -> Iterator[bytes]:
    """Yield the complete lines in a range of bytes, as far as the file can be read."""
    with suppress(OSError), open(path, "rb") as file:
        file.seek(offset)
        for line in lines_of(file):
            if not line.endswith(b"\n") or offset == end:
                return
            offset += len(line)
            yield line
