"""Refuses hooks, closures and modules that a loop adds to its protected objects for good.

No checkpoint can hold them. They are harmless if each call of the train function makes them again:
before its first checkpoint, or in the code before the batches of each epoch.
"""

import inspect
from collections.abc import Collection, Mapping
from types import MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.reach import is_module_of_script, tables_of_hooks
from resilient.core.state.objects.walk import is_class_of_script
from resilient.core.state.small_state.fields import ProtectedFields
from resilient.errors import ConfigError

type _Installed = dict[tuple[str, object], int]
"""The id of each piece of code, by its path and by what all of its copies have in common."""


class NewCode:
    """The code in the protected objects of one call of the train function.

    Args:
        handled: the arguments of `job.mark_handled`.
    """

    def __init__(
        self, objects: Mapping[str, Any], fields: ProtectedFields, handled: Collection[str]
    ) -> None:
        self._fields, self._handled = fields, handled
        owners = {k: v for k, v in objects.items() if isinstance(v, (nn.Module, Optimizer))}
        self._owners = owners
        self._tables: list[tuple[str, dict[int, Any]]] = []
        self._next_number = -1
        self._of_setup = self._read()
        self._of_call: set[tuple[str, object]] | None = None
        self._before_epoch: _Installed | None = None
        self._of_epoch: set[tuple[str, object]] = set()

    def _read(self) -> _Installed:
        # Torch numbers all hooks of a process, so most checkpoints need no search for new ones.
        if self._next_number != RemovableHandle.next_id:
            self._next_number = RemovableHandle.next_id
            self._tables = [pair for pair in tables_of_hooks(self._owners) if pair[1]]
        found = {
            (f"{path}.<hooks>", _kind_of(hook)): number
            for path, table in self._tables
            for number, hook in list(table.items())
            if _is_of_script(hook)
        }
        for path, code in self._fields.new_code().items():
            if _is_of_script(code) or isinstance(code, nn.Module):
                found[path, _kind_of(code)] = id(code)
        return found

    def begin_epoch(self) -> None:
        self._before_epoch = self._read()

    def begin_step(self) -> ConfigError | None:
        """Accept what the code before the batches has made, until the next epoch. Return the
        refusal of what only an earlier epoch has made."""
        if (before := self._before_epoch) is None:
            return None
        self._before_epoch = None
        self._of_epoch = {key for key, _ in self._read().items() - before.items()}
        return None if self._of_call is None else self.refusal()

    def refusal(self) -> ConfigError | None:
        """Return the refusal of the code that a return to the newest checkpoint would lose."""
        now = self._read().keys()
        if self._of_call is None:
            self._of_call = now - self._of_epoch
            self._of_setup = {key: 0 for key in self._of_setup if key in now}
        added = now - self._of_call - self._of_epoch
        for path, _ in sorted(added | (self._of_setup.keys() - now), key=lambda key: key[0]):
            if not is_within(path, self._handled):
                return ConfigError(
                    f'the loop has changed "{path}", and no checkpoint can hold a hook, a closure '
                    "or a new module. Create it before job.protect(), and let it test a flag or "
                    f'job.step. If the training does not need it, call job.mark_handled("{path}")'
                )
        return None


def _kind_of(code: Any) -> object:
    inner = code.__func__ if isinstance(code, MethodType) else getattr(code, "func", code)
    return getattr(inner, "__code__", type(inner))


def _is_of_script(code: Any) -> bool:
    inner = inspect.unwrap(getattr(code, "func", code)) if not isinstance(code, nn.Module) else code
    inner = inner.__func__ if isinstance(inner, MethodType) else inner
    if inspect.isfunction(inner):
        return is_module_of_script(inner.__globals__.get("__name__"))
    return is_class_of_script(type(inner))
