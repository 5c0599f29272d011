"""Finds what the running loops of the script carry from step to step, and no recovery restores.

A recovery restores the objects that exist when the loop begins, but writes to no frame. It loses:

* a local name that a loop assigns, and may read before it does so, which compilers call *live*,
* a copy or a result of the weights that the code before the batches computes,
* the position of a loop, an iterator, and an object that is created during the training.

When the script ends a second step at the same line, judge.py reads the source of its loops. So one
refusal lists all variables before they matter. What the source cannot show is *watched*: the job
compares its value in the first steps and at each checkpoint, and refuses the script when the value
has changed. That is soon enough, because a recovery repeats all that follows the last checkpoint.
"""

import ast
import inspect
import itertools
import linecache
import traceback
from collections import ChainMap
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any

from torch.optim import Optimizer

from resilient.core.checks.liveness import Names, forget_results, loops_around
from resilient.core.imports import may_be_edited
from resilient.core.protocol.startup import read_settings
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.walk import ATOMS
from resilient.core.state.small_state.fields import ProtectedFields
from resilient.ext.script_checks.carried import positions, refusal
from resilient.ext.script_checks.carried.judge import Site, turns_of
from resilient.ext.script_checks.carried.refusal import Carried
from resilient.ext.script_checks.carried.source import Source
from resilient.ext.script_checks.carried.unrestored import Unrestored, globals_used_by


class CarriedVariables:
    """Looks at the loops of one call of the train function.

    Args:
        frame: one within `job.protect`.
        protected, fields, began_s: see `Unrestored`.
        handled: the arguments of `job.mark_handled`. The script may still add some.
        hook_states: the states of the communication hooks of DDP.

    Attributes:
        last_step: `look` must be called in each step up to this one, and then at each checkpoint.
        num_epochs: the number of epochs that have begun in this call.
    """

    def __init__(
        self,
        frame: FrameType,
        protected: Iterable[Any],
        fields: ProtectedFields,
        began_s: float,
        handled: Collection[str] = (),
        hook_states: Iterable[Any] = (),
    ) -> None:
        self._objects = Unrestored(protected, fields, began_s)
        self._handled, self._adapts = handled, read_settings().adapts
        self._hook_states = [(type(state).__name__, state) for state in hook_states]
        self._sites: dict[tuple[CodeType, int], Site | None] = {}
        frames = self._frames_to(frame)
        self._protect_lines = {its.f_code: its.f_lineno for its in frames}
        self.last_step = self.num_epochs = self._num_looks = self._epoch_of_look = 0
        self._holders: set[str] = set()  # the variables in which `_hidden` has found something
        self._marks = {id(value): mark for _, value, mark in self._hidden(frames)}

    def _frames_to(self, frame: FrameType) -> list[FrameType]:
        """Return the frames of the script from the train function on. A loop around this function,
        as in a sweep, runs again from its beginning."""
        stack = (outer for outer, _ in traceback.walk_stack(frame))
        inner = itertools.takewhile(lambda it: _module_of(it) != "resilient.api.train", stack)
        return [its for its in inner if may_be_edited(its, adapts=self._adapts)][::-1]

    def _site_of(self, frame: FrameType, step: int) -> Site | None:
        code, line = key = frame.f_code, frame.f_lineno
        if key not in self._sites:
            self._sites[key], self.last_step = None, step + 2
            with suppress(SyntaxError, ValueError):  # the file has changed
                tree = ast.parse("".join(linecache.getlines(code.co_filename)))
                function, loops = loops_around(tree, line)
                if function is not None:
                    source = Source(code.co_filename, tree, function, {}, self._objects.protected)
                    protect_line = self._protect_lines.get(code, 0)
                    self._sites[key] = Site(
                        self._objects, source, code, line, loops, protect_line, step
                    )
        return self._sites[key]

    def may_read_ahead(self, frame: FrameType, step: int) -> bool:
        """Return whether something stands between a loop of the script and the protected loader
        that is being asked for a batch."""
        sites = [
            (its, site) for its in self._frames_to(frame) if (site := self._site_of(its, step))
        ]
        if not any(site.loops for _, site in sites):
            return False  # the adapter of a framework knows how it reads
        caller, site = sites[-1]
        if _is_generator(caller) or not site.loops or not isinstance(site.loops[-1], ast.For):
            return True
        source = site.source.with_values(_values_of(caller))
        items = source.value_of(positions.unwrapped(site.loops[-1].iter, source))
        return id(items) not in self._objects.loaders

    def look(self, frame: FrameType, step: int, *, is_after_batches: bool = False) -> list[Carried]:
        """Return the variables for which to refuse the script. Call this between two steps."""
        frames = self._frames_to(frame)
        running = [(its, site) for its in frames if (site := self._site_of(its, step))]
        if not any(site.loops for _, site in running):
            return []
        is_in_epoch, self._epoch_of_look = self._epoch_of_look == self.num_epochs, self.num_epochs
        found: list[Carried] = []
        known: dict[int, str] = {}  # the user knows an object by its name in the outermost frame
        cells = frozenset(name for its in frames for name in its.f_code.co_cellvars)
        turn: list[Any] = [self.num_epochs]
        for index, (caller, site) in enumerate(running):
            source = site.source.with_values(_values_of(caller))
            turns, rows = turns_of(site.loops, source), []
            site.first_turns = site.first_turns or turns
            # At both ends of an epoch, the variables are not those of a usual step.
            is_usual = not is_after_batches and (is_in_epoch or step > site.first_step + 1)
            if site.watched is None and step > site.first_step and is_usual:
                is_inner = any(outer.loops for _, outer in running[:index])
                rows += site.judge(source, is_inner=is_inner, is_at_commit=_is_at_commit(frame))
            turn = turn + turns[:-1]
            rows += self._changed(site, source, caller, turn, cells)
            # A generator gives the loop its items, so it lasts through all turns of that loop.
            if not any(_is_generator(inner) for inner, _ in running[index + 1 : index + 2]):
                turn = turn + turns[-1:]
            for name, value in caller.f_locals.items():
                known.setdefault(
                    id(value), type(value).__name__.lower() if name == "self" else name
                )
            for row in rows:
                value = caller.f_locals.get(row.name)
                is_object = type(value) not in ATOMS and row.text in refusal.OF_OBJECTS
                # The code before the batches may have put it into an object that is restored.
                is_held = row.text == refusal.CHANGED and self._objects.fields.is_anchored(value)
                if not (is_held or is_within(row.name, self._handled)):
                    found.append(row._replace(name=known[id(value)]) if is_object else row)

        # A recovery repeats what the script does before its first request for a batch.
        is_early = not self._num_looks and bool(self._objects.loaders)
        self._num_looks += 1
        for row, value, mark in self._hidden(frames):
            if is_early:
                self._marks[id(value)] = mark
            elif self._objects.differ(mark, self._marks.get(id(value), [])):
                found.append(self._with_cure(row, value))
        forget_results()  # they would keep the trees alive
        by_name = {
            row.name: row for row in reversed(found) if not is_within(row.name, self._handled)
        }
        return list(by_name.values())[::-1]

    def _changed(
        self, site: Site, source: Source, frame: FrameType, turn: list[Any], cells: Names
    ) -> Iterator[Carried]:
        """Yield the watched variables of a frame that have changed."""
        for name in frame.f_locals if site.watched is None else site.watched:
            mark = self._objects.mark_of(value := frame.f_locals.get(name), cells)
            first_turn, first = site.marks.setdefault(name, (turn, mark))
            if first_turn != turn and (site.watched is None or name in site.renewed):
                site.marks[name] = turn, mark
            elif site.watched is not None and self._objects.differ(mark, first):
                yield self._with_cure(site.watched[name], value)
        for row, (test, start) in site.warm_ups.items():
            if not source.value_of(test) and source.values[row.name] != source.value_of(start):
                yield row

    def _with_cure(self, row: Carried, value: Any) -> Carried:
        if issubclass(type(value), Optimizer) and id(value) not in self._objects.protected:
            return row._replace(text=refusal.UNPROTECTED)
        return row._replace(text=refusal.ITERATOR) if self._objects.is_iterator(value) else row

    def _hidden(self, frames: list[FrameType]) -> Iterator[tuple[Carried, Any, list[Any]]]:
        """Yield the row, the value and the mark of what no frame names: the states of hooks, and
        the iterators and optimizers in objects and in global variables. Most variables have none,
        so they are searched only at longer and longer intervals."""
        objects, is_complete = self._objects, self._num_looks.bit_count() <= 1
        for name, state in self._hook_states:
            yield Carried(name, "its hook", refusal.UNPROTECTED), state, objects.mark_of(state)
        variables = [value for frame in frames for value in frame.f_locals.values()]
        seen = {id(value) for value in variables if hasattr(type(value), "__next__")}
        seen.update(id(value) for value in variables if issubclass(type(value), Optimizer))
        for frame in frames:
            own = [
                (name, it)
                for name, it in frame.f_locals.items()
                if not self._num_looks or objects.is_restored(it) or inspect.isfunction(it)
            ]
            place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            for name, root in [
                *own,
                *globals_used_by(frame.f_code, frame.f_globals, _module_of(frame)),
            ]:
                is_due = is_complete or name in self._holders
                for path, value in objects.hidden_in(name, root, seen) if is_due else ():
                    self._holders.add(name)
                    yield Carried(path, place, refusal.ITERATOR), value, objects.mark_of(value)


def _values_of(frame: FrameType) -> ChainMap[str, Any]:
    return ChainMap(dict(frame.f_locals), frame.f_globals, frame.f_builtins)


def _is_at_commit(frame: FrameType) -> bool:
    calls = ((_module_of(it), it.f_code.co_name) for it, _ in traceback.walk_stack(frame))
    return ("resilient.api.job", "commit") in calls


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
