"""Defines a code version, and searches for its files.

A script may import a module after hours, so a version has all source files that the script *could*
import from outside of the installed packages. The search for them is bounded, because a script may
lie among millions of files. A file that the search misses is kept from its first import on.
"""

import errno
import hashlib
import importlib.metadata
import itertools
import json
import os
import re
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import msgspec

from resilient.core.imports import is_library
from resilient.ext.updates.source_cache import (
    GENERATED,
    SOURCES,
    VERSIONS,
    SourceCache,
    additions_to,
    source_key,
)

MAIN_LIBRARIES = (
    *("torch", "numpy", "triton", "torchvision", "torchdata", "torchao", "flash_attn"),
    *("transformers", "tokenizers", "datasets", "accelerate", "peft", "trl", "diffusers", "timm"),
    *("lightning", "pytorch_lightning", "deepspeed", "torchtitan", "transformer_engine"),
)
"""The packages whose releases must be equal on all ranks that have imported them."""

PLATFORM = ("torch", "torchgen", "functorch", "resilient", "resilient_run")
"""The packages that belong to no version, even if they are installed from a source tree."""

PYTHON = {"Python": "{}.{}".format(*sys.version_info)}
MAX_FOLDERS, MAX_ENTRIES, MAX_BYTES, MAX_FILE_BYTES = 2000, 2000, 32 << 20, 1 << 20
MAX_BARE_LEVELS = 2  # the search goes through so many levels of folders without a source file
SEARCH_S = 20.0
_CONFIGURATION = (".yaml", ".yml", ".toml", ".gin")
# Scripts also write their results as JSON. So such a file needs a word for it, and none against it.
_FOR_JSON = re.compile(r"(?<![a-z])(conf|config|configuration|cfg|deepspeed)s?(?![a-z])")
_AGAINST_JSON = re.compile(r"(?<![a-z])(out|save|dump|write|log|result|metric|resolved)")
_NO_FILE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


class CodeVersion(msgspec.Struct, frozen=True):
    """The description of a version. The source cache has the content for each checksum.

    Attributes:
        files: the checksum of each source file.
        configuration: the same for files that look like configuration. Their content is not kept.
        releases: those of Python and of the installed main libraries.
        roots: the folders in which the search has begun.
        taken_ns: the time of day at which it has begun.
        gap: how the storage has kept the search from finding all files, or "".
    """

    files: dict[str, str]
    configuration: dict[str, str]
    releases: dict[str, str]
    roots: list[str]
    taken_ns: int
    gap: str = ""

    @property
    def digest(self) -> str:
        parts = self.files, self.configuration, self.releases
        return checksum(json.dumps(parts, sort_keys=True).encode())[:16]

    def put_in(self, cache: SourceCache, digest: str) -> None:
        cache.put(VERSIONS, {digest: as_json(self)})


def as_json(value: object) -> bytes:
    """Encode a value. Unlike msgspec, the module json accepts paths that are not valid UTF-8."""
    return json.dumps(msgspec.to_builtins(value)).encode()


def version_in(cache: SourceCache, digest: str) -> CodeVersion | None:
    """Return a version with the files that were added since its search, or None."""
    if (data := cache.get(VERSIONS, digest)) is None:
        return None
    version = msgspec.convert(json.loads(data), CodeVersion)
    return msgspec.structs.replace(version, files=cache.texts(additions_to(digest)) | version.files)


def checksum(source: bytes) -> str:
    return hashlib.sha256(source).hexdigest()


def read_file(path: str, max_bytes: int = sys.maxsize) -> bytes | None:
    """Return the content of a regular file, or None if it is too large or cannot be read."""
    with suppress(OSError, ValueError):
        return read_if_present(path, max_bytes)
    return None


def read_if_present(path: str, max_bytes: int = sys.maxsize) -> bytes | None:
    """Do the same as `read_file`, but raise OSError if there may be a file that cannot be read."""
    try:
        status = os.stat(path)
        if stat.S_ISREG(status.st_mode) and status.st_size <= max_bytes:
            with open(path, "rb") as file:
                return file.read()
    except OSError as error:
        if error.errno not in _NO_FILE:
            raise OSError(error.errno, error.strerror, path) from None
    return None


def keep(cache: SourceCache, sources: Mapping[str, bytes]) -> dict[str, str]:
    """Put the contents of files in the cache, and return their checksums. The keys are names."""
    files = {name: checksum(source) for name, source in sources.items()}
    cache.put(SOURCES, {source_key(name, files[name]): sources[name] for name in files})
    return files


def installed_releases(path: list[str]) -> dict[str, str]:
    """Return the releases of Python and of the main libraries in these folders."""
    found = dict(PYTHON)
    for name in MAIN_LIBRARIES:
        with suppress(Exception):  # the package is missing, or its metadata is damaged
            package = next(iter(importlib.metadata.distributions(name=name, path=path)))
            found[name] = str(package.version)
    return found


class Folders:
    """Gives a file the same name on each node, wherever this node has the script.

    Args:
        base: the real path of the folder of the script. With `-m`, it is the working directory.
    """

    def __init__(self, base: str) -> None:
        self.base = base
        self._real = {os.sep: os.sep}
        self._names: dict[str, str] = {}

    def name_of(self, path: str) -> str:
        """Return the path from the base if the file is near it, and otherwise the whole path."""
        folder, name = os.path.split(os.path.abspath(path))
        if folder not in self._names:
            self._names[folder] = self.name_of_folder(folder)
        return os.path.join(self._names[folder], name).removeprefix("./")

    def name_of_folder(self, folder: str) -> str:
        folder = self.real(os.path.abspath(folder))
        relative = os.path.relpath(folder, self.base)
        return folder if relative.startswith("../../..") else relative

    def path_of(self, name: str) -> str:
        return os.path.normpath(os.path.join(self.base, name))

    def real(self, folder: str) -> str:
        """Resolve each link only once, because a deployment may turn it to another release."""
        if folder not in self._real:
            parent, name = os.path.split(folder)
            path = os.path.join(self.real(parent if name else os.sep), name)
            self._real[folder] = os.path.realpath(path) if os.path.islink(path) else path
        return self._real[folder]


def take(
    cache: SourceCache,
    folders: Folders,
    roots: Iterable[str],
    known: Mapping[str, bytes],
    arguments: Sequence[str],
    releases: dict[str, str],
) -> CodeVersion:
    """Search for the source files, put their contents in the source cache, and return the version.

    Args:
        roots: the names of the folders to search.
        known: files that belong to the version with this content, whatever the search finds.
        arguments: those of the script, which may name configuration files.
    """
    taken_ns, roots = time.time_ns(), list(dict.fromkeys(roots))
    search = _SourceSearch(folders)
    # A mount that the script never uses may hang, and must not keep the job from starting.
    thread = threading.Thread(target=search.run, args=(roots, arguments), daemon=True)
    thread.start()
    thread.join(SEARCH_S)
    gap = f"it has taken more than {SEARCH_S:g} s" if thread.is_alive() else search.error
    search.is_over = True
    sources, generated = {**search.sources, **known}, cache.keys(GENERATED)
    files = keep(cache, {name: sources[name] for name in sources if name not in generated})
    return CodeVersion(files, dict(search.configuration), releases, roots, taken_ns, gap)


class _SourceSearch:
    """A search that visits packages first, and other folders in the order of their depth."""

    def __init__(self, folders: Folders) -> None:
        self.sources: dict[str, bytes] = {}
        self.configuration: dict[str, str] = {}
        self.is_over = False
        self.error = ""
        self._folders, self._num_bytes = folders, 0

    def run(self, roots: Collection[str], arguments: Sequence[str]) -> None:
        for before, argument in itertools.pairwise(["", *arguments]):
            option, _, path = argument.rpartition("=")
            option = option or (before if before.startswith("-") else "")
            is_only = [path] == [*arguments]  # the usual way to configure a script with Trainer
            context = "conf" if is_only else " ".join([option, *path.split(os.sep)[-2:]])
            if path.endswith(_CONFIGURATION) or _is_json_input(os.path.basename(path), context):
                self._add(path)
        first = deque((self._folders.path_of(root), 0) for root in roots)
        later, seen = deque[tuple[str, int]](), set[str]()
        while (first or later) and len(seen) < MAX_FOLDERS and not self.is_over:
            folder, num_bare = (first or later).popleft()
            if (folder := self._folders.real(folder)) in seen:
                continue
            seen.add(folder)
            with self._noting_errors():
                modules, inner = self._visit(folder)
                num_bare = 0 if modules else num_bare + 1
                if num_bare <= MAX_BARE_LEVELS:
                    queue = first if "__init__.py" in modules else later
                    queue.extend((path, num_bare) for path in inner)

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            # The script cannot import what is missing or forbidden either.
            if error.errno not in _NO_FILE and not isinstance(error, PermissionError):
                self.error = str(error)

    def _visit(self, folder: str) -> tuple[list[str], list[str]]:
        """Add the files of a folder. Return its modules, and the folders that may have more."""
        with os.scandir(folder) as listing:
            entries = sorted(itertools.islice(listing, MAX_ENTRIES + 1), key=lambda one: one.name)
        if len(entries) > MAX_ENTRIES or any(entry.name == "pyvenv.cfg" for entry in entries):
            return [], []
        parts = self._folders.name_of_folder(folder).split(os.sep)
        has_options = parts == ["."] or any(part.startswith(("conf", "cfg")) for part in parts)
        modules = [entry.name for entry in entries if entry.name.endswith(".py")]
        for entry in entries:
            is_json = has_options and _is_json_input(entry.name, " ".join(parts))
            if is_json or entry.name.endswith((".py", *_CONFIGURATION) if has_options else ".py"):
                self._add(entry.path)
        return modules, [entry.path for entry in entries if _may_be_package(entry, folder)]

    def _add(self, path: str) -> None:
        content = None
        with self._noting_errors():
            content = None if self.is_over else read_if_present(path, MAX_FILE_BYTES)
        if content is None:
            return
        if path.endswith(".py"):
            self.sources[self._folders.name_of(path)] = content
        else:
            self.configuration[self._folders.name_of(path)] = checksum(content)
        self._num_bytes += len(content)
        self.is_over |= self._num_bytes > MAX_BYTES


def _is_json_input(name: str, context: str) -> bool:
    """Guess whether a file is configuration in JSON. context: its folders, or its argument."""
    if not name.endswith(".json") or _AGAINST_JSON.search(f"{context} {name}".lower()):
        return False
    return bool(_FOR_JSON.search(context.lower()))


def _may_be_package(entry: os.DirEntry[str], parent: str) -> bool:
    if not entry.name.isidentifier() or entry.name == "__pycache__":
        return False
    if entry.name in PLATFORM and not os.path.exists(os.path.join(parent, "__init__.py")):
        return False
    if is_library(entry.path + os.sep) and not is_library(parent):
        return False
    if entry.is_symlink():  # most links lead to data
        return os.path.exists(os.path.join(entry.path, "__init__.py"))
    return entry.is_dir()
