"""Reads from the source what a function writes into objects, and which writes are harmless."""

import ast
import copy
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from resilient.core.checks.liveness import FILLS, FUNCTIONS, Names, read_by, remembered, stored

_CHANGING_CALLS = frozenset(
    {"append", "appendleft", "extend", "add", "insert", "update", "step", "update_parameters"}
    | {"pop", "popleft", "popitem", "remove", "discard", "reverse", "rotate"}
)
_CHANGE_ARGUMENT = frozenset({"shuffle", "heappush", "heappop", "heappushpop", "insort"})
_OUTPUT = re.compile(
    r"(.*\.)?(\w*print\w*|warn\w*|debug|info|error|set_description)|tqdm\.write|log\w*"
)
_IS_MISSING = re.compile(r"[^<>]*( in |is None|not hasattr)[^<>]*")
_ARITHMETIC = frozenset({"abs", "float", "int", "max", "min", "round", "sum", "total_seconds"})
_CLOCK = re.compile(
    r"(time|perf_counter|monotonic|now|timer)(_ns)?$|getrusage|mem_get_info"
    r"|memory_(allocated|reserved|stats|info)$|(virtual|traced)_memory$"
)
"""The functions that measure the machine. No two runs get the same numbers from them."""
POSITION = re.compile(r"(?<!args)\.step\b(?!\()|num_done")
FORMS = frozenset({"device", "dtype", "shape", "size", "numel", "ndim", "dim", "requires_grad"})
_ORDERS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


@remembered
def positions_in(code: ast.AST) -> Names:
    """Return the source of the places to which some code assigns the position of the job."""
    assigned = (node for node in ast.walk(code) if isinstance(node, ast.Assign))
    pairs = [
        (ast.unparse(k), ast.unparse(v))
        for assignment in assigned
        for k, v in written_in(assignment)
    ]
    found = {place for place, value in pairs if POSITION.search(value)}
    return frozenset(found | {place for place, value in pairs if value in found})


def positions_of(function: ast.FunctionDef, tree: ast.Module) -> Names:
    """Return those of a function, and its parameters that have the name of one in this file."""
    return positions_in(function) | (positions_in(tree) & stored(function.args))


def used_by(*nodes: ast.AST) -> Names:
    """Return the variables of which these nodes read more than a shape or a device."""
    found: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            found.add(node.id)
        elif not (isinstance(node, ast.Attribute) and node.attr in FORMS):
            found |= used_by(*ast.iter_child_nodes(node))
    return frozenset(found)


def _is_constant(value: ast.AST) -> bool:
    """Return whether an expression reads no variable, except for the functions that it calls."""
    called = (node.func for node in ast.walk(value) if isinstance(node, ast.Call))
    return not used_by(value) - read_by(*called)


@remembered
def clocks_in(code: ast.AST) -> Names:
    """Return the variables into which some code puts nothing but times and constants, and the
    counts that it only divides by a time, or a time by them."""
    values: dict[str, list[ast.expr]] = {}
    for place, value in written_in(code):
        if not _is_constant(value) or _is_time(value, frozenset()):
            values.setdefault(_variable_of(place), []).append(value)
    clocks: Names = frozenset()
    while True:
        found = {
            k for k, assigned in values.items() if all(_is_time(one, clocks) for one in assigned)
        }
        if found == clocks:
            return clocks | _counts_of_rates(code, clocks)
        clocks = frozenset(found)


def _counts_of_rates(code: ast.AST, clocks: Names) -> Names:
    """Return the variables that only enter a rate or a mean time, and decide when it is shown."""
    if not clocks:
        return clocks
    nodes = list(ast.walk(code))
    divisions = (node for node in nodes if isinstance(getattr(node, "op", None), ast.Div))
    rates = [division for division in divisions if _is_time(division, clocks)]
    counts = used_by(*rates) - clocks
    parts = rates + [
        node.test for node in nodes if _is_time(node, clocks) and hasattr(node, "test")
    ]
    tests = (node for node in nodes if isinstance(node, ast.If))
    parts += [branch.test for branch in tests if only_reports(branch, clocks | counts)]
    excused = {node for part in parts for node in ast.walk(part)}
    reads = (
        node for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)
    )
    return counts - {read.id for read in reads if read not in excused}


def clock_attributes(methods: Sequence[ast.FunctionDef], user: ast.FunctionDef) -> Names:
    """Return the attributes of a class that are clocks, such as the sum and the count of a timer.

    Args:
        user: a function that may read these attributes, too.
    """
    nodes = [node for method in methods for node in ast.walk(method)]
    if not any(isinstance(node, ast.Call) and _is_time(node, frozenset()) for node in nodes):
        return frozenset()
    places = (node for node in nodes if isinstance(node, ast.Attribute))
    own = {place.attr for place in places if isinstance(place.ctx, ast.Store)}

    class AsVariables(ast.NodeTransformer):
        def visit_Attribute(self, node: ast.Attribute) -> Any:
            is_own = node.attr in own and isinstance(node.value, ast.Name)
            return ast.Name(f".{node.attr}", node.ctx) if is_own else self.generic_visit(node)

    code = AsVariables().visit(ast.Module(copy.deepcopy([*{*methods, user}]), []))
    return frozenset(clock[1:] for clock in clocks_in(code) if clock.startswith("."))


def only_reports(node: ast.AST, names: Names) -> bool:
    """Return whether a statement only prints, and changes nothing but these variables."""
    if isinstance(node, ast.If):
        return all(only_reports(statement, names) for statement in (*node.body, *node.orelse))
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        called = node.value.func
        return bool(_OUTPUT.fullmatch(ast.unparse(called))) or _variable_of(called) in names
    if isinstance(node, ast.Assign):
        return all(_variable_of(place) in names for place, _ in written_in(node))
    if isinstance(node, ast.Return):
        return isinstance(node.value, ast.Constant) and type(node.value.value) in (int, float)
    return isinstance(node, ast.Pass)


def is_reminder(name: str, function: ast.FunctionDef) -> bool:
    """Return whether a flag or a set only keeps a message from being printed again."""
    nodes = list(ast.walk(function))
    reads = {node for node in nodes if isinstance(node, ast.Name) and node.id == name}
    reads = {read for read in reads if isinstance(read.ctx, ast.Load)}
    for node in nodes:
        if isinstance(node, ast.AugAssign) and name in stored(node):
            return False
        if isinstance(node, ast.If) and name in read_by(node.test) and _asks_once(node.test):
            others = read_by(*_variables_beside(node, function))
            if only_reports(node, stored(node) - others | {name}):
                reads -= set(ast.walk(node.test))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == f"{name}.add":
            reads -= set(ast.walk(node.func))
    values = (value for place, value in written_in(function) if ast.unparse(place) == name)
    return not reads and all(map(_is_constant, values))


def _asks_once(test: ast.AST) -> bool:
    comparisons = (op for node in ast.walk(test) for op in getattr(node, "ops", ()))
    return not any(isinstance(comparison, _ORDERS) for comparison in comparisons)


def _variables_beside(statement: ast.stmt, function: ast.FunctionDef) -> Iterator[ast.AST]:
    """Yield the variables in a function that are not a part of this statement."""
    inside = set(ast.walk(statement))
    return (
        node for node in ast.walk(function) if isinstance(node, ast.Name) and node not in inside
    )


def _is_time(node: ast.AST, clocks: Names) -> bool:
    """Return whether an expression computes a number from the reading of a clock."""
    if isinstance(node, ast.Call):
        name = ast.unparse(node.func).rpartition(".")[2]
        if _CLOCK.search(name) or name not in _ARITHMETIC:
            return bool(_CLOCK.search(name))
    elif isinstance(node, ast.Subscript):
        return _is_time(node.value, clocks)
    elif not isinstance(node, (ast.BinOp, ast.UnaryOp, ast.IfExp, ast.Attribute)):
        return isinstance(node, ast.Name) and node.id in clocks
    return any(_is_time(part, clocks) for part in ast.iter_child_nodes(node))


def written_in(code: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield each place that some code assigns or adds to, and the value."""
    for node in ast.walk(code):
        if isinstance(node, ast.Assign):
            for target in node.targets:
                places = getattr(target, "elts", [target])
                values = getattr(node.value, "elts", ()) if places != [target] else ()
                values = values if len(values) == len(places) else [node.value] * len(places)
                yield from zip(places, values, strict=True)
        elif isinstance(node, ast.AugAssign):
            yield node.target, node.value
        elif isinstance(node, ast.Call) and _changes(getattr(node.func, "attr", "")):
            given = [*node.args, *(keyword.value for keyword in node.keywords)]
            yield node.func, next(iter(given), node.func)


def _changes(method: str) -> bool:
    return method in _CHANGING_CALLS or method == "setdefault" or method.endswith("_")


def _variable_of(place: ast.AST) -> str:
    while isinstance(place, (ast.Attribute, ast.Subscript, ast.Starred)):
        place = place.value
    return place.id if isinstance(place, ast.Name) else ""


def writes_into(code: Any, clocks: Names) -> Iterator[tuple[str, Any, bool]]:
    """Yield the variable of each write into an object, its attribute or its key or None, and
    whether the write is harmless: it stores a time, fills a cache, or comes before all reads."""
    harmless = set[ast.AST](_overwritten(code.body))
    for node in ast.walk(code):
        harmless.update(_cached_by(node))
    methods = {node.func for node in ast.walk(code) if isinstance(node, ast.Call)}
    for place, value in written_in(code):
        if not isinstance(place, ast.Name):
            target = getattr(place, "value", place) if place in methods else place
            yield _variable_of(place), _key_of(target), place in harmless or _is_time(value, clocks)


def _cached_by(node: ast.AST) -> list[ast.expr]:
    """Return the places that a statement fills only if they have no value yet."""
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "setdefault":
        return [node.func]
    if isinstance(node, ast.Try) and "KeyError" in ast.unparse(node):
        names = read_by(*node.body)
    elif isinstance(node, ast.If) and _IS_MISSING.fullmatch(ast.unparse(node.test)):
        names = read_by(node.test)
    else:
        return []
    assigned = (part for part in ast.walk(node) if isinstance(part, ast.Assign))
    places = (place for assignment in assigned for place, _ in written_in(assignment))
    return [place for place in places if _variable_of(place) in names]


def caches_in(code: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the variable of each cache that some code fills, and the statement that does so."""
    return ((_variable_of(place), node) for node in ast.walk(code) for place in _cached_by(node))


def _key_of(place: ast.AST) -> Any:
    """Return the attribute or the constant key that follows the variable in a place, or None."""
    key = None
    while isinstance(place, (ast.Attribute, ast.Subscript)):
        index = getattr(place, "slice", None)
        key = index.value if type(index) is ast.Constant else getattr(place, "attr", None)
        place = place.value
    return key


def _overwritten(block: Sequence[ast.stmt]) -> Iterator[ast.AST]:
    """Yield the places that a block fills before it reads them, such as `self.loss = loss` or
    `static_input.copy_(x)`. A loop in the block counts, because a recovery repeats one item."""
    read: set[str] = set()
    for node in block:
        if isinstance(node, (ast.With, ast.For)):
            inner = _overwritten(node.body)
            yield from (place for place in inner if _text_of_whole(place) not in read)
        elif isinstance(node, ast.Assign):
            places = (place for whole in node.targets for place in getattr(whole, "elts", [whole]))
            unread = (
                place for place in places if ast.unparse(place) not in read | places_in(node.value)
            )
            yield from (place for place in unread if _is_fixed(place))
        elif isinstance(node, ast.Expr) and isinstance(call := node.value, ast.Call):
            is_read = _text_of_whole(call.func) in read.union(*map(places_in, call.args))
            if getattr(call.func, "attr", "") in FILLS and not is_read:
                yield call.func
        read |= places_in(node)


def _text_of_whole(place: ast.AST) -> str:
    is_fill = isinstance(place, ast.Attribute) and place.attr in FILLS
    return ast.unparse(place.value if is_fill else place)  # type: ignore[attr-defined]


def _is_fixed(place: ast.AST) -> bool:
    """Return whether a place is the same in each turn of a loop."""
    indices = (node.slice for node in ast.walk(place) if isinstance(node, ast.Subscript))
    return not read_by(*indices)


def written_parts(name: str, loop: ast.AST, followed: Collection[str] = ()) -> Iterator[Any]:
    """Yield an item for each piece of code such as `name.append(x)` or `name[key] += x`.

    The item is the key or the attribute if the code only changes the object in this place, as
    `name["scheduler"].step()` does. Otherwise it is None.

    Args:
        followed: the methods of the object whose own source shows what they change.
    """
    for node in ast.walk(loop):
        target: ast.AST | None = None  # `updated_in` finds the attributes and the sums
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Subscript):
            target = node.targets[0]
        if isinstance(node, ast.Call) and _changes(getattr(node.func, "attr", "")):
            is_followed = ast.unparse(node.func).removeprefix(f"{name}.") in followed
            target = None if is_followed else node.func
        if isinstance(argument := _changed_argument(node), ast.Name):
            target = argument
        if target is not None and _variable_of(target) == name:
            is_part = not isinstance(getattr(target, "value", None), ast.Name | None)
            yield _key_of(target) if is_part else None


def indexed_writes(loop: ast.AST) -> Iterator[list[str]]:
    """Yield the names before the brackets in each piece of code such as `a.b.c[index] = x`."""
    for node in ast.walk(loop):
        if isinstance(node, ast.Subscript) and type(node.ctx) is ast.Store:
            yield ast.unparse(node.value).split(".")


def updated_in(node: ast.AST, clocks: Names, tested: Names = frozenset()) -> Iterator[str]:
    """Yield the source of each place whose next value depends on its last one.

    Examples are `self.count += 1`, `losses.append(x)` and `if x < best: best = x`. The filling of
    a cache and the reading of a clock are no such changes, and neither is a sum that begins anew.

    Args:
        tested: the expressions whose size the conditions around this node compare.
    """
    if isinstance(node, ast.If):
        tests = (test for test in ast.walk(node.test) if isinstance(test, ast.Compare))
        tested = tested.union(*(places_in(t) for t in tests if isinstance(t.ops[0], _ORDERS)))
    yield from _updated_by(node, clocks, tested)
    fresh: set[str] = set()
    for child in ast.iter_child_nodes(node):
        found = () if isinstance(child, FUNCTIONS) else updated_in(child, clocks, tested)
        yield from (text for text in found if fresh.isdisjoint(places_in(ast.parse(text))))
        if isinstance(child, ast.Assign):
            fresh |= _assigned_in(child)
        elif isinstance(child, ast.Expr) and (text := ast.unparse(child)).endswith(".clear()"):
            fresh.add(text.removesuffix(".clear()"))


def _updated_by(node: ast.AST, clocks: Names, tested: Names) -> set[str]:
    """Return the results of `updated_in` for this node alone."""
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("append", "extend"):
        is_time = any(_is_time(argument, clocks) for argument in node.args)
        return set() if is_time else {ast.unparse(node.func).rpartition(".")[0]}
    if (argument := _changed_argument(node)) is not None:
        return {ast.unparse(argument)}
    if not isinstance(node, (ast.Assign, ast.AugAssign)):
        return set()
    if _is_time(node.value, clocks) or POSITION.search(ast.unparse(node.value)):
        return set()
    if isinstance(node, ast.AugAssign):
        return {ast.unparse(node.target)}
    return _assigned_in(node) & (tested | places_in(node.value))


def _changed_argument(node: ast.AST) -> ast.expr | None:
    """Return the argument of a statement such as `random.shuffle(items)`."""
    call = node.value if isinstance(node, ast.Expr) else None
    if not isinstance(call, ast.Call) or not call.args:
        return None
    is_changed = ast.unparse(call.func).rpartition(".")[2] in _CHANGE_ARGUMENT
    return call.args[0] if is_changed and _variable_of(call.args[0]) else None


def _assigned_in(node: ast.Assign) -> set[str]:
    """Return the source of each target of an assignment."""
    return {ast.unparse(part) for whole in node.targets for part in getattr(whole, "elts", [whole])}


def places_in(node: ast.AST) -> set[str]:
    kinds = (ast.Name, ast.Attribute, ast.Subscript)
    return {ast.unparse(part) for part in ast.walk(node) if isinstance(part, kinds)}
