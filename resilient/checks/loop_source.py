"""Reads from the source of a function what its loops do with their variables; see carried.py."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

_CHANGING_CALLS = frozenset({"append", "extend", "add", "update", "pop", "insert", "step"})
_PURE_CALLS = frozenset(
    {"abs", "float", "int", "len", "max", "min", "round", "sum", "detach", "item", "numel", "size"}
    | {"time", "perf_counter", "monotonic"}
)
_LOGS = re.compile(r"(^|[._])(print|log|logger|logging|add_scalar|set_postfix|set_description)\b")
_MAY_BEGIN_AGAIN = re.compile(
    r"\b(time|perf_counter|monotonic|now)(_ns)?\(|\.step\b(?!\()|num_done"
)
_ORDERS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)

Loop = ast.For | ast.While
Names = frozenset[str]


class LiveVariables:
    """Finds the variables that a function may read before it sets them.

    A `for` loop counts as one with at least one item, because a fault repeats its last item.

    Attributes:
        in_loops: the live variables at the beginning of each turn of a loop.
        in_bodies: the same, after the target of a `for` loop was set.
    """

    def __init__(self) -> None:
        self.in_loops: dict[Loop, Names] = {}
        self.in_bodies: dict[Loop, Names] = {}
        self._after_jump: dict[type, Names] = {}  # of `break` and `continue` in the current loop

    def before(self, statements: Sequence[ast.stmt], live: Names) -> Names:
        """Return what is live before the statements, if `live` is live after them."""
        for node in reversed(statements):
            if isinstance(node, Loop):
                live = self._before_loop(node, self.before(node.orelse, live))
            elif isinstance(node, ast.If):
                live = (
                    _read(node.test) | self.before(node.body, live) | self.before(node.orelse, live)
                )
            elif isinstance(node, ast.With):
                live = self.before(node.body, live) - stored(*node.items) | _read(*node.items)
            elif isinstance(node, ast.Try):
                live = self.before(node.finalbody, live)
                bodies = [node.body + node.orelse, *(its.body for its in node.handlers)]
                live = frozenset().union(*(self.before(body, live) for body in bodies))
            elif isinstance(node, (ast.Break, ast.Continue)):
                live = self._after_jump[type(node)]
            elif isinstance(node, (ast.Return, ast.Raise)):
                live = _read(node)
            else:
                live = live - stored(node) | _read(node)
        return live

    def _before_loop(self, loop: Loop, after: Names) -> Names:
        outer, is_for = self._after_jump, isinstance(loop, ast.For)
        head = loop.iter if isinstance(loop, ast.For) else loop.test
        targets = stored(loop.target) if isinstance(loop, ast.For) else frozenset()
        live: Names = frozenset()
        for _ in range(2):  # the second pass includes what the next turn reads
            self._after_jump = {ast.Break: after, ast.Continue: live | after}
            self.in_bodies[loop] = self.before(loop.body, live | after)
            live = self.in_bodies[loop] - targets | (frozenset() if is_for else _read(head))
        self._after_jump, self.in_loops[loop] = outer, live
        return live | _read(head)


def loops_around(tree: ast.Module, line: int) -> tuple[ast.FunctionDef | None, list[Loop]]:
    """Return the innermost function around a line, and its loops around it, outermost first."""
    around = [node for top in _around(line, tree.body) for node in _around(line, ast.walk(top))]
    function = next((its for its in reversed(around) if isinstance(its, ast.FunctionDef)), None)
    inside = [] if function is None else around[around.index(function) :]
    return function, [node for node in inside if isinstance(node, Loop)]


def has_return(node: ast.AST) -> bool:
    """Return whether this code has a `return` of its own function."""
    inner = (its for its in ast.iter_child_nodes(node) if not isinstance(its, _FUNCTIONS))
    return isinstance(node, ast.Return) or any(map(has_return, inner))


def _around(line: int, nodes: Iterable[ast.AST]) -> list[ast.stmt]:
    return [n for n in nodes if isinstance(n, ast.stmt) and n.lineno <= line <= (n.end_lineno or 0)]


def _read(*nodes: ast.AST) -> Names:
    """Return the variables that these nodes read. A nested function reads them at once."""
    found: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
            found.add(node.target.id)
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            found.add(node.id)
        inner = _read(*ast.iter_child_nodes(node))
        is_scope = isinstance(node, _FUNCTIONS + _COMPREHENSIONS)
        found |= inner - stored(*ast.iter_child_nodes(node)) if is_scope else inner
    return frozenset(found)


def stored(*nodes: ast.AST) -> Names:
    """Return the variables that these nodes set in their own scope."""
    found: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.add(node.id)
        elif isinstance(node, ast.arg):
            found.add(node.arg)
        elif not isinstance(node, _FUNCTIONS + _COMPREHENSIONS):
            found |= stored(*ast.iter_child_nodes(node))
    return frozenset(found)


def may_be_lost(function: ast.FunctionDef, name: str, loop: Loop, tree: ast.Module) -> bool:
    """Return whether a variable that the loop sets has a first value to which a fault resets it.

    A value from a clock, from `job.step` or from `loader.num_done` is right after a fault, too.
    """
    is_global = any(isinstance(n, ast.Global) and name in n.names for n in ast.walk(function))
    values = [
        _value_of(name, node)
        for node in [*(tree.body if is_global else ()), *ast.walk(function)]
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None
        if name in stored(node) and node.lineno < loop.lineno
    ]
    has_value = bool(values) or name in stored(function.args)
    if not has_value or any(map(_MAY_BEGIN_AGAIN.search, values)):
        return False
    return name in stored(*(its for its in loop.body if not _holds_from_now_on(its, loop)))


def _value_of(name: str, node: Any) -> str:
    """Return the source of the value that an assignment gives to a variable."""
    target = node.targets[0] if isinstance(node, ast.Assign) else node.target
    pairs = zip(getattr(target, "elts", ()), getattr(node.value, "elts", ()), strict=False)
    return ast.unparse(next((value for its, value in pairs if name in stored(its)), node.value))


def _holds_from_now_on(node: ast.stmt, loop: Loop) -> bool:
    """Return whether this is code such as `if index >= last: size = rest`. It sets the same values
    again in each later turn of the loop, also after a fault."""
    if not isinstance(node, ast.If) or node.orelse or not isinstance(loop, ast.For):
        return False
    test = node.test
    if not isinstance(test, ast.Compare) or not isinstance(test.ops[0], (ast.Gt, ast.GtE)):
        return False
    counter = getattr(loop.target, "elts", [loop.target])[0]
    is_counted = ast.unparse(test.left) == ast.unparse(counter)
    return is_counted and not _read(*test.comparators, *node.body) & stored(loop)


def only_logged(function: ast.FunctionDef) -> Names:
    """Return the variables of a function whose values reach nothing but a log."""
    flows = list(_flows(function.body, _self_contained(function)))
    used = frozenset[str]().union(*(sources for targets, sources in flows if not targets))
    while new := [its for targets, its in flows if targets & used and not its <= used]:
        used = used.union(*new)
    shared = (its for its in ast.walk(function) if isinstance(its, (ast.Global, ast.Nonlocal)))
    return stored(*function.body) - used - {name for its in shared for name in its.names}


def _self_contained(function: ast.FunctionDef) -> Names:
    """Return the variables whose objects are built from no other variable, as a meter is. The
    `update` of any other object may change what it was built from, such as an optimizer."""
    found, others = set[str](), set(stored(function.args))
    for node in ast.walk(function):
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
            called = (its.func for its in ast.walk(node.value) if isinstance(its, ast.Call))
            (others if _read(node.value) - _read(*called) else found).update(stored(node))
    return frozenset(found - others)


def _flows(statements: Sequence[ast.stmt], meters: Names) -> Iterator[tuple[Names, Names]]:
    """Yield the variables into which each statement puts values, and those that it reads. Without
    the former, the statement may have any effect. `meters` is a result of `_self_contained`."""
    for node in statements:
        blocks = [getattr(node, name, []) for name in ("body", "orelse", "finalbody")]
        if _is_log(node):
            continue
        if isinstance(node, (ast.For, ast.While, ast.If, ast.With, ast.Try)):
            inner = [its for block in blocks for its in block]
            inner += [its for handler in getattr(node, "handlers", ()) for its in handler.body]
            heads = (ast.expr, ast.withitem)
            yield (
                frozenset(),
                _read(*(n for n in ast.iter_child_nodes(node) if isinstance(n, heads))),
            )
            yield from _flows(inner, meters)
        else:
            yield _targets(node, meters), _read(node)


def _is_log(node: ast.stmt) -> bool:
    if isinstance(node, ast.If):
        return all(map(_is_log, node.body + node.orelse))
    is_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
    return is_call and bool(_LOGS.search(ast.unparse(node.value.func)))  # type: ignore[attr-defined]


def _targets(node: ast.stmt, meters: Names) -> Names:
    """Return the variables that a statement sets or adds to, if it does nothing else."""
    calls = [its.func for its in ast.walk(node) if isinstance(its, ast.Call)]
    targets = stored(node) if isinstance(node, (ast.Assign, ast.AugAssign)) else frozenset()
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        owner, _, method = ast.unparse(calls.pop(0)).partition(".")
        only_adds = method == "append" or (method == "update" and owner in meters)
        targets = frozenset([owner] if only_adds else [])
    others = (ast.Attribute, ast.Subscript)
    sets_others = any(isinstance(n, others) and type(n.ctx) is ast.Store for n in ast.walk(node))
    is_pure = all(ast.unparse(its).rpartition(".")[2] in _PURE_CALLS for its in calls)
    return targets if is_pure and not sets_others else frozenset()


def written_parts(name: str, loop: ast.AST) -> Iterator[Any]:
    """Yield an item for each piece of code such as `name.append(x)` or `name[key] += x`.

    The item is the key or the attribute if the code only changes the object in this place, as
    `name["scheduler"].step()` does. Otherwise it is None.
    """
    for node in ast.walk(loop):
        target: ast.AST | None = node.target if isinstance(node, ast.AugAssign) else None
        if isinstance(node, ast.Assign) and not isinstance(first := node.targets[0], ast.Name):
            is_update = isinstance(first, ast.Subscript) or name in _read(node.value)
            target = first if is_update else None
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in _CHANGING_CALLS:
            target = node.func
        keys = []
        while isinstance(target, (ast.Attribute, ast.Subscript)):
            index = getattr(target, "slice", None)
            keys.append(
                index.value if type(index) is ast.Constant else getattr(target, "attr", None)
            )
            target = target.value
        if isinstance(target, ast.Name) and target.id == name:
            yield keys[-1] if keys[1:] else None


def indexed_writes(loop: ast.AST) -> Iterator[list[str]]:
    """Yield the names before the brackets in each piece of code such as `a.b.c[index] = x`."""
    for node in ast.walk(loop):
        if isinstance(node, ast.Subscript) and type(node.ctx) is ast.Store:
            yield ast.unparse(node.value).split(".")


def updated_in(node: ast.AST, tested: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield the source of each place whose next value depends on its last one.

    Examples are `self.count += 1`, `losses.append(x)` and `if x < best: best = x`. The filling of
    a cache and the reading of a clock are no such changes, and neither is a sum that begins anew.

    Args:
        tested: the expressions whose size the conditions around this node compare.
    """
    if isinstance(node, ast.If):
        tests = (test for test in ast.walk(node.test) if isinstance(test, ast.Compare))
        tested = tested.union(*(_places_in(t) for t in tests if isinstance(t.ops[0], _ORDERS)))
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("append", "extend"):
        yield ast.unparse(node.func).rpartition(".")[0]
    if isinstance(node, (ast.Assign, ast.AugAssign)):
        if _MAY_BEGIN_AGAIN.search(ast.unparse(node.value)):
            return
        if isinstance(node, ast.AugAssign):
            yield ast.unparse(node.target)
        else:
            yield from _assigned_in(node) & (tested | _places_in(node.value))
    fresh: set[str] = set()
    for child in ast.iter_child_nodes(node):
        found = () if isinstance(child, _FUNCTIONS) else updated_in(child, tested)
        yield from (text for text in found if fresh.isdisjoint(_places_in(ast.parse(text))))
        if isinstance(child, ast.Assign):
            fresh |= _assigned_in(child)
        elif isinstance(child, ast.Expr) and (text := ast.unparse(child)).endswith(".clear()"):
            fresh.add(text.removesuffix(".clear()"))


def _assigned_in(node: ast.Assign) -> set[str]:
    """Return the source of each target of an assignment."""
    return {ast.unparse(part) for whole in node.targets for part in getattr(whole, "elts", [whole])}


def _places_in(node: ast.AST) -> set[str]:
    kinds = (ast.Name, ast.Attribute, ast.Subscript)
    return {ast.unparse(part) for part in ast.walk(node) if isinstance(part, kinds)}


def outer_variables(function: ast.FunctionDef) -> Names:
    """Return the variables of outer scopes that a function may read before it sets them."""
    scopes = (node for node in ast.walk(function) if isinstance(node, (ast.Global, ast.Nonlocal)))
    own = stored(function.args, *function.body) - {name for node in scopes for name in node.names}
    return LiveVariables().before(function.body, frozenset()) - own


def restarting(loop: Any, live: Names) -> str:
    """Return advice if the loop counts its batches, because this count begins again at 0."""
    for call in ast.walk(loop.iter):
        if not isinstance(call, ast.Call) or not call.args:
            continue
        name, first = ast.unparse(call.func).rpartition(".")[2], ast.unparse(call.args[0])
        counter = getattr(loop.target, "elts", [loop.target])[0]
        is_counted = name == "enumerate" and stored(counter) & live
        is_limited = name == "islice" or (name == "zip" and first.startswith("range("))
        if (is_counted or is_limited) and not re.search(r"num_done|\.step\b", ast.unparse(call)):
            loader = first if first.isidentifier() else "loader"
            return (
                f"{name}() counts from 0 again after a fault, but the batches continue. Count with "
                f"enumerate({loader}, {loader}.num_done). If the count decides when the optimizer "
                "steps, also pass accumulate= to job.loader()"
            )
    return ""
