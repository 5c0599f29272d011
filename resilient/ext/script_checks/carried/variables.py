"""Finds the variables that a training loop carries from step to step without protection.

Such variables begin again after a fault, so the job refuses the script in its first steps, as a
type checker would. The check only reads. Where the source cannot tell whether a value is lost, the
value becomes a suspicion, which a recovery settles.

It looks at each loop of the script that is running, and at the later loops over `job.epochs`. A
variable is carried if the loop may read it before it sets it, which compilers call *live*, and if
the loop changes it. The source shows assignments and usual calls such as `append`, also in the
functions and methods that the loop calls. So the refusal comes before the change. The marks of two
steps show other changes in place. A value that an epoch computes from the weights before its
batches is carried, too, because a recovery has newer weights. So is the position of a loop.

Clocks, caches, counters that begin at the position of the job, and buffers that each step empties
lose nothing. Neither does code that the settings turn off. The script can also mark a variable as
handled.
"""

import ast
import inspect
import itertools
import math
import re
import traceback
from argparse import Namespace
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any

from numpy import floating, ndarray
from torch import Tensor, nn

from resilient.core.checks.liveness import (
    LiveVariables,
    Loop,
    Names,
    forget_results,
    loops_around,
    outer_variables,
    read_by,
    stored,
)
from resilient.core.data.variables import Writes
from resilient.core.imports import is_of_framework, is_script_module, may_be_edited
from resilient.core.protocol.startup import read_settings
from resilient.core.state.objects.marks import MAX_OPENED, glance_at, items_of, module_parts
from resilient.core.state.objects.plain import State
from resilient.core.state.objects.reach import is_imported
from resilient.core.state.objects.values import is_generator
from resilient.core.state.objects.walk import (
    ATOMS,
    CONTAINERS,
    FRAMEWORKS,
    attributes_of,
    belongs_to,
    is_of_runtime,
    variables_of,
)
from resilient.ext.script_checks.carried import loop_source, source_writes
from resilient.ext.script_checks.carried.corrections import Carried, Correction, LoopFindings
from resilient.ext.script_checks.carried.dead_code import DeadCode
from resilient.ext.script_checks.carried.helpers import (
    UNKNOWN,
    ParsedFiles,
    helpers_in,
    is_helper,
    value_of,
)
from resilient.ext.script_checks.carried.positions import LoopPositions
from resilient.ext.script_checks.carried.restored import RestoredObjects
from resilient.ext.script_checks.carried.tails import tail_after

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
        rank: int = 0,
    ) -> None:
        self._rank = rank
        self._protected, self._is_restored = list(protected), is_restored
        self._findings = LoopFindings(handled)
        self._loops = LoopPositions(self._protected, self._findings)
        self._sources = ParsedFiles()
        self._is_at_commit = False  # the script itself has ended the step
        self._tails: list[tuple[list[ast.stmt], dict[str, Any], str]] = []  # one for each frame
        self._restored = RestoredObjects([])
        self._ids: set[int] = set()  # of the protected objects and their parts
        self._marks: dict[tuple[int, str, str], Any] = {}  # see `_differs`
        self._turn = ""  # the items of the loops around the one that `look` is at
        self._made_late: Names = frozenset()
        self._steps: set[int] = set()  # at which `look` was called
        self._has_loop = False  # a frame above the one that `look` is at has a loop
        self._names: dict[int, str] = {}  # of the objects that a loop may change in place, by id
        self._positions: set[str] = set()  # see `_lost_of`
        self._updated: dict[Loop, list[list[str]]] = {}  # the names in each result of `updated_in`
        self._followed: set[tuple[Any, ...]] = set()  # the helpers, with their arguments
        # By the id of an object and by its attribute or key: whether each write there is harmless.
        self._harmless: dict[int, dict[Any, bool]] = {}
        self._emptied: set[tuple[int, str]] = set()  # see `_note_emptied`
        self._function: ast.FunctionDef  # the one that `look` is at
        self._clock_attributes: dict[type, Names] = {}

    def look(self, frame: FrameType, step: int) -> list[Carried] | None:
        """Look at the loops that have led to this frame.

        Returns:
            The variables. None: call again after the next step.
        """
        self._steps.add(step)
        self._restored = RestoredObjects(self._protected)
        self._ids, self._has_loop, self._turn = self._restored.ids, False, ""
        if self._emptied:  # the helpers may have left something in them this time
            self._emptied, self._followed = set(), set()
        stack = (outer for outer, _ in traceback.walk_stack(frame))
        # A loop around the train function, as in a sweep, runs again from its beginning.
        frames = list(itertools.takewhile(_is_in_train_function, stack))
        calls = ((frame.f_globals.get("__name__"), frame.f_code.co_name) for frame in frames)
        self._is_at_commit = ("resilient.api.job", "commit") in calls
        self._loops.protected_ids, self._loops.num_looks = self._ids, len(self._steps)
        for caller in reversed(frames):
            if may_be_edited(caller, adapts=read_settings().adapts):
                self._look_at(caller)
        while self._tails:
            self._loops.note_tail(*self._tails.pop(0), self._sources)
        forget_results()  # they would keep the trees alive
        return self._findings.conclude() if len(self._steps) > 1 else None

    def _look_at(self, frame: FrameType) -> None:
        path, line = frame.f_code.co_filename, frame.f_lineno
        tree = self._sources.of_file(path)
        function, loops = loops_around(tree, line)
        if function is None or not (loops or self._has_loop):
            return
        values = {**frame.f_globals, **frame.f_locals}
        later = [] if self._has_loop else loop_source.later_loops(function, loops[0])
        self._drop_dead_code(tree, function, [*loops[:1], *later], values)
        if self._is_at_commit:
            block = function.body if self._has_loop else loops[0].body
            if self._loops.has_loaders and loops:  # the code after the batches is a part of a step
                block, self._tails = loops[-1].body, []
            self._tails.append((tail_after(line, block), values, f"{path}:{line}"))
        if not loops:
            return
        live, self._function = LiveVariables(), function
        live.before(function.body, frozenset())
        self._positions |= {
            position.rpartition(".")[2]
            for position in source_writes.positions_in(tree)
            if "." in position
        }
        self._note_emptied(loops[-1].body, values)
        self._look_at_variables(tree, loops, live, values, path)
        for first in later:
            loader = self._loops.loader_in(values)
            nest = [first, *loop_source.loops_over(loader, first)]
            known = loop_source.empty_containers(function, loops[0], first) | values
            self._look_at_variables(tree, nest, live, known, path)
        self._look_at_items(loops, live, values, path, line)
        if not self._has_loop:
            self._note_from_newer_weights([loops[0], *later], live, values, path)
        self._has_loop = True

    def _drop_dead_code(
        self, tree: ast.Module, function: ast.FunctionDef, loops: list[Loop], values: dict[str, Any]
    ) -> None:
        # The next call of a helper may have other arguments, and so other variables.
        own = stored(function.args, *function.body) if self._has_loop else frozenset()
        changing = frozenset(name for name in own if type(values.get(name)) in ATOMS)
        given = set(map(id, self._protected))
        settings = values | {name: object() for name, value in values.items() if id(value) in given}
        changing |= stored(
            *(
                statement
                for statement in function.body
                if loops and statement.lineno > loops[0].lineno
            )
        )
        dead_code = DeadCode(self._rank, tree, settings, changing | stored(*loops))
        for loop in loops:
            dead_code.generic_visit(loop)

    def _look_at_variables(
        self,
        tree: ast.Module,
        loops: list[Loop],
        live: LiveVariables,
        values: dict[str, Any],
        path: str,
    ) -> None:
        """Note the variables that these nested loops carry."""
        function = self._function
        # An object that an outer loop creates does not exist at `job.protect`.
        self._made_late = stored(loops[0], *(function.body if self._has_loop else ()))
        clocks = source_writes.clocks_in(function)
        for loop in loops:
            place, known = f"{path}:{loop.lineno}", values.keys() | stored(loop)
            names = sorted(live.in_loops.get(loop, frozenset()) - clocks & known)
            self._note_harmless(loop, clocks, values)
            self._follow_calls(loop, values, set(names) - self._made_late, place)
            updates = source_writes.updated_in(loop, clocks)
            self._updated[loop] = [re.findall(r"\w+", update) for update in self._lost_of(updates)]
            for name in names:
                value = values.get(name, UNKNOWN)
                if not (self._is_emptied(name, value) or loop_source.ends_with_step(name, loop)):
                    self._note_if_lost(name, value, tree, loop, place)
            caches = loop_source.unsteady_caches(loop, self._models_in(values)) & {*names}
            for name in sorted(cache for cache in caches if self._is_open(values.get(cache))):
                what = "fills it with values that may differ the next time"
                self._findings.suspect(name, place, what, Correction.PROTECT)
            targets = sorted(stored(loop.target) if isinstance(loop, ast.For) else ())
            self._turn += repr([glance_at(values.get(name)) for name in targets])

    def _differs(self, name: str, loop: Loop, mark: Any, part: str = "") -> bool:
        """Return whether the mark of a variable was another one at the last step. If an outer loop
        has set the variable again since then, it may be another object."""
        key = loop.lineno, name + part, self._turn * (name in self._made_late)
        return bool(self._marks.setdefault(key, mark) != mark)

    def _look_at_items(
        self, loops: list[Loop], live: LiveVariables, values: dict[str, Any], path: str, line: int
    ) -> None:
        """Note what the running loops lose of their own position, and of the code before them."""
        function, loop, place = self._function, loops[-1], f"{path}:{loops[-1].lineno}"
        # If the innermost loop is asking for its next item, it is the loop over the batches.
        if isinstance(loop, ast.For) and line <= (loop.iter.end_lineno or 0):
            self._loops.note_batches(
                self._sources.of_file(path),
                function,
                loop,
                live.in_bodies.get(loop, frozenset()),
                values,
                place,
            )
            self._note_writes_into_data(loop, values, place)
        if len(loops) > 1 or self._has_loop:
            around = function.body if self._has_loop else loops[0].body
            self._note_from_weights(around, loop, live, values, place)
        if not self._is_at_commit or self._loops.has_loaders:
            return
        for level in loops:
            if isinstance(level, ast.For):
                used, place = live.in_bodies.get(level, frozenset()), f"{path}:{level.lineno}"
                is_first = level is loops[0] and not self._has_loop
                self._loops.note_steps(function, level, used, values, place, is_outermost=is_first)

    def _note_emptied(self, block: list[ast.stmt], values: dict[str, Any], depth: int = 3) -> None:
        """Note what a helper empties in each step, such as the lines that it has written to a log.
        An entry of `_emptied` has the id of an object, and one of its attributes or ""."""
        for node in loop_source.in_each_step(block):
            if depth < 3:
                for place in loop_source.emptied_by(node):
                    value = value_of(place, values)
                    if type(value) in (int, float) and not value:
                        owner = value_of(getattr(place, "value", place), values)
                        self._emptied.add((id(owner), ast.unparse(place).rpartition(".")[2]))
                    elif issubclass(type(value), CONTAINERS) and not items_of(value):
                        self._emptied.add((id(value), ""))
            if depth:
                for helper, arguments in helpers_in(node, values):
                    if (function := self._sources.of_function(helper)) is not None:
                        inner = _outer_values(helper, function) | {
                            k: v for k, (_, v) in arguments.items()
                        }
                        self._note_emptied(function.body, inner, depth - 1)

    def _is_emptied(self, name: str, value: Any) -> bool:
        return not self._emptied.isdisjoint([(id(value), ""), (id(value), name)])

    def _loses_nothing(self, owner: Any, key: Any, part: Any) -> bool:
        """Return whether a part of an object is protected, emptied in each step, or a clock."""
        if id(part) in self._ids or not self._emptied.isdisjoint(
            [(id(part), ""), (id(owner), key)]
        ):
            return True
        if (kind := type(owner)) not in self._clock_attributes:
            methods = self._sources.of_methods(kind)
            self._clock_attributes[kind] = source_writes.clock_attributes(methods, self._function)
        return key in self._clock_attributes[kind]

    def _note_if_lost(
        self, name: str, value: Any, tree: ast.Module, loop: Loop, place: str
    ) -> None:
        """Note a live variable if the loop changes it."""
        first = loop_source.first_value(self._function, name, loop, tree)
        if type(value) in (bool, set) and source_writes.is_reminder(name, self._function):
            return
        if id(value) in self._ids:
            if first is not None and loop_source.is_switched(name, loop):
                self._findings.note(name, place, Correction.ASSIGN)
        elif name not in stored(loop):
            setters = loop_source.setters_of(name, self._function, loop, tree)
            if not setters:
                self._note_if_changed(name, value, loop, place)
            elif name not in source_writes.positions_in(self._function):
                self._note_setters(name, setters, loop, place)
        elif first is None or self._loops.reads_loader(value):
            return
        elif loop_source.is_warm_up(name, self._function, loop):
            self._findings.suspect(name, place, "sets it only in the first steps", Correction.STATE)
        else:
            # The variables of a helper or of an epoch do not exist at `job.protect`.
            is_local = self._has_loop and not re.fullmatch(r"[-\d.]+|True|False", first)
            correction = Correction.LOADER if hasattr(type(value), "__next__") else Correction.STATE
            self._findings.note(name, place, correction, "None" if is_local else first)

    def _note_setters(
        self, name: str, setters: list[ast.FunctionDef], loop: Loop, place: str
    ) -> None:
        """Note a live variable that these functions assign."""
        for helper in setters:
            if helper.name not in read_by(loop):  # the source does not show when it runs
                self._findings.suspect(name, place, "reads what a hook sets", Correction.STATE)
            elif not loop_source.is_set_first(name, helper, loop):
                self._findings.note(name, place, Correction.STATE, name)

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
        if not any(isinstance(value, Writes) for value in self._protected):
            return  # without a loader, a recovery begins at the top of the outer loop
        before = [statement for statement in around if (statement.end_lineno or 0) < loop.lineno]
        for name in loop_source.from_weights(before, self._models_in(values)):
            is_read = name in live.in_loops.get(loop, ()) and name not in stored(loop)
            if is_read:
                self._note_result(name, before, values.get(name), place, Correction.STATE)

    def _note_from_newer_weights(
        self, loops: list[Loop], live: LiveVariables, values: dict[str, Any], path: str
    ) -> None:
        """Note what the code after `job.protect` computes from the weights before one of these
        loops. A recovery runs it again, but with the weights of the committed step."""
        body, models = self._function.body, self._models_in(values)
        line = next(
            (statement.lineno for statement in body if ".protect(" in ast.unparse(statement)),
            math.inf,
        )
        for loop in loops:
            before = [
                statement
                for statement in body
                if line < statement.lineno and (statement.end_lineno or 0) < loop.lineno
            ]
            line, place = loop.end_lineno or 0, f"{path}:{loop.lineno}"
            used = live.in_loops.get(loop, frozenset()) - stored(loop)
            for name in filter(used.__contains__, loop_source.from_weights(before, models)):
                if loop is loops[0]:
                    value = values.get(name)
                    self._note_result(name, before, value, place, Correction.COMPUTE_EARLY)
                elif id(values.get(name)) not in self._ids and loop_source.is_result(name, before):
                    self._findings.note(name, place, Correction.STATE, "None")

    def _models_in(self, values: dict[str, Any]) -> Names:
        return frozenset(name for name, value in values.items() if self._is_protected_module(value))

    def _is_protected_module(self, value: Any) -> bool:
        is_module = issubclass(type(value), nn.Module)
        return is_module and any(id(part) in self._ids for part in module_parts(value))

    def _note_result(
        self, name: str, code: list[ast.stmt], value: Any, place: str, correction: Correction
    ) -> None:
        """Note a variable that this code computes from a model. Numbers depend on the weights. Any
        other result may, such as a fitted estimator or a list of indices, so it is a suspicion."""
        may_have_integers = type(value) is int or (type(value) is list and self._is_open(value))
        if self._has_own_numbers(value) or (
            may_have_integers and loop_source.is_from_tensor(name, code)
        ):
            self._findings.note(name, place, correction, "None")
        elif self._may_be_result(value) and loop_source.is_result(name, code):
            what = "reads it, and a recovery computes it from newer weights"
            self._findings.suspect(name, place, what, correction)

    def _may_be_result(self, value: Any) -> bool:
        """Return False for a value that is restored, or that only refers to restored values."""
        if type(value) in (list, tuple, dict, OrderedDict):
            return self._is_open(value) and any(map(self._may_be_result, items_of(value)[:8]))
        is_restored = self._restored.has(value) or self._is_restored(value)
        return not (value is None or is_restored or issubclass(type(value), nn.Module))

    def _has_own_numbers(self, value: Any, depth: int = 2) -> bool:
        """Return whether a value has floats, tensors or arrays that a restore does not change."""
        if issubclass(type(value), nn.Module):
            parts = module_parts(value)
            return any(isinstance(it, Tensor) and id(it) not in self._ids for it in parts)
        if issubclass(type(value), (Tensor, ndarray)):
            return self._is_open(value)
        if type(value) in (list, tuple, dict, OrderedDict) and depth and self._is_open(value):
            return any(self._has_own_numbers(item, depth - 1) for item in items_of(value)[:8])
        return issubclass(type(value), (float, floating))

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
            if id(value) in unmarked and name not in self._findings.lost:
                self._findings.note(".".join([name, *path]), place, Correction.PROTECT)

    def _follow_calls(
        self, node: ast.AST, values: dict[str, Any], lasting: set[str], place: str
    ) -> None:
        """Note what the helpers of the script update that some code uses, at any depth.

        Args:
            values: the variables that the code sees.
            lasting: those of them whose objects the set-up has made.
        """
        for helper, arguments in helpers_in(node, values):
            given = {
                key: argument for key, argument in arguments.items() if argument.variable in lasting
            }
            use = helper.__code__, *((key, id(argument.value)) for key, argument in given.items())
            is_model = helper.__name__ == "forward" and any(
                id(argument.value) in self._ids for argument in given.values()
            )
            if use in self._followed or is_model:
                continue
            self._followed.add(use)
            if (function := self._sources.of_function(helper)) is None:
                continue
            DeadCode(self._rank, ast.Module([], []), {}, frozenset()).generic_visit(function)
            inner = _outer_values(helper, function)
            for key in given.keys() - stored(*function.body):
                inner[key] = given[key].value
                self._name_of(*given[key])
            clocks = source_writes.clocks_in(function) - inner.keys()
            self._note_harmless(function, clocks, inner)
            for text in self._lost_of(source_writes.updated_in(function, clocks)):
                name, *keys = re.findall(r"\w+", text) or [""]
                is_lasting = name in inner and not self._is_emptied(name, inner[name])
                is_outer = name not in given and text == name
                if is_lasting and self._is_unprotected(inner[name], keys, is_outer):
                    is_object = self._is_open(inner[name])
                    shown = self._name_of(name, inner[name]) if is_object else name
                    self._findings.note(
                        shown, place, Correction.PROTECT if is_object else Correction.STATE, shown
                    )
            self._follow_calls(function, inner, set(inner), place)

    def _lost_of(self, updates: Iterable[str]) -> list[str]:
        """Return the updated places, without the attributes that begin at `job.step`."""
        return [
            update
            for update in updates
            if "." not in update or update.rpartition(".")[2] not in self._positions
        ]

    def _is_unprotected(self, value: Any, keys: list[str], is_outer: bool) -> bool:
        """Return whether a restore misses a change in place of a variable, or of a part of it."""
        if not keys:
            return id(value) not in self._ids and (is_outer or self._is_open(value))
        parts = value if type(value) is dict else attributes_of(value)
        is_class = issubclass(type(value), type) and is_script_module(value.__module__)
        is_open = (is_class and id(value) not in self._ids) or self._is_open(value)
        return is_open and not self._loses_nothing(value, keys[0], parts.get(keys[0]))

    def _is_written(self, name: str, value: Any, loop: Loop) -> bool:
        """Return whether the source changes an object, and not only a protected part of it."""
        parts: dict[Any, Any] = value if type(value) is dict else attributes_of(value)
        if type(value) in (list, tuple):
            parts = dict(enumerate(value[:MAX_OPENED]))
        if (writes := self._harmless.get(id(value))) and all(writes.values()):
            return False
        updated = (keys for first, *keys in filter(None, self._updated[loop]) if first == name)
        changed = (keys[0] for keys in updated if keys)
        if not all(self._loses_nothing(value, key, _part_of(parts, key)) for key in changed):
            return True
        methods = (name for name in dir(type(value)) if not name.startswith("_"))
        own = [
            method for method in methods if is_helper(inspect.getattr_static(type(value), method))
        ]
        return any(
            not self._loses_nothing(value, key, parts[key])
            if key in parts
            else key is None or parts is not value
            for key in source_writes.written_parts(name, loop, own)
        )

    def _note_if_changed(self, name: str, value: Any, loop: Loop, place: str) -> None:
        """Note a live variable if the loop changes its object in place."""
        if issubclass(type(value), nn.Module):
            own = (part for part in (value, *module_parts(value)) if id(part) not in self._ids)
            buffers = [part._buffers for part in own if isinstance(part, nn.Module)]
            mark = [glance_at(table) for table in buffers]
            if self._differs(name, loop, mark, ".buffers"):
                self._findings.suspect(name, place, "changes its buffers", Correction.PROTECT)
        if self._is_stepped(name, value, loop) and self._has_protected_list(value):
            what = "steps it, and it may have more state than its protected parts"
            self._findings.suspect(name, place, what, Correction.PROTECT)
        elif self._is_changed(name, value, loop) and not is_imported(name, value):
            correction = Correction.CREATE_EARLY if name in self._made_late else Correction.PROTECT
            is_iterator = hasattr(type(value), "__next__")
            self._findings.note(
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
            is_of_loader = is_of_runtime(kind) or self._loops.reads_loader(value)
            return not is_of_loader and bool(re.search(rf"next\({name}\b", ast.unparse(loop)))
        if issubclass(kind, nn.Module):
            own = [part for part in module_parts(value) if id(part) not in self._ids]
            mark = [glance_at(part.detach())[1:] for part in own if isinstance(part, nn.Parameter)]
            if mark and re.search(
                rf"\b{name}\.(load_state_dict|update_par\w+)\(", ast.unparse(loop)
            ):
                return True
        elif (writes := self._harmless.get(id(value), {})).get(None) and all(writes.values()):
            return False
        elif self._is_open(value) and (kind is State or self._is_written(name, value, loop)):
            return True
        elif self._is_stepped(name, value, loop):
            mark = glance_at(value)
        else:
            mark = self._glance_at(value, writes)
        return self._differs(name, loop, mark)

    def _glance_at(self, value: Any, is_harmless: dict[Any, bool]) -> Any:
        """Return a mark of an object without its harmless parts, such as the output of a layer."""
        parts = value if type(value) is dict else attributes_of(value)
        has_parts = type(value) is dict or not issubclass(
            type(value), (Tensor, *CONTAINERS, ndarray)
        )
        if not (has_parts and self._is_open(value)) or len(parts) > MAX_OPENED:
            return glance_at(value)
        return [
            glance_at(part)
            for key, part in parts.items()
            if not (is_harmless.get(key) or key in self._positions or _is_output(part))
            if not self._loses_nothing(value, key, part)
        ]

    def _is_stepped(self, name: str, value: Any, loop: Loop) -> bool:
        """Return whether the loop calls `step` of an object of a library, such as an environment.
        One that has a protected object, as a scheduler has its optimizer, may only drive that."""
        is_other = self._is_open(value) or belongs_to(type(value), _WITH_OWN_STEPS)
        if is_other or f"{name}.step(" not in ast.unparse(loop):
            return False
        return not any(id(part) in self._ids for part in attributes_of(value).values())

    def _has_protected_list(self, value: Any) -> bool:
        """Return whether an object has a list of protected ones, as a vector environment may."""
        lists = (its for its in attributes_of(value).values() if type(its) in (list, tuple) and its)
        return any(self._ids.issuperset(map(id, its)) for its in lists)

    def _is_open(self, value: Any) -> bool:
        """Return whether a value is unprotected, and is data or an object of the script."""
        module = type(value).__module__  # a framework may run from a clone
        is_of_script = is_script_module(module) and not is_of_framework(module)
        is_own = is_of_script or issubclass(type(value), _DATA)
        return is_own and not self._restored.has(value) and not self._is_restored(value)


def _is_in_train_function(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") != "resilient.api.train"


def _part_of(parts: dict[Any, Any], key: str) -> Any:
    return parts.get(int(key) if key.isdigit() else key)


def _is_output(value: Any) -> bool:
    return issubclass(type(value), Tensor) and value.grad_fn is not None


def _outer_values(helper: FunctionType, function: ast.FunctionDef) -> dict[str, Any]:
    """Return the variables of outer scopes that a helper may read before it sets them."""
    outside = helper.__globals__ | variables_of(helper)
    return {name: outside[name] for name in outer_variables(function) & {*outside}}
