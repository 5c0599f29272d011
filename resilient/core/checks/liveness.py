"""Finds the variables that a function may read before it sets them, from its source."""

import ast
import functools
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

FILLS = frozenset(
    {"copy_", "fill_", "zero_", "normal_", "uniform_", "random_", "bernoulli_"}
    | {"clear", "reset", "load_state_dict", "manual_seed", "seed"}
)
"""The methods that give an object its whole content."""
_SETTING = re.compile(r"(self\.)?(args|cfg|config|opts?)\.[\w.]+|.*(rank|is_main_process|master)")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
Loop = ast.For | ast.While
Names = frozenset[str]

_remembering: list[Any] = []


def remembered[F: Callable[..., Any]](function: F) -> F:
    """Keep the results of a function of some nodes until `forget_results`.

    The checks ask the same questions for each variable. Without this, they would delay the first
    steps of a long train function by seconds.
    """
    _remembering.append(cached := functools.cache(function))
    return cast("F", cached)


def forget_results() -> None:
    """Drop the results of all `remembered` functions. Call this when a tree changes."""
    for function in _remembering:
        function.cache_clear()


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
        self._changing: Names = frozenset()  # the variables of the outermost current loop
        self._after_jump: dict[type, Names] = {}  # of `break` and `continue` in the current loop

    def before(self, statements: Sequence[ast.stmt], live: Names) -> Names:
        """Return what is live before the statements, if `live` is live after them."""
        for node in reversed(statements):
            if isinstance(node, Loop):
                live = self._before_loop(node, self.before(node.orelse, live))
            elif isinstance(node, ast.If):
                live = self._before_if(node, live)
            elif isinstance(node, ast.With):
                live = self.before(node.body, live) - stored(*node.items) | read_by(*node.items)
            elif isinstance(node, (ast.Try, ast.TryStar)):
                live = self.before(node.finalbody, live)
                bodies = [node.body + node.orelse, *(handler.body for handler in node.handlers)]
                live = frozenset().union(*(self.before(body, live) for body in bodies))
            elif isinstance(node, ast.Match):
                cases = [
                    self.before(it.body, live) | read_by(it.guard or it.pattern)
                    for it in node.cases
                ]
                live = live.union(read_by(node.subject), *cases)
            elif isinstance(node, (ast.Break, ast.Continue)):
                live = self._after_jump[type(node)]
            elif isinstance(node, (ast.Return, ast.Raise)):
                live = read_by(node)
            else:
                live = (live - stored(node) | read_by(node)) - filled_by(node)
        return live

    def _before_if(self, node: ast.If, after: Names) -> Names:
        body, orelse = self.before(node.body, after), self.before(node.orelse, after)
        if self._changing and self._is_setting(node.test):  # each turn takes the same branch
            orelse -= stored(*node.body) - read_by(*node.orelse)
        return (body | orelse) - stored(node.test) | read_by(node.test)

    def _is_setting(self, test: ast.AST) -> bool:
        if isinstance(test, (ast.Attribute, ast.Call)):
            return bool(_SETTING.fullmatch(ast.unparse(test).removesuffix("()")))
        if isinstance(test, ast.Name):
            return test.id not in self._changing
        is_plain = not isinstance(test, ast.Subscript)
        return is_plain and all(map(self._is_setting, ast.iter_child_nodes(test)))

    def _before_loop(self, loop: Loop, after: Names) -> Names:
        outer, is_for = self._after_jump, isinstance(loop, ast.For)
        head = loop.iter if isinstance(loop, ast.For) else loop.test
        targets = stored(loop.target if isinstance(loop, ast.For) else head)
        live: Names = frozenset()
        changing, self._changing = self._changing, self._changing | stored(loop) | {""}
        for _ in range(2):  # the second pass includes what the next turn reads
            self._after_jump = {ast.Break: after, ast.Continue: live | after}
            self.in_bodies[loop] = self.before(loop.body, live | after)
            live = self.in_bodies[loop] - targets | (frozenset() if is_for else read_by(head))
        self._after_jump, self._changing, self.in_loops[loop] = outer, changing, live
        return live | read_by(head)


def filled_by(node: ast.AST) -> Names:
    """Return the variable of a statement such as `meter.reset()`, which acts like an assignment."""
    call = node.value if isinstance(node, ast.Expr) else None
    if not isinstance(call, ast.Call) or getattr(call.func, "attr", "") not in FILLS:
        return frozenset()
    owner = ast.unparse(call.func).rpartition(".")[0].removesuffix(".data")
    return frozenset([owner] if owner.isidentifier() else []) - read_by(*call.args)


def loops_around(tree: ast.Module, line: int) -> tuple[ast.FunctionDef | None, list[Loop]]:
    """Return the innermost function around a line, and its loops around it, outermost first."""
    around = [node for top in _around(line, tree.body) for node in _around(line, ast.walk(top))]
    function = next(
        (outer for outer in reversed(around) if isinstance(outer, ast.FunctionDef)), None
    )
    inside = [] if function is None else around[around.index(function) :]
    return function, [node for node in inside if isinstance(node, Loop)]


def has_return(node: ast.AST) -> bool:
    """Return whether this code has a `return` of its own function."""
    inner = (part for part in ast.iter_child_nodes(node) if not isinstance(part, FUNCTIONS))
    return isinstance(node, ast.Return) or any(map(has_return, inner))


def _around(line: int, nodes: Iterable[ast.AST]) -> list[ast.stmt]:
    return [n for n in nodes if isinstance(n, ast.stmt) and n.lineno <= line <= (n.end_lineno or 0)]


@remembered
def read_by(*nodes: ast.AST) -> Names:
    """Return the variables that these nodes read. A nested function reads them at once."""
    found: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
            found.add(node.target.id)
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            found.add(node.id)
        inner = frozenset().union(*map(read_by, ast.iter_child_nodes(node)))
        is_scope = isinstance(node, FUNCTIONS + _COMPREHENSIONS)
        found |= inner - stored(*ast.iter_child_nodes(node)) if is_scope else inner
    return frozenset(found)


@remembered
def stored(*nodes: ast.AST) -> Names:
    """Return the variables that these nodes set in their own scope."""
    found: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.add(node.id)
        elif isinstance(node, ast.arg):
            found.add(node.arg)
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
            found.add(node.name)
        elif not isinstance(node, FUNCTIONS + _COMPREHENSIONS):
            found.update(*map(stored, ast.iter_child_nodes(node)))
    return frozenset(found)
