"""Reads from the source of a loop whether a fault would reset its variables."""

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeGuard

from resilient.core.checks.liveness import (
    FUNCTIONS,
    LiveVariables,
    Loop,
    Names,
    filled_by,
    read_by,
    remembered,
    stored,
)
from resilient.ext.script_checks.carried.source_writes import (
    FORMS,
    POSITION,
    caches_in,
    clocks_in,
    places_in,
    positions_in,
    positions_of,
    used_by,
    written_in,
)

_HANDLE = re.compile(r"\.submit\(|(Thread|Process|Popen|async_save)\(|async_op=True")
_ENDS_STEP = re.compile(r"step_due|sync_gradients|zero_grad\(|opt\w*\.step\(|\.step\(opt")
_EMPTY = re.compile(
    r"(0|0\.0|None|False|\[\]|\{\})$|(\w+\.)?(zeros\w*|list|dict|set|Counter|defaultdict)\(|torch\.tensor\(0"
)
_RANDOM = re.compile(r"\b(rand\w*|normal_?|uniform_?|choices?|permutation|multinomial)\(")
_REFERS = re.compile(
    r"[A-Z]\w*|\w*(parameters|modules|optimizer|wrap|compile|shard)\w*|list|to|sum|numel|len"
    r"|pipeline"
)
_RANK = re.compile(r"rank|is_main|master")
_WEIGHTS = frozenset(
    {"parameters", "named_parameters", "buffers", "named_buffers", "state_dict", "weight", "bias"}
)


def first_value(function: ast.FunctionDef, name: str, loop: Loop, tree: ast.Module) -> str | None:
    """Return the source of the value to which a fault resets a variable that the loop sets. Return
    None if it has no such value, or if a fault loses nothing.

    A value from `job.step` or from `loader.num_done` is right after a fault, too.
    """
    if name not in stored(loop):
        return None
    values = _values_before(function, name, loop, tree) or ["None"] * _is_read_later(name, loop)
    if not values:
        return None
    positions = positions_of(function, tree)
    if any(POSITION.search(value) or value in positions for value in values):
        return None
    if _is_stop_flag(name, function, loop) or _is_handle(name, loop):
        return None
    changes = (statement for statement in loop.body if not _holds_from_now_on(statement, loop))
    counters = stored(loop.target) if isinstance(loop, ast.For) else frozenset()
    is_lost = any(_sets(name, change, stored(loop), counters) for change in changes)
    return values[0] if is_lost else None


def _values_before(function: ast.FunctionDef, name: str, loop: Loop, tree: ast.Module) -> list[str]:
    """Return the source of each value that a variable gets before the loop."""
    is_global = any(isinstance(n, ast.Global) and name in n.names for n in ast.walk(function))
    values = [
        _value_of(name, node)
        for node in [*(tree.body if is_global else ()), *ast.walk(function)]
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None
        if name in stored(node) and node.lineno < loop.lineno
    ]
    values += [name] if name in stored(function.args) else []
    return values


def _is_read_later(name: str, loop: Loop) -> bool:
    """Return whether a loop surely reads a variable in a later turn than it has set it.

    Liveness alone would also name a variable that two `if` with the same condition set and read.
    """
    uses = list(_uses(name, loop.body))
    if uses and isinstance(uses[0].ctx, ast.Load):
        return True
    users = [statement for statement in loop.body if name in read_by(statement) | stored(statement)]
    first, others = next(iter(users), None), users[1:]
    if not isinstance(first, ast.If) or first.orelse or name not in stored(first):
        return False
    is_simple = (ast.Assign, ast.AugAssign, ast.Expr)
    direct = (
        other
        for other in others
        if isinstance(other, is_simple) and " if " not in ast.unparse(other)
    )
    return name not in stored(*others) and name in read_by(*direct)


def _uses(name: str, nodes: Iterable[ast.AST]) -> Iterator[ast.Name]:
    """Yield the uses of a variable in the order in which they run, without nested functions."""
    for node in nodes:
        if isinstance(node, ast.Name) and node.id == name:
            yield node
        elif isinstance(node, FUNCTIONS) and name in stored(node):
            yield ast.Name(name, ast.Store())
        elif isinstance(node, (ast.Assign, ast.NamedExpr)):
            yield from _uses(name, reversed(list(ast.iter_child_nodes(node))))
        elif name in read_by(node) | stored(node) and not isinstance(node, FUNCTIONS):
            yield from _uses(name, ast.iter_child_nodes(node))


def is_warm_up(name: str, function: ast.FunctionDef, loop: Loop) -> bool:
    """Return whether only the first steps set a variable, as in `if job.step < 100: rate = ...`.
    Its last value may well be the one with which it begins."""
    counters = positions_in(function).union(
        *(stored(node.target) for node in ast.walk(loop) if isinstance(node, ast.For))
    )
    left = set(_assignments(name, loop))
    for node in (node for node in ast.walk(loop) if isinstance(node, ast.If)):
        test, changing = node.test, stored(loop) - counters - stored(*node.body) | {name}
        if isinstance(test, ast.Compare) and isinstance(test.ops[0], (ast.Lt, ast.LtE)):
            is_counted = POSITION.search(ast.unparse(test.left)) or places_in(test.left) & counters
            inside = {part for top in node.body for part in ast.walk(top)} & left
            if is_counted and not read_by(test, *inside) & changing:
                left -= inside
    return not left


def _assignments(name: str, loop: Loop) -> list[ast.AST]:
    kinds = (ast.Assign, ast.AugAssign, ast.AnnAssign, ast.NamedExpr)
    return [node for node in ast.walk(loop) if isinstance(node, kinds) and name in stored(node)]


def _is_stop_flag(name: str, function: ast.FunctionDef, loop: Loop) -> bool:
    """Return whether a variable only ends the loops, as in `done = True` before a `break`."""
    if any(ast.unparse(assignment) != f"{name} = True" for assignment in _assignments(name, loop)):
        return False
    return any(
        ast.unparse(node.test) == f"not {name}"
        if isinstance(node, ast.While)
        else ast.unparse(node.test) == name and isinstance(node.body[-1], (ast.Break, ast.Return))
        for node in ast.walk(function)
        if isinstance(node, (ast.If, ast.While))
    )


def _is_handle(name: str, loop: Loop) -> bool:
    """Return whether a variable stands for work in the background, which no state could hold."""
    return any(_HANDLE.search(ast.unparse(assignment)) for assignment in _assignments(name, loop))


def _sets(name: str, node: ast.AST, of_loop: Names, counters: Names) -> bool:
    """Return whether some code sets a variable, other than as in `if mask is None: mask = ...`
    with a value that each turn of the loop would compute alike.

    Args:
        of_loop, counters: the variables of the innermost loop, and the targets of the outer ones.
    """
    if isinstance(node, ast.If) and ast.unparse(node.test).startswith(f"{name} is None"):
        is_changing = used_by(node.test, *node.body) & (of_loop | counters) - {name}
        is_other = bool(is_changing or _RANDOM.search(ast.unparse(node)))
        return name in stored(*node.orelse) or (name in stored(node) and is_other)
    if isinstance(node, ast.For) and name not in stored(node.target):
        of_loop, counters = stored(node), counters | stored(node.target)
    elif not isinstance(node, (ast.If, ast.With, ast.While, ast.Try, ast.ExceptHandler)):
        return name in stored(node)
    return any(_sets(name, part, of_loop, counters) for part in ast.iter_child_nodes(node))


def setters_of(
    name: str, function: ast.FunctionDef, loop: Loop, tree: ast.Module
) -> list[ast.FunctionDef]:
    """Return the functions that assign a variable with `nonlocal` or `global` while a loop runs."""
    if name in stored(function.args, *function.body):
        scopes = [node for node in ast.walk(function) if node is not function]
    else:  # the others belong to the set-up
        scopes = [
            statement for statement in tree.body if getattr(statement, "name", "") in read_by(loop)
        ]
    found: list[Any] = [scope for scope in scopes if _assigns_outside(name, scope)]
    return [] if found and _is_stop_flag(name, function, loop) else found


def is_set_first(name: str, helper: ast.FunctionDef, loop: Loop) -> bool:
    """Return whether each turn of a loop lets a helper assign a variable before it reads it."""
    first = next(
        (statement for statement in loop.body if read_by(statement) & {name, helper.name}), loop
    )
    is_whole = name not in LiveVariables().before(helper.body, frozenset([name]))
    return is_whole and helper.name in read_by(first) and not isinstance(first, ast.If)


def _assigns_outside(name: str, node: ast.AST) -> TypeGuard[ast.FunctionDef]:
    """Return whether a function assigns a variable of an outer scope that is no clock or cache."""
    if not isinstance(node, ast.FunctionDef):
        return False
    scopes = (
        statement for statement in node.body if isinstance(statement, (ast.Global, ast.Nonlocal))
    )
    if not any(name in scope.names for scope in scopes) or name in clocks_in(node):
        return False
    if "signum" in stored(node.args) or "frame" in stored(node.args):  # a signal comes only once
        return False
    return any(_sets(name, statement, stored(node.args), frozenset()) for statement in node.body)


def is_switched(name: str, loop: Loop) -> bool:
    """Return whether the loop gives a variable an object that exists already, as in
    `optimizer = sgd`. `model = model.to(device)` may keep the object."""
    values = (
        ast.parse(_value_of(name, node), mode="eval").body
        for node in ast.walk(loop)
        if isinstance(node, ast.Assign) and name in stored(node)
    )
    return any(not isinstance(value, ast.Call) for value in values)


def ends_with_step(name: str, loop: Loop) -> bool:
    """Return whether the loop resets a variable in each step, as a sum over microbatches."""
    for block in [loop.body, *(end.body for end in _ends_of_steps(loop))]:
        last = next(
            (
                statement
                for statement in reversed(block)
                if name in read_by(statement) | stored(statement)
            ),
            None,
        )
        if (
            isinstance(last, ast.Assign)
            and name in stored(last)
            and _EMPTY.match(_value_of(name, last))
        ):
            return True
        if last is not None and ast.unparse(last) in (f"{name}.clear()", f"{name}.reset()"):
            return True
    return False


@remembered
def _ends_of_steps(loop: Loop) -> list[ast.If]:
    return [node for node in ast.walk(loop) if isinstance(node, ast.If) and _ends_step(node)]


def later_loops(function: ast.FunctionDef, running: Loop) -> list[Loop]:
    """Return the loops over `job.epochs` that follow the running one in the body of a function."""
    loops = (
        statement
        for statement in function.body
        if isinstance(statement, ast.For) and statement.lineno > running.lineno
    )
    return [candidate for candidate in loops if ".epochs(" in ast.unparse(candidate.iter)]


def loops_over(loader: str, outer: Loop) -> list[ast.For]:
    loops = (statement for statement in outer.body if isinstance(statement, ast.For))
    return [candidate for candidate in loops if loader in read_by(candidate.iter)][:1]


def empty_containers(function: ast.FunctionDef, first: Loop, second: Loop) -> dict[str, Any]:
    """Return the lists and dicts that a function will create between two of its loops."""
    between = (
        statement for statement in function.body if first.lineno < statement.lineno < second.lineno
    )
    pairs = (
        pair
        for statement in between
        if isinstance(statement, ast.Assign)
        for pair in written_in(statement)
    )
    texts = ((ast.unparse(place), ast.unparse(value)) for place, value in pairs)
    return {name: ast.literal_eval(text) for name, text in texts if text in ("[]", "{}")}


def in_each_step(block: Sequence[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the simple statements of a block that run in each step, if only on one rank."""
    for node in block:
        is_due = isinstance(node, ast.If) and (
            _ends_step(node) or _RANK.search(ast.unparse(node.test))
        )
        if is_due or isinstance(node, ast.With):
            yield from in_each_step(node.body)  # type: ignore[attr-defined]
        elif isinstance(node, (ast.Expr, ast.Assign, ast.Delete)):
            yield node


def emptied_by(node: ast.stmt) -> list[ast.expr]:
    """Return the places that a statement such as `self.lines.clear()` or `total = 0` empties."""
    if isinstance(node, ast.Expr):
        called: Any = getattr(node.value, "func", None)
        return [called.value] if getattr(called, "attr", "") == "clear" else []
    places = [
        target for top in getattr(node, "targets", ()) for target in getattr(top, "elts", [top])
    ]
    return [place.value if ast.unparse(place).endswith("[:]") else place for place in places]


@remembered
def _ends_step(node: ast.If) -> bool:
    direct = (statement for statement in node.body if isinstance(statement, ast.Expr))
    return any(_ENDS_STEP.search(ast.unparse(part)) for part in (node.test, *direct))


def from_weights(statements: Iterable[ast.stmt], models: Names) -> list[str]:
    """Return the variables that these statements compute from the weights of these models."""
    derived: set[str] = set()
    for node in (node for top in statements for node in ast.walk(top)):
        if isinstance(node, ast.Assign):
            for place, value in written_in(node):
                if _reads_weights(value, models) or used_by(value) & derived:
                    derived |= stored(place)
        elif filled_by(node) and _reads_weights(node, models):
            derived |= filled_by(node)
    return sorted(derived)


def is_result(name: str, statements: Iterable[ast.stmt]) -> bool:
    """Return whether a variable gets a copy of the weights or a result of the model, and not an
    object that only refers to them, such as a wrapper or a list of parameters."""
    given = (
        value for top in statements for target, value in written_in(top) if name in stored(target)
    )
    calls = (part for node in given for part in ast.walk(node) if isinstance(part, ast.Call))
    called = {ast.unparse(call.func).rpartition(".")[2] for call in calls}
    return not called or not all(map(_REFERS.fullmatch, called))


def is_from_tensor(name: str, statements: Iterable[ast.stmt]) -> bool:
    """Return whether a variable gets the numbers of a tensor, as in `labels = best.tolist()`."""
    given = (value for top in statements for its, value in written_in(top) if name in stored(its))
    return any(ast.unparse(its).endswith((".tolist()", ".item()")) for its in given)


def unsteady_caches(loop: Loop, models: Names) -> set[str]:
    """Return the caches that a loop fills with random numbers or from these models. To fill them
    again may give other values."""
    return {
        name
        for name, node in caches_in(loop)
        if _RANDOM.search(ast.unparse(node)) or _reads_weights(node, models)
    }


def _reads_weights(node: ast.AST, models: Names) -> bool:
    if isinstance(node, ast.Attribute) and node.attr in FORMS:
        return False
    if isinstance(node, (ast.ListComp, ast.GeneratorExp)) and _is_form(node.elt):
        return False
    if isinstance(node, ast.Attribute) and node.attr in _WEIGHTS and read_by(node) & models:
        return True
    if isinstance(node, ast.Call):
        parts = [node.func, *node.args, *(keyword.value for keyword in node.keywords)]
        if any(ast.unparse(part).removesuffix(".module") in models for part in parts):
            return True
    return any(_reads_weights(part, models) for part in ast.iter_child_nodes(node))


def _is_form(node: ast.expr) -> bool:
    """Return whether this is code such as `param.numel()`, which no training changes."""
    return getattr(node.func if isinstance(node, ast.Call) else node, "attr", "") in FORMS


def _value_of(name: str, node: Any) -> str:
    """Return the source of the value that an assignment gives to a variable."""
    target = node.targets[0] if isinstance(node, ast.Assign) else node.target
    pairs = zip(getattr(target, "elts", ()), getattr(node.value, "elts", ()), strict=False)
    return ast.unparse(
        next((value for target, value in pairs if name in stored(target)), node.value)
    )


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
    return is_counted and not read_by(*test.comparators, *node.body) & stored(loop)
