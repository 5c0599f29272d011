"""Reads the loops around one line of the script: what they certainly lose, and what to watch.

A guess about the source may put a refusal off, by watching a variable. It never lets one pass.
"""

import ast
import inspect
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import CodeType
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from resilient.core.checks.liveness import FUNCTIONS, LiveVariables, Loop, Names, read_by, stored
from resilient.core.state.objects.walk import ATOMS, CONTAINERS
from resilient.ext.script_checks.carried import names, positions, refusal
from resilient.ext.script_checks.carried.clocks import times_in
from resilient.ext.script_checks.carried.refusal import Carried
from resilient.ext.script_checks.carried.source import (
    Source,
    assignments,
    text_of,
    variable_of,
    writes,
)
from resilient.ext.script_checks.carried.unrestored import Unrestored, has_data

_STARTS_WORK = re.compile(r"\.submit\(|(Thread|Process|Popen|async_save)\(|async_op=True")
"""These may start work in the background, whose handle stays with its process."""


@dataclass
class Site:
    """A line at which the script ends its steps, or calls a function that does.

    Attributes:
        source: its function. It has no values, which would keep a batch alive.
        loops: those of this function around the line, the outermost one first.
        protect_line: where this function stood during `job.protect`, or 0.
        first_step, first_turns: the step and `turns_of` the loops at the first visit.
        watched: the rows of the variables whose marks are compared. None until `judge` has run.
        renewed: the variables that get a new value in each turn of an outer loop.
        marks: the first mark of each variable, after the turn of the outer loops that it is from.
        warm_ups: the condition and the first value of each variable that only the first steps set.
    """

    objects: Unrestored
    source: Source
    code: CodeType
    line: int
    loops: list[Loop]
    protect_line: int
    first_step: int
    first_turns: list[Any] = field(default_factory=list)
    watched: dict[str, Carried] | None = None
    renewed: Names = frozenset()
    marks: dict[str, tuple[Any, Any]] = field(default_factory=dict)
    warm_ups: dict[Carried, tuple[ast.expr, ast.expr]] = field(default_factory=dict)

    def judge(self, source: Source, *, is_inner: bool, is_at_commit: bool) -> list[Carried]:
        """Return what is certainly lost, and choose what to watch.

        Args:
            is_inner: a loop of another function calls this one.
        """
        self.watched, body, loops = {}, source.function.body, self.loops
        rows: list[Carried] = []
        if is_at_commit and not self.objects.loaders and (loops or is_inner):
            rows += self._after_commit(body if is_inner else loops[0].body, source)
        (live := LiveVariables()).before(body, frozenset())
        times = times_in(source, self.objects.began_s)
        if loops:
            later = (it for it in body if type(it) is ast.For and it.lineno > self.line)
            phases = [loop for loop in later if ".epochs(" in text_of(loop.iter)]
            loaders = [name for name, it in source.values.items() if id(it) in self.objects.loaders]
            inner = (it for phase in phases for it in phase.body if type(it) is ast.For)
            outermost = [*loops[: not is_inner], *phases]
            for loop in [*loops, *phases, *(it for it in inner if read_by(it.iter) & {*loaders})]:
                carried = live.in_loops[loop] & stored(loop) - times
                rows += self._assigned(carried, loop, source, times, is_outermost=loop in outermost)
            rows += self._from_weights(live, source, is_inner=is_inner)
            rows += self._positions(live, source, [*loaders, "loader"][0], is_inner, is_at_commit)
            own = frozenset(self.code.co_varnames + self.code.co_cellvars)
            again = stored(loops[0]) | own - live.in_loops[loops[0]] if loops[1:] else frozenset()
            self.renewed = own if is_inner else again - stored(loops[-1])
        used = live.in_loops[loops[-1]] - times if loops else frozenset()
        if loops or not is_inner:  # the variables of other functions end with their call
            rows += self._unassigned(used, source)
        return rows

    def _watch(self, row: Carried) -> None:
        assert self.watched is not None
        self.watched.setdefault(row.name, row)

    def _running(self, loop: Loop, source: Source) -> list[ast.AST]:
        # The next call of a helper may get another number, such as that of the epoch.
        arguments = () if self.protect_line else stored(source.function.args)
        numbers = {name for name in arguments if type(source.values.get(name)) is int}
        return list(source.parts_that_run(loop, stored(loop, self.loops[0]) | numbers))

    def _assigned(
        self, carried: Names, loop: Loop, source: Source, times: Names, *, is_outermost: bool
    ) -> Iterator[Carried]:
        """Judge the live names that a loop assigns."""
        code, running = self.code, self._running(loop, source)
        for name in sorted(carried):
            value, first = source.values.get(name), names.first_values(name, loop, source)
            if name not in code.co_varnames + code.co_cellvars + code.co_freevars:
                continue  # a global variable is restored
            given = names.values_in(loop, name)
            # The loader itself checks a new pass over it, and a loader that takes its place.
            is_new = id(value) not in source.protected or all(type(it) is ast.Call for it in given)
            if is_new and self.objects.reads_loader(value):
                continue
            is_wrapper = isinstance(value, DistributedDataParallel) and self.objects.is_restored(
                value
            )
            if is_wrapper and all(type(it) is ast.Call for it in given):
                continue  # a recovery wraps the module in the same way
            if not names.is_lost(name, loop, source, times):
                continue
            # `sums += x` changes a tensor or a list in place, so the name keeps its object.
            is_in_place = hasattr(type(value), "__iadd__") and all(
                name in stored(it) for it in given
            )
            is_restored = self.objects.is_restored(value)
            if given and is_in_place and (is_restored or self.objects.fields.is_anchored(value)):
                continue
            stores = [it for it in running if type(it) is ast.Name and name in stored(it)]
            text = refusal.ASSIGNED
            if any(re.fullmatch(rf"{name} \+ \d+", text_of(it)) for it in given):
                text = refusal.STEP_COUNT if is_outermost else refusal.BATCH_COUNT
            elif self.objects.is_iterator(value):
                text = refusal.ITERATOR
            elif id(value) in source.protected:
                text = refusal.SWITCHED
            is_known = bool(first) and (bool(self.protect_line) or not read_by(first[0]))
            place = source.place_of([*stores, loop][0])
            initial = text_of(first[0]) if is_known else "None"
            if is_known and sum(it is first[0] for _, it in assignments(source.function)) > 1:
                initial = name  # the value is unpacked, or has several names
            row = Carried(name, place, text, initial)
            # `model = model.to(device)` may keep the object, and `began = now()` may give a clock.
            may_stay = is_restored and name in read_by(*given)
            is_unseen = value is None and all(re.fullmatch(r"\w+\(\)", text_of(it)) for it in given)
            is_handle = any(_STARTS_WORK.search(text_of(it)) for it in given)
            if first and loop in self.loops and (test := names.warm_up_of(name, loop, source)):
                self.warm_ups[row] = test, first[-1]
            elif not stores or may_stay or is_unseen or is_handle:
                self._watch(row)
            else:
                yield row

    def _unassigned(self, live: Names, source: Source) -> Iterator[Carried]:
        """Watch the other variables, and judge the iterators and the containers among them."""
        code, loops, objects = self.code, self.loops, self.objects
        assigned, function = stored(*loops[-1:]), source.function
        for name in sorted((live & {*code.co_varnames} | {*code.co_cellvars}) - assigned):
            value = source.values.get(name)
            stores = [it for it in ast.walk(function) if name == getattr(it, "id", "")]
            row = Carried(name, source.place_of([*stores, function][0]), refusal.CHANGED)
            inner = (it for it in ast.walk(function) if isinstance(it, ast.FunctionDef))
            if setters := [it for it in inner if _sets_nonlocal(it, name)]:
                # A recovery restores the cells of the functions that exist before the loop.
                if any(objects.is_restored(source.values.get(it.name, it)) for it in setters) or (
                    loops and all(names.is_set_before_use(name, it, loops[-1]) for it in setters)
                ):
                    continue
                row = row._replace(text=refusal.ASSIGNED, code=name)
            if loops and names.is_reset_in_each_step(name, loops[-1], source):
                continue
            self._watch(row)
            if name in live and any(it.name in live for it in setters):
                yield row
            elif (
                name in live and type(value) in (list, dict, set) and not objects.is_restored(value)
            ):
                running = self._running(loops[-1 if name in self.renewed else 0], source)
                places = (place for place, _ in writes(function) if place in running)
                is_written = any(text_of(getattr(it, "value", it)) == name for it in places)
                if is_written and not re.search(
                    rf"\b{name}\.clear\(|del {name}\b", text_of(function)
                ):
                    yield row
        for node in self._running(loops[-1], source) if loops else ():
            if isinstance(node, ast.expr) and variable_of(node) in live - assigned:
                value = source.value_of(node)
                is_spent = inspect.isgenerator(value) and value.gi_frame is None
                if objects.is_iterator(value) and not (is_spent or objects.reads_loader(value)):
                    yield Carried(text_of(node), source.place_of(node), refusal.ITERATOR)

    def _from_weights(
        self, live: LiveVariables, source: Source, *, is_inner: bool
    ) -> Iterator[Carried]:
        """Yield what the code before a loop computes from the weights. A recovery runs this code
        again, but with the weights of its checkpoint."""
        body, loops, objects = source.function.body, self.loops, self.objects
        modules = {k: it for k, it in source.values.items() if issubclass(type(it), nn.Module)}
        models = frozenset(name for name, module in modules.items() if objects.is_trained(module))
        parts = [] if is_inner else [(body, loops[0])]
        if objects.loaders and (loops[1:] or is_inner):
            parts.append((body if is_inner else loops[0].body, loops[-1]))
        for block, loop in parts:
            code = [it for it in block if self.protect_line < it.lineno < loop.lineno]
            code = [it for it in code if (it.end_lineno or 0) < loop.lineno]
            code = [it for it in code if not isinstance(it, FUNCTIONS)]
            is_first = (
                loop is loops[0] and not is_inner and ".epochs(" not in "".join(map(text_of, code))
            )
            for name, node in names.from_weights(code, models).items():
                is_number = text_of(node).endswith((".item()", ".tolist()"))
                value = source.values.get(name)
                # Each epoch may refill a restored object, but the first content is not restored.
                is_refilled = not is_first and type(node) is ast.Expr and objects.is_restored(value)
                is_result = (is_number or objects.has_own_numbers(value)) and not is_refilled
                if is_result and name in live.in_loops[loop] - stored(loop):
                    text = refusal.OF_SETUP if is_first else refusal.OF_EPOCH
                    yield Carried(name, source.place_of(node), text)

    def _positions(
        self, live: LiveVariables, source: Source, loader: str, is_inner: bool, is_at_commit: bool
    ) -> Iterator[Carried]:
        reads_loader, turns = self.objects.reads_loader, turns_of(self.loops, source)
        for loop, first, turn in zip(self.loops, self.first_turns, turns, strict=True):
            if not isinstance(loop, ast.For):
                continue
            used = live.in_bodies[loop]
            if ".epochs(" in text_of(loop.iter):
                rows = positions.beside_batches(loop, used, source, loader, reads_loader)
                others = (row for row in rows if not row.name.endswith(".epochs"))
                yield from (row._replace(text=refusal.EPOCH_POSITION) for row in others)
            # A loop that is asking for its next item is the loop over the batches.
            elif self.objects.loaders and self.line <= (loop.iter.end_lineno or 0):
                yield from positions.beside_batches(loop, used, source, loader, reads_loader)
            elif is_at_commit and not self.objects.loaders and first != turn:
                is_used = not used.isdisjoint(stored(loop.target))
                if is_used or (loop is self.loops[0] and not is_inner):
                    yield from positions.of_steps(loop, is_used, source, reads_loader)

    def _after_commit(self, block: list[ast.stmt], source: Source) -> Iterator[Carried]:
        """Yield the restored objects that change after the `job.commit()` at which the state is
        read. A section has a checkpoint of its own."""
        todo: list[ast.AST] = [*_after_line(self.line, block)]
        for node in todo if not any(".commit()" in text_of(it) for it in todo) else ():
            if isinstance(node, (ast.Expr, ast.Assign, ast.AugAssign)):
                for place in (place for place, _ in writes(node) if type(place) is not ast.Name):
                    value = source.values.get(name := variable_of(place))
                    is_data = issubclass(type(value), (*CONTAINERS, Tensor)) or has_data(
                        type(value)
                    )
                    if id(value) in source.protected or (
                        is_data and self.objects.is_restored(value)
                    ):
                        yield Carried(name, source.place_of(node), refusal.AFTER_COMMIT)
            elif not isinstance(node, FUNCTIONS) and not re.match(
                r"with .*\.section\(", text_of(node)
            ):
                todo += ast.iter_child_nodes(node)


def turns_of(loops: list[Loop], source: Source) -> list[Any]:
    """Return what tells the turns of each loop apart: its targets, or the integers that it sets."""
    turns = []
    for index, loop in enumerate(loops):
        own = stored(getattr(loop, "target", loop)) - stored(*loops[index + 1 :])
        values = [source.values.get(name) for name in sorted(own)]
        values = [it for it in values if isinstance(loop, ast.For) or type(it) is int]
        turns.append([value if type(value) in ATOMS else id(value) for value in values])
    return turns


def _after_line(line: int, block: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of a block that run after the one in this line."""
    for node in block if block and block[0].lineno <= line <= (block[-1].end_lineno or 0) else ():
        if node.lineno > line:
            yield node
        for part in "body", "orelse", "finalbody":
            yield from _after_line(line, getattr(node, part, []))


def _sets_nonlocal(node: ast.FunctionDef, name: str) -> bool:
    """Return whether a function assigns a variable of an outer one. A signal comes only once."""
    if {"signum", "frame"} & stored(node.args):
        return False
    scopes = (it for it in node.body if isinstance(it, ast.Nonlocal))
    return any(name in scope.names for scope in scopes) and name in stored(*node.body)
