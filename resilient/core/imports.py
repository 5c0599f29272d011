"""The imports of a script: which modules are its own, and when it imports a library.

With transformers or scikit-learn, imports take seconds, which would add to the recovery time. So
one worker of each node reports its modules after its first step. Spares import them while they
wait, and the zygote has a successor import them, from which all later workers are forked.
"""

import ast
import contextlib
import dis
import importlib.machinery
import importlib.util
import itertools
import os
import re
import sys
import sysconfig
import traceback
import types
import warnings
from collections.abc import Callable, Iterable
from typing import Any

from resilient.core.patches import patch
from resilient.errors import ConfigError

MAX_CHARS = 100_000
"""The length of all names in one message. The first imports matter most: they import the others."""

MAX_VALUE_CHARS, MAX_VARIABLES = 400, 50
"""Limits for the environment variables in one message."""

IMPORTED_AHEAD = frozenset(
    {
        *("PIL", "accelerate", "datasets", "huggingface_hub", "matplotlib", "numpy", "pandas"),
        *("pyarrow", "safetensors", "scipy", "sklearn", "tokenizers", "transformers", "trl"),
        *("deepspeed", "timm", "torchtitan", "torchvision"),
    }
)
"""Large packages that the zygote may import. Their import starts no thread and no process, and does
not depend on the rank or on anything else that a restart changes."""

_FRAMEWORKS = (
    "accelerate", "axolotl", "deepspeed", "lightning", "lightning_fabric", "llamafactory",
    "megatron", "pytorch_lightning", "swift", "torchtitan", "transformers", "trl",
)  # fmt: skip
"""People often run these from a clone, where their loops look like those of the script."""

OWN_DIRECTORY = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep
"""The folder of the package `resilient`."""

_LIBRARIES = (
    "site-packages",
    "dist-packages",
    "<frozen",
    sysconfig.get_paths()["stdlib"],
    OWN_DIRECTORY,
    f"{os.sep}launcher{os.sep}resilient_run{os.sep}",  # installed with `pip install -e`
)

script_packages = {"__main__"}
"""The packages of the main module and of the train function."""

_last_before_script = ""
"""The newest module that this process had before the script."""
_last_before_ahead = ""
"""The newest module that the zygote had before it imported those of the script."""
_last_reported = ""
"""The newest module that `report` need not name."""
_environment: dict[str, str] = {}


def library_of(module: str) -> str:
    """Return the package with which a module is imported ahead. An adapter goes with its framework,
    because each new process of the job needs both."""
    return module.removeprefix("resilient.frameworks.").partition(".")[0]


def is_library(path: str) -> bool:
    """Return whether a source file belongs to Python or to an installed package."""
    return any(library in path for library in _LIBRARIES)


def is_of_script(frame: types.FrameType) -> bool:
    """Return whether this frame belongs to the script, and not to a library."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_own = package in ("resilient", "resilient_run")
    is_installed = package in sys.stdlib_module_names or "-packages" in frame.f_code.co_filename
    return not is_own and not is_installed


def instruction_at(code: types.CodeType, offset: int) -> int:
    """Return the offset of the instruction that a frame runs. `f_lasti` may point into its cache,
    once the interpreter has specialized it."""
    content = code.co_code
    while offset > 0 and dis.opname[content[offset]] == "CACHE":
        offset -= 2
    return offset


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
    if isinstance(error, ConfigError) and all(one[0].startswith(OWN_DIRECTORY) for one in frames):
        return ""  # it is about the train function as a whole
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


def may_be_edited(frame: types.FrameType, *, adapts: bool) -> bool:
    """Return whether a line about this code could make its user change it.

    Args:
        adapts: the job has `--adapt`, so an installed main module is a program, and no script.
    """
    module = frame.f_globals.get("__name__", "")
    is_of_program = adapts and is_library(frame.f_code.co_filename)
    return is_script_module(module) and not is_of_program and not is_of_framework(module)


def is_of_framework(path: str) -> bool:
    """Return whether a dotted path begins with a framework that has not the train function."""
    package = path.partition(".")[0]
    return package in _FRAMEWORKS and package not in script_packages


def is_resilient_imported() -> bool:
    """Return whether a module of the user or of a library has imported this package or `train`.

    `sys.modules` cannot tell, because the launcher has imported the package for every script.
    """
    package = sys.modules["resilient"]
    train = getattr(sys.modules.get("resilient.api.train"), "train", package)
    return any(
        value is package or value is train
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] not in ("resilient", "resilient_run")
        for value in list(getattr(module, "__dict__", {}).values())
    )


def find_main_spec(name: str) -> importlib.machinery.ModuleSpec:
    """Return the module that `python -m name` runs."""
    spec = importlib.util.find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = importlib.util.find_spec(f"{name}.__main__")
    if spec is None or spec.loader is None:
        raise ImportError(f"No module named {name}")
    return spec


def imports_resilient(path: str) -> bool:
    """Return whether a main module has a statement that imports this project.

    Such a module has its own train function, so `--adapt` lets it run as it is.
    """
    path = os.path.join(path, "__main__.py") if os.path.isdir(path) else path
    try:
        with open(path, "rb") as file, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the workers show them
            nodes = list(ast.walk(ast.parse(file.read())))
    except OSError, SyntaxError, ValueError:  # the workers report this, too
        return False
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    return any(name.partition(".")[0] == "resilient" for name in names)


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


def begin_imports_ahead() -> None:
    """Count the following imports of a zygote as those of the script, which has made them first."""
    global _last_before_ahead
    _last_before_ahead = _last_before_ahead or _newest_module()


def begin_script() -> None:
    """Remember the modules and the environment that this process had before the script."""
    global _last_before_script, _last_reported, _environment
    _last_reported = _newest_module()
    _last_before_script = _last_before_ahead or _last_reported
    _environment = dict(os.environ)


def since_script_began() -> list[str]:
    """Return the main module, and the modules that the script has imported or got ahead."""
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


def when_imported(name: str, call: Callable[[Any], object]) -> None:
    """Call a function with a module: at once if it is imported, and else at the end of its import.

    This imports nothing, so a script can still set the variables that the import reads.
    """
    if (module := sys.modules.get(name)) is not None:
        call(module)
        return
    _watch.calls.setdefault(name, []).append(call)
    if _watch not in sys.meta_path:
        sys.meta_path.insert(0, _watch)


class _ImportWatch:
    """A finder that lets the other finders search, and wraps the loader of an awaited module."""

    def __init__(self) -> None:
        self.calls: dict[str, list[Callable[[Any], object]]] = {}
        self._searched: set[str] = set()  # another finder of this kind may ask this one, too

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in self.calls or name in self._searched:
            return None
        self._searched.add(name)
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._searched.remove(name)
        if spec is not None and spec.loader is not None:
            patch(spec, "loader", _WatchedLoader)
        return spec


class _WatchedLoader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        spec = module.__spec__
        module.__loader__ = self._loader
        patch(spec, "loader", lambda _: self._loader)
        self._loader.exec_module(module)
        for call in _watch.calls.pop(spec.name, ()):
            call(sys.modules[spec.name])


_watch = _ImportWatch()


def import_all(names: Iterable[str], stop: Callable[[], object] | None = None) -> None:
    """Import the modules, until `stop` returns true. It is called before each import."""
    for name in names:
        if stop is not None and stop():
            return
        with contextlib.suppress(Exception):  # the script will see it, too
            importlib.import_module(name)
