"""Lists the hooks of the script on its modules, their parameters and the optimizers."""

import inspect
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import chain
from operator import contains
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from resilient.core.torch_private.ddp import wrappers_in
from resilient.core.torch_private.tensors import global_hooks, hook_tables, submodules, tensor_hooks
from resilient.ext.script_checks.unsaved.variables import is_of_script


class ScriptHooks:
    """The hooks in one call of the train function.

    Args:
        objects: the protected objects by name.
        params: their parameters by path.
    """

    def __init__(self, objects: Mapping[str, Any], params: Mapping[str, Tensor]) -> None:
        self.follow(objects, params)
        self._at_protect = self._first = self._read()

    def follow(self, objects: Mapping[str, Any], params: Mapping[str, Tensor]) -> None:
        """Find the dictionaries in which torch keeps the hooks."""
        holders: dict[str, Any] = {k: v for k, v in objects.items() if isinstance(v, Optimizer)}
        for name, value in objects.items():
            if isinstance(value, nn.Module):
                holders |= (parts := submodules(value, name)) | wrappers_in(parts)
        tables = [(path, table) for path, owner in holders.items() for table in hook_tables(owner)]
        tables += [("nn.Module", table) for table in global_hooks()]
        self._paths = [path for path, _ in tables]
        self._paths += [path for path, param in params.items() for _ in tensor_hooks(param)]
        self._tables, self._params = [table for _, table in tables], list(params.values())
        self._next_number = -1
        self._handles: list[int] | None = None

    def by_path(self, *, are_new: bool = False) -> dict[str, Any]:
        """Return those of the present hooks that `job.protect` has found, or the other ones."""
        found, counts = {}, Counter[str]()
        for path, table, number in self._of_script():
            if ((path, number) not in self._at_protect) == are_new:
                found[f"{path}.{counts[path]}"] = table[number]
                counts[path] += 1
        return found

    def accept(self) -> None:
        """Take the present hooks as the first ones."""
        self._first = self._read()

    def changed(self) -> set[str]:
        """Return the paths that have other hooks than at first."""
        # Torch numbers all hooks of a process, so a usual step needs no search for new ones.
        is_unchanged = self._next_number == RemovableHandle.next_id
        if not (is_unchanged and all(map(contains, *self._places))):
            self._read()
        if self._last is self._first:
            return set()
        return {path for path, _ in self._first ^ self._last}

    def _read(self) -> set[tuple[str, int]]:
        self._next_number = RemovableHandle.next_id
        if (handles := [*chain.from_iterable(filter(None, self._all_tables()))]) != self._handles:
            found = list(self._of_script())
            self._handles, self._last = handles, {(path, number) for path, _, number in found}
            self._places = [table for _, table, _ in found], [number for *_, number in found]
        return self._last

    def _all_tables(self) -> list[dict[int, Any]]:
        return [*self._tables, *chain.from_iterable(map(tensor_hooks, self._params))]

    def _of_script(self) -> Iterator[tuple[str, dict[int, Any], int]]:
        for path, table in zip(self._paths, self._all_tables(), strict=True):
            if table:
                for number, hook in list(table.items()):
                    if is_of_script(inspect.unwrap(hook)):
                        yield f"{path}.<hooks>", table, number
