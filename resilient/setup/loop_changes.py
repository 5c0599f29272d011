"""Names the global variables, class attributes and closures that the training loop has changed.

Each call of the train function begins with their first values. The set-up makes its changes again,
but the loop does not repeat its steps. So its changes are lost, which one line says at a recovery.

Only a number is kept for each path. So a step costs nothing, and the script can free any object.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Mapping
from typing import Any

import numpy
import torch
from torch import nn

from resilient.packages import Packages
from resilient.setup.first_values import OF_PYTHON, restored_ids
from resilient.setup.holders import MAX_OPENED_ITEMS, GeneratorState, HolderTable, Reference
from resilient.state.objects.walk import ATOMS, is_constant

MAX_COST = 1 << 24
"""The limit for each scan. first_values.py compares the larger data of the preamble."""

_OF_EACH_MODULE = frozenset(vars(nn.Module()))
_NO_STATE = re.compile(r"\.(cache_info\(\)|_flags_cache|_item_cache)|(init|destroy)_process_group$")
"""The caches of functools, OmegaConf and pandas, and the names that devices/groups.py patches."""
_Hashes = dict[tuple[str, int], dict[str, int]]


class LoopChanges:
    """The unprotected values of the script at `job.protect`.

    Args:
        function, arguments: the train function, and its arguments by name.
    """

    def __init__(self, function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        self._function, self._arguments, self._packages = function, arguments, Packages()
        self._restored: set[int] = set()
        self._before: _Hashes = {}
        self._named: set[str] = set()

    def begin(self, protected: Mapping[str, Any]) -> None:
        """Read the values with which the loop begins."""
        methods = random.seed, numpy.random.rand
        generators = torch.default_generator, *(getattr(f, "__self__", None) for f in methods)
        tops = [value for value in protected.values() if isinstance(value, nn.Module)]
        pairs = (pair for top in tops for module in top.modules() for pair in vars(module).items())
        attributes = {str(id(part)): part for name, part in pairs if name not in _OF_EACH_MODULE}
        self._restored = {
            *restored_ids({**protected, **attributes}),
            *OF_PYTHON,
            *map(id, generators),
        }
        # A search finds further packages, which would give the next search other paths.
        self._roots = self._packages.roots(self._function, self._arguments)
        self._before = self._read(None)

    def end(self) -> str:
        """Return a line about the changes since `begin` that have had no line yet, or ""."""
        before, self._before = self._before, {}
        changed = {
            path
            for key, now in (self._read(before) if before else {}).items()
            for path, _ in before.get(key, now).items() ^ now.items()
        }
        paths = sorted(changed - self._named)
        self._named |= changed
        # One path stands for the many changed parts of an object.
        by_variable: dict[tuple[str, ...], str] = {}
        for path in paths:
            by_variable.setdefault(tuple(n for n in path.split(".")[:2] if not n.isdigit()), path)
        if not paths:
            return ""
        return (
            f"the loop has changed {', '.join(by_variable.values())} without protection, so the "
            "training may continue without this change. If the training depends on it, keep it in "
            "a resilient.State, and pass that to job.protect()"
        )

    def _read(self, before: _Hashes | None) -> _Hashes:
        """Return for each holder a hash of each of its values, by path."""
        table = HolderTable(self._packages, self._restored, max_cost=MAX_COST)
        table.add(self._roots)
        found: _Hashes = {}
        for holders in table.by_id.values():
            for index, holder in enumerate(holders):
                values = {
                    holder.path_of(name): _hash_of(value)
                    for name, value in holder.first.items()
                    if not _NO_STATE.search(holder.path_of(name))
                }
                if before is not None and holder.keeps_new_names:
                    # The compiler and imports add variables, but no constants.
                    old = before.get((holder.path, index), {})
                    new = {holder.path_of(n) for n, v in holder.first.items() if type(v) in ATOMS}
                    values = {path: values[path] for path in values.keys() & {*old, *new}}
                if not holder.is_unread:
                    found.setdefault((holder.path, index), values)
        return found


def _hash_of(value: Any, *, is_part: bool = False) -> int:
    """Return a hash of a value of a holder. The content of an object has its own holder."""
    if type(value) is Reference:
        return id(value())
    if type(value) is tuple and not is_part:
        if len(value) > MAX_OPENED_ITEMS:  # a loop in Python would take too long
            are_atoms = ATOMS.issuperset(map(type, value))
            return hash(value if are_atoms else tuple(map(id, value)))
        return hash(tuple(_hash_of(part, is_part=True) for part in value))
    if type(value) in (str, bytes, int, GeneratorState):
        return hash((value, type(value) is int and value == -1))  # -1 has the hash of -2
    return hash(repr(value)) if is_constant(value) else id(value)
