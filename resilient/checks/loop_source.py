"""Reads from the source of a loop whether a fault would reset its variables; see carried.py."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable
from typing import Any

from resilient.checks.liveness import Loop, Names, filled_by, read_by, stored
from resilient.checks.source_writes import FORMS, POSITION, places_in, positions_in, used_by

_HANDLE = re.compile(r"\.submit\(|(Thread|Process|Popen|async_save)\(|async_op=True")
_ENDS_STEP = re.compile(r"step_due|sync_gradients|zero_grad\(|opt\w*\.step\(|\.step\(opt")
_EMPTY = re.compile(
    r"(0|0\.0|None|False|\[\]|\{\})$|(\w+\.)?(zeros\w*|list|dict|set|Counter|defaultdict)\(|torch\.tensor\(0"
)
_WEIGHTS = frozenset(
    {"parameters", "named_parameters", "buffers", "named_buffers", "state_dict", "weight", "bias"}
)


def first_value(function: ast.FunctionDef, name: str, loop: Loop, tree: ast.Module) -> str | None:
    """Return the source of the value to which a fault resets a variable that the loop sets. Return
    None if it has no such value, or if a fault loses nothing.

    A value from `job.step` or from `loader.num_done` is right after a fault, too.
    """
    values = _values_before(function, name, loop, tree)
    positions = positions_in(function)
    if not values or any(POSITION.search(its) or its in positions for its in values):
        return None
    if _is_stop_flag(name, function, loop) or _is_handle(name, loop):
        return None
    changes = (its for its in loop.body if not _holds_from_now_on(its, loop))
    counters = stored(loop.target) if isinstance(loop, ast.For) else frozenset()
    is_lost = any(_sets(name, its, stored(loop), counters) for its in changes)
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


def _assignments(name: str, loop: Loop) -> list[ast.AST]:
    kinds = (ast.Assign, ast.AugAssign, ast.AnnAssign, ast.NamedExpr)
    return [its for its in ast.walk(loop) if isinstance(its, kinds) and name in stored(its)]


def _is_stop_flag(name: str, function: ast.FunctionDef, loop: Loop) -> bool:
    """Return whether a variable only ends the loops, as in `done = True` before a `break`."""
    if any(ast.unparse(its) != f"{name} = True" for its in _assignments(name, loop)):
        return False
    return any(
        ast.unparse(its.test) == f"not {name}"
        if isinstance(its, ast.While)
        else ast.unparse(its.test) == name and isinstance(its.body[-1], (ast.Break, ast.Return))
        for its in ast.walk(function)
        if isinstance(its, (ast.If, ast.While))
    )


def _is_handle(name: str, loop: Loop) -> bool:
    """Return whether a variable stands for work in the background, which no state could hold."""
    return any(_HANDLE.search(ast.unparse(its)) for its in _assignments(name, loop))


def _sets(name: str, node: ast.AST, of_loop: Names, counters: Names) -> bool:
    """Return whether some code sets a variable, other than as in `if mask is None: mask = ...`
    with a value that each turn of the loop would compute alike.

    Args:
        of_loop, counters: the variables of the innermost loop, and the targets of the outer ones.
    """
    if isinstance(node, ast.If) and ast.unparse(node.test).startswith(f"{name} is None"):
        is_changing = used_by(node.test, *node.body) & (of_loop | counters) - {name}
        return name in stored(*node.orelse) or (name in stored(node) and bool(is_changing))
    if isinstance(node, ast.For) and name not in stored(node.target):
        of_loop, counters = stored(node), counters | stored(node.target)
    elif not isinstance(node, (ast.If, ast.With, ast.While, ast.Try, ast.ExceptHandler)):
        return name in stored(node)
    return any(_sets(name, its, of_loop, counters) for its in ast.iter_child_nodes(node))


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
    ends = [its for its in ast.walk(loop) if isinstance(its, ast.If) and _ends_step(its)]
    for block in [loop.body, *(its.body for its in ends)]:
        last = next((its for its in reversed(block) if name in read_by(its) | stored(its)), None)
        if (
            isinstance(last, ast.Assign)
            and name in stored(last)
            and _EMPTY.match(_value_of(name, last))
        ):
            return True
        if last is not None and ast.unparse(last) in (f"{name}.clear()", f"{name}.reset()"):
            return True
    return False


def _ends_step(node: ast.If) -> bool:
    direct = (its for its in node.body if isinstance(its, ast.Expr))
    return any(_ENDS_STEP.search(ast.unparse(its)) for its in (node.test, *direct))


def from_weights(statements: Iterable[ast.stmt], models: Names) -> list[str]:
    """Return the variables that these statements compute from the weights of these models."""
    derived: set[str] = set()
    for node in (its for top in statements for its in ast.walk(top)):
        if isinstance(node, ast.Assign) and (
            _reads_weights(node.value, models) or used_by(node.value) & derived
        ):
            derived |= stored(node)
        elif filled_by(node) and _reads_weights(node, models):
            derived |= filled_by(node)
    return sorted(derived)


def _reads_weights(node: ast.AST, models: Names) -> bool:
    if isinstance(node, ast.Attribute) and node.attr in FORMS:
        return False
    if isinstance(node, ast.Attribute) and node.attr in _WEIGHTS and read_by(node) & models:
        return True
    if isinstance(node, ast.Call):
        parts = [node.func, *node.args, *(its.value for its in node.keywords)]
        if any(ast.unparse(its).removesuffix(".module") in models for its in parts):
            return True
    return any(_reads_weights(its, models) for its in ast.iter_child_nodes(node))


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
    return is_counted and not read_by(*test.comparators, *node.body) & stored(loop)


def restarting(
    function: ast.FunctionDef, loop: Any, live: Names, loader: str
) -> tuple[str, str] | None:
    """Return the count of the batches of a loop that begins again at 0, and the call to write in
    its place. `loader` is the name of the protected loader."""
    positions = positions_in(function)
    for call in _calls_behind(function, loop):
        if POSITION.search(ast.unparse(call)) or places_in(call) & positions:
            continue
        name, first = ast.unparse(call.func).rpartition(".")[2], ast.unparse(call.args[0])
        counter = ast.unparse(getattr(loop.target, "elts", [loop.target])[0])
        rest = [ast.unparse(getattr(its, "value", its)) for its in call.keywords]
        rest, done = [*map(ast.unparse, call.args[1:]), *rest], f"{loader}.num_done"
        if name == "enumerate" and counter in live:
            return counter, f"enumerate({first}, {' + '.join([done, *rest])})"
        if name == "islice" and len(rest) == 1:
            return name, f"islice({first}, {rest[0]} - {done})"
        if name == "zip" and (count := re.fullmatch(r"(range|[\w.]*count)\(([^,]*)\)", first)):
            numbers = [done, count[2]] if count[1] == "range" else [f"{done} + {count[2] or 0}"]
            return name, f"zip({count[1]}({', '.join(numbers)}), {', '.join(rest)})"
    return None


def _calls_behind(function: ast.FunctionDef, loop: ast.For) -> list[ast.Call]:
    """Return the calls that make the iterable of a loop, as in `bar = tqdm(enumerate(loader))`."""
    given = (its for its in ast.walk(function) if isinstance(its, ast.Assign))
    sources = [loop.iter, *(its.value for its in given if stored(its) & read_by(loop.iter))]
    nodes = (node for its in sources for node in ast.walk(its))
    return [its for its in nodes if isinstance(its, ast.Call) and its.args]


def moduli_of(counter: str, loop: Loop) -> list[ast.expr]:
    """Return each `n` if the loop reads its count only as in `(counter + 1) % n`."""
    nodes = [node for top in loop.body for node in ast.walk(top)]
    rests = [its for its in nodes if isinstance(its, ast.BinOp) and isinstance(its.op, ast.Mod)]
    rests = [its for its in rests if re.fullmatch(rf"{counter}( . \d+)?", ast.unparse(its.left))]
    num_reads = sum(isinstance(its, ast.Name) and its.id == counter for its in nodes)
    return [its.right for its in rests] if len(rests) == num_reads else []
