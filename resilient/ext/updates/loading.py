"""Gives a process the source files of its code version, whatever the disk has by now.

The first processes of a job import from disk, and remember what they have read. A script without a
train function never gets further, so it behaves as under torchrun. At the train function, one
process of each node takes a version (version.py) and puts it in the source cache. The leader
chooses one of these versions for the job. From then on, each import gets its source from the source
cache. Only the source is replaced, so a module has its usual path and its usual loader.

**A file of the version is taken from the version, whenever and by whomever it was changed.** Only
the script can make an exception. Such a *generated* file is read from disk, and is never compared:

* a file that has the line `NOT_KEPT`;
* a file that has changed when a process loads it a second time, as with `importlib.reload`. A line
  names this file.
"""

import importlib
import io
import linecache
import os
import runpy
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import cache_from_source, decode_source, spec_from_file_location
from multiprocessing import spawn, util
from typing import Any

from resilient.core.imports import is_library
from resilient.core.patches import around, patch
from resilient.core.protocol.startup import ChildStart
from resilient.errors import ConfigError
from resilient.ext.updates import source_cache as tables
from resilient.ext.updates import version as versions
from resilient.ext.updates.inputs import Keeping, SetUpFiles
from resilient.ext.updates.source_cache import (
    GENERATED,
    IMPORTED,
    SOURCES,
    SourceCache,
    additions_to,
    source_key,
)
from resilient.ext.updates.version import CodeVersion, Folders, checksum, read_file, version_in
from resilient.notices import warn

NOT_KEPT = "# resilient: read from disk"
_ADVICE = f"If the script writes this file, give it the line `{NOT_KEPT}`"
POLL_S = 0.005


class ProcessCode:
    """The code of this process. It does nothing in a process that no agent has started.

    Attributes:
        digest: names the version of this process; "" while it has none.
        loaded: the source that this process runs, by the path of each file.
        inputs: None in a process that no agent has started.
    """

    def __init__(self) -> None:
        self.digest = ""
        self.loaded: dict[str, bytes] = {}
        self.inputs: SetUpFiles | None = None
        self._awaits_script = False  # no loaded file has mentioned this package yet
        self._cache: SourceCache
        self._folders: Folders
        self._version: CodeVersion | None = None
        self._is_watching = self._has_begun = False
        self._is_of_job = False  # the leader has named `digest`
        self._package = ""  # that of `-m`, which belongs to the script even if it is installed
        self._first_path: list[str] = []
        self._kept_folders: set[str] = set()
        self._loads: set[tuple[str, str]] = set()  # modules and paths, without those of older calls
        self._loads_of_preamble: set[tuple[str, str]] | None = None
        self._run: tuple[object, bytes | None] = None, None  # see `_open_code`

    # ------------------------------------------------------------ the life of a process

    def watch(self, module: str = "") -> None:
        """Remember the source of each later import. module: the argument of `-m`."""
        self._package = module.partition(".")[0] or self._package
        if not self._is_watching:
            self._is_watching = True
            patch(SourceFileLoader, "get_code", self._wrap_get_code)
            patch(io, "open_code", around(self._open_code))

    def begin(self, paths: tuple[str, ...], base: str, digest: str, module: str = "") -> bool:
        """Prepare a new process for the script.

        Args:
            paths, base: see `SourceCache` and `Folders`.
            digest: the version that the leader has named, or "".

        Returns:
            False if the zygote has imported files of another version.

        Raises:
            ConfigError: this node cannot get the version.
        """
        self.watch(module)
        self._cache, self._folders, self._has_begun = SourceCache(paths), Folders(base), True
        self.inputs, self._awaits_script = SetUpFiles(self._folders, self._keeping), True
        self._first_path, self._is_of_job = sys.path[1:], bool(digest)
        self.digest = digest or self._cache.text(tables.FIRST, "")
        version = self._wait_for(self.digest) if self.digest else None
        return version is None or self._use(self.digest, version)

    def reach_train_function(self) -> None:
        """Take a version, unless this process has one."""
        self._awaits_script = False
        self.end_set_up()
        if self._has_begun and self._version is None:
            try:
                digest, version = self._take(self.digest)
                self._use(digest, version)
            except OSError as error:
                text = f"the code cannot be kept, so do not edit it while the job runs: {error}"
                warn("code not kept", text)

    def enter(self, digest: str) -> bool:
        """Begin the set-up of a generation. Return False if its version needs a new process."""
        if not (self._has_begun and digest):
            return True
        if self._loads_of_preamble is None:
            self._loads_of_preamble = self._loads
        self._loads = set(self._loads_of_preamble)
        if digest != self.digest or self._version is None:
            if self._is_of_job and digest != self.digest:
                return False
            if not self._use(digest, self._wait_for(digest) or self._take(digest)[1]):
                return False
        self._is_of_job = True
        return True

    def begin_set_up(self, training: int, *, is_repeated: bool) -> None:
        """Keep the text files that the following code reads, until `end_set_up`."""
        if self.inputs is not None:
            self.inputs.begin(training, is_repeated=is_repeated)

    def end_set_up(self) -> None:
        if self.inputs is not None:
            self.inputs.end()

    def _keeping(self) -> Keeping | None:
        if self._version is None:
            return None
        return Keeping(self._cache, self.digest, self._version.taken_ns)

    def describe(self) -> dict[str, tuple[str, bool]]:
        """Return the releases and the checksums that the ranks compare before they train."""
        if self._version is None:
            return {}
        found = {name: (release, True) for name, release in _imported_releases().items()}
        self._note(IMPORTED, dict.fromkeys(found, ""))
        for name, source in self._own_files().items():
            found[name] = checksum(source)[:16], bool(self._checksum_of(name))
        if self.inputs is not None:
            found |= {name: (value, False) for name, value in self.inputs.seen.items()}
        return found | {"the code version": (self.digest, True)}

    # ------------------------------------------------------------ getting a version

    def _wait_for(self, digest: str) -> CodeVersion | None:
        """Wait until the agent has a version. None: this node must take it from its own files."""
        while (version := version_in(self._cache, digest)) is None:
            if self._cache.has(tables.LOST, digest):
                break
            if refusal := self._cache.text(tables.REFUSALS, digest):
                raise ConfigError(refusal)
            time.sleep(POLL_S)
        return version

    def _take(self, lost: str) -> tuple[str, CodeVersion]:
        """Return the version of this node's files. lost: the digest that it gets, or ""."""
        # The others wait for longer than a search can take, or each would repeat a slow one.
        cache, until_s = self._cache, time.monotonic() + 2 * versions.SEARCH_S
        self._note_loaded()
        pid = cache.claim(f"search {lost}")
        while True:
            digest = lost or cache.text(tables.FIRST, "")
            if (version := version_in(cache, digest)) is not None:
                return digest, version
            if pid != os.getpid() and os.path.exists(f"/proc/{pid}") and time.monotonic() < until_s:
                time.sleep(POLL_S)
                continue
            roots = map(self._folders.name_of_folder, self._roots())
            releases = versions.installed_releases(self._first_path)
            own = self._own_files()
            version = versions.take(cache, self._folders, roots, own, sys.argv[1:], releases)
            if version.gap:
                warn(
                    "code not kept",
                    f"the search for the script's modules is incomplete: {version.gap}. An edit "
                    "may reach a module that the job has not imported yet",
                )
            version.put_in(cache, lost or version.digest)
            cache.put(tables.FIRST, {"": lost or version.digest})

    def _roots(self) -> list[str]:
        """Return the folders from which the script imports, with the most likely ones first."""
        packages = [os.path.dirname(path) for path in [*self.loaded] if "/__init__." in path]
        others = [self._folders.base, *(entry for entry in sys.path if isinstance(entry, str))]
        for finder in sys.meta_path:  # `pip install -e` may add a finder instead of a folder
            if (module := str(getattr(finder, "__module__", ""))).startswith("__editable__"):
                places = getattr(sys.modules.get(module), "MAPPING", {})
                others += [places[name] for name in places if name not in versions.PLATFORM]
        return [*packages, *(folder for folder in others if not is_library(folder))]

    def _use(self, digest: str, version: CodeVersion) -> bool:
        """Take all further files from a version, if it has those that this process has loaded."""
        own = self._own_files()
        checksums = {name: checksum(source) for name, source in own.items()}
        if any(version.files.get(name, value) != value for name, value in checksums.items()):
            return False
        self._note_loaded()
        for name in own.keys() - version.files.keys():
            self._add(digest, name, own[name])
        if self._version is None:
            if sys.excepthook is sys.__excepthook__:  # this one would show the lines on disk
                patch(sys, "excepthook", lambda _: traceback.print_exception)
            patch(linecache, "updatecache", around(self._read_lines))
            patch(spawn, "get_preparation_data", around(self._prepare_child))
            patch(util, "spawnv_passfds", around(self._start_program))
            is_usual = PathFinder in sys.meta_path
            sys.meta_path.insert(sys.meta_path.index(PathFinder) if is_usual else 0, self)
        self.digest, self._version = digest, version
        if self.inputs is not None:
            self.inputs.keep_preamble(Keeping(self._cache, digest, version.taken_ns))
        folders = {os.path.dirname(name) for name in version.files}
        self._kept_folders = set(map(self._folders.path_of, folders))
        return True

    def _own_files(self) -> dict[str, bytes]:
        """Return the loaded files that are not generated, by their names."""
        name_of, generated = self._folders.name_of, self._cache.keys(GENERATED)
        files = {name_of(path): source for path, source in dict(self.loaded).items()}
        generated.update(name for name in files if _opts_out(files[name]))
        return {name: source for name, source in files.items() if name not in generated}

    def _note_loaded(self) -> None:
        for path, source in dict(self.loaded).items():
            if _opts_out(source):
                self._note_generated(self._folders.name_of(path), source)
        self._note(IMPORTED, dict.fromkeys([*self._own_files(), *_imported_releases()], ""))

    def _note_generated(self, name: str, source: bytes) -> None:
        self._note(GENERATED, {name: checksum(source)})
        self._note(tables.loads_of(name), {checksum(source): ""})

    def _note(self, table: str, values: dict[str, str]) -> None:
        with suppress(OSError):  # a full memory must not fail an import
            self._cache.put(table, values)

    def _add(self, digest: str, name: str, source: bytes) -> None:
        with suppress(OSError):  # the ranks still compare the file
            self._cache.put(additions_to(digest), versions.keep(self._cache, {name: source}))

    # ------------------------------------------------------------ choosing the source of a file

    def load(self, module: str, path: str) -> bytes | None:
        """Return the source that this process must run for a file. None: there is none."""
        source = read_file(path)
        if self._version is not None:
            with suppress(FileNotFoundError):  # a daemon of the script has outlived the agent
                source = self._choose(module, path, source)
        if source is not None:
            self.loaded[path] = source
            self._loads.add((module, path))
            linecache.cache.pop(path, None)
            if self._awaits_script and b"resilient" in source:  # other scripts keep Python's `open`
                self._awaits_script = False
                self.begin_set_up(0, is_repeated=self._version is not None)
        return source

    def _choose(self, module: str, path: str, on_disk: bytes | None) -> bytes | None:
        name = self._folders.name_of(path)
        kept = self._cache.get(SOURCES, source_key(name, self._checksum_of(name)))
        if on_disk is not None and self._is_generated(module, path, on_disk, kept):
            self._note_generated(name, on_disk)
            return on_disk
        is_first = not self._cache.has(IMPORTED, name)
        self._note(IMPORTED, {name: ""})
        if kept is None:
            return None if on_disk is None else self._take_unknown(name, path, on_disk)
        if kept != on_disk:
            text = f"{name} is different on disk, but the job keeps its own version of each module"
            warn(f"edit of {name}" if is_first else "edits", f"{text}. {_ADVICE}")
        return kept

    def _is_generated(self, module: str, path: str, on_disk: bytes, kept: bytes | None) -> bool:
        name = self._folders.name_of(path)
        if _opts_out(on_disk if kept is None else kept):
            return True
        if first := self._cache.text(GENERATED, name):
            has_changed = first != checksum(on_disk)
        else:
            is_again = (module, path) in self._loads or _is_reloading(module)
            has_changed = is_again and on_disk != self.loaded.get(path, kept)
        if has_changed:
            warn(
                f"reload of {name}",
                f"{name} has changed, and is read from disk because the script seems to write or "
                "to reload it. The ranks may run different versions of this file",
            )
        return bool(first) or has_changed

    def _take_unknown(self, name: str, path: str, on_disk: bytes) -> bytes:
        """Return the source of a file that the cache lacks, and keep it if it is an old file."""
        assert self._version is not None
        if wanted := self._checksum_of(name):
            if wanted == checksum(on_disk):  # else the ranks compare their code
                self._add(self.digest, name, on_disk)
        elif _times_ns(path)[0] < self._version.taken_ns:
            self._add(self.digest, name, on_disk)
        elif os.path.dirname(self._folders.path_of(name)) in self._kept_folders:
            self._note(tables.loads_of(name), {checksum(on_disk): ""})
            text = f"{name} is newer than the job's code, and is read from disk. {_ADVICE}"
            warn("new module", text)
        return on_disk

    def _checksum_of(self, name: str) -> str:
        """Return the checksum that a file has in the version, or ""."""
        assert self._version is not None
        return self._version.files.get(name) or self._cache.text(additions_to(self.digest), name)

    # ------------------------------------------------------------ Python's ways to a source

    def _wrap_get_code(self, below: Callable[..., Any]) -> Callable[..., Any]:
        def get_code(loader: SourceFileLoader, fullname: str) -> Any:
            path, package = os.fspath(loader.path), loader.name.partition(".")[0]
            if package in versions.PLATFORM or (is_library(path) and package != self._package):
                return below(loader, fullname)
            if (source := self.load(loader.name, os.path.abspath(path))) is None:
                return below(loader, fullname)
            # Python accepts a compiled file after an edit that keeps the size and the second.
            with suppress(OSError, SyntaxError, ValueError):
                times_ns = _times_ns(path)
                if read_file(path) == source:
                    code, compiled_ns = below(loader, fullname), _times_ns(cache_from_source(path))
                    if _times_ns(path) == times_ns and not 0 < compiled_ns[1] <= times_ns[1]:
                        return code
            return loader.source_to_code(source, path)

        return get_code

    def _open_code(self, below: Any, path: str) -> Any:
        """Serve `runpy.run_path`, which opens a file twice from one frame."""
        caller, (last_caller, source) = sys._getframe(1), self._run
        if caller.f_globals is not vars(runpy) or path.endswith(".pyc") or is_library(path):
            return below(path)
        if caller is last_caller:
            self._run = None, None
        elif (source := self.load("run_path", os.path.abspath(path))) is not None:
            self._run = caller, source
        return below(path) if source is None else io.BytesIO(source)

    def find_spec(self, module: str, path: Sequence[str] | None, target: Any = None) -> Any:
        """Find a module of the version, even if its file was deleted or has become a package."""
        assert self._version is not None
        entries = [entry for entry in (sys.path if path is None else path) if type(entry) is str]
        portions = []
        for index, entry in enumerate(entries):
            if is_library(entry) and module.partition(".")[0] != self._package:
                continue
            with suppress(OSError):  # the working directory may be gone
                stem = os.path.join(os.path.abspath(entry), module.rpartition(".")[2])
                for file in (f"{stem}/__init__.py", f"{stem}.py"):
                    if self._folders.name_of(file) in self._version.files:
                        return _spec_of(module, file, entries[: index + 1])
                if self._folders.real(stem) in self._kept_folders and not os.path.isdir(stem):
                    portions.append(stem)
        if not portions or PathFinder.find_spec(module, entries) is not None:
            return None
        spec = ModuleSpec(module, None, is_package=True)
        spec.submodule_search_locations = portions
        return spec

    def _read_lines(self, below: Any, filename: str, *args: Any, **kwargs: Any) -> Any:
        """Give `inspect` and `traceback` the source that runs."""
        with suppress(OSError, SyntaxError, ValueError, TypeError, KeyError):
            source = self.loaded[os.path.abspath(filename)]
            lines = [f"{line}\n" for line in decode_source(source).removesuffix("\n").split("\n")]
            # Without a time, `checkcache` does not compare the entry with the disk.
            linecache.cache[filename] = len(source), None, lines, filename
            return lines
        return below(filename, *args, **kwargs)

    def _prepare_child(self, below: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Give the version to a process that `multiprocessing` starts in a fresh interpreter."""
        start = ChildStart(_begin_in_child, *self._arguments_of_child())
        return {**below(*args, **kwargs), "resilient": start}

    def _start_program(self, below: Any, path: Any, command: Sequence[Any], fds: Any) -> Any:
        """Give the version to a fork server, which imports the script before it has a child."""
        begin = f"from {__name__} import CODE; CODE.begin{self._arguments_of_child()!a}; "
        words = list(command)
        if "-c" in words and "multiprocessing.forkserver" in words[index := words.index("-c") + 1]:
            words[index] = begin + words[index]
        return below(path, words, fds)

    def _arguments_of_child(self) -> tuple[Any, ...]:
        return self._cache.paths, self._folders.base, self.digest, self._package


CODE = ProcessCode()


def _begin_in_child(*arguments: Any) -> None:
    CODE.begin(*arguments)


def _spec_of(module: str, file: str, entries: list[str]) -> ModuleSpec | None:
    """Return the spec for a kept file in the last of these folders. None: Python finds this file
    itself, or finds something that has always come before it."""
    usual = PathFinder.find_spec(module, entries)
    origin = os.path.abspath(usual.origin) if usual is not None and usual.origin else ""
    stem = file.removesuffix(".py").removesuffix("/__init__")
    is_moved = origin in (f"{stem}.py", f"{stem}/__init__.py") and not os.path.exists(file)
    return spec_from_file_location(module, file) if is_moved or not origin else None


def _opts_out(source: bytes) -> bool:
    return f"\n{NOT_KEPT}".encode() in b"\n" + source


def _is_reloading(module: str) -> bool:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    reloads = (frame for frame in frames if frame.f_globals is vars(importlib))
    return any(f.f_code.co_name == "reload" and f.f_locals.get("name") == module for f in reloads)


def _times_ns(path: str) -> tuple[int, int]:
    """Return the times at which a file was modified and changed, or zeros."""
    with suppress(OSError):
        status = os.stat(path)
        return status.st_mtime_ns, status.st_ctime_ns
    return 0, 0


def _imported_releases() -> dict[str, str]:
    modules = {name: sys.modules.get(name) for name in versions.MAIN_LIBRARIES}
    found = {name: getattr(modules[name], "__version__", None) for name in modules}
    return versions.PYTHON | {name: str(release) for name, release in found.items() if release}
