"""Removes from the source of a loop the branches that the settings of this job never take.

A script has code for many options, as under `if args.early_stopping:`. What such code would carry
is no reason to refuse a job that does not run it.
"""

import ast
import operator
import re
from argparse import Namespace
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from resilient.core.checks.liveness import FUNCTIONS, Loop, Names, forget_results
from resilient.core.state.objects.walk import ATOMS
from resilient.ext.script_checks.carried.helpers import UNKNOWN, value_of

_SETTINGS = re.compile(r"(self\.)?(args|cfg|config|opts?|options|hparams)\b")
_OF_RANK = re.compile(r"rank|main|master|leader", re.IGNORECASE)
"""Rank 0 takes a test of the rank for unknown, so that its message has the variables of all ranks.
The others skip its code, because only rank 0 may have protected the objects in it."""
_RANK = re.compile(r"job\.rank|[\w.]*get_rank\(\)")
_COMPARISONS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Eq: operator.eq, ast.NotEq: operator.ne, ast.Lt: operator.lt, ast.LtE: operator.le,
    ast.Gt: operator.gt, ast.GtE: operator.ge, ast.Is: operator.is_, ast.IsNot: operator.is_not,
    ast.In: lambda item, items: item in items, ast.NotIn: lambda item, items: item not in items,
}  # fmt: skip


class DeadCode(ast.NodeTransformer):
    """Changes a tree in place.

    Args:
        tree: the whole file, which shows what else the script assigns.
        values: the variables that the code sees. An empty object stands for a protected one.
        changing: those of them that may have another value in a later step.
    """

    def __init__(
        self, rank: int, tree: ast.Module, values: Mapping[str, Any], changing: Names
    ) -> None:
        self._rank, self._values, self._changing = rank, values, set(changing)
        for node in ast.walk(tree):
            if isinstance(node, (ast.Global, ast.Nonlocal)):
                self._changing.update(node.names)
            elif isinstance(node, Loop):
                places = (part for part in ast.walk(node) if isinstance(part, ast.Attribute))
                self._changing.update(f".{it.attr}" for it in places if type(it.ctx) is ast.Store)

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, (*FUNCTIONS, ast.expr)):
            return node
        self.generic_visit(node)
        if not isinstance(node, ast.If):
            return node
        test = self._simplified(node.test)
        if not isinstance(test, ast.Constant):
            return ast.copy_location(ast.If(test, node.body, node.orelse), node)
        return (node.body if test.value else node.orelse) or ast.copy_location(ast.Pass(), node)

    def _simplified(self, test: ast.expr) -> ast.expr:
        """Return a condition without its known parts. It is a constant if all of it is known."""
        if isinstance(test, ast.BoolOp):
            decides, rest = isinstance(test.op, ast.Or), []
            for part in map(self._simplified, test.values):
                if not isinstance(part, ast.Constant):
                    rest.append(part)
                elif bool(part.value) is decides:
                    return part
            test.values = rest or [ast.copy_location(ast.Constant(not decides), test)]
            return test if len(rest) > 1 else test.values[0]
        if type(value := self._value_of(test)) not in ATOMS:
            return test
        forget_results()
        return ast.copy_location(ast.Constant(value), test)

    def _value_of(self, node: ast.expr) -> Any:
        if isinstance(node, ast.Compare):
            return self._compared(node)
        if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not):
            operand = self._simplified(node.operand)
            return not operand.value if isinstance(operand, ast.Constant) else UNKNOWN
        if self._rank and _RANK.fullmatch(ast.unparse(node)):
            return self._rank
        if self._rank and getattr(node, "attr", "") in ("is_main_process", "is_global_zero"):
            return False
        with suppress(ValueError, TypeError):
            return ast.literal_eval(node)
        return value_of(node, self._values) if self._is_setting(node) else UNKNOWN

    def _compared(self, node: ast.Compare) -> Any:
        left, right = self._value_of(node.left), self._value_of(node.comparators[0])
        if len(node.ops) > 1 or left is UNKNOWN or right is UNKNOWN:
            return UNKNOWN
        is_literal = isinstance(node.comparators[0], (ast.Tuple, ast.List, ast.Set))
        if right is None and isinstance(node.ops[0], (ast.Is, ast.IsNot)):
            left = left if left is None else True
        if type(left) in ATOMS and (type(right) in ATOMS or is_literal):
            with suppress(TypeError):
                return _COMPARISONS[type(node.ops[0])](left, right)
        return UNKNOWN

    def _is_setting(self, node: ast.expr) -> bool:
        text = ast.unparse(node)
        is_unknown = _OF_RANK.search(text) and not self._rank
        if is_unknown or self._changing.intersection(re.findall(r"\.?\w+", text)):
            return False
        if not isinstance(node, ast.Attribute):
            return isinstance(node, ast.Name)
        kind = type(value_of(node.value, self._values))
        is_plain = type(value_of(node, self._values)) in ATOMS  # and no property
        return is_plain and (kind is Namespace or bool(_SETTINGS.match(text)))
