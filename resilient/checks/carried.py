"""Finds the variables that a training loop carries from step to step without protection.

Such variables begin again after a fault, so the job refuses the script in its first steps, as a
type checker would. The check only reads. It may miss a change that the source does not show.
setup/loop_changes.py names those of global variables at a recovery.

It looks at each loop of the script that is running. A variable is carried if the loop may read it
before it sets it, which compilers call *live*, and if the loop changes it. The source shows
assignments and usual calls such as `append`, also in the functions and methods that the loop calls.
So the refusal comes before the change, and also if only one rank will make it. The marks of two
steps show other changes in place. A value that an epoch computes from the weights before its
batches is carried, too, because a recovery has newer weights.

Clocks, caches, and counters that begin at the position of the job lose nothing. The script can also
mark a variable as handled.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import linecache
import re
import traceback
from argparse import Namespace
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from types import FrameType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, TypeGuard

from numpy import ndarray
from torch import Tensor, nn

from resilient.checks import loop_source, source_writes
from resilient.checks.corrections import Carried, Correction
from resilient.checks.liveness import (
    LiveVariables,
    Loop,
    Names,
    loops_around,
    outer_variables,
    stored,
)
from resilient.data.variables import Writes
from resilient.imports import is_of_framework, is_script_module, may_be_edited
from resilient.protocol.startup import read_settings
from resilient.state.objects.marks import MAX_COMPARED, glance_at, ids_in, items_of, module_parts
from resilient.state.objects.plain import State
from resilient.state.objects.values import is_generator
from resilient.state.objects.walk import (
    CONTAINERS,
    FRAMEWORKS,
    attributes_of,
    belongs_to,
    is_of_runtime,
    variables_of,
)

_DATA = (list, dict, set, deque, tuple, Tensor, ndarray, SimpleNamespace, Namespace)

_WITH_OWN_STEPS = ("torch", "resilient", "transformers", *FRAMEWORKS)
"""The packages whose objects with `step()` are wrappers, or have checks of their own."""


class CarriedVariables:
    """Looks at the loops of the script between its first two steps.

    Args:
        is_restored: returns whether a value shares its memory with a protected tensor.
        handled: the names that do not count. The script may still add some.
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
        self._carried: dict[str, Carried] = {}
        self._names: dict[int, str] = {}  # of the objects that a loop may change in place, by id
        self._positions: set[str] = set()  # see `_lost_of`
        self._updated: dict[Loop, list[list[str]]] = {}  # the names in each result of `updated_in`
        self._followed: set[tuple[Any, ...]] = set()  # the helpers, with their arguments
        # By the id of an object and by its attribute or key: whether each write there is harmless.
        self._harmless: dict[int, dict[Any, bool]] = {}

    def look(self, frame: FrameType, step: int) -> list[Carried] | None:
        """Look at the loops that have led to this frame.

        Returns:
            The variables. None: call again after the next step.
        """
        self._steps.add(step)
        self._ids, self._has_loop = ids_in(self._protected), False
        frames = (its for its, _ in traceback.walk_stack(frame))
        # A loop around the train function, as in a sweep, runs again from its beginning.
        for its in reversed(list(itertools.takewhile(_is_in_train_function, frames))):
            if may_be_edited(its, adapts=read_settings().adapts):
                self._look_at(its)
        if len(self._steps) < 2:
            return None
        return [its for name, its in self._carried.items() if name not in self._handled]

    def _note(self, name: str, place: str, correction: Correction, detail: str = "") -> None:
        self._carried.setdefault(name, Carried(name, place, correction, detail))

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
        clocks = source_writes.clocks_in(function)
        self._positions |= {
            its.rpartition(".")[2] for its in source_writes.positions_in(tree) if "." in its
        }
        for loop in loops:
            place = f"{path}:{loop.lineno}"
            names = sorted(live.in_loops.get(loop, frozenset()) - clocks & values.keys())
            self._note_harmless(loop, clocks, values)
            self._follow_calls(loop, values, set(names) - made_late, place)
            updates = source_writes.updated_in(loop, clocks)
            self._updated[loop] = [re.findall(r"\w+", its) for its in self._lost_of(updates)]
            for name in names:
                if not loop_source.ends_with_step(name, loop):
                    first = loop_source.first_value(function, name, loop, tree)
                    self._note_if_lost(name, values[name], first, loop, place, made_late)
        # If the innermost loop is asking for its next item, it is the loop over the batches.
        if isinstance(loop, ast.For) and line <= (loop.iter.end_lineno or 0):
            self._note_count(function, loop, live.in_bodies.get(loop, frozenset()), values, place)
            self._note_writes_into_data(loop, values, place)
        if len(loops) > 1 or self._has_loop:
            around = function.body if self._has_loop else loops[0].body
            self._note_from_weights(around, loop, live, values, place)
        self._has_loop = True

    def _note_if_lost(
        self, name: str, value: Any, first: str | None, loop: Loop, place: str, made_late: Names
    ) -> None:
        """Note a live variable if the loop changes it. `first` is a result of `first_value`."""
        if id(value) in self._ids:
            if first is not None and loop_source.is_switched(name, loop):
                self._note(name, place, Correction.ASSIGN)
        elif name not in stored(loop):
            self._note_if_changed(name, value, loop, place, made_late)
        elif first is not None:
            # The variables of a helper or of an epoch do not exist at `job.protect`.
            is_local = self._has_loop and not re.fullmatch(r"[-\d.]+|True|False", first)
            self._note(name, place, Correction.STATE, "None" if is_local else first)

    def _note_count(
        self,
        function: ast.FunctionDef,
        loop: ast.For,
        used: Names,
        values: dict[str, Any],
        place: str,
    ) -> None:
        """Note a count of the batches that begins again after a fault."""
        loader = self._loader_in(values)
        count = loop_source.restarting(function, loop, used, loader)
        if count and not self._counts_within_steps(count[0], loop, values):
            self._note(count[0], place, Correction.COUNT, count[1])

    def _loader_in(self, values: dict[str, Any]) -> str:
        """Return the name of a variable that has a protected loader."""
        loaders = {id(its) for its in self._protected if hasattr(type(its), "num_done")}
        return next((name for name, its in values.items() if id(its) in loaders), "loader")

    def _counts_within_steps(self, counter: str, loop: ast.For, values: dict[str, Any]) -> bool:
        """Return whether a count only shows the place of a batch in its step, as in
        `if (i + 1) % 4 == 0`. A fault does not change that."""
        moduli = loop_source.moduli_of(counter, loop)
        if not moduli or len(self._steps) < 2:
            return bool(moduli)
        with suppress(Exception):  # the script computes the same expressions
            start = ast.unparse(loop.iter).endswith((", 1)", "start=1)"))
            num_batches = values[counter] + 1 - start
            return all(num_batches % eval(ast.unparse(its), values) == 0 for its in moduli)
        return False

    def _note_from_weights(
        self,
        around: list[ast.stmt],
        loop: Loop,
        live: LiveVariables,
        values: dict[str, Any],
        place: str,
    ) -> None:
        """Note the copies of the weights, and the results of the model, that the code in an outer
        loop computes for this loop or for the code after it."""
        if not any(isinstance(its, Writes) for its in self._protected):
            return  # without a loader, a recovery begins at the top of the outer loop
        before = [its for its in around if (its.end_lineno or 0) < loop.lineno]
        models = frozenset(name for name, its in values.items() if self._is_protected_module(its))
        for name in loop_source.from_weights(before, models):
            is_read = name in live.in_loops.get(loop, ()) and name not in stored(loop)
            if is_read and self._has_own_numbers(values.get(name)):
                self._note(name, place, Correction.STATE, "None")

    def _is_protected_module(self, value: Any) -> bool:
        is_module = issubclass(type(value), nn.Module)
        return is_module and any(id(its) in self._ids for its in module_parts(value))

    def _has_own_numbers(self, value: Any, depth: int = 2) -> bool:
        """Return whether a value has floats that a restore does not change."""
        if issubclass(type(value), nn.Module):
            parts = module_parts(value)
            return any(isinstance(it, Tensor) and id(it) not in self._ids for it in parts)
        if issubclass(type(value), Tensor):
            return value.is_floating_point() and self._is_open(value)
        if type(value) in (list, tuple, dict, OrderedDict) and depth and self._is_open(value):
            return any(self._has_own_numbers(its, depth - 1) for its in items_of(value)[:8])
        return type(value) is float

    def _note_harmless(self, code: ast.AST, clocks: Names, values: dict[str, Any]) -> None:
        for name, key, is_harmless in source_writes.writes_into(code, clocks):
            writes = self._harmless.setdefault(id(values.get(name)), {})
            writes[key] = is_harmless and writes.get(key, True)

    def _note_writes_into_data(self, loop: Loop, values: dict[str, Any], place: str) -> None:
        """Note code such as `loader.dataset.labels[index] = label` in a step. A large list or array
        is hashed only now and then, so a killed rank would take this change with it."""
        watches = (value for value in self._protected if isinstance(value, Writes))
        unmarked = {number for writes in watches for number in writes.unmarked_ids()}
        for name, *path in source_writes.indexed_writes(loop):
            value = values.get(name)
            for key in path:  # a kept loader has the attributes of its iterable
                parts = attributes_of(value)
                value = (attributes_of(parts.get("iterable")) | parts).get(key)
            if id(value) in unmarked and name not in self._carried:
                self._note(".".join([name, *path]), place, Correction.PROTECT)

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
            inner = {name: outside[name] for name in outer_variables(function) & {*outside}}
            for key in given.keys() - stored(*function.body):
                inner[key] = values[given[key]]
                self._name_of(given[key], inner[key])
            clocks = source_writes.clocks_in(function) - inner.keys()
            self._note_harmless(function, clocks, inner)
            for text in self._lost_of(source_writes.updated_in(function, clocks)):
                name, *keys = re.findall(r"\w+", text) or [""]
                if name in inner and self._is_unprotected(inner[name], keys, name not in given):
                    is_object = self._is_open(inner[name])
                    shown = self._name_of(name, inner[name]) if is_object else name
                    self._note(
                        shown, place, Correction.PROTECT if is_object else Correction.STATE, shown
                    )
            self._follow_calls(function, inner, set(inner), place)

    def _lost_of(self, updates: Iterable[str]) -> list[str]:
        """Return the updated places, without the attributes that begin at `job.step`."""
        return [
            its
            for its in updates
            if "." not in its or its.rpartition(".")[2] not in self._positions
        ]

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
            text = f"def _(): [{', '.join((*code.co_freevars, *code.co_names))}]"
            return loops_around(ast.parse(text), 1)[0]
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
        if (writes := self._harmless.get(id(value))) and all(writes.values()):
            return False
        updated = (keys for first, *keys in filter(None, self._updated[loop]) if first == name)
        if any(keys and id(_part_of(parts, keys[0])) not in self._ids for keys in updated):
            return True
        methods = (its for its in dir(type(value)) if not its.startswith("_"))
        own = [its for its in methods if _is_helper(inspect.getattr_static(type(value), its))]
        return any(
            id(parts[key]) not in self._ids if key in parts else key is None or parts is not value
            for key in source_writes.written_parts(name, loop, own)
        )

    def _note_if_changed(
        self, name: str, value: Any, loop: Loop, place: str, made_late: Names
    ) -> None:
        """Note a live variable if the loop changes its object in place."""
        if self._is_changed(name, value, loop):
            correction = Correction.CREATE_EARLY if name in made_late else Correction.PROTECT
            is_iterator = hasattr(type(value), "__next__")
            self._note(
                self._name_of(name, value), place, Correction.LOADER if is_iterator else correction
            )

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
            mark = [glance_at(its.detach())[1:] for its in own if isinstance(its, nn.Parameter)]
            if mark and re.search(
                rf"\b{name}\.(load_state_dict|update_par\w+)\(", ast.unparse(loop)
            ):
                return True
        elif (writes := self._harmless.get(id(value), {})).get(None) and all(writes.values()):
            return False
        elif self._is_open(value) and (kind is State or self._is_written(name, value, loop)):
            return True
        elif self._is_stepped(name, value, loop):
            mark = glance_at(value, lambda part: id(part) not in self._ids, depth=6)
        else:
            mark = self._glance_at(value, writes)
        return bool(self._marks.setdefault((loop.lineno, name), mark) != mark)

    def _glance_at(self, value: Any, is_harmless: dict[Any, bool]) -> Any:
        """Return a mark of an object without its harmless parts, such as the output of a layer."""
        parts = value if type(value) is dict else attributes_of(value)
        has_parts = type(value) is dict or not issubclass(
            type(value), (Tensor, *CONTAINERS, ndarray)
        )
        if not (has_parts and self._is_open(value)) or len(parts) > MAX_COMPARED:
            return glance_at(value, self._is_open)
        return [
            glance_at(its, self._is_open)
            for key, its in parts.items()
            if not (is_harmless.get(key) or key in self._positions or _is_output(its))
        ]

    def _is_stepped(self, name: str, value: Any, loop: Loop) -> bool:
        """Return whether the loop calls `step` of an object of a library, such as an environment.
        One that has a protected object, as a scheduler has its optimizer, may only drive that."""
        is_other = self._is_open(value) or belongs_to(type(value), _WITH_OWN_STEPS)
        if is_other or f"{name}.step(" not in ast.unparse(loop):
            return False
        return not any(id(part) in self._ids for part in attributes_of(value).values())

    def _is_open(self, value: Any) -> bool:
        """Return whether a value is unprotected, and is data or an object of the script."""
        is_own = issubclass(type(value), _DATA) or is_script_module(type(value).__module__)
        return is_own and id(value) not in self._ids and not self._is_restored(value)


def _is_in_train_function(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") != "resilient.process.train"


def _part_of(parts: dict[Any, Any], key: str) -> Any:
    return parts.get(int(key) if key.isdigit() else key)


def _is_output(value: Any) -> bool:
    return issubclass(type(value), Tensor) and value.grad_fn is not None


def _is_helper(value: Any) -> TypeGuard[FunctionType]:
    """Return whether this is a function of the script."""
    if type(value) is not FunctionType:
        return False
    module = getattr(inspect.unwrap(value), "__globals__", {}).get("__name__", "")
    return is_script_module(module) and not is_of_framework(module)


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
        if _is_helper(helper):
            helper = inspect.unwrap(helper)  # as from `torch.no_grad()`
            parameters = helper.__code__.co_varnames[: helper.__code__.co_argcount]
            pairs = [*zip(parameters, passed, strict=False)]
            pairs += [(k.arg, k.value) for k in (call.keywords if call else ()) if k.arg]
            yield helper, {key: value.id for key, value in pairs if isinstance(value, ast.Name)}
