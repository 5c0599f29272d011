"""Lets a second call of the train function begin like the first call of a new process.

Otherwise a line such as `args.batch_size //= world_size` would take effect twice on a survivor, and
once on a replacement. The ranks would then train with different settings. There is one rule:

**What can be set back exactly is set back. If anything else has changed, the rank gets a new
process.** holders.py finds the values of the script, and switches.py has those of the process.

The rule has two exceptions:

* **What an import changes stays,** because Python imports a module only once in a process. So the
  changes of an import in the train function become a part of the first values.
* **A variable's container that the preamble has left empty stays as it is.** It exists to collect
  something, such as all losses, which the script would lose. One line names such a *collector*.

`job.build` leaves out a factory in the second call. So it repeats the `Effects` of this factory.
"""

from __future__ import annotations

import gc
import importlib
import inspect
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import nn

from resilient import imports
from resilient.patches import around, patch
from resilient.setup import switches
from resilient.setup.holders import MISSING, Content, Holder, HolderTable, Variables, is_same, put
from resilient.stderr import say

_Contents = dict[Holder, Content]


class _Change(NamedTuple):
    """A change that a factory has made."""

    holder: Holder
    name: str
    old: Any
    new: Any

    def fits(self) -> bool:
        """Return whether the factory would find the same value again."""
        if self.old is MISSING and self.holder.keeps_new_names:
            return True
        now = self.holder.read().get(self.name, MISSING)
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
        if path := self.made.first_change():
            return f"the script has changed {path} since then"
        for write in self.writes:
            if not write.fits():
                return f"it changes {write.holder.path_of(write.name)}, which has another value now"
        for holder, name, _, new in self.writes:
            if holder.write and not is_same(holder.read().get(name, MISSING), new):
                holder.write(name, new)
        return ""


class FirstValues:
    """The values with which each call of the train function begins.

    Create this object at the end of the preamble. Run each call within `calling`, and `set_back`
    before the next one.

    Args:
        function, arguments: the train function, and its arguments by name.

    Attributes:
        has_set_back: whether the last `set_back` has changed an object of the script.
    """

    def __init__(self, function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        self._is_used = self.has_set_back = False
        main = getattr(sys.modules["__main__"], "__file__", None)
        folders = {*sys.path[:1], *([os.path.dirname(os.path.realpath(main))] if main else [])}
        self._folders = [os.path.abspath(folder) for folder in folders]
        self._switches = switches.of_process()
        self._of_python = set(map(id, (os.environ, sys.argv, sys.path, sys.modules)))
        self._script = HolderTable(self._is_script, self._of_python)
        self._namespaces: set[int] = set()
        variables = getattr(inspect.unwrap(function), "__globals__", {})
        roots = [*self._new_variables([variables]), *arguments.items()]
        self._script.add([*roots, (getattr(function, "__name__", "main"), function)])
        self._handlers = _log_handlers()
        self._removed_handlers: list[tuple[logging.Logger, logging.Handler]] = []
        self._probe: list[None] | None = None  # an object that is as old as the last call
        self._stuck = ""  # the path of a value that cannot be set back
        self._named: set[Holder] = set()  # the collectors that have had their line
        self._import_patch = ExitStack()
        self._caller = 0, 0  # the process and the thread

    # ------------------------------------------------------------ a call

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Run a call of the train function.

        The first values of the switches are read only now. The job has set the variables of the
        rank meanwhile, and a spare has imported libraries.
        """
        self._probe = []
        for holder in self._switches:
            holder.first = holder.read()
        for logger, handler in _log_handlers():
            if (logger, handler) not in self._handlers:
                logger.removeHandler(handler)
                self._removed_handlers.append((logger, handler))
        self._is_used, self._caller = True, (os.getpid(), threading.get_ident())
        with self._import_patch:
            self._watch_imports()
            yield

    def end_set_up(self, protected: Mapping[str, Any]) -> None:
        """Stop watching what `job.protect` restores, and what the loop changes by mere use."""
        self._restore_handlers()
        modules = [value for value in protected.values() if isinstance(value, nn.Module)]
        others = [pair for pair in protected.items() if not isinstance(pair[1], nn.Module)]
        restored = HolderTable(lambda module: False, reads_arrays=False).add(others)
        buffers = [id(buffer) for module in modules for buffer in module.buffers()]
        for key in self._script.by_id.keys() & {*restored.by_id, *buffers}:
            self._script.by_id[key] = [holder for holder in self._script.by_id[key] if holder.write]
            for holder in self._script.by_id[key]:
                holder.is_collector = False
        self._script.end_set_up()
        self._stuck = self._stuck or self._script.changed_in_set_up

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
        for holder in (*self._switches, *self._script) if self._is_used else ():
            try:
                path = self._set_back(holder)
            except Exception:  # an odd object costs only this process
                path = holder.path or "a variable"
            self._stuck = self._stuck or path
        self._is_used = False
        return self._stuck

    def _set_back(self, holder: Holder) -> str:
        names = [] if holder in self._named else list(holder.changes(holder.first))
        names = [name for name in names if name in holder.first or not holder.keeps_new_names]
        if names and holder.is_collector:
            say(
                f"{holder.path} still has what the last call of the train function has put into "
                "it, but it is empty in a new process. If the training depends on it, create it in "
                "the train function, or pass it to job.protect()"
            )
            self._named.add(holder)
            return ""
        if names and holder.write is not None:
            self.has_set_back |= holder not in self._switches
            holder.set_back(names)
            names = [name for name in holder.changes(holder.first) if name in names]
        return holder.path_of(names[0]) if names else ""

    # ------------------------------------------------------------ job.build

    def run_factory(self, factory: Callable[[], Any]) -> tuple[Any, Effects]:
        """Call a factory of `job.build`, and return its result and its effects."""
        known = self._script.by_id.keys() | self._of_python
        before = self._read(with_script=True)
        # The factory also reaches the objects that this call has created.
        roots = [("factory", factory)] + [
            (holder.path_of(key), value)
            for holder, content in before.items()
            for key, value in content.items()
            if value is not holder.first.get(key)
        ]
        of_call = HolderTable(self._is_script, known, function=factory).add(roots)
        result = factory()
        writes = [
            _Change(holder, key, old.get(key, MISSING), new)
            for holder, old in before.items()
            if not holder.is_collector
            for key, new in holder.changes(old).items()
        ]
        roots = [(write.holder.path_of(write.name), write.new) for write in writes]
        known = self._script.by_id.keys() | self._of_python  # with the modules that it has imported
        made = HolderTable(self._is_script, known).add([("result", result), *roots])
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
        if name in sys.modules or self._caller != (os.getpid(), threading.get_ident()):
            return load(name, *args)
        self._import_patch.close()  # the imports within this one must not need a deeper stack
        package = name.partition(".")[0]
        paths = [os.path.join(folder, package) for folder in self._folders]
        may_be_script = package in imports.script_packages or any(
            os.path.exists(path) or os.path.exists(f"{path}.py") for path in paths
        )
        try:
            before = self._read(with_script=may_be_script)
            try:
                return load(name, *args)
            finally:
                self._keep_changes(before)
                if may_be_script:
                    self._script.add(self._new_variables())
        finally:
            self._watch_imports()

    def _keep_changes(self, before: _Contents) -> None:
        """Make the changes of an import a part of the first values."""
        for holder, old in before.items():
            for name, new in holder.changes(old).items():
                if not is_same(old.get(name, MISSING), holder.first.get(name, MISSING)):
                    self._stuck = holder.path_of(name)  # the call has changed it, too
                put(holder.first, name, self._script.weak(new))

    # ------------------------------------------------------------ the modules of the script

    def _is_script(self, name: str) -> bool:
        """Return whether a module is in the package of the main module or of the train function,
        wherever this is installed, or lies beside the script."""
        package = name.partition(".")[0]
        if package in ("resilient", "resilient_run") or package in imports.script_packages:
            return package not in ("resilient", "resilient_run")
        path = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
        beside = tuple(os.path.join(folder, package) for folder in self._folders)
        return isinstance(path, str) and path.startswith(beside) and not imports.is_library(path)

    def _new_variables(self, first: Iterable[dict[str, Any]] = ()) -> list[tuple[str, Variables]]:
        """Return the variables of those modules of the script that no search has had yet.

        Args:
            first: further variables, whose paths need no name of a module.
        """
        found = [("", variables) for variables in first] + [
            (name, getattr(sys.modules.get(name), "__dict__", {}))
            for name in imports.since_script_began()
            if self._is_script(name)
        ]
        roots = []
        for name, variables in found:
            if id(variables) not in self._namespaces:
                self._namespaces.add(id(variables))
                roots.append((name, Variables(variables)))
        return roots


def _log_handlers() -> list[tuple[logging.Logger, logging.Handler]]:
    """Return all log handlers, each with its logger."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return [
        (logger, handler)
        for logger in loggers
        if isinstance(logger, logging.Logger)
        for handler in logger.handlers
    ]
