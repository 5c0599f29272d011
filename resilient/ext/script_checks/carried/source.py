"""Reads the source of a running function together with the values of its variables.

It runs no code of the script, so it reads neither a property nor an item of an own container.
"""

import ast
import inspect
import operator
import re
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from resilient.core.checks.liveness import Names, read_by, remembered, stored
from resilient.core.state.objects.walk import ATOMS, is_of_runtime

UNKNOWN = object()

_CHANGING_METHODS = re.compile(
    r"append(left)?|extend|add|insert|update|setdefault|pop\w*|remove|discard|step|[a-z]\w*_"
)
_NO_SETTING = re.compile(r"rank|main|master|leader|\.step\b", re.IGNORECASE)
"""A test of the rank counts as unknown, so that all ranks list the same variables."""
_COMPARISONS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Eq: operator.eq, ast.NotEq: operator.ne, ast.Lt: operator.lt, ast.LtE: operator.le,
    ast.Gt: operator.gt, ast.GtE: operator.ge, ast.Is: operator.is_, ast.IsNot: operator.is_not,
    ast.In: lambda item, items: item in items, ast.NotIn: lambda item, items: item not in items,
}  # fmt: skip


@dataclass(frozen=True)
class Source:
    """A function of the script at one moment.

    Attributes:
        tree: its whole file.
        values: the variables that it sees.
        protected: the ids of the objects that the script has passed to `job.protect`.
    """

    path: str
    tree: ast.Module
    function: ast.FunctionDef
    values: Mapping[str, Any]
    protected: Container[int]

    def with_values(self, values: Mapping[str, Any]) -> Source:
        return replace(self, values=values)

    def place_of(self, node: Any) -> str:
        return f"{self.path}:{node.lineno}"

    def value_of(self, node: ast.AST) -> Any:
        """Return the value of a literal, of a place such as `a.b["c"]` or of a comparison of these,
        or else UNKNOWN."""
        match node:
            case ast.Name(name):
                return self.values.get(name, UNKNOWN)
            case ast.Attribute(part, key) if (owner := self.value_of(part)) is not UNKNOWN:
                is_position = key == "step" and is_of_runtime(type(owner))
                return (getattr if is_position else inspect.getattr_static)(owner, key, UNKNOWN)
            case ast.Subscript(part, ast.Constant(index)):
                with suppress(LookupError, TypeError):
                    if type(owner := self.value_of(part)) in (dict, list, tuple):
                        return owner[index]
            case ast.UnaryOp(ast.Not(), part) if type(value := self.value_of(part)) in ATOMS:
                return not value
            case ast.Compare(first, [comparison], [second]):
                left, right = self.value_of(first), self.value_of(second)
                is_plain = type(left) in ATOMS and type(right) in (*ATOMS, tuple, list)
                is_identity = type(comparison) in (ast.Is, ast.IsNot) and right is None
                with suppress(TypeError):
                    if is_plain or (is_identity and left is not UNKNOWN):
                        return _COMPARISONS[type(comparison)](left, right)
        with suppress(ValueError, TypeError):
            return ast.literal_eval(node)  # type: ignore[arg-type]
        return UNKNOWN

    def parts_that_run(self, code: ast.AST, changing: Names) -> Iterator[ast.AST]:
        """Yield the parts of some code, without branches such as `if args.patience:` that the
        present values turn off. These values may change, so this is no proof.

        Args:
            changing: the variables that are known to change.
        """
        yield code
        truth = self._truth_of(code.test, changing) if isinstance(code, ast.If) else None
        skipped = () if truth is None else getattr(code, "orelse" if truth else "body")
        for part in ast.iter_child_nodes(code):
            if part not in skipped:
                yield from self.parts_that_run(part, changing)

    def _truth_of(self, test: ast.expr, changing: Names) -> bool | None:
        if isinstance(test, ast.BoolOp):
            known = {self._truth_of(part, changing) for part in test.values}
            decides = isinstance(test.op, ast.Or)
            return decides if decides in known else None if None in known else not decides
        is_setting = not (read_by(test) & changing or _NO_SETTING.search(text_of(test)))
        return bool(value) if is_setting and type(value := self.value_of(test)) in ATOMS else None

    def given_to(self, place: str) -> list[ast.expr]:
        """Return the values that the function assigns to a place."""
        return [value for target, value in assignments(self.function) if text_of(target) == place]

    def has_position(self, node: ast.expr, depth: int = 2) -> bool:
        """Return whether an expression reads `job.step` or `loader.num_done`, or a copy of them."""
        called = {part.func for part in ast.walk(node) if isinstance(part, ast.Call)}
        for part in ast.walk(node):
            if isinstance(part, ast.Attribute) and part.attr in ("step", "num_done"):
                owner = self.value_of(part.value)
                is_of_job = is_of_runtime(type(owner)) or id(owner) in self.protected
                if part not in called and (is_of_job or owner is UNKNOWN):
                    return True
        if not depth or not isinstance(node, (ast.Name, ast.Attribute, ast.BinOp)):
            return False
        if isinstance(node, ast.BinOp):
            return self.has_position(node.left, depth) or self.has_position(node.right, depth)
        # Another function gives an argument or an attribute its value.
        is_own = isinstance(node, ast.Name) and node.id not in stored(self.function.args)
        pairs = assignments(self.function if is_own else self.tree)
        given = (value for target, value in pairs if text_of(target) == text_of(node))
        return any(self.has_position(value, depth - 1) for value in given)


@remembered
def text_of(node: ast.AST) -> str:
    return ast.unparse(node)


def name_of_call(node: ast.AST) -> str:
    """Return the last name of the function that a node calls, or ""."""
    return text_of(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def variable_of(place: ast.AST) -> str:
    """Return the variable with which a place such as `a.b[c]` begins, or ""."""
    while isinstance(place, (ast.Attribute, ast.Subscript)):
        place = place.value
    return place.id if isinstance(place, ast.Name) else ""


@remembered
def assignments(code: ast.AST) -> list[tuple[ast.expr, ast.expr]]:
    """Return each place that some code assigns, with its value. `a += b` gives `a` and `a + b`."""
    found: list[tuple[ast.expr, ast.expr]] = []
    for node in ast.walk(code):
        if isinstance(node, ast.AugAssign):
            found.append((node.target, ast.BinOp(node.target, node.op, node.value)))
        elif isinstance(node, (ast.Assign, ast.AnnAssign, ast.NamedExpr)) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                places, values = getattr(target, "elts", [target]), getattr(node.value, "elts", ())
                is_paired = places != [target] and len(values) == len(places)
                given = values if is_paired else [node.value] * len(places)
                found += zip(places, given, strict=True)
    return found


@remembered
def writes(code: ast.AST) -> list[tuple[ast.expr, ast.expr]]:
    """Return the assignments, and the method and the argument of each call such as `a.append(b)`.

    Other calls may change their objects, too. So this can show a change, but not its absence.
    """
    calls = (node for node in ast.walk(code) if isinstance(node, ast.Call))
    return assignments(code) + [
        (call.func, next(iter([*call.args, *(pair.value for pair in call.keywords)]), call))
        for call in calls
        if _CHANGING_METHODS.fullmatch(getattr(call.func, "attr", ""))
    ]
