"""Lets a second call of the train function begin like the first call of a new process.

Otherwise a line such as `args.batch_size //= world_size` would take effect twice on a survivor, and
once on a replacement. The ranks would then train with different settings. There is one rule:

**What can be set back exactly is set back. If anything else has changed, the rank gets a new
process.** holders.py finds the values of the script, and switches.py has those of the process.

The rule has two exceptions:

* **What an import changes stays,** because Python imports a module only once in a process. So the
  changes of an import in the train function become a part of the first values.
* **A variable's container that the preamble and the setup have left empty stays as it is,** because
  a checkpoint restores what the loop puts into it. So does one that only the preamble has left
  empty, if the script names it in `job.mark_handled`. It is called a *collector*.

`job.build` leaves out a factory in the second call. So it repeats the `Effects` of this factory.
"""

import gc
import importlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer

from resilient.core.packages import Packages
from resilient.core.patches import around, patch
from resilient.core.setup import switches
from resilient.core.setup.holders import Content, Holder, HolderTable, is_same
from resilient.core.state.objects.writing import DELETED, set_item

OF_PYTHON = frozenset(map(id, (os.environ, sys.argv, sys.path, sys.modules)))
"""The ids of the objects that are no values of the script, even if it has names for them."""

_Contents = dict[Holder, Content]


class _Change(NamedTuple):
    """A change that a factory has made."""

    holder: Holder
    name: str
    old: Any
    new: Any

    def fits(self) -> bool:
        """Return whether the factory would find the same value again."""
        if self.old is DELETED and self.holder.keeps_new_names:
            return True
        now = self.holder.read().get(self.name, DELETED)
        return is_same(now, self.old) or is_same(now, self.new)  # an import has made the change


class Effects(NamedTuple):
    """The effects of a factory of `job.build`.

    Attributes:
        writes: its changes to the first values.
        made: the holders in its result, and in the values that it has written.
        lost: the path of something that it has changed, and that belongs to one call; or "".
    """

    writes: list[_Change]
    made: HolderTable
    lost: str

    def repeat(self) -> str:
        """Make the changes again. Returns the reason why the factory itself must run, or ""."""
        if self.lost:
            return f"it changes {self.lost}"
        if unread := [holder.path for holder in self.made if holder.is_unread]:
            return f"{unread[0]} is too large to be compared, or cannot be read"
        if path := self.made.first_change():
            return f"the script has changed {path} since then"
        for write in self.writes:
            if not write.fits():
                return f"it changes {write.holder.path_of(write.name)}, which has another value now"
        for holder, name, _, new in self.writes:
            if holder.write and not is_same(holder.read().get(name, DELETED), new):
                holder.write(name, new)
        return ""


class InitialGlobals:
    """The values with which each call of the train function begins.

    Create this object at the end of the preamble. Run each call within `calling`, and `set_back`
    before the next one.

    Args:
        function, arguments: the train function, and its arguments by name.

    Attributes:
        has_set_back: whether the last `set_back` has changed an object of the script.
        is_unsure: whether the value that `set_back` names could not be compared.
    """

    def __init__(self, function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        self._is_used = self.has_set_back = self.is_unsure = False
        self._is_first = True  # no call has begun yet
        self._packages = Packages()
        self._libraries = switches.of_libraries(self._packages)
        self._switches = [*switches.of_process(), self._libraries]
        self._script = HolderTable(self._packages, OF_PYTHON, reads_weights=True)
        self._script.add(self._packages.roots(function, arguments))
        self._handlers = _log_handlers()
        self._removed_handlers: list[tuple[logging.Logger, logging.Handler]] = []
        self._probe: list[None] | None = None  # an object that is as old as the last call
        self._stuck = ""  # the path of a value that cannot be set back
        self._import_patch = ExitStack()
        self._caller = 0, 0  # the process and the thread

    # ------------------------------------------------------------ a call

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Run a call of the train function.

        The first values of the switches and of the libraries are read only now. The job has set the
        variables of the rank meanwhile, and a spare has imported libraries.
        """
        self._probe = []
        self._script.add(self._packages.modules())
        for holder in self._switches:
            holder.first = holder.read()
        for holder in self._script.in_libraries if self._is_first else ():
            holder.first = {name: self._script.weak(value) for name, value in holder.read().items()}
        for logger, handler in _log_handlers():
            if (logger, handler) not in self._handlers:
                logger.removeHandler(handler)
                self._removed_handlers.append((logger, handler))
        self._is_first = False
        self._is_used, self._caller = True, (os.getpid(), threading.get_ident())
        with self._import_patch:
            self._watch_imports()
            yield

    def end_set_up(self, restored: Collection[int], handled: Collection[str] = ()) -> None:
        """Stop watching what `job.protect` restores, and what the loop changes by mere use.

        Args:
            restored: a result of `restored_ids`.
            handled: the arguments of `job.mark_handled`.
        """
        self._restore_handlers()
        for key in self._script.by_id.keys() & restored:
            holders = self._script.by_id[key]
            self._script.dropped += [holder for holder in holders if holder.is_state]
            holders[:] = [holder for holder in holders if not holder.is_state]
            for holder in holders:
                holder.is_collector = False
        for holder in self._script:  # each call would add its part once more
            if holder.is_collector and holder.path not in handled:
                holder.is_collector = not holder.changes(holder.first)
        self._script.end_set_up()
        self._stuck = self._stuck or self._script.changed_in_set_up

    def left_behind(self) -> tuple[dict[str, Content], str]:
        """Return what the call that has just returned has changed outside of itself.

        Returns:
            The new values of the switches by their paths, and the path of any other value or "".
        """
        switched = {
            holder.path: holder.changes(holder.first) for holder in self._switches if holder.write
        }
        others = map(Holder.first_change, (self._libraries, *self._script.dropped))
        path = self._script.first_change() or next(filter(None, others), "")
        return {name: values for name, values in switched.items() if values}, path

    def _restore_handlers(self) -> None:
        """Put back the log handlers that this call has not created again, because the code that
        creates them runs only once in a process."""
        new = [(pair[0], repr(pair[1])) for pair in _log_handlers() if pair not in self._handlers]
        for logger, handler in reversed(self._removed_handlers):
            if (logger, repr(handler)) in new:
                new.remove((logger, repr(handler)))
            else:
                logger.addHandler(handler)
        self._removed_handlers = []

    def thaw(self) -> None:
        """Undo a `gc.freeze` of the script, which would keep the objects of its call for ever."""
        # The zygote has frozen its libraries, which makes each collection faster. So they stay
        # frozen if possible. `gc.get_freeze_count` would visit all of their objects.
        probe, self._probe = self._probe, None
        if probe is not None and id(probe) not in map(id, gc.get_objects()):
            gc.unfreeze()

    def set_back(self) -> str:
        """Undo the last call. Returns the path of a value that cannot be set back, or ""."""
        self.thaw()
        self.has_set_back = False
        if not self._is_used:
            return self._stuck
        # A scan may reach objects that are set back, so the watched holders come last.
        holders = sorted((*self._switches, *self._script), key=lambda holder: holder.write is None)
        for holder in holders:
            try:
                path = self._set_back(holder)
            except Exception:  # an odd object costs only this process
                path = holder.path or "a variable"
            self._stuck = self._stuck or path
        self._is_used = False
        return self._stuck

    def _set_back(self, holder: Holder) -> str:
        if holder.write is None and (self._stuck or holder.is_unread):
            self.is_unsure |= not self._stuck
            return holder.path
        if holder.is_collector:
            return ""
        names = list(holder.changes(holder.first))
        names = [name for name in names if name in holder.first or not holder.keeps_new_names]
        if names and holder.write is not None:
            self.has_set_back |= holder not in self._switches
            holder.set_back(names)
            names = [name for name in holder.changes(holder.first) if name in names]
        return holder.path_of(names[0]) if names else ""

    # ------------------------------------------------------------ job.build

    def run_factory(self, factory: Callable[[], Any]) -> tuple[Any, Effects]:
        """Call a factory of `job.build`, and return its result and its effects."""
        known = self._script.by_id.keys() | OF_PYTHON
        before = self._read(with_script=True)
        # The factory also reaches the objects that this call has created.
        roots = [("factory", factory)] + [
            (holder.path_of(key), value)
            for holder, content in before.items()
            for key, value in content.items()
            if value is not holder.first.get(key)
        ]
        of_call = HolderTable(self._packages, known, function=factory).add(roots)
        result = factory()
        writes = [
            _Change(holder, key, old.get(key, DELETED), new)
            for holder, old in before.items()
            if not holder.is_collector
            for key, new in holder.changes(old).items()
        ]
        roots = [(write.holder.path_of(write.name), write.new) for write in writes]
        known = self._script.by_id.keys() | OF_PYTHON  # with the modules that it has imported
        made = HolderTable(self._packages, known).add([("result", result), *roots])
        return result, Effects(writes, made, of_call.first_change())

    def _read(self, *, with_script: bool) -> _Contents:
        """Return the present content of the holders that can be set back."""
        holders = (*self._switches, *(self._script if with_script else ()))
        return {
            holder: {name: self._script.weak(value) for name, value in holder.read().items()}
            for holder in holders
            if holder.write is not None
        }

    # ------------------------------------------------------------ imports

    def _watch_imports(self) -> None:
        machinery = vars(importlib)["_bootstrap"]
        patch(machinery, "_find_and_load", around(self._import), until=self._import_patch)

    def _import(self, load: Callable[..., Any], name: str, *args: Any) -> Any:
        if self._caller != (os.getpid(), threading.get_ident()):
            return load(name, *args)
        may_be_script = self._packages.note_import(name, sys._getframe())
        if name in sys.modules:
            self._script.add([(name, sys.modules[name])] if may_be_script else [])
            return load(name, *args)
        self._import_patch.close()  # the imports within this one must not need a deeper stack
        try:
            before = self._read(with_script=may_be_script)
            # A library may fill its registries by importing its plugins at their first use.
            before |= {holder: holder.read() for holder in self._script.in_libraries}
            in_libraries = {self._libraries: self._libraries.read()} if may_be_script else {}
            try:
                return load(name, *args)
            finally:
                self._keep_changes(before)
                if may_be_script:
                    self._script.add(self._packages.modules())
                    self._keep_changes(in_libraries)  # the new functions may name further places
        finally:
            self._watch_imports()

    def _keep_changes(self, before: _Contents) -> None:
        """Make the changes of an import a part of the first values."""
        for holder, old in before.items():
            for name, new in holder.changes(old).items():
                if not is_same(old.get(name, DELETED), holder.first.get(name, DELETED)):
                    self._stuck = holder.path_of(name)  # the call has changed it, too
                set_item(holder.first, name, self._script.weak(new))


def restored_ids(protected: Mapping[str, Any]) -> set[int]:
    """Return the ids of the protected objects, and of their parts."""
    roots, ids = list(protected.items()), set[int]()
    for value in protected.values():
        if isinstance(value, Optimizer):
            ids.update(id(param) for group in value.param_groups for param in group["params"])
            roots.append(("", value.param_groups))
        if isinstance(value, nn.Module):
            ids.update(map(id, (*value.modules(), *value.parameters(), *value.buffers())))
    table = HolderTable(None, ids, max_cost=0).add(roots)
    return ids | table.by_id.keys()


def _log_handlers() -> list[tuple[logging.Logger, logging.Handler]]:
    """Return all log handlers, each with its logger."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return [
        (logger, handler)
        for logger in loggers
        if isinstance(logger, logging.Logger)
        for handler in logger.handlers
    ]
