"""Finds what a `for` loop loses of its own position in a fault.

A protected loader continues with the next batch, and `job.step` with the next step. A count beside
them begins again, and so does any other iterable.
"""

import ast
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from torch import nn

from resilient.core.checks.liveness import Names, read_by, stored
from resilient.core.state.objects.walk import is_of_runtime
from resilient.ext.script_checks.carried import refusal
from resilient.ext.script_checks.carried.refusal import Carried
from resilient.ext.script_checks.carried.source import Source, name_of_call, text_of, variable_of

_PLACES = ast.Attribute, ast.Subscript
_COUNTS = ("range", "trange", "count")
_WRAPPERS = ("tqdm", "enumerate", "iter", "list", "cycle", "zip", "islice")
"""The calls whose items begin again if those of their first argument do."""


def beside_batches(
    loop: ast.For, used: Names, source: Source, loader: str, reads_loader: Callable[[Any], bool]
) -> Iterator[Carried]:
    """Yield the counts and the iterables that a loop reads beside a protected loader.

    Args:
        used: the variables that the body reads.
        loader: the name of this loader.
    """
    counter = text_of(getattr(loop.target, "elts", [loop.target])[0])
    done, place = f"{loader}.num_done", source.place_of(loop)
    given = [loop.iter, *(value for name in read_by(loop.iter) for value in source.given_to(name))]
    for call in (node for part in given for node in ast.walk(part) if type(node) is ast.Call):
        name, nodes = name_of_call(call), [*call.args, *(pair.value for pair in call.keywords)]
        arguments = list(map(text_of, nodes))
        if name == "zip":
            for index, items in enumerate(call.args):
                if count := re.fullmatch(r"(range|[\w.]*count)\(([^,]*)\)", arguments[index]):
                    start = f"{done}, " if count[1] == "range" else f"{done} + "
                    arguments[index] = f"{count[1]}({start}{count[2] or 0})"
                    code = f"zip({', '.join(arguments[: len(call.args)])})"
                    # The caller may have given the start of a count.
                    is_given = count[1] != "range" and read_by(items) & stored(source.function.args)
                    if not (is_given or source.has_position(items)):
                        yield Carried(name, place, refusal.BATCH_POSITION, code)
                elif name_of_call(items) not in _COUNTS:
                    yield from _if_read_again(items, source, place, reads_loader)
        elif not nodes or source.has_position(call) or any(map(source.has_position, nodes[1:])):
            continue
        elif name == "enumerate" and counter in used and not _is_within_step(counter, loop, source):
            code = f"enumerate({arguments[0]}, {' + '.join([done, *arguments[1:]])})"
            yield Carried(counter, place, refusal.BATCH_POSITION, code)
        elif name == "islice" and len(nodes) == 2:
            code = f"islice({arguments[0]}, {arguments[1]} - {done})"
            yield Carried(name, place, refusal.BATCH_POSITION, code)


def _is_within_step(counter: str, loop: ast.For, source: Source) -> bool:
    """Return whether a count only shows the place of a batch in its step, as in
    `if (i + 1) % 4 == 0`. Call this at the end of a step."""
    nodes = [node for top in loop.body for node in ast.walk(top)]
    rests = [node for node in nodes if isinstance(node, ast.BinOp) and type(node.op) is ast.Mod]
    rests = [rest for rest in rests if re.fullmatch(rf"{counter}( . \d+)?", text_of(rest.left))]
    if len(rests) != sum(isinstance(node, ast.Name) and node.id == counter for node in nodes):
        return False
    with suppress(Exception):  # the script computes the same expressions
        starts_at_one = text_of(loop.iter).endswith((", 1)", "start=1)"))
        num_batches = source.values[counter] + 1 - starts_at_one
        return all(num_batches % eval(text_of(it.right), {}, source.values) == 0 for it in rests)
    return False


def of_steps(
    loop: ast.For, is_used: bool, source: Source, reads_loader: Callable[[Any], bool]
) -> Iterator[Carried]:
    """Yield the position of a loop that takes an item for each `job.commit()`, if it begins again.

    Args:
        is_used: the body reads the item.
    """
    items, place = unwrapped(loop.iter, source), source.place_of(loop)
    name, given = name_of_call(items), getattr(items, "args", [])
    if name not in _COUNTS:
        yield from _if_read_again(loop.iter, source, place, reads_loader)
        return
    start = given[0] if len(given) > (name != "count") else ast.Constant(0)
    if not isinstance(start, ast.Constant):
        yield from _of_start(loop, items, start, source)
        return
    if is_used:  # the loop may skip the steps that were made
        tests = (node.test for node in ast.walk(loop) if isinstance(node, ast.If))
        if read_by(*filter(source.has_position, tests)) & stored(loop.target):
            return
    elif (
        name == "count"
        or any(isinstance(node, (ast.Break, ast.Return)) for node in ast.walk(loop))
        or _continues(items, source, reads_loader)
    ):
        return
    first = "job.step" + f" + {start.value!r}" * bool(start.value)
    code = (
        f"{name}({', '.join([first, *map(text_of, given[len(given) > 1 or name == 'count' :])])})"
    )
    shown = min(stored(loop.target)) if is_used else "range"
    yield Carried(shown, place, refusal.STEP_POSITION, code)


def _of_start(loop: ast.For, items: ast.expr, start: ast.expr, source: Source) -> Iterator[Carried]:
    """Yield the counter of a loop that begins at a value which will not be its position."""
    counter, place = text_of(loop.target), source.place_of(loop)
    turn: Any = source.values.get(counter)
    step = source.value_of(start)
    is_usual_count = type(turn) is int and len(getattr(items, "args", ())) < 3
    if is_usual_count and isinstance(start, ast.Attribute) and source.has_position(start, depth=0):
        is_of_job = is_of_runtime(type(source.value_of(start.value)))
        if is_of_job and turn > step:  # `job.step` counts the step of this turn already
            yield Carried(counter, place, refusal.OF_MICROBATCHES)
    elif isinstance(start, ast.Name) and not source.has_position(start):
        # An object that is not protected gets its values back only in the line of the loop.
        for given in source.given_to(start.id):
            now, first = source.value_of(given), source.value_of(start)
            has_moved = type(now) is int and now != first and isinstance(given, _PLACES)
            if has_moved and id(source.values.get(variable_of(given))) not in source.protected:
                code = re.sub(rf"\b{start.id}\b", text_of(given), text_of(items), count=1)
                yield Carried(counter, place, refusal.STEP_POSITION, code)


def _if_read_again(
    iterable: ast.expr, source: Source, place: str, reads_loader: Callable[[Any], bool]
) -> Iterator[Carried]:
    items = unwrapped(iterable, source)
    if name_of_call(items) != "repeat" and not _continues(iterable, source, reads_loader):
        yield Carried(text_of(getattr(items, "func", items)), place, refusal.ITERATOR)


def _continues(iterable: ast.expr, source: Source, reads_loader: Callable[[Any], bool]) -> bool:
    """Return whether an iterable may depend on the position of the job."""
    parts = [iterable]
    for part in parts:  # the list grows by all that the function computes the iterable from
        places = (node for node in ast.walk(part) if isinstance(node, (ast.Name, ast.Attribute)))
        parts += {value for it in places for value in source.given_to(text_of(it))} - {*parts}
    arguments = stored(source.function.args) - {"self", "args"}
    if "job" not in arguments and read_by(*parts) & arguments:
        return True  # the caller may have thought of it
    nodes = [node for part in parts for node in ast.walk(part)]
    owners = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    return any(map(source.has_position, parts)) or any(
        (is_of_runtime(type(value)) and node not in owners)
        or (id(value) in source.protected and not issubclass(type(value), nn.Module))
        or reads_loader(value)
        for node, value in zip(nodes, map(source.value_of, nodes), strict=True)
    )


def unwrapped(iterable: ast.expr, source: Source) -> ast.expr:
    """Return what gives the items of an iterable such as `tqdm(enumerate(items))`."""
    for _ in range(8):
        match iterable, source.given_to(text_of(iterable)):
            case ast.Call(_, [first, *_]), _ if name_of_call(iterable) in _WRAPPERS:
                iterable = first
            case _, [value] if name_of_call(value) in (*_WRAPPERS, "range", "trange"):
                iterable = value
    return iterable
