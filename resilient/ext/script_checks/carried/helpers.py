"""Finds the objects that a piece of source names, and the functions of the script that it calls.

It runs no code of the script, so it reads neither a property nor an item of an own container.
"""

import ast
import functools
import inspect
import linecache
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple, TypeGuard

from torch import nn

from resilient.core.checks.liveness import loops_around
from resilient.core.imports import is_of_framework, is_script_module

UNKNOWN = object()
_MAX_ITEMS = 16


class Named(NamedTuple):
    """An object, and the source by which the user knows it, such as "trainer.stopper"."""

    path: str
    value: Any

    @property
    def variable(self) -> str:
        return self.path.partition(".")[0]


class ParsedFiles:
    """Parses each file once."""

    def __init__(self) -> None:
        self._parse = functools.cache(ast.parse)
        self._loops_around = functools.cache(loops_around)

    def of_file(self, path: str) -> ast.Module:
        with suppress(SyntaxError, ValueError):  # the file has changed
            return self._parse("".join(linecache.getlines(path)))
        return ast.Module([], [])

    def of_function(self, helper: FunctionType) -> ast.FunctionDef | None:
        code = helper.__code__
        if code.co_name == "<lambda>":  # it assigns nothing, but may call each of its variables
            text = f"def _(): [{', '.join((*code.co_freevars, *code.co_names))}]"
            return loops_around(ast.parse(text), 1)[0]
        last_line = max(line or 0 for *_, line in code.co_lines())
        function = self._loops_around(self.of_file(code.co_filename), last_line)[0]
        return function if function is not None and function.name == code.co_name else None

    def of_methods(self, kind: type) -> list[ast.FunctionDef]:
        """Return the methods and the properties that the script has given to a class."""
        members = (member for base in kind.__mro__ for member in vars(base).values())
        functions = (member.fget if type(member) is property else member for member in members)
        found = (
            self.of_function(inspect.unwrap(function))
            for function in functions
            if is_helper(function)
        )
        return list(filter(None, found))


def value_of(place: ast.AST, values: Mapping[str, Any]) -> Any:
    """Return the object of an expression such as `a.b["c"]`, or UNKNOWN."""
    if isinstance(place, ast.Name):
        return values.get(place.id, UNKNOWN)
    if not isinstance(place, (ast.Attribute, ast.Subscript)):
        return UNKNOWN
    if (owner := value_of(place.value, values)) is UNKNOWN:
        return UNKNOWN
    if isinstance(place, ast.Attribute):
        return inspect.getattr_static(owner, place.attr, UNKNOWN)
    if type(owner) in (dict, list, tuple) and isinstance(place.slice, ast.Constant):
        with suppress(LookupError, TypeError):
            return owner[place.slice.value]
    return UNKNOWN


def is_helper(value: Any) -> TypeGuard[FunctionType]:
    """Return whether this is a function of the script."""
    if type(value) is not FunctionType:
        return False
    module = getattr(inspect.unwrap(value), "__globals__", {}).get("__name__", "")
    return is_script_module(module) and not is_of_framework(module)


def helpers_in(
    code: ast.AST, values: Mapping[str, Any]
) -> Iterator[tuple[FunctionType, dict[str, Named]]]:
    """Yield each function or method of the script that some code names. It comes with the objects
    that the code passes to it, by parameter."""
    yield from _helpers_in(code, values, {})
    for loop in (node for node in ast.walk(code) if isinstance(node, ast.For)):
        items = value_of(loop.iter, values)  # as in `for callback in callbacks`
        if type(items) in (list, tuple) and isinstance(loop.target, ast.Name):
            paths = {loop.target.id: _path_of(loop.iter)}
            for item in items[:_MAX_ITEMS]:
                yield from _helpers_in(loop, {loop.target.id: item}, paths)


def _helpers_in(
    code: ast.AST, values: Mapping[str, Any], paths: Mapping[str, str]
) -> Iterator[tuple[FunctionType, dict[str, Named]]]:
    def named(node: ast.AST) -> Named:
        path = _path_of(node)
        return Named(paths.get(path, path), value_of(node, values))

    for node in ast.walk(code):
        call = node if isinstance(node, ast.Call) else ast.Call(node, [], [])  # type: ignore[arg-type]
        if (callee := value_of(call.func, values)) is UNKNOWN:
            continue
        helper, bound = _function_behind(Named(_path_of(call.func), callee))
        if isinstance(call.func, ast.Attribute) and type(callee) is FunctionType:
            bound = [named(call.func.value)] * _is_method(call.func, values)
        if is_helper(helper):
            helper = inspect.unwrap(helper)  # as from `torch.no_grad()`
            parameters = helper.__code__.co_varnames[: helper.__code__.co_argcount]
            passed = [
                Named(paths.get(argument.path, argument.path), argument.value) for argument in bound
            ]
            pairs = [*zip(parameters, [*passed, *map(named, call.args)], strict=False)]
            pairs += [
                (keyword.arg, named(keyword.value)) for keyword in call.keywords if keyword.arg
            ]
            yield (
                helper,
                {key: argument for key, argument in pairs if argument.value is not UNKNOWN},
            )


def _function_behind(callee: Named) -> tuple[Any, list[Named]]:
    """Return the function that a call of this object runs, and its first arguments."""
    path, value = callee
    if type(value) is FunctionType:
        return value, []
    if type(value) is MethodType:
        return value.__func__, [Named(path, value.__self__)]
    if type(value) is functools.partial:
        return value.func, [Named(path, argument) for argument in value.args]
    method = "forward" if issubclass(type(value), nn.Module) else "__call__"
    return inspect.getattr_static(type(value), method, None), [callee]


def _is_method(function: ast.Attribute, values: Mapping[str, Any]) -> bool:
    kind = type(value_of(function.value, values))
    is_of_class = inspect.getattr_static(kind, function.attr, None) is value_of(function, values)
    return is_of_class and not issubclass(kind, ModuleType)


def _path_of(place: ast.AST) -> str:
    """Return the source of a place up to its first index."""
    is_place = isinstance(place, (ast.Name, ast.Attribute, ast.Subscript))
    return ast.unparse(place).partition("[")[0] if is_place else ""
