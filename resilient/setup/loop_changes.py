"""Names the global variables, class attributes and closures that the training loop has changed.

Each call of the train function begins with their first values. The set-up makes its changes again,
but the loop does not repeat its steps. So its changes are lost, which one line says at a recovery.

Only a number is kept for each path. So a step costs nothing, and the script can free any object.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy
import torch
from torch import nn

from resilient.imports import is_of_framework
from resilient.packages import Packages
from resilient.setup.first_values import OF_PYTHON, restored_ids
from resilient.setup.holders import MAX_OPENED_ITEMS, GeneratorState, HolderTable, Reference
from resilient.state.objects.walk import ATOMS, is_constant

MAX_COST = 1 << 24
"""The limit for each scan. Larger data gets a line, unless first_values.py compares it."""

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
        self._unread: set[str] = set()
        self._named: set[str] = set()
        self._handled: Collection[str] = ()
        self._left_out: set[int] = set()

    def leave_out(self, *objects: Any) -> None:
        """Leave the attributes of these objects to an adapter."""
        self._left_out.update(map(id, objects))

    def begin(
        self,
        protected: Mapping[str, Any],
        watched: Collection[int] = (),
        handled: Collection[str] = (),
    ) -> None:
        """Read the values with which the loop begins.

        Args:
            watched: the ids of the objects whose changes `FirstValues` will name.
            handled: the paths that get no line, with all their parts. The script may add more.
        """
        self._handled = handled
        methods = random.seed, numpy.random.rand
        generators = torch.default_generator, *(getattr(f, "__self__", None) for f in methods)
        tops = [value for value in protected.values() if isinstance(value, nn.Module)]
        pairs = (pair for top in tops for module in top.modules() for pair in vars(module).items())
        attributes = {str(id(part)): part for name, part in pairs if name not in _OF_EACH_MODULE}
        self._restored = {
            *restored_ids({**protected, **attributes}),
            *OF_PYTHON,
            *self._left_out,
            *map(id, generators),
        }
        # A search finds further packages, which would give the next search other paths.
        self._roots = self._packages.roots(self._function, self._arguments)
        table = self._search()
        self._before = _hashes_in(table, None)
        others = (holder for key in table.by_id.keys() - watched for holder in table.by_id[key])
        self._unread = {holder.path for holder in others if holder.is_unread}

    def end(self) -> list[str]:
        """Return the lines about the changes since `begin` that have had no line yet."""
        before, self._before = self._before, {}
        changed = {
            path
            for key, now in (_hashes_in(self._search(), before) if before else {}).items()
            for path, _ in before.get(key, now).items() ^ now.items()
        }
        lines = []
        if paths := self._take_new(changed):
            lines.append(
                f"the loop has changed {paths} without protection, so the training may continue "
                "without this change. If the training depends on it, keep it in a "
                "resilient.State, and pass that to job.protect()"
            )
        if paths := self._take_new(self._unread):
            lines.append(
                f"the training continues with {paths} as the set-up makes it, because it is too "
                "large to be compared. If the loop changes it, pass it to job.protect()"
            )
        return lines

    def _take_new(self, paths: set[str]) -> str:
        """Return those paths that have had no line. One stands for the many parts of an object."""
        by_variable: dict[tuple[str, ...], str] = {}
        handled = tuple(f"{name}." for name in self._handled)
        paths = {path for path in paths if not f"{path}.".startswith(handled)}
        paths = {its for its in paths if not is_of_framework(its)}  # the user cannot protect these
        for path in sorted(paths - self._named):
            by_variable.setdefault(tuple(n for n in path.split(".")[:2] if not n.isdigit()), path)
        self._named |= paths
        return ", ".join(by_variable.values())

    def _search(self) -> HolderTable:
        table = HolderTable(self._packages, self._restored, reads_weights=True, max_cost=MAX_COST)
        return table.add(self._roots)


def _hashes_in(table: HolderTable, before: _Hashes | None) -> _Hashes:
    """Return for each holder a hash of each of its values, by path."""
    found: _Hashes = {}
    for holders in table.by_id.values():
        for index, holder in enumerate(holders):
            values = {holder.path_of(name): value for name, value in holder.first.items()}
            if before is not None and holder.keeps_new_names:
                # The compiler and imports add variables, but no constants.
                old = before.get((holder.path, index), {})
                values = {k: v for k, v in values.items() if k in old or type(v) in ATOMS}
            if not holder.is_unread:
                hashes = {k: _hash_of(v) for k, v in values.items() if not _NO_STATE.search(k)}
                found.setdefault((holder.path, index), hashes)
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
