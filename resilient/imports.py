"""Library modules that a script imports, which other processes import before they need them.

With transformers or scikit-learn, imports take seconds, which would add to the recovery time. So
one worker of each node reports its modules after its first step. Spares import them while they
wait, and the zygote has a successor import them, from which all later workers are forked.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import os
import re
import sys
import sysconfig
import traceback
import types
from collections.abc import Callable, Iterable
from typing import Any

MAX_CHARS = 100_000
"""The length of all names in one message. The first imports matter most: they import the others."""

MAX_VALUE_CHARS, MAX_VARIABLES = 400, 50
"""Limits for the environment variables in one message."""

IMPORTED_AHEAD = frozenset(
    {
        *("PIL", "accelerate", "datasets", "huggingface_hub", "matplotlib", "numpy", "pandas"),
        *("pyarrow", "safetensors", "scipy", "sklearn", "tokenizers", "transformers", "trl"),
        *("deepspeed", "megatron", "torchtitan"),
    }
)
"""Large packages that the zygote may import. Their import starts no thread and no process, and does
not depend on the rank or on anything else that a restart changes."""

_LIBRARIES = (
    "site-packages",
    "dist-packages",
    "<frozen",
    sysconfig.get_paths()["stdlib"],
    os.path.dirname(__file__) + os.sep,
    f"{os.sep}launcher{os.sep}resilient_run{os.sep}",  # installed with `pip install -e`
)

script_packages = {"__main__"}
"""The packages of the main module and of the train function."""

_last_before_script = ""
"""The newest module that this process had before the script."""
_last_reported = ""
"""The newest module that `report` need not name."""
_environment: dict[str, str] = {}


def is_library(path: str) -> bool:
    """Return whether a source file belongs to Python or to an installed package."""
    return any(library in path for library in _LIBRARIES)


def is_of_script(frame: types.FrameType) -> bool:
    """Return whether this frame belongs to the script, and not to a library."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_own = package in ("resilient", "resilient_run")
    is_installed = package in sys.stdlib_module_names or "-packages" in frame.f_code.co_filename
    return not is_own and not is_installed


def user_line(error: BaseException) -> str:
    """Return the innermost line of the user's code that has raised the error.

    The line may belong to another process, such as one of the data loader. Then the traceback of
    that process is a part of the text of the error, or of its cause.

    Returns:
        "file:line in function", or "" if there is no traceback.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}"
    frames = [(f.filename, f.lineno, f.name) for f in traceback.extract_tb(error.__traceback__)]
    for one in (error, error.__cause__):
        with contextlib.suppress(Exception):  # the user's own `__str__` may raise
            frames += _FRAME.findall(str(one))
    frames = [frame for frame in frames if not is_library(frame[0])] or frames
    return "{}:{} in {}".format(*frames[-1]) if frames else ""


_FRAME = re.compile(r'^ *File "(.+)", line (\d+), in (.+)$', re.MULTILINE)


def is_library_module(name: str) -> bool:
    """Return whether a loaded module belongs to Python or to an installed package."""
    path = getattr(sys.modules.get(name), "__file__", None)
    return isinstance(path, str) and is_library(path)


def is_script_module(name: str) -> bool:
    """Return whether a loaded module belongs to the user's script.

    A script may be installed like a library, as in many container images. So the packages in
    `script_packages` count as the script, wherever they are.
    """
    is_named = name.partition(".")[0] in script_packages
    path = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    return name in sys.modules and (is_named or (isinstance(path, str) and not is_library(path)))


def is_resilient_imported() -> bool:
    """Return whether a module of the user or of a library has imported this package or `train`.

    `sys.modules` cannot tell, because the launcher has imported the package for every script.
    """
    package = sys.modules["resilient"]
    train = getattr(sys.modules.get("resilient.process.train"), "train", package)
    return any(
        value is package or value is train
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] not in ("resilient", "resilient_run")
        for value in list(getattr(module, "__dict__", {}).values())
    )


def _newest_module() -> str:
    return next(reversed(sys.modules))


def _imported_after(name: str) -> list[str]:
    """Return the names that follow this one in `sys.modules`, or all names if it is not there.

    This touches no older module. A reference to an object changes its count, so a forked worker
    would copy thousands of pages for a look at all modules.
    """
    return list(itertools.takewhile(name.__ne__, reversed(sys.modules)))[::-1]


class ModulesWith:
    """Finds the modules that have one of some global names, and looks at each module only once."""

    def __init__(self, *names: str) -> None:
        self._names = names
        self._found = {"__main__"}  # each worker puts a new module in this place
        self._last_searched, self._num_searched = "", 0

    def find(self) -> list[Any]:
        new = _imported_after(self._last_searched)
        if self._num_searched + len(new) != len(sys.modules):  # an older module is gone
            new, self._num_searched = list(sys.modules), 0
        for module in new:
            variables = getattr(sys.modules.get(module), "__dict__", {})
            if any(name in variables for name in self._names):
                self._found.add(module)
            self._last_searched, self._num_searched = module, self._num_searched + 1
        return [*filter(None, map(sys.modules.get, sorted(self._found)))]


with_group_functions = ModulesWith("init_process_group", "destroy_process_group")
"""The zygote searches its modules for these names, so that a worker searches only its own."""


def begin_script() -> None:
    """Remember the modules and the environment that this process had before the script."""
    global _last_before_script, _last_reported, _environment
    _last_before_script = _last_reported = _newest_module()
    _environment = dict(os.environ)


def since_script_began() -> list[str]:
    """Return the main module, and the modules that were imported since `begin_script`."""
    return ["__main__", *_imported_after(_last_before_script)]


def report() -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the library modules that were imported since the last call, in order, and the
    environment variables that the script has set, since an import may read them.

    Modules of the script are left out, since they may do more than define something.
    """
    global _last_reported
    names, num_chars = [], 0
    for name in _imported_after(_last_reported):
        if is_library_module(name):
            num_chars += len(name) + 2
            if num_chars > MAX_CHARS:
                break
            names.append(name)
    _last_reported = _newest_module()
    return tuple(names), variables_of_script()


def variables_of_script(prefixes: tuple[str, ...] = ("",)) -> dict[str, str]:
    """Return the environment variables with one of these beginnings that the script has set."""
    variables = {
        name: value
        for name, value in os.environ.items()
        if name.startswith(prefixes) and _environment.get(name) != value
        if len(value) <= MAX_VALUE_CHARS and value.isprintable()
    }
    return dict(list(variables.items())[:MAX_VARIABLES])


def import_all(names: Iterable[str], stop: Callable[[], object] | None = None) -> None:
    """Import the modules, until `stop` returns true. It is called before each import."""
    for name in names:
        if stop is not None and stop():
            return
        with contextlib.suppress(Exception):  # the script will see it, too
            importlib.import_module(name)
