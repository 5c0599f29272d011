"""Finds what a loop loses of its own position in a fault.

A protected loader continues with the next batch, and `job.step` with the next step. A count beside
them begins again, and so does an iterable that is not protected. A job that continues from a step
also lacks the changes that the loop has made after the `job.commit()` of this step.
"""

import ast
import gc
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from torch import Tensor, nn

from resilient.core.checks.liveness import Names, read_by, stored
from resilient.core.state.objects.marks import MAX_OPENED, glance_at
from resilient.core.state.objects.walk import CODE, is_of_runtime
from resilient.ext.script_checks.carried.corrections import Correction, LoopFindings
from resilient.ext.script_checks.carried.helpers import UNKNOWN, ParsedFiles, value_of
from resilient.ext.script_checks.carried.source_writes import (
    POSITION,
    places_in,
    positions_of,
    written_in,
)
from resilient.ext.script_checks.carried.tails import calls_with_effects, outside_of_sections

_COUNTS = ("range", "trange", "count")
_WRAPPERS = ("tqdm", "enumerate", "iter", "list", "cycle", "zip", "islice")
"""The calls whose items begin again if those of their first argument do."""


class LoopPositions:
    """Looks at the `for` loops of the script.

    Attributes:
        protected_ids: those of the protected objects and their parts.
        num_looks: the number of steps at which the loops were looked at, including this one.
    """

    def __init__(self, protected: Iterable[Any], findings: LoopFindings) -> None:
        self._loaders = {id(value) for value in protected if hasattr(type(value), "num_done")}
        self._findings = findings
        self._first_items: dict[str, Any] = {}  # by the place of the loop
        self.protected_ids: set[int] = set()
        self.num_looks = 0

    @property
    def has_loaders(self) -> bool:
        return bool(self._loaders)

    def loader_in(self, values: dict[str, Any]) -> str:
        """Return the name of a variable that has a protected loader."""
        return next(
            (name for name, value in values.items() if id(value) in self._loaders), "loader"
        )

    def reads_loader(self, value: Any) -> bool:
        """Return whether an iterator or a wrapper takes its items from a protected loader."""
        parts = [value] if hasattr(type(value), "__iter__") else []
        for _ in range(4):
            own = [part for part in parts if is_of_runtime(type(part))]
            if any(id(part) in self._loaders or hasattr(type(part), "__next__") for part in own):
                return True
            closed = (*CODE, Tensor, nn.Module, *map(type, own))
            inner = (part for part in parts if not issubclass(type(part), closed))
            parts = gc.get_referents(*inner)[:MAX_OPENED]
        return False

    def note_batches(
        self,
        tree: ast.Module,
        function: ast.FunctionDef,
        loop: ast.For,
        used: Names,
        values: dict[str, Any],
        place: str,
    ) -> None:
        """Note the counts and the iterables beside a protected loader. The loop reads `used`."""
        count = _restarting(
            function, loop, used, positions_of(function, tree), self.loader_in(values)
        )
        if count and not self._counts_within_steps(count[0], loop, values):
            self._findings.note(count[0], place, Correction.COUNT, count[1])
        if self._loaders:
            for items in _zipped_in(function, loop):
                self._note_if_read_again(items, function, values, place)

    def _counts_within_steps(self, counter: str, loop: ast.For, values: dict[str, Any]) -> bool:
        """Return whether a count only shows the place of a batch in its step, as in
        `if (i + 1) % 4 == 0`. A fault does not change that."""
        moduli = _moduli_of(counter, loop)
        if not moduli or self.num_looks < 2:
            return bool(moduli)
        with suppress(Exception):  # the script computes the same expressions
            start = ast.unparse(loop.iter).endswith((", 1)", "start=1)"))
            num_batches = values[counter] + 1 - start
            return all(num_batches % eval(ast.unparse(modulus), values) == 0 for modulus in moduli)
        return False

    def note_steps(
        self,
        function: ast.FunctionDef,
        loop: ast.For,
        used: Names,
        values: dict[str, Any],
        place: str,
        *,
        is_outermost: bool,
    ) -> None:
        """Note a loop that takes an item for each `job.commit()`, if it would begin again."""
        targets = sorted(stored(loop.target))
        item = [glance_at(values.get(name)) for name in targets]
        is_used = not used.isdisjoint(targets)
        if self._first_items.setdefault(place, item) == item or not (is_used or is_outermost):
            return  # it is a loop within a step, or one over phases
        items = _unwrapped(loop.iter, function)
        if _name_of_call(items) not in _COUNTS:
            self._note_if_read_again(loop.iter, function, values, place)
        elif is_used or not self._continues(items, function, values):
            call = _counted_from_step(loop, items, is_used)
            if call:
                name = targets[0] if is_used else "range"
                self._findings.note(name, place, Correction.STEP, call)

    def _note_if_read_again(
        self, iterable: ast.expr, function: ast.FunctionDef, values: dict[str, Any], place: str
    ) -> None:
        items = _unwrapped(iterable, function)
        if self._continues(iterable, function, values) or _name_of_call(items) == "repeat":
            return
        value, name = value_of(items, values), ast.unparse(getattr(items, "func", items))
        if value is UNKNOWN or hasattr(type(value), "__next__"):  # it may draw random numbers
            self._findings.suspect(name, place, "reads it from its beginning", Correction.LOADER)
        else:
            self._findings.note(name, place, Correction.LOADER)

    def _continues(
        self, iterable: ast.expr, function: ast.FunctionDef, values: dict[str, Any]
    ) -> bool:
        """Return whether an iterable may depend on the position of the job."""
        sources = _sources_of(iterable, function)
        arguments = stored(function.args) - {"self", "args"}
        if "job" not in arguments and read_by(*sources) & arguments:
            return True  # the caller may have thought of it
        nodes = [node for source in sources for node in ast.walk(source)]
        owners = {node.value for node in nodes if isinstance(node, ast.Attribute)}
        found = [value_of(node, values) for node in nodes]
        is_given_job = any(
            is_of_runtime(type(value)) and node not in owners
            for node, value in zip(nodes, found, strict=True)
        )
        has_position = any(POSITION.search(ast.unparse(source)) for source in sources)
        return has_position or is_given_job or any(map(self._keeps_position, found))

    def _keeps_position(self, value: Any) -> bool:
        is_protected = id(value) in self.protected_ids and not issubclass(type(value), nn.Module)
        return is_protected or self.reads_loader(value)

    def note_tail(
        self, tail: list[ast.stmt], values: dict[str, Any], place: str, sources: ParsedFiles
    ) -> None:
        """Note what the code after a commit changes, or may change."""
        simple = (ast.Expr, ast.Assign, ast.AugAssign)
        changed = set()
        for node in (node for node in outside_of_sections(tail) if isinstance(node, simple)):
            for target, _ in written_in(node):
                name = _variable_in(ast.unparse(target))
                if not isinstance(target, ast.Name) and id(values.get(name)) in self.protected_ids:
                    changed.add(name)
        for name in sorted(changed):
            if self._loaders:  # the source does not show whether this commit ends the step
                self._findings.suspect_tail(name, place, "changes")
            else:
                self._findings.note(name, place, Correction.COMMIT)
        for callee in calls_with_effects(tail, values, sources):
            if _variable_in(callee) not in changed:
                self._findings.suspect_tail(re.split(r"[(\[]", callee)[0] or callee, place, "calls")


def _variable_in(source: str) -> str:
    return re.split(r"\W", source)[0]


def _restarting(
    function: ast.FunctionDef, loop: Any, live: Names, positions: Names, loader: str
) -> tuple[str, str] | None:
    """Return the count of the batches of a loop that begins again at 0, and the call to write in
    its place. `loader` is the name of the protected loader."""
    for call in _calls_behind(function, loop):
        if POSITION.search(ast.unparse(call)) or places_in(call) & positions:
            continue
        name, first = ast.unparse(call.func).rpartition(".")[2], ast.unparse(call.args[0])
        counter = ast.unparse(getattr(loop.target, "elts", [loop.target])[0])
        rest = [ast.unparse(getattr(keyword, "value", keyword)) for keyword in call.keywords]
        rest, done = [*map(ast.unparse, call.args[1:]), *rest], f"{loader}.num_done"
        if name == "enumerate" and counter in live:
            return counter, f"enumerate({first}, {' + '.join([done, *rest])})"
        if name == "islice" and len(rest) == 1:
            return name, f"islice({first}, {rest[0]} - {done})"
        given = list(map(ast.unparse, call.args)) if name == "zip" else []
        for index, text in enumerate(given):
            if count := re.fullmatch(r"(range|[\w.]*count)\(([^,]*)\)", text):
                numbers = [done, count[2]] if count[1] == "range" else [f"{done} + {count[2] or 0}"]
                given[index] = f"{count[1]}({', '.join(numbers)})"
                return name, f"zip({', '.join(given)})"
    return None


def _zipped_in(function: ast.FunctionDef, loop: ast.For) -> list[ast.expr]:
    """Return the iterables that a loop reads side by side, except for its counts."""
    calls = (call for call in _calls_behind(function, loop) if ast.unparse(call.func) == "zip")
    return [
        one for call in calls for one in call.args if _name_of_call(one) not in ("range", "count")
    ]


def _name_of_call(node: ast.AST) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _unwrapped(iterable: ast.expr, function: ast.FunctionDef) -> ast.expr:
    """Return what gives the items of an iterable such as `tqdm(enumerate(items))`."""
    for _ in range(8):
        given = _values_of(iterable, function)
        if (
            isinstance(iterable, ast.Call)
            and iterable.args
            and _name_of_call(iterable) in _WRAPPERS
        ):
            iterable = iterable.args[0]
        elif len(given) == 1 and _name_of_call(given[0]) in (*_WRAPPERS, "range", "trange"):
            iterable = given[0]
    return iterable


def _sources_of(node: ast.expr, function: ast.FunctionDef) -> list[ast.expr]:
    """Return an expression, and all that a function computes the variables in it from."""
    found = [node]
    for source in found:
        names = (node for node in ast.walk(source) if isinstance(node, (ast.Name, ast.Attribute)))
        found += {one for name in names for one in _values_of(name, function)} - {*found}
    return found


def _values_of(place: ast.expr, function: ast.FunctionDef) -> list[ast.expr]:
    text, assigned = ast.unparse(place), (n for n in ast.walk(function) if type(n) is ast.Assign)
    pairs = (pair for assignment in assigned for pair in written_in(assignment))
    return [value for target, value in pairs if ast.unparse(target) == text]


def _counted_from_step(loop: ast.For, items: ast.expr, is_used: bool) -> str:
    """Return the call that lets the count of a loop over `job.commit()` continue after a fault, or
    "" if it does so already, or need not.

    Args:
        items: the result of `_unwrapped`.
        is_used: the loop reads its count.
    """
    name, given = _name_of_call(items), getattr(items, "args", [])
    start = given[0] if len(given) > (name != "count") else ast.Constant(0)
    if name not in _COUNTS or not isinstance(start, ast.Constant):
        return ""
    tests = [node.test for node in ast.walk(loop) if isinstance(node, ast.If)]
    tests = [test for test in tests if POSITION.search(ast.unparse(test))]
    if is_used and read_by(*tests) & stored(loop.target):  # it skips the steps that were made
        return ""
    may_end = name == "count" or any(type(it) in (ast.Break, ast.Return) for it in ast.walk(loop))
    first = "job.step" + f" + {start.value!r}" * bool(start.value)
    rest = map(ast.unparse, given[len(given) > 1 or name == "count" :])
    return f"{name}({', '.join([first, *rest])})" * (is_used or not may_end)


def _calls_behind(function: ast.FunctionDef, loop: ast.For) -> list[ast.Call]:
    """Return the calls that make the iterable of a loop, as in `bar = tqdm(enumerate(loader))`."""
    given = (node for node in ast.walk(function) if isinstance(node, ast.Assign))
    sources = [
        loop.iter,
        *(assignment.value for assignment in given if stored(assignment) & read_by(loop.iter)),
    ]
    nodes = (node for source in sources for node in ast.walk(source))
    return [node for node in nodes if isinstance(node, ast.Call) and node.args]


def _moduli_of(counter: str, loop: ast.For) -> list[ast.expr]:
    """Return each `n` if the loop reads its count only as in `(counter + 1) % n`."""
    nodes = [node for top in loop.body for node in ast.walk(top)]
    rests = [node for node in nodes if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod)]
    rests = [rest for rest in rests if re.fullmatch(rf"{counter}( . \d+)?", ast.unparse(rest.left))]
    num_reads = sum(isinstance(node, ast.Name) and node.id == counter for node in nodes)
    return [rest.right for rest in rests] if len(rests) == num_reads else []
