"""Shows the settings of the process as two dicts, whose changes a `Scope` restores like any other.

These are the switches of torch that change what a step computes, and the environment. Libraries
note things there that hold only for their process, such as the port of a helper. So a variable of
the environment counts only if the script has its name in its code or in a variable.

`sdpa_kernel` may have chosen the attention only for a block around the end of the step, whereas a
restore would choose it for good. So these switches count only if the script names their setters.
"""

import os
from collections.abc import Callable, Collection, Mapping
from typing import Any

type Switches = Mapping[str, tuple[Callable[[], Any], Callable[[Any], object]]]
"""The functions that read and write each switch, in the order in which they must be written. None
stands for a value that cannot be read."""

_ATTENTION_SETTERS = frozenset(
    f"enable_{kind}_sdp" for kind in ("flash", "mem_efficient", "math", "cudnn")
)


class ProcessSettings:
    """The settings as they were at the last `read`.

    Attributes:
        roots: the two dicts, each after its path.
        names: all strings that the script knows.
    """

    def __init__(self, switches: Switches) -> None:
        self._switches = switches
        self._values: dict[str, Any] = {}
        self._environment: dict[str, str] = {}
        self.roots = [("(torch)", self._values), ("(environment)", self._environment)]
        self.names: Collection[str] = ()

    def read(self) -> None:
        sets_attention = not _ATTENTION_SETTERS.isdisjoint(self.names)
        for name, (get, _) in self._switches.items():
            self._values[name] = get() if sets_attention or not name.endswith("attention") else None
        now = self._read_environment()
        for name in self._environment.keys() - now.keys():
            del self._environment[name]
        self._environment.update(now)

    def _read_environment(self) -> dict[str, str]:
        return {name: os.environ[name] for name in os.environ if name in self.names}

    def write(self) -> None:
        """Give the process the settings in the dicts. One switch may change the later ones."""
        for name, (get, put) in self._switches.items():
            if (value := self._values[name]) is not None and get() != value:
                put(value)
        now = self._read_environment()
        for name in now.keys() - self._environment.keys():
            del os.environ[name]
        os.environ.update(self._environment.items() - now.items())
