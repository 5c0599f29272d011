"""Judges the names that a loop assigns, from its source.

A recovery writes to no frame, so such a name gets its first value again. This loses nothing if the
first value follows the position of the job, or if the loop would assign the same value again.
"""

import ast
import logging
import re
import warnings
from collections.abc import Iterable
from types import ModuleType

from torch import nn

from resilient.core.checks.liveness import (
    LiveVariables,
    Loop,
    Names,
    filled_by,
    read_by,
    stored,
)
from resilient.ext.script_checks.carried.clocks import is_time
from resilient.ext.script_checks.carried.source import (
    Source,
    assignments,
    name_of_call,
    text_of,
    variable_of,
    writes,
)

_FORMS = ("device", "dtype", "shape", "size", "numel", "ndim", "dim", "requires_grad")
_WEIGHTS = ("parameters", "named_parameters", "buffers", "named_buffers", "state_dict", "weight")
_PURE_PACKAGES = ("builtins", "collections", "math", "numpy", "torch")
_IMPURE = re.compile(r"rand\w*|normal_?|uniform_?|choices?|permutation|multinomial|bernoulli|next")
_ENDS_STEP = re.compile(r"step_due|sync_gradients|zero_grad\(|opt\w*\.step\(|\.step\(opt")


def is_lost(name: str, loop: Loop, source: Source, times: Names) -> bool:
    """Judge a variable that a loop assigns, and that it may read before it does so."""
    first, given = first_values(name, loop, source), values_in(loop, name)
    changes = (node for node in loop.body if not _is_set_in_each_turn(name, node, loop))
    changing = stored(loop) | {variable_of(place) for place, _ in writes(loop)}
    sums = (value for value in given if name in read_by(value) | stored(value))
    follows_job = any(map(source.has_position, first)) and all(
        _is_repeatable(value, source, changing - {name}) for value in sums
    )
    return (
        (bool(first) or _is_read_in_later_turn(name, loop) or _keeps_best(name, loop, source))
        and not follows_job
        and any(_sets(name, node, source, changing) for node in changes)
        and not is_reset_in_each_step(name, loop, source)
        and not _ends_loops(name, given, source.function)
        and not _is_only_for_reports(name, given, source, times)
    )


def values_in(code: ast.AST, name: str) -> list[ast.expr]:
    return [value for place, value in assignments(code) if text_of(place) == name]


def first_values(name: str, loop: Loop, source: Source) -> list[ast.expr]:
    """Return the values that a variable gets before a loop. An argument stands for itself."""
    pairs = assignments(source.function)
    found = [value for at, value in pairs if text_of(at) == name and at.lineno < loop.lineno]
    return found + [ast.Name(name, ast.Load())] * (name in stored(source.function.args))


def _is_read_in_later_turn(name: str, loop: Loop) -> bool:
    """Return whether a loop surely reads a variable in a later turn than it has set it.

    Liveness alone would also name a variable that two `if` with the same condition set and read. If
    this function misses one, a recovery fails with a NameError, because it has no first value.
    """
    first, *others = [it for it in loop.body if name in read_by(it) | stored(it)] or [loop]
    if name in read_by(first) and (name not in stored(first) or isinstance(first, ast.AugAssign)):
        return True
    simple = (node for node in others if isinstance(node, (ast.Assign, ast.AugAssign, ast.Expr)))
    reads = read_by(*(node for node in simple if " if " not in text_of(node)))
    return isinstance(first, ast.If) and name in reads - stored(*others, *first.orelse)


def _keeps_best(name: str, loop: Loop, source: Source) -> bool:
    """Return whether the code after a loop reads what only a new record sets, as after
    `if loss < best: best, weights = ...`."""
    branches = (it for it in ast.walk(loop) if isinstance(it, ast.If) and name in stored(*it.body))
    is_record = any(
        text_of(place) in map(text_of, ast.walk(branch.test))
        for branch in branches
        if isinstance(branch.test, ast.Compare)
        for place, _ in assignments(branch)
    )
    nodes = (it for it in ast.walk(source.function) if isinstance(it, ast.Name))
    return is_record and name in read_by(
        *(it for it in nodes if it.lineno > (loop.end_lineno or 0))
    )


def _is_set_in_each_turn(name: str, node: ast.stmt, loop: Loop) -> bool:
    earlier = loop.body[: loop.body.index(node)]
    return name not in read_by(*earlier) and _holds_from_now_on(name, node, loop)


def _holds_from_now_on(name: str, node: ast.stmt, loop: Loop) -> bool:
    """Return whether this is code such as `if epoch >= 5: size = 8`, which sets the same value
    again in each later turn of the loop."""
    if not isinstance(node, ast.If) or node.orelse or not isinstance(loop, ast.For):
        return False
    counter = text_of(getattr(loop.target, "elts", [loop.target])[0])
    whole = node.test
    tests = whole.values if isinstance(whole, ast.BoolOp) and type(whole.op) is ast.And else [whole]
    limits = [test for test in tests if re.match(rf"{counter} >=? ", text_of(test))]
    others = [*(getattr(test, "comparators", [test])[-1] for test in limits), *{*tests} - {*limits}]
    if read_by(*others) & stored(loop) or any(map(name_of_call, {*tests} - {*limits})):
        return False
    if limits:
        return not read_by(*node.body) & stored(loop)
    return all(name not in stored(it) or _holds_from_now_on(name, it, loop) for it in node.body)


def _sets(name: str, node: ast.AST, source: Source, changing: Names) -> bool:
    """Return whether some code sets a variable, other than as in `if mask is None: mask = ...` with
    a value that a recovery computes again."""
    if isinstance(node, ast.If) and text_of(node.test).startswith(f"{name} is None"):
        parts = [node.test, *(value for _, value in assignments(node))]
        is_same = all(_is_repeatable(part, source, changing - {name}) for part in parts)
        return name in stored(*node.orelse) or (name in stored(node) and not is_same)
    if isinstance(node, (ast.If, ast.With, ast.For, ast.While, ast.Try, ast.ExceptHandler)):
        return any(_sets(name, part, source, changing) for part in ast.iter_child_nodes(node))
    return name in stored(node)


def _is_repeatable(node: ast.AST, source: Source, changing: Names) -> bool:
    """Return whether an expression has the same value in each step. A function of the script or
    of another library may have a state, or draw random numbers."""
    if name_of_call(node) == "len":  # that of a batch
        return not any(type(source.value_of(it)) in (list, dict, set) for it in ast.walk(node))
    if isinstance(node, ast.Attribute) and (node.attr in _FORMS or source.has_position(node, 0)):
        return node.attr in _FORMS
    if isinstance(node, ast.Name):
        return node.id not in changing and not isinstance(source.value_of(node), nn.Module)
    if isinstance(node, ast.Call) and name_of_call(node) not in _FORMS:
        owner = source.value_of(getattr(node.func, "value", node.func))
        package = getattr(owner, "__name__" if type(owner) is ModuleType else "__module__", "")
        is_of_result = not isinstance(getattr(node.func, "value", node.func), ast.Name)
        is_pure = str(package).partition(".")[0] in _PURE_PACKAGES or is_of_result
        if not is_pure or _IMPURE.fullmatch(name_of_call(node)) or "random" in text_of(node.func):
            return False
    return all(_is_repeatable(part, source, changing) for part in ast.iter_child_nodes(node))


def is_reset_in_each_step(name: str, loop: Loop, source: Source) -> bool:
    """Return whether each step leaves a variable as it was at first, as a sum over microbatches."""
    branches = [node for node in ast.walk(loop) if isinstance(node, ast.If)]
    if any(type(node) is ast.Expr and _ENDS_STEP.search(text_of(node)) for node in loop.body):
        branches = []  # each turn makes a step, so a branch serves a slower optimizer
    blocks = [loop.body] + [
        branch.body
        for branch in branches
        for part in [branch.test, *(node for node in branch.body if isinstance(node, ast.Expr))]
        if _ENDS_STEP.search(text_of(part))
    ]
    first = {text_of(value).removesuffix(".0") for value in first_values(name, loop, source)}
    for block in blocks:
        users = [node for node in block if name in read_by(node) | stored(node)]
        for last in users[-1:]:
            if name in filled_by(last) and text_of(last).endswith("()"):
                return True
            for value in values_in(last, name) if isinstance(last, ast.Assign) else ():
                is_first = text_of(value).removesuffix(".0") in first
                if is_first and _is_repeatable(value, source, stored(loop)):
                    return True
    return False


def _ends_loops(name: str, given: list[ast.expr], function: ast.FunctionDef) -> bool:
    """Return whether a variable is a flag such as `done = True`, after which the loop that sets it
    makes no further turn."""

    def tests(node: ast.AST) -> bool:
        if isinstance(node, ast.While):
            return text_of(node.test) == f"not {name}"
        return isinstance(node, ast.If) and text_of(node.test) == name and _leaves(node.body)

    def is_last(block: list[ast.stmt], ends: bool) -> bool:
        for index, node in enumerate(block):
            is_ended = ends or _leaves(block) or any(map(tests, block[index + 1 :]))
            if name not in stored(node):
                continue
            is_loop = isinstance(node, (ast.For, ast.While))
            inner = [getattr(node, part) for part in ("body", "orelse") if hasattr(node, part)]
            if not all(is_last(it, tests(node) if is_loop else is_ended) for it in inner):
                return False
            if not inner and not is_ended and any(it in given for _, it in assignments(node)):
                return False
        return True

    is_flag = {text_of(value) for value in given} == {"True"}
    return is_flag and any(map(tests, ast.walk(function))) and is_last(function.body, False)


def _leaves(block: list[ast.stmt]) -> bool:
    return bool(block) and isinstance(block[-1], (ast.Break, ast.Return))


def _is_only_for_reports(name: str, given: list[ast.expr], source: Source, times: Names) -> bool:
    """Return whether a variable is a flag that keeps a message from being printed again, or a count
    that is only divided by a time."""
    nodes = list(ast.walk(source.function))
    divisions = (node for node in nodes if isinstance(getattr(node, "op", None), ast.Div))
    rates = [node for node in divisions if is_time(node, source, times) and name in read_by(node)]
    if not rates and not all(isinstance(value, ast.Constant) for value in given):
        return False
    branches = (node for node in nodes if isinstance(node, ast.If) and name in read_by(node.test))
    tests = [node.test for node in branches if _only_prints(node, source, times | {name})]
    excused = {node for part in rates + tests for node in ast.walk(part)}
    reads = (node for node in nodes if isinstance(node, ast.Name) and type(node.ctx) is ast.Load)
    return all(node in excused for node in reads if node.id == name)


def _only_prints(branch: ast.If, source: Source, harmless: Names) -> bool:
    """Return whether a branch only prints, and assigns nothing else that other code reads."""
    inside = set(ast.walk(branch))
    outside = (node for node in ast.walk(source.function) if node not in inside)
    if (stored(branch) - harmless) & read_by(*(it for it in outside if type(it) is ast.Name)):
        return False
    for node in branch.body + branch.orelse:
        match node:
            case ast.Expr(ast.Call(callee)):
                owner = source.value_of(getattr(callee, "value", callee))
                is_logger = isinstance(owner, (logging.Logger, logging.LoggerAdapter))
                if not is_logger and id(owner) not in map(id, (print, logging, warnings)):
                    return False
            case ast.Assign() if all(type(at) is ast.Name for at, _ in assignments(node)):
                pass
            case _:
                return False
    return True


def warm_up_of(name: str, loop: Loop, source: Source) -> ast.expr | None:
    """Return the condition if only code such as `if job.step < 100: rate = ...` sets a variable.
    It loses nothing if it ends with its first value."""
    for node in ast.walk(loop):
        match node:
            case ast.If(ast.Compare(left, [ast.Lt() | ast.LtE()]) as test, body, []):
                given = values_in(node, name)
                is_all = len(given) == len(values_in(loop, name)) > 0
                is_known = type(source.value_of(test)) is bool and source.has_position(left)
                if is_all and is_known and not read_by(*given) & (stored(loop) - stored(*body)):
                    return None if name in read_by(*given) else test
    return None


def is_set_before_use(name: str, helper: ast.FunctionDef, loop: Loop) -> bool:
    """Return whether a nested function gives a variable its value before each turn reads it."""
    users = [node for node in loop.body if read_by(node) & {name, helper.name}]
    is_hook = helper.name not in read_by(loop)
    is_first = is_hook or (helper.name in read_by(*users[:1]) and type(users[0]) is not ast.If)
    return is_first and name not in LiveVariables().before(helper.body, frozenset([name]))


def from_weights(statements: Iterable[ast.stmt], models: Names) -> dict[str, ast.stmt]:
    """Return the variables that these statements compute from these models, and where."""
    found: dict[str, ast.stmt] = {}
    for node in (node for top in statements for node in ast.walk(top)):
        if isinstance(node, ast.Assign):
            for place, value in assignments(node):
                if _reads_weights(value, models, frozenset(found)):
                    found |= dict.fromkeys(stored(place), node)
        elif isinstance(node, ast.Expr) and _reads_weights(node, models, frozenset()):
            found |= dict.fromkeys(filled_by(node), node)
    return found


def _reads_weights(node: ast.AST, models: Names, results: Names) -> bool:
    match node:
        case ast.Attribute(_, key) if key in _FORMS:
            return False
        case ast.ListComp(item) | ast.GeneratorExp(item) if name_of_call(item) in _FORMS:
            return False
        case ast.Attribute(owner, key) if key in (*_WEIGHTS, "bias") and read_by(owner) & models:
            return True
        case ast.Call(callee, arguments, keywords):
            parts = [callee, *arguments, *(keyword.value for keyword in keywords)]
            if any(text_of(part).removesuffix(".module") in models for part in parts):
                return True
        case ast.Name(name):
            return name in results
    return any(_reads_weights(part, models, results) for part in ast.iter_child_nodes(node))
