"""Reads the *tail* of a loop, which is the code after its `job.commit()`.

The committed step lacks all effects of this code, including the random numbers that it draws. A
recovery that repeats the step runs the tail again, so a suspicion is enough for a call whose effect
the source does not show.
"""

import ast
import inspect
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from resilient.core.checks.liveness import FUNCTIONS, stored
from resilient.core.state.objects.walk import belongs_to, variables_of
from resilient.ext.script_checks.carried.helpers import UNKNOWN, ParsedFiles, is_helper, value_of

_BUILTINS = (
    "abs|all|any|bool|dict|divmod|enumerate|float|format|getattr|hasattr|int|isinstance|len|list"
    "|max|min|open|range|repr|round|sorted|str|sum|tuple|type|zip|Path"
)
_METHODS = (
    # They read a value.
    "clone|cpu|detach|float|format|get|get_last_lr|item|items|join|keys|max|mean|min|norm|numel"
    "|numpy|state_dict|sum|tolist|values|enable_grad|inference_mode|no_grad|get_rank|get_world_size"
    # They report, or work with files.
    "|add_scalars?|close|exists|flush|mkdir|open|touch|unlink|write|write_bytes|write_text"
    # They change nothing that a step reads, or other checks look at their objects.
    "|append|barrier|empty_cache|synchronize|zero_grad"
)
_HARMLESS = re.compile(
    rf"{_BUILTINS}|.*\.({_METHODS})|(.*\.)?(\w*print\w*|save|save_\w+|\w+Error|\w*memory_\w+)"
    r"|(job|wandb|mlflow)\.\w+"
)
_HARMLESS_PACKAGES = (
    *("datetime", "gc", "json", "logging", "math", "os", "pathlib", "pickle", "shutil", "sys"),
    *("time", "tqdm", "warnings"),
)


def tail_after(line: int, block: Sequence[ast.stmt]) -> list[ast.stmt]:
    """Return the statements of a block that follow the commit in this line."""
    index = next(
        (i for i, statement in enumerate(block) if line <= (statement.end_lineno or 0)), None
    )
    if index is None or block[index].lineno > line:
        return []
    parts = (getattr(block[index], name, ()) for name in ("body", "orelse", "finalbody"))
    found = [statement for part in parts for statement in tail_after(line, part)] + list(
        block[index + 1 :]
    )
    return [] if any(".commit()" in ast.unparse(statement) for statement in found) else found


def outside_of_sections(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield all parts of some code, except for its functions and each `job.section`."""
    for node in nodes:
        is_section = any(".section(" in ast.unparse(item) for item in getattr(node, "items", ()))
        if not (is_section or isinstance(node, FUNCTIONS)):
            yield node
            yield from outside_of_sections(ast.iter_child_nodes(node))


def calls_with_effects(
    code: Iterable[ast.AST], values: Mapping[str, Any], sources: ParsedFiles, depth: int = 3
) -> Iterator[str]:
    """Yield the function of each call that may change the state or draw a random number."""
    for call in (node for node in outside_of_sections(code) if isinstance(node, ast.Call)):
        name, callee = ast.unparse(call.func), value_of(call.func, values)
        if is_helper(callee):
            is_harmless = depth > 0 and _is_harmless_helper(inspect.unwrap(callee), sources, depth)
        else:
            is_harmless = bool(_HARMLESS.fullmatch(name)) or _is_of_harmless_package(call, values)
        if not is_harmless:
            yield name


def _is_harmless_helper(helper: Any, sources: ParsedFiles, depth: int) -> bool:
    if (function := sources.of_function(helper)) is None or helper.__name__ == "<lambda>":
        return False
    own = stored(function.args, *function.body)
    values = {k: v for k, v in (helper.__globals__ | variables_of(helper)).items() if k not in own}
    return not any(map(_may_write_outside, outside_of_sections(function.body))) and not any(
        calls_with_effects(function.body, values, sources, depth - 1)
    )


def _may_write_outside(node: ast.AST) -> bool:
    """Return whether a part of a helper may change an object of its caller."""
    if isinstance(node, (ast.Attribute, ast.Subscript)):
        return not isinstance(node.ctx, ast.Load) or getattr(node, "attr", "") == "append"
    return isinstance(node, (ast.AugAssign, ast.Global, ast.Nonlocal))


def _is_of_harmless_package(call: ast.Call, values: Mapping[str, Any]) -> bool:
    """Return whether a call is that of a function of such a package, or of one of its objects."""
    place = call.func
    while isinstance(place, ast.Attribute) and value_of(place.value, values) is UNKNOWN:
        place = place.value
    for value in value_of(place, values), value_of(getattr(place, "value", place), values):
        module = value if inspect.ismodule(value) else None
        if inspect.isroutine(value) or inspect.isclass(value):
            module = inspect.getmodule(value)
        if module is not None and module.__name__.partition(".")[0] in _HARMLESS_PACKAGES:
            return True
        if belongs_to(type(value), _HARMLESS_PACKAGES):
            return True
    return False
