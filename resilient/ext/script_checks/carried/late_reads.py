"""Finds the values that the steps collect, and that only the code around the batches reads.

An example is a list of losses for the scheduler at the end of the epoch. Repeated steps are equal
with and without such a value, so they are no evidence. This look runs only in a recovery. It
compares the last parts of names, and in a doubt it takes a value for one that the steps read.
"""

import ast
import itertools
import re
import sys
import traceback
from collections.abc import Collection, Iterable
from types import FrameType

from resilient.core import imports
from resilient.core.checks.liveness import loops_around
from resilient.core.protocol.startup import read_settings
from resilient.ext.script_checks.carried import source_writes
from resilient.ext.script_checks.carried.helpers import ParsedFiles

_WITHOUT_READING = ("append", "extend", "clear")


def read_after_batches(names: Collection[str], frame: FrameType) -> list[str]:
    """Return those of these values that the script collects in its steps, and reads only later.

    Args:
        frame: that of a call from the loop over the batches.
    """
    sources = ParsedFiles()
    steps, around = _loops_behind(frame, sources)
    if steps is None or not around:
        return []
    functions = _functions_of_script(sources)
    later, inner = _reached_from(around, functions, steps), _reached_from([steps], functions, None)
    # The source does not show the calls of a hook, or of the method `forward`.
    of_steps = [
        steps,
        *(function for function in functions if function in inner or function not in later),
    ]
    wanted = set(map(_last_part, names))
    of_steps = [code for code in of_steps if not wanted.isdisjoint(map(_name_of, ast.walk(code)))]
    of_steps = [code for code in of_steps if code is steps or steps not in ast.walk(code)]
    updates = (source_writes.updated_in(code, source_writes.clocks_in(code)) for code in of_steps)
    collected = set(map(_last_part, itertools.chain(*updates)))
    unread = collected - _read_in({node for code in of_steps for node in ast.walk(code)})
    late = unread & _read_in(later)
    return [name for name in names if _last_part(name) in late]


def _functions_of_script(sources: ParsedFiles) -> list[ast.FunctionDef]:
    modules = filter(imports.is_script_module, list(sys.modules))
    paths = {getattr(sys.modules[name], "__file__", None) or "" for name in modules}
    nodes = (node for path in paths for node in ast.walk(sources.of_file(path)))
    return [node for node in nodes if isinstance(node, ast.FunctionDef)]


def _loops_behind(frame: FrameType, sources: ParsedFiles) -> tuple[ast.stmt | None, list[ast.stmt]]:
    """Return the innermost loop that runs, and the code of the outer loops that contains it."""
    stack = (outer for outer, _ in traceback.walk_stack(frame))
    frames = itertools.takewhile(
        lambda outer: outer.f_globals.get("__name__") != "resilient.api.train", stack
    )
    steps: ast.stmt | None = None
    around: list[ast.stmt] = []
    callees: list[ast.stmt] = []
    adapts = read_settings().adapts
    for caller in (outer for outer in frames if imports.may_be_edited(outer, adapts=adapts)):
        function, loops = loops_around(sources.of_file(caller.f_code.co_filename), caller.f_lineno)
        if steps is None and loops:
            steps, loops = loops[-1], loops[:-1]
        if loops:
            around = [*callees, *loops[0].body]
        callees += function.body if function is not None and steps is not None else ()
    return steps, around


def _reached_from(
    code: Iterable[ast.AST], functions: list[ast.FunctionDef], left_out: ast.AST | None
) -> set[ast.AST]:
    """Return the parts of some code and of the functions that it names, without its prints."""
    by_name: dict[str, list[ast.AST]] = {}
    for function in functions:
        by_name.setdefault(function.name, []).append(function)
    todo, found = list(code), set[ast.AST]()
    while todo:
        node = todo.pop()
        is_print = isinstance(node, ast.Expr) and source_writes.only_reports(node, frozenset())
        if node is not left_out and node not in found and not is_print:
            found.add(node)
            todo += [*ast.iter_child_nodes(node), *by_name.pop(_name_of(node), ())]
    return found


def _read_in(nodes: Collection[ast.AST]) -> set[str]:
    """Return the variables and the attributes that these nodes read, and do not only add to."""
    methods = (node for node in nodes if isinstance(node, ast.Attribute))
    owners = {method.value for method in methods if method.attr in _WITHOUT_READING}
    reads = (node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Load))
    return {_name_of(read) for read in reads if read not in owners}


def _name_of(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else getattr(node, "attr", "")


def _last_part(path: str) -> str:
    return re.sub(r"\[.*?\]", "", path).rpartition(".")[2]
