"""The only place that replaces functions of torch, of the frameworks and of Python.

Other libraries patch the same functions, before, during and after our patches. So `patch` wraps
what is there at that moment, and never what was there when this package was imported.

A temporary patch cannot always be taken out again, because a library may have wrapped it or kept it
meanwhile. So the attribute gets a *stand-in*, which has a switch. While the switch is off, the
stand-in only calls the function below it. All stand-ins of an attribute share one switch. So a
stand-in that a library has kept works again in the next generation, and a call that passes several
stand-ins runs our patch only once.
"""

import functools
import pkgutil
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import BuiltinFunctionType, ModuleType
from typing import Any
from weakref import WeakValueDictionary

from resilient.errors import ConfigError

Wrap = Callable[[Any], Any]


def patch(owner: Any, name: str, wrap: Wrap, *, until: ExitStack | None = None) -> Any:
    """Replace an attribute of a module, a class or an object, and return its former value.

    Args:
        wrap: gets the present value, and returns the new one.
        until: the patch ends when this stack is closed, or when the attribute gets another
            temporary patch. The attribute must be a function. None: the patch stays and adds no
            call of its own, so make it only once.

    Raises:
        ConfigError: the attribute does not exist.
    """
    if not hasattr(owner, name):
        raise ConfigError(
            f"{getattr(owner, '__name__', type(owner).__name__)}.{name} does not exist, but "
            "resilient needs it: install an older release of its package, or upgrade resilient"
        )
    below = getattr(owner, name)
    if until is None:
        setattr(owner, name, wrap(below))
        return below
    switch = _switches.setdefault((id(owner), name), _Switch(owner))
    own = _own_value(owner, name)
    stand_in, made = switch.stand_in_for(below), {id(below): wrap(below)}
    if isinstance(owner, ModuleType) and isinstance(below, BuiltinFunctionType | _LikeBuiltin):
        stand_in = _LikeBuiltin(stand_in, f"{owner.__name__}:{name}")
    setattr(owner, name, stand_in)
    switch.wrap, switch.made = wrap, made

    @until.callback
    def end() -> None:
        if switch.made is made:
            switch.wrap, switch.made = None, {}
        if _own_value(owner, name) is stand_in:
            delattr(owner, name) if own is None else setattr(owner, name, own)

    return below


def _own_value(owner: Any, name: str) -> Any:
    """Return an attribute without binding it, or None if it is inherited."""
    return vars(owner).get(name) if hasattr(owner, "__dict__") else getattr(owner, name)


def around(function: Callable[..., Any]) -> Wrap:
    """Return a `wrap` for a function that takes the former one as its first argument."""
    return lambda below: functools.partial(function, below)


class _LikeBuiltin:
    """The stand-in of a function such as `open`. A class does not bind it, and pickle names it.

    `datasets` pickles each function of `map`, together with the built-in functions that it uses.
    """

    def __init__(self, stand_in: Callable[..., Any], place: str) -> None:
        functools.update_wrapper(self, stand_in)
        self._stand_in, self._place = stand_in, place

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._stand_in(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._place,)


class _Switch:
    """The temporary patch of one attribute. It lives as long as any of its stand-ins.

    Attributes:
        wrap: the argument of `patch`. None: the switch is off.
        made: the results of `wrap`, by the id of the function below them.
    """

    def __init__(self, owner: Any) -> None:
        self.wrap: Wrap | None = None
        self.made: dict[int, Any] = {}
        self._owner = owner  # no other object may get its id
        self._num_stand_ins = 0
        self._running: dict[int, Any] = {}  # what is below the outermost stand-in, by thread

    def stand_in_for(self, below: Any) -> Any:
        @functools.wraps(below)
        def stand_in(*args: Any, **kwargs: Any) -> Any:
            wrap, made = self.wrap, self.made
            if wrap is None:
                return below(*args, **kwargs)
            function: Any = made.get(key) or made.setdefault(key, wrap(below))
            if self._num_stand_ins == 1:
                return function(*args, **kwargs)
            thread = threading.get_ident()
            if thread in self._running:  # a recursion comes through the same stand-in again
                return (function if self._running[thread] is below else below)(*args, **kwargs)
            try:
                self._running[thread] = below
                return function(*args, **kwargs)
            finally:
                self._running.pop(thread, None)

        key = id(below)
        self._num_stand_ins += 1
        return stand_in


_switches: WeakValueDictionary[tuple[int, str], _Switch] = WeakValueDictionary()
