"""Keeps the `Scope` of one call of the train function, and its fields until the loop begins.

The code between `job.protect` and the loop runs in each call. It must find the unprotected objects
as the setup has made them, or a line such as `args.lr *= world_size` would count twice. So the
scope is taken and restored only when the loop begins. Until then, the restored fields wait here,
and go into any checkpoint unchanged.
"""

import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import islice
from types import FrameType, FunctionType
from typing import Any

from torch import Tensor

from resilient.core.state.encoding import pack, unpack
from resilient.core.state.objects.aliases import NO_ALIASES, Aliases
from resilient.core.state.objects.process import ProcessSettings
from resilient.core.state.objects.reach import Reach, Roots, is_module_of_script
from resilient.core.state.objects.scope import Scope
from resilient.core.state.objects.views import Views
from resilient.core.state.objects.walk import CODE, Fate, Ruling

NAME = "(script)"
"""The name of the scope among the protected objects."""

PLACE = "(loop)"  # the field with `LoopScope.places`


class LoopScope:
    """The unprotected objects of the script.

    Attributes:
        scope: None before `begin`.
        places: of the first and of the newest loop without `job.epochs`; see loop_start.py.
        handled: the arguments of `job.mark_handled`.
        left_out: the objects that a framework or a loader looks after.
        made: the `Converter.made` of the protected objects, which may share new objects with these.
        after_begin: is called when the names of `link_of` have got their objects.
        views: the shared memory of these objects and of the protected ones.
        settings: those of the process, which count as such objects.
        depth: the number of frames that lie outside of the train function.
    """

    def __init__(self) -> None:
        self.scope: Scope | None = None
        self.places: tuple[Any, ...] = ()
        self.handled: Collection[str] = ()
        self.left_out: list[object] = []
        self.made: dict[str, Any] = {}
        self.after_begin: Callable[[], None] = lambda: None
        self.views, self.settings = Views(), ProcessSettings({})
        self.depth = sys.maxsize
        self._roots, self._aliases = Roots(), NO_ALIASES
        self._waiting: dict[str, Any] = {}
        self._is_final = False

    def attach(self, roots: Roots, aliases: Aliases) -> None:
        """Note the protected objects, which the roots describe without any variables."""
        self._roots = replace(roots, classifier=roots.classifier.variant(self.left_out))
        self._aliases = aliases

    def begin(self, *, is_final: bool = True) -> None:
        """Take the objects that the script can reach from here, and restore them.

        Args:
            is_final: the setup makes no further object for which a field could wait.
        """
        self.scope = None  # it may have the last references to large objects
        roots = self._find_roots()
        self.scope = Scope(NAME, roots, self._aliases, self.handled, self.settings, self.views)
        self._is_final = is_final
        self.after_begin()
        self._write(self._waiting, ())

    def link_of(self, value: Any) -> str | None:
        """Return the path of an object whose changes the scope restores, or None."""
        if self.scope is None or not self.scope.restores(value) or isinstance(value, CODE):
            return None
        return self.scope.converter.name_of(value)

    def linked(self, path: str) -> Any:
        """Return the object for a result of `link_of`, or None if there is none so far."""
        node = self.scope and self.scope.reach.find(path)
        return node.value if node else None

    def copy_fields(self) -> dict[str, Any]:
        """Return the current fields for `write`, with copies of their tensors."""
        tensors: list[Tensor] = []

        def put(_: str, tensor: Tensor) -> str:
            tensors.append(tensor.detach().clone())
            return str(len(tensors) - 1)

        node = pack(self.views.convert(self._fields), NAME, put)
        fields: dict[str, Any] = unpack(node, lambda key, _: tensors[int(key)])
        return fields

    def undo_begin(self) -> None:
        """Give the objects their first values again, and let their changes wait."""
        fields = self.copy_fields()
        self._write({}, ())
        self.scope, self._waiting, self._is_final = None, fields, False

    @property
    def is_waiting(self) -> bool:
        """Whether there are restored fields that no object has got so far."""
        return bool(self._waiting)

    def frames(self) -> list[FrameType]:
        """Return the frames of the script within the train function, outermost first."""
        frames = []
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
        inner = islice(reversed(frames), self.depth, None)
        found = [one for one in inner if is_module_of_script(one.f_globals.get("__name__"))]
        frames.clear()  # a cycle through this frame would keep all of them alive
        return found

    def functions(self) -> list[FunctionType]:
        """Return the functions of the script that it can reach from here."""
        return (self.scope.reach if self.scope else Reach(self._find_roots())).functions

    def _find_roots(self) -> Roots:
        frames = self.frames()
        of_functions = (frame for frame in frames if frame.f_locals is not frame.f_globals)
        variables = [item for frame in of_functions for item in frame.f_locals.items()]
        namespaces = [frame.f_globals for frame in frames]
        variables, codes = self.settings.roots + variables, [frame.f_code for frame in frames]
        return replace(self._roots, variables=variables, namespaces=namespaces, codes=codes)

    def restores(self, value: Any) -> bool:
        """Return whether a recovery restores the changes of an object, or of a cell, in place."""
        if self._roots.classifier.classify(value).fate in (Fate.REFERENCE, Fate.ALIAS):
            return True
        return self.scope is not None and self.scope.restores(value)

    def release_garbage(self) -> None:
        """Stop keeping the large objects alive that the script has dropped."""
        if self.scope is not None:
            roots = self._find_roots()
            if roots.namespaces and self.scope.may_hold_garbage(roots):
                self.scope.release(roots)

    def set_anchor(self, anchor: str) -> None:
        if self.scope is not None:
            self.scope.converter.set_anchor(anchor, self.scope.objects().items())

    def ignoring_changes(self) -> AbstractContextManager[None]:
        """See `Scope.ignoring_changes`."""
        return nullcontext() if self.scope is None else self.scope.ignoring_changes()

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        return iter(()) if self.scope is None else self.scope.fates()

    def _fields(self, seen: dict[int, tuple[str, Any]] | None = None) -> dict[str, Any]:
        return self._waiting | (self.scope.read(seen) if self.scope else {})

    def read(self, seen: dict[int, tuple[str, Any]] | None = None) -> dict[str, Any]:
        """Return the fields as results of `Converter.to_plain`; see `Scope.read`."""
        return self._fields(seen) | ({PLACE: self.places} if self.places else {})

    def write(self, fields: Mapping[str, Any], kept: Collection[str]) -> None:
        """Restore a result of `read`; see `Scope.write`."""
        fields = dict(fields)
        self.places = fields.pop(PLACE, self.places)
        self._write({k: v for k, v in self._waiting.items() if k in kept} | fields, kept)

    def _write(self, fields: dict[str, Any], kept: Collection[str]) -> None:
        unknown = fields if self.scope is None else self.scope.write(fields, kept, self.made)
        self._waiting = {} if self._is_final else unknown
