"""Names the variables that a training loop carries from step to step without protection.

Such variables begin again after a fault. The check only reads. It may miss a change that the source
does not show. setup/loop_changes.py names those of global variables at a recovery.

It looks at each loop of the script that is running. A variable is carried if the loop may read it
before it sets it, which compilers call *live*, and if the loop changes it. The source shows
assignments and usual calls such as `append`, also in the functions and methods that the loop calls.
So the line comes before the change, and also if only one rank will make it. The marks of two steps
show other changes in place.

A line must be worth reading. So a variable is not named if it only goes into a log, or if its first
value comes from a clock or from the position of the job. The script can also mark it as handled.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import re
import traceback
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from types import FrameType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from numpy import ndarray
from torch import Tensor, nn

from resilient.checks.loop_source import (
    LiveVariables,
    Loop,
    Names,
    indexed_writes,
    loops_around,
    may_be_lost,
    only_logged,
    outer_variables,
    restarting,
    stored,
    updated_in,
    written_parts,
)
from resilient.data.variables import Writes
from resilient.imports import is_script_module, may_be_edited
from resilient.protocol.check_records import LOST_TENSORS
from resilient.protocol.startup import read_settings
from resilient.state.objects.marks import MAX_COMPARED, glance_at, has_tensors, ids_in, module_parts
from resilient.state.objects.plain import State
from resilient.state.objects.values import is_generator
from resilient.state.objects.walk import attributes_of, is_of_runtime, variables_of
from resilient.torch_private.tensors import version_of

_DATA = (list, dict, set, deque, tuple, Tensor, ndarray, SimpleNamespace)

_FOR_VALUES = "Keep it in a resilient.State, and pass that to job.protect()"
_FOR_OBJECTS = "Pass it to job.protect()"
_FOR_LATE_OBJECTS = "Create it before job.protect(), and pass it to this call"


class CarriedVariables:
    """Looks at the loops of the script between its first two steps.

    Args:
        is_restored: returns whether a value shares its memory with a protected tensor.
        handled: the names that get no line. The script may still add some.
    """

    def __init__(
        self,
        protected: Iterable[Any],
        is_restored: Callable[[Any], bool],
        handled: Collection[str] = (),
    ) -> None:
        self._protected, self._is_restored, self._handled = list(protected), is_restored, handled
        self._parse = functools.cache(ast.parse)
        self._ids: set[int] = set()  # of the protected objects and their parts
        self._marks: dict[tuple[int, str], Any] = {}  # by the line of the loop, and the variable
        self._steps: set[int] = set()  # at which `look` was called
        self._has_loop = False  # a frame above the one that `look` is at has a loop
        self._carried: dict[str, tuple[str, str]] = {}  # the place of its loop, and the remedy
        self._names: dict[int, str] = {}  # of the objects that a loop may change in place, by id
        self._followed: set[tuple[Any, ...]] = set()  # the helpers, with their arguments
        self._with_tensors: set[str] = set()  # those that have more than a few numbers
        self._counters: set[str] = set()  # messages about counts of the batches

    def look(self, frame: FrameType, step: int) -> list[str] | None:
        """Look at the loops that have led to this frame.

        Returns:
            The lines for the user. None: call again after the next step.
        """
        self._steps.add(step)
        self._ids, self._has_loop = ids_in(self._protected), False
        for its, _ in reversed(list(traceback.walk_stack(frame))):
            if may_be_edited(its, adapts=read_settings().adapts):
                self._look_at(its)
        return None if len(self._steps) < 2 else self._lines()

    def _look_at(self, frame: FrameType) -> None:
        path, line = frame.f_code.co_filename, frame.f_lineno
        try:
            tree = self._parse("".join(linecache.getlines(path)))
        except (SyntaxError, ValueError):  # the file has changed
            return
        function, loops = loops_around(tree, line)
        if function is None or not loops:
            return
        local = frame.f_locals
        values = {**frame.f_globals, **local}
        if type(local) is dict:  # before Python 3.13, this copy would keep the batch alive
            for name in stored(loops[0]):
                local.pop(name, None)
        live = LiveVariables()
        live.before(function.body, frozenset())
        # An object that an outer loop creates does not exist at `job.protect`.
        made_late = stored(loops[0], *(function.body if self._has_loop else ()))
        logged = only_logged(function)
        for loop in loops:
            place, assigned = f"{path}:{loop.lineno}", stored(loop)
            names = sorted(live.in_loops.get(loop, frozenset()) - logged & values.keys())
            for name in [name for name in names if id(values[name]) not in self._ids]:
                if name not in assigned:
                    self._note_if_changed(name, values[name], loop, place, made_late)
                elif may_be_lost(function, name, loop, tree):
                    self._carried.setdefault(name, (place, _FOR_VALUES))
            self._follow_calls(loop, values, set(names) - made_late, place)
        self._has_loop = True
        # If the innermost loop is asking for its next item, it is the loop over the batches.
        is_asking = isinstance(loop, ast.For) and line <= (loop.iter.end_lineno or 0)
        used = live.in_bodies.get(loop, frozenset()).difference(logged, self._handled)
        if is_asking and (advice := restarting(loop, used)):
            self._counters.add(f"{place}: {advice}")
        if is_asking:
            self._note_writes_into_data(loop, values, place)

    def _note_writes_into_data(self, loop: Loop, values: dict[str, Any], place: str) -> None:
        """Note code such as `loader.dataset.labels[index] = label` in a step. A large list or array
        is hashed only now and then, so a killed rank would take this change with it."""
        watches = (value for value in self._protected if isinstance(value, Writes))
        unmarked = {number for writes in watches for number in writes.unmarked_ids()}
        for name, *path in indexed_writes(loop):
            value = values.get(name)
            for key in path:  # a kept loader has the attributes of its iterable
                parts = attributes_of(value)
                value = (attributes_of(parts.get("iterable")) | parts).get(key)
            if id(value) in unmarked and name not in self._carried:
                self._carried[".".join([name, *path])] = place, _FOR_OBJECTS

    def _follow_calls(
        self, node: ast.AST, values: dict[str, Any], lasting: set[str], place: str
    ) -> None:
        """Note what the helpers of the script update that some code uses, at any depth.

        Args:
            values: the variables that the code sees.
            lasting: those of them whose objects the set-up has made.
        """
        for helper, arguments in _helpers_in(node, values):
            given = {key: name for key, name in arguments.items() if name in lasting}
            use = helper.__code__, *((key, id(values[name])) for key, name in given.items())
            if use in self._followed or (function := self._source_of(helper)) is None:
                continue
            self._followed.add(use)
            outside = helper.__globals__ | variables_of(helper)
            inner = {name: outside[name] for name in outer_variables(function) & outside.keys()}
            for key in given.keys() - stored(*function.body):
                inner[key] = values[given[key]]
                self._name_of(given[key], inner[key])
            for text in updated_in(function):
                name, *keys = re.findall(r"\w+", text) or [""]
                if name in inner and self._is_unprotected(inner[name], keys, name not in given):
                    is_object = self._is_open(inner[name])
                    shown = self._name_of(name, inner[name]) if is_object else name
                    remedy = _FOR_OBJECTS if is_object else _FOR_VALUES
                    self._carried.setdefault(shown, (place, remedy))
            self._follow_calls(function, inner, set(inner), place)

    def _is_unprotected(self, value: Any, keys: list[str], is_outer: bool) -> bool:
        """Return whether a restore misses a change in place of a variable, or of a part of it."""
        if not keys:
            return id(value) not in self._ids and (is_outer or self._is_open(value))
        parts = value if type(value) is dict else attributes_of(value)
        is_class = issubclass(type(value), type) and is_script_module(value.__module__)
        return (is_class or self._is_open(value)) and id(parts.get(keys[0])) not in self._ids

    def _source_of(self, helper: FunctionType) -> ast.FunctionDef | None:
        code = helper.__code__
        if code.co_name == "<lambda>":  # it assigns nothing, but may call each of its variables
            source = f"def _(): [{', '.join((*code.co_freevars, *code.co_names))}]"
            return loops_around(ast.parse(source), 1)[0]
        with suppress(SyntaxError, ValueError):  # the file has changed
            tree = self._parse("".join(linecache.getlines(code.co_filename)))
            function = loops_around(tree, max(line or 0 for *_, line in code.co_lines()))[0]
            return function if function is not None and function.name == code.co_name else None
        return None

    def _is_written(self, name: str, value: Any, loop: Loop) -> bool:
        """Return whether the source changes an object, and not only a protected part of it."""
        parts: dict[Any, Any] = value if type(value) is dict else attributes_of(value)
        if type(value) in (list, tuple):
            parts = dict(enumerate(value[:MAX_COMPARED]))
        return any(
            id(parts[key]) not in self._ids if key in parts else key is None or parts is not value
            for key in written_parts(name, loop)
        )

    def _note_if_changed(
        self, name: str, value: Any, loop: Loop, place: str, made_late: Names
    ) -> None:
        """Note a live variable if the loop changes its object in place."""
        if self._is_changed(name, value, loop):
            shown = self._name_of(name, value)
            remedy = _FOR_LATE_OBJECTS if name in made_late else _FOR_OBJECTS
            self._carried.setdefault(shown, (place, remedy))
            if name != "self" and has_tensors(value, self._is_open):
                self._with_tensors.add(shown)

    def _name_of(self, name: str, value: Any) -> str:
        """Return the first name of an object. That of the outermost frame is known to the user."""
        own_name = type(value).__name__.lower() if name == "self" else name
        return self._names.setdefault(id(value), own_name)

    def _is_changed(self, name: str, value: Any, loop: Loop) -> bool:
        """Return whether the loop changes an unprotected object in place."""
        kind = type(value)
        if is_generator(value) or hasattr(kind, "metric_state"):  # the latter is of torchmetrics
            return True
        if hasattr(kind, "__next__"):
            is_of_loader = is_of_runtime(kind)
            return not is_of_loader and bool(re.search(rf"next\({name}\b", ast.unparse(loop)))
        if issubclass(kind, nn.Module):
            own = [its for its in module_parts(value) if id(its) not in self._ids]
            mark = [version_of(its) for its in own if isinstance(its, nn.Parameter)]
        elif self._is_open(value) and (kind is State or self._is_written(name, value, loop)):
            return True
        else:
            mark = glance_at(value, self._is_open)
        return bool(self._marks.setdefault((loop.lineno, name), mark) != mark)

    def _is_open(self, value: Any) -> bool:
        """Return whether a value is unprotected, and is data or an object of the script."""
        is_own = issubclass(type(value), _DATA) or is_script_module(type(value).__module__)
        return is_own and id(value) not in self._ids and not self._is_restored(value)

    def _lines(self) -> list[str]:
        """Return one line for each finding."""
        lines = []
        for name, (place, remedy) in self._carried.items():
            if name in self._handled:
                continue
            line = (
                f"{place}: this loop carries {name} from step to step without protection, so a "
                f"fault would reset it. {remedy}"
            )
            lines.append(f"{line}. {LOST_TENSORS}{name}" if name in self._with_tensors else line)
        return [*lines, *sorted(self._counters)]


def _helpers_in(
    code: ast.AST, values: dict[str, Any]
) -> Iterator[tuple[FunctionType, dict[str, str]]]:
    """Yield each function or method of the script that some code names. It comes with the
    variables that the code passes to it, by parameter."""
    for node in ast.walk(code):
        call = node if isinstance(node, ast.Call) else None
        target, method = (call.func, "__call__") if call else (node, "")
        if isinstance(target, ast.Attribute):
            method, target = target.attr, target.value
        if not isinstance(target, ast.Name) or (helper := values.get(target.id)) is None:
            continue
        passed = list(call.args) if call else []
        if issubclass(type(helper), ModuleType):
            helper = attributes_of(helper).get(method)
        elif type(helper) is not FunctionType:
            helper, passed = inspect.getattr_static(type(helper), method, None), [target, *passed]
        if type(helper) is FunctionType:
            helper = inspect.unwrap(helper)  # as from `torch.no_grad()`
        if type(helper) is FunctionType and is_script_module(
            helper.__globals__.get("__name__", "")
        ):
            parameters = helper.__code__.co_varnames[: helper.__code__.co_argcount]
            pairs = [*zip(parameters, passed, strict=False)]
            pairs += [(k.arg, k.value) for k in (call.keywords if call else ()) if k.arg]
            yield helper, {key: value.id for key, value in pairs if isinstance(value, ast.Name)}
