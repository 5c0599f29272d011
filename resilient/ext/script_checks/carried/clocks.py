"""Knows the times that a loop measures. No two runs get the same ones, so none can be restored.

A clock is known by its value, and a function that reads one by its identity. Names do not count.
"""

import ast
import datetime
import time
from typing import Any

import torch

from resilient.core.checks.liveness import Names, read_by
from resilient.ext.script_checks.carried.source import Source, name_of_call, variable_of, writes

_MEASURING = (
    *(time.time, time.monotonic, time.perf_counter, time.process_time),
    *(time.time_ns, time.monotonic_ns, time.perf_counter_ns, time.process_time_ns),
    *(vars(datetime.datetime)["now"], vars(datetime.datetime)["utcnow"]),
    *(torch.cuda.memory_allocated, torch.cuda.max_memory_allocated, torch.cuda.mem_get_info),
    *(torch.cuda.memory_reserved, torch.cuda.max_memory_reserved),
)
_ARITHMETIC = ("abs", "float", "int", "max", "min", "round", "sum", "total_seconds")
_DAY_S = 86_400


def is_clock(value: Any, began_s: float) -> bool:
    """Return whether a value is a reading of a clock.

    Args:
        began_s: the value of `time.monotonic` at the beginning of the call of the train function.
            This clock may show a small number, so only its readings since then count.
    """
    if type(value) not in (int, float, datetime.datetime):
        return False
    age_s = time.monotonic() - began_s
    if type(value) is datetime.datetime:
        return abs(datetime.datetime.now(value.tzinfo) - value).total_seconds() < age_s + _DAY_S
    ranges = [(time.time(), age_s + _DAY_S), (time.time_ns(), (age_s + _DAY_S) * 1e9)]
    if type(value) is float:
        ranges += (time.monotonic(), age_s), (time.perf_counter(), age_s)
    else:
        ranges += (time.monotonic_ns(), age_s * 1e9), (time.perf_counter_ns(), age_s * 1e9)
    return any(now - age <= value <= now for now, age in ranges)


def times_in(source: Source, began_s: float) -> Names:
    """Return the variables into which a function puts only times and constants."""
    given: dict[str, list[ast.expr]] = {}
    for place, value in writes(source.function):
        given.setdefault(variable_of(place), []).append(value)
    for node in ast.walk(source.function):  # any method may store its arguments
        match node:
            case ast.Expr(ast.Call(ast.Attribute(ast.Name(name)), arguments, keywords)):
                values = arguments[:1] or [keyword.value for keyword in keywords]
                given.setdefault(name, []).extend(values)
    # A sum may pass through the range of a clock, but it is not the plain result of a call.
    times = frozenset(
        name
        for name, values in given.items()
        if is_clock(source.values.get(name), began_s)
        if all(isinstance(value, (ast.Call, ast.Name, ast.Constant)) for value in values)
    )
    while True:
        found = times | {
            name
            for name, values in given.items()
            if any(is_time(value, source, times) for value in values)
            if all(is_time(value, source, times) or _is_first_value(value) for value in values)
        }
        if found == times:
            return times
        times = found


def is_time(node: ast.AST, source: Source, times: Names) -> bool:
    """Return whether an expression computes with a measurement, or with one of these variables."""
    match node:
        case ast.Name(name):
            return name in times
        case ast.Call(callee, parts) if name_of_call(node) in _ARITHMETIC:
            return any(
                is_time(it, source, times) for it in [*parts, getattr(callee, "value", callee)]
            )
        case ast.Call(callee):
            return id(source.value_of(callee)) in map(id, _MEASURING)
        case ast.BinOp(first, _, second) | ast.IfExp(_, first, second):
            return is_time(first, source, times) or is_time(second, source, times)
        case ast.UnaryOp(_, part) | ast.Subscript(ast.Call() as part):
            return is_time(part, source, times)
    return False


def _is_first_value(value: ast.expr) -> bool:
    """Return whether this is a literal, or a call such as `Meter("time")`."""
    if isinstance(value, ast.Call) and name_of_call(value)[:1].isupper():
        return not read_by(*value.args)
    return not read_by(value) - {"float", "list", "dict"}
