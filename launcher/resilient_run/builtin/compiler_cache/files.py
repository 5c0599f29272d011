"""The files in the caches of Inductor and Triton on this node. Each function may block.

A file has a *name* such as "inductor/fxgraph/ab/HASH/HASH", whose first part chooses the directory.
Both compilers derive the path of an entry from all of its inputs. So a file that exists is never
replaced, and an entry of another model or another release is only never used.

All jobs of a user share these caches, and an entry shows the structure of its model. So a node
offers only the files that were written or read since its agent has begun.
"""

import functools
import getpass
import hashlib
import json
import os
import platform
import re
import secrets
import shutil
import stat
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

MAX_FILE_BYTES = 32 << 20
"""The size limit of a shared file. It excludes the precompiled headers of Inductor (150 MB)."""
MAX_BYTES, MAX_FILES = 2 << 30, 50_000
"""A node offers only its newest files up to these limits, and takes no more than this in all."""
MAX_VISITED = 4 * MAX_FILES
MIN_FREE_BYTES = 1 << 30
SETTLE_S = 2.0
"""A younger file is not offered, because some files are written in place."""
BEGAN_S = time.time()
"""The time of day at which this agent has begun. All its trainings count as one job."""

_PART, _HASH = r"\w[\w.+-]{0,200}", r"[\w-]{40}"
_NAME = re.compile(
    rf"(?=.*/{_HASH})(inductor/([a-z0-9]{{2}}|aotautograd|cache|fxgraph|triton)|triton)"
    rf"(/(?!tmp\.){_PART}){{1,4}}",
    re.ASCII,
)
"""Matches the path of a cache entry, and no other file in the directory of the cache. No part of
the path can be "..". Locks and temporary files stay on their node."""


def is_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def is_index(name: str) -> bool:
    """Return whether a file lists the other files of a kernel of Triton."""
    return name.rpartition("/")[2].startswith("__grp__")


@functools.cache
def machine_kind() -> str:
    """Return a word that is equal on two nodes if each can run the machine code of the other one.

    Inductor compiles with `-march=native`, and its keys have only the vector instructions.
    """
    features = ""
    with suppress(OSError), open("/proc/cpuinfo") as file:
        features = next((line for line in file if line.startswith(("flags", "Features"))), "")
    facts = platform.machine(), platform.libc_ver(), sorted(features.split())
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]


class CacheFiles:
    """The two directories that a rank with these environment variables uses."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        inductor = variables.get("TORCHINDUCTOR_CACHE_DIR") or _default_of_inductor()
        home = variables.get("TRITON_HOME") or os.path.expanduser("~")
        triton = variables.get("TRITON_CACHE_DIR") or os.path.join(home, ".triton", "cache")
        self.roots = {"inductor": Path(inductor), "triton": Path(triton)}

    def newest(self) -> dict[str, int]:
        """Return the sizes of the complete files of this job by name, the newest file first."""
        found, total_bytes, sizes = [], 0, dict[str, int]()
        for kind, root in self.roots.items():
            for name, path in islice(_walk(kind, root), MAX_VISITED):
                with suppress(OSError):
                    if is_name(name) and _is_complete(path, status := path.lstat()):
                        found.append((status.st_mtime_ns, name, status.st_size))
        for _, name, size in sorted(found, reverse=True)[:MAX_FILES]:
            if (total_bytes := total_bytes + size) <= MAX_BYTES:
                sizes[name] = size
        return sizes

    def read(self, name: str) -> bytes | None:
        """Return the content of a file, or None if it is gone or is being written."""
        with suppress(OSError):
            path = self._path_of(name)
            with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                content = file.read(MAX_FILE_BYTES + 1) or b""
                status = os.fstat(file.fileno())
            if _is_complete(path, status) and status.st_size == len(content):
                return content
        return None

    def has(self, name: str) -> bool:
        return os.path.lexists(self._path_of(name))

    def has_listed(self, name: str, index: bytes) -> bool:
        """Return whether this node has all files of an index. Some releases of Triton fail if they
        find an index without them."""
        folder = name.rpartition("/")[0]
        with suppress(ValueError, LookupError, TypeError):
            return all(self.has(f"{folder}/{file}") for file in json.loads(index)["child_paths"])
        return False

    def add(self, name: str, content: bytes) -> None:
        """Add a file, so that a compiler sees either all of it or nothing.

        Raises:
            OSError: the disk is nearly full, or a folder is a link or belongs to another user.
        """
        kind, *folders, last = name.split("/")
        path, folder = self._path_of(name), self.roots[kind]
        folder.mkdir(parents=True, exist_ok=True)
        _check_folder(folder, folder.stat())  # the user may have linked the cache to another disk
        if shutil.disk_usage(folder).free < MIN_FREE_BYTES + len(content):
            raise OSError(f"{folder} has less than {MIN_FREE_BYTES >> 30} GiB of free space")
        for part in folders:
            (folder := folder / part).mkdir(exist_ok=True)
            _check_folder(folder, folder.lstat())
        # Inductor reads each file in the folder of a graph, unless its name begins with a dot.
        unfinished = folder / f".{secrets.token_hex(8)}.tmp"
        try:
            mode = 0o755 if last.endswith(".so") else 0o644
            with open(
                os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb"
            ) as file:
                file.write(content)
            if not os.path.lexists(path):
                unfinished.rename(path)
        finally:
            unfinished.unlink(missing_ok=True)

    def _path_of(self, name: str) -> Path:
        if not is_name(name):
            raise ValueError(f"{name!r} is no entry of a cache")
        kind, _, rest = name.partition("/")
        return self.roots[kind] / rest


def _default_of_inductor() -> str:
    try:
        user = re.sub(r'[\\/:*?"<>|]', "_", getpass.getuser())
    except KeyError, OSError:  # a container may have no name for its user
        user = f"uid_{os.getuid()}"
    return os.path.join(tempfile.gettempdir(), f"torchinductor_{user}")


def _walk(name: str, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name and the path of each file below a folder, without following links."""
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            if not entry.is_dir(follow_symlinks=False):
                yield f"{name}/{entry.name}", folder / entry.name
            elif name.count("/") < 4 and entry.name != "locks":
                yield from _walk(f"{name}/{entry.name}", folder / entry.name)


def _is_complete(path: Path, status: os.stat_result) -> bool:
    """Return whether a file may go to other nodes. That of another user or job must not spread."""
    is_own = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid()
    is_settled = abs(time.time() - status.st_mtime) >= SETTLE_S
    # The linker writes a library in place, and makes it executable at its end.
    may_be_linked = path.suffix == ".so" and not status.st_mode & stat.S_IXUSR
    is_half = may_be_linked and path.with_suffix(".cpp").exists()
    is_of_job = is_own and max(status.st_mtime, status.st_atime) >= BEGAN_S
    return is_of_job and is_settled and not is_half and 0 < status.st_size <= MAX_FILE_BYTES


def _check_folder(folder: Path, status: os.stat_result) -> None:
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
        raise OSError(f"{folder} is a link, or belongs to another user")
