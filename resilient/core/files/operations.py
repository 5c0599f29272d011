"""Reports the file operations of the script, whichever library makes them.

Python raises an audit event before each operation that goes through it. Native code raises none, so
the functions in `NATIVE` get a wrapper. Neither an audit hook nor a function that the script has
imported can be taken back, so both stay for the life of the process, and do nothing without a
`listener`.
"""

import enum
import functools
import os
import sys
import threading
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any, NamedTuple, Protocol

from resilient.core import imports
from resilient.core.patches import patch
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ResilientError


class Native(NamedTuple):
    """A function that opens a file without an audit event, and the keyword for its path."""

    module: str
    name: str
    keyword: str
    saves: bool

    @property
    def position(self) -> int:
        """The index of the path among the arguments. The data of a save precedes it."""
        return int(self.saves)


NATIVE = (
    Native("torch", "save", "f", saves=True),
    Native("torch", "load", "f", saves=False),  # for `mmap=True`
    Native("torch.jit", "save", "f", saves=True),
    Native("torch.jit", "load", "f", saves=False),
    Native("safetensors", "safe_open", "filename", saves=False),
    Native("safetensors.torch", "safe_open", "filename", saves=False),
    Native("safetensors.torch", "serialize_file", "filename", saves=True),
    Native("safetensors.numpy", "safe_open", "filename", saves=False),
    Native("safetensors.numpy", "serialize_file", "filename", saves=True),
)


class Listener(Protocol):
    """Each method gets absolute paths before the operation, and any thread may call it."""

    def read(self, path: str, *, may_redirect: bool) -> str | None:
        """Return another file that is to be read instead, or None."""

    def write(self, path: str, *, is_exclusive: bool = False, is_link: bool = False) -> None: ...
    def touch(self, path: str) -> None: ...
    def make_directory(self, path: str) -> None: ...
    def delete(self, path: str, *, is_directory: bool) -> None: ...
    def empty_directory(self, path: str) -> None: ...
    def rename(self, source: str, target: str) -> None: ...
    def prepare_move(self, source: str, target: str) -> None: ...
    def crash(self) -> None: ...


listener: Listener | None = None

_EVENTS = frozenset(
    {"open", "os.link", "os.symlink", "os.mkdir", "os.rename", "shutil.move"}
    | {"os.remove", "os.rmdir", "shutil.rmtree", "os.utime", "os.kill"}
)
_SYSTEM_DIRECTORIES = "/dev/", "/proc/", "/sys/", "/run/secrets/", "/var/run/secrets/"
"""A container gets its credentials in the last two. A repeated step needs the present ones."""
_CACHES = "/__pycache__", "/.cache/"
_COMPILERS = (
    *("torch._dynamo.convert_frame", "torch._inductor", "torch.utils.cpp_extension", "triton"),
    "importlib._bootstrap",
)
_ON_THE_WAY = "resilient.core.files", "resilient.core.patches"
_LOADERS = "torch.utils.data", "resilient.core.data"

_thread = threading.local()
_wrappers: dict[Any, Any] = {}  # by the native function


def listen(new: Listener) -> None:
    """Report the operations to this listener, until `listener` is set to None."""
    global listener
    _install()
    listener = new
    # The script may have written `from safetensors import safe_open` before the patch.
    for module in map(sys.modules.get, imports.since_script_began()):
        for native in NATIVE:
            value = getattr(module, "__dict__", {}).get(native.name)
            if any(value is below for below in _wrappers):
                patch(module, native.name, _wrappers.__getitem__)


@functools.cache
def _install() -> None:
    never_compile(_on_event, with_callees=True)
    never_compile(notify, with_callees=True)
    sys.addaudithook(_on_event)
    for native in NATIVE:
        imports.when_imported(native.module, functools.partial(_wrap, native))


def _wrap(native: Native, module: ModuleType) -> None:
    below = getattr(module, native.name, None)
    if below is None or below in _wrappers.values():
        return

    @functools.wraps(below, updated=())
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        index = native.position
        file = args[index] if len(args) > index else kwargs.get(native.keyword)
        if listener is not None and native.saves:
            notify(listener.write, file)
        elif listener is not None and (other := notify(listener.read, file, may_redirect=True)):
            args = args[1:]
            kwargs.pop(native.keyword, None)
            return below(other, *args, **kwargs)
        return below(*args, **kwargs)

    wrapper.__module__ = native.module  # pickle looks the function up there
    patch(module, native.name, lambda _: _wrappers.setdefault(below, wrapper))


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    # Python calls this for each `id()` and `sys._getframe()`, so it must do nothing more for them.
    if event in _EVENTS and listener is not None:
        _report(listener, event, args)


def _report(to: Listener, event: str, args: tuple[Any, ...]) -> None:
    """Report an audit event. Paths that are relative to a descriptor are left out."""
    match event, args:
        case "open", (file, _, int(flags)) if not flags & (os.O_APPEND | os.O_DIRECTORY):
            if not flags & (os.O_WRONLY | os.O_TRUNC | os.O_CREAT):
                notify(to.read, file, may_redirect=False)
            if flags & (os.O_WRONLY | os.O_RDWR):
                notify(to.write, file, is_exclusive=bool(flags & os.O_EXCL))
        case "os.link" | "os.symlink", (_, link, *_, -1):
            notify(to.write, link, is_exclusive=True, is_link=True)
        case "os.utime", (path, *_, -1):
            notify(to.touch, path)
        case "os.mkdir", (path, _, -1):
            notify(to.make_directory, path)
        case "os.remove" | "os.rmdir", (path, -1):
            notify(to.delete, path, is_directory=event == "os.rmdir")
        case "shutil.rmtree", (path, None):  # it ends with `os.rmdir`
            notify(to.empty_directory, path)
        case "os.rename", (source, target, -1, -1):
            notify(to.rename, source, target)
        case "shutil.move", (source, target):
            notify(to.prepare_move, source, target)
        case "os.kill", (pid, number) if number and pid in (0, os.getpid(), os.getppid()):
            notify(to.crash)


def notify[Result](method: Callable[..., Result], *files: Any, **options: bool) -> Result | None:
    """Call a method of the listener with the absolute paths of files, unless they are of no
    interest. The operations of the method itself are not reported.

    A wrong argument or a failing disk is left to the operation, which has a better error for it.
    """
    if getattr(_thread, "is_notifying", False):
        return None
    _thread.is_notifying = True
    try:
        paths = [os.path.abspath(os.fsdecode(file)) for file in files]
        return None if paths and all(map(_is_ignored, paths)) else method(*paths, **options)
    except ResilientError:
        raise
    except OSError, TypeError, ValueError:
        return None
    finally:
        _thread.is_notifying = False


def _is_ignored(path: str) -> bool:
    is_of_system = path.startswith(_SYSTEM_DIRECTORIES) and not path.startswith("/dev/shm/")
    return is_of_system or any(name in path for name in _CACHES)


class Origin(enum.Enum):
    """The code that makes an operation.

    Attributes:
        LOADER: a dataset, while a loader fetches a batch.
        RUNTIME: this package, a compiler or an import.
    """

    SCRIPT = enum.auto()
    LOADER = enum.auto()
    RUNTIME = enum.auto()


def origin() -> Origin:
    """Return the origin of the operation that is being reported."""
    frame: FrameType | None = sys._getframe()
    has_caller = False  # code outside of Python, torch and this package has asked for it
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if module.startswith(_LOADERS):
            return Origin.LOADER
        if module.startswith(_COMPILERS):
            return Origin.RUNTIME
        if package not in ("resilient", "resilient_run"):
            has_caller |= package != "torch" and package not in sys.stdlib_module_names
        elif not module.startswith(_ON_THE_WAY) and "below" not in frame.f_code.co_varnames:
            break  # a patch gets the function `below` it, and only passes a call on
        frame = frame.f_back
    return Origin.SCRIPT if has_caller else Origin.RUNTIME
