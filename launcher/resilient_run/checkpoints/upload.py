"""Copies the checkpoints of a job to object storage, and back to a node with an empty disk.

The agent uses `CheckpointCopies`, which starts a separate process for each transfer. So neither the
training nor the event loop of the agent waits for the network, and a transfer can be killed at any
moment.

Each upload makes a new directory in the storage, such as `step-00000500-1798000000000000000`. It
writes `index.json` last. So a directory with this file is complete. A directory without it is
left from an interrupted upload, and a later upload removes it.

Frozen parameters are uploaded once. After that, the storage copies them from the last upload.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import resource
import secrets
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path, PurePath
from typing import Any

import msgspec

from resilient.errors import ConfigError
from resilient.protocol.startup import GIVEN_UP, CheckpointOptions
from resilient.protocol.wire import FROZEN, checkpoint_name
from resilient.stderr import one_line
from resilient_run.lifeline import Lifeline
from resilient_run.waits import wait_until_stuck

POLL_S = 0.25
RETRY_S = 30.0
PATIENCE_S = 5.0
"""If the last upload takes longer, one line says that the job waits for it."""
LAST_UPLOAD_S = 1800.0
INDEX = "index.json"

_ON_DISK = re.compile(r"step-(\d{8,})")
_COPY = re.compile(r"step-(\d{8,})-(\d{19,})")
_DONE, _FAILED = "done", "failed: "  # the beginnings of the last line of a transfer process
_STORED = "stored: "  # the beginning of a line with the newest complete step in the storage


# ---------------------------------------------------------------- in the agent


class CheckpointCopies:
    """Uploads and downloads the checkpoints of one agent.

    Args:
        checkpoints: the options for the disk. As many checkpoints stay in the storage.
        url: the place in the object storage. "": nothing is copied.
        newest: returns the newest step on disk, or None if another node has to upload it.
        say: prints one line for the user.
        stored: is called with each new value of `stored_step`.
        timeout_s: a transfer is killed if it does nothing for this time.

    Attributes:
        stored_step: the newest complete step in the storage after the last transfer, or None.
    """

    def __init__(
        self,
        checkpoints: CheckpointOptions,
        url: str,
        newest: Callable[[], int | None],
        say: Callable[[str], None],
        stored: Callable[[int], None],
        timeout_s: float,
    ) -> None:
        self._checkpoints, self._url, self._timeout_s = checkpoints, url, timeout_s
        self._newest_on_disk, self._say, self._stored = newest, say, stored
        self.stored_step: int | None = None
        self._uploads: asyncio.Task[None] | None = None

    def _newest(self) -> int | None:
        """Return the step to upload. Until the job has gone back for `--resume-from`, the newest
        checkpoint is one that it gives up."""
        return None if self._checkpoints.chosen_step() else self._newest_on_disk()

    async def start(self) -> None:
        """Download the newest checkpoint if the disk has only older ones. Then start to upload.

        Raises:
            ConfigError: the storage cannot be used.
        """
        if self._url:
            if error := await self._transfer("download"):
                raise ConfigError(f"--checkpoint-copy-to {self._url}: {error}")
            if 0 < self._checkpoints.chosen_step() < (self.stored_step or 0):
                raise ConfigError(
                    f"--checkpoint-copy-to {self._url} has step {self.stored_step}, from which a "
                    "later start would continue in spite of --resume-from: choose another URL"
                )
            self._ending = asyncio.get_running_loop().create_future()
            self._uploads = asyncio.create_task(self._upload_all())

    async def finish(self) -> None:
        """Upload the last checkpoint, after all workers have ended."""
        if self._uploads is None or self._newest() is None:
            return
        self._ending.set_result(None)
        done, _ = await asyncio.wait([self._uploads], timeout=PATIENCE_S)
        if not done:
            self._say(f"waiting for the upload of the last checkpoint to {self._url}")
            await asyncio.wait([self._uploads], timeout=LAST_UPLOAD_S)
        if not self._uploads.done() or self._uploads.cancelled():
            self._say(f"the last checkpoint was not copied to {self._url}: there was no time left")

    def cancel(self) -> None:
        """Stop all uploads."""
        if self._uploads is not None:
            self._uploads.cancel()

    async def _upload_all(self) -> None:
        copied: int | None = 0
        last_error, wait_s, is_last = "", POLL_S, False
        while not is_last:
            await asyncio.wait([self._ending], timeout=wait_s)
            is_last, step = self._ending.done(), self._newest()
            if step is not None and _returns(Path(self._checkpoints.directory)):
                copied = None
            if step in (copied, None) and not is_last:
                continue
            error = await self._transfer("upload")
            if error and (is_last or error != last_error):
                self._say(f"the newest checkpoint was not copied to {self._url}: {error}")
            if not error:
                copied = step
            last_error, wait_s = error, RETRY_S if error else POLL_S

    async def _transfer(self, action: str) -> str:
        """Run a transfer in another process. Return why it has failed, or ""."""
        arguments = (action, self._checkpoints.directory, self._url, str(self._checkpoints.keep))
        try:
            process = subprocess.Popen(
                [sys.executable, "-u", "-m", __name__, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # so that Ctrl-C does not interrupt the upload
            )
            lifeline = Lifeline(process.pid)
        except OSError as error:
            return str(error)
        # The last line has the result. The exit code can be lost if the agent is process 1 of a
        # container.
        result = f"{_FAILED}the process of the transfer was killed"
        lines = asyncio.StreamReader()

        async def kill_if_stuck() -> None:  # otherwise no later checkpoint would be uploaded
            nonlocal result
            how = await wait_until_stuck(process.pid, self._timeout_s)
            result = f"{_FAILED}the process of the transfer {how}"
            lifeline.close()

        watch = asyncio.create_task(kill_if_stuck())
        try:
            await asyncio.get_running_loop().connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(lines), process.stdout
            )
            async for data in lines:
                line = data.decode(errors="replace").rstrip("\n")
                if line.startswith((_DONE, _FAILED)):
                    result = line
                elif line.startswith(_STORED):
                    self.stored_step = int(line.removeprefix(_STORED))
                    self._stored(self.stored_step)
                else:
                    self._say(line)
        finally:
            watch.cancel()
            lifeline.close()  # this kills the process, if this task was cancelled
        return "" if result == _DONE else result.removeprefix(_FAILED)


# ---------------------------------------------------------------- in the process of a transfer


class _FileIndex(msgspec.Struct):
    """The part of the index that a transfer needs: size and CRC-32 of each file, by its path."""

    files: dict[str, tuple[int, int]]


def _files_of(index: bytes) -> dict[str, tuple[int, int]]:
    """Return size and CRC-32 of the files in an index. Raises ValueError."""
    try:
        files = msgspec.json.decode(index, type=_FileIndex).files
    except msgspec.MsgspecError as error:
        raise ValueError(f"{INDEX} is damaged: {error}") from None
    for name in map(PurePath, files):
        if name.is_absolute() or ".." in name.parts:
            raise ValueError(f"{INDEX} names a file outside the checkpoint: {str(name)!r}")
    return files


def _on_disk(directory: Path) -> Iterator[tuple[int, Path]]:
    """Yield the checkpoints of which all files have the right size, newest first."""
    names = os.listdir(directory) if directory.is_dir() else []
    steps = [int(match[1]) for name in names if (match := _ON_DISK.fullmatch(name))]
    for step in sorted(steps, reverse=True):
        path = directory / checkpoint_name(step)
        with suppress(OSError, ValueError):
            files = _files_of((path / INDEX).read_bytes())
            if all((path / name).stat().st_size == size for name, (size, _) in files.items()):
                yield step, path


def _returns(directory: Path) -> list[int]:
    """Return the steps to which roll-backs have returned since the last transfer."""
    try:
        return [int(word) for word in (directory / GIVEN_UP).read_text().split()]
    except (OSError, ValueError):
        return []


def _check(path: Path | str, name: str, size: int, checksum: int) -> None:
    """Make a local file durable. Raise ValueError if it is damaged."""
    found = 0
    with open(path, "rb") as file:
        while block := file.read(1 << 20):
            found = zlib.crc32(block, found)
        os.fsync(file.fileno())
        if (file.tell(), found) != (size, checksum):
            raise ValueError(f"{name} is damaged")


class Storage:
    """The checkpoints at one URL of an object storage.

    Args:
        keep: the number of checkpoints that stay there.
    """

    def __init__(self, url: str, keep: int) -> None:
        import fsspec

        # Other nodes change the storage, too, so listings must not be cached. The client keeps up
        # to 500 MB of each file in memory, so only a few files are transferred at the same time.
        fs, root = fsspec.url_to_fs(url, use_listings_cache=False)
        fs.batch_size = 4  # s3fs does not accept this as an argument
        self.fs: Any = fs
        self.url, self.root, self._keep = url, root.rstrip("/"), keep
        if "file" in fs.protocol:
            fs.auto_mkdir = True

    def check_access(self) -> None:
        """Write a file and remove it, so that a mistake is found when the job starts."""
        path = f"{self.root}/.access-{secrets.token_hex(8)}"
        self.fs.pipe_file(path, b"resilient")
        self.fs.rm_file(path)

    def copies(self) -> list[tuple[int, str]]:
        """Return step and path of all uploads, newest first. Some of them may be incomplete."""
        try:
            names = [PurePath(path).name for path in self.fs.ls(self.root, detail=False)]
        except FileNotFoundError:  # nothing was uploaded yet
            return []
        found = [(int(m[1]), int(m[2]), m[0]) for name in names if (m := _COPY.fullmatch(name))]
        return [(step, f"{self.root}/{name}") for step, _, name in sorted(found, reverse=True)]

    def index(self, copy: str) -> bytes:
        """Return the index of an upload, or b"" if the upload is incomplete."""
        try:
            return bytes(self.fs.cat_file(f"{copy}/{INDEX}"))
        except FileNotFoundError:
            return b""

    def upload(self, directory: Path) -> None:
        """Upload the newest checkpoint if the storage does not have it. Then remove old ones."""
        for step, path in _on_disk(directory):
            with ExitStack() as stack:
                try:
                    index = (path / INDEX).read_bytes()
                    files = [stack.enter_context(open(path / n, "rb")) for n in _files_of(index)]
                except FileNotFoundError:
                    continue  # the job has removed this checkpoint, because there are newer ones
                copies = [copy for its_step, copy in self.copies() if its_step == step]
                copy = next((copy for copy in copies if self.index(copy) == index), "")
                if not copy:
                    copy = f"{self.root}/{checkpoint_name(step)}-{time.time_ns():019d}"
                    # Open files stay readable if the job removes the checkpoint now.
                    self._send([f"/proc/self/fd/{file.fileno()}" for file in files], index, copy)
            self._remove_old(copy)
            return

    def _send(self, paths: list[str], index: bytes, copy: str) -> None:
        files = _files_of(index)
        sizes = {f"{copy}/{name}": size for name, (size, _) in files.items()}
        reused = self._reuse({name: its for name, its in files.items() if FROZEN in name}, copy)
        new = {name: path for name, path in zip(files, paths, strict=True) if name not in reused}
        for name in (its for its in new if FROZEN in its):  # all later uploads will depend on it
            _check(new[name], name, *files[name])
        self.fs.put(list(new.values()), [f"{copy}/{name}" for name in new])
        found = self.fs.find(copy, detail=True)
        if {path: details["size"] for path, details in found.items()} != sizes:
            raise OSError("files are missing in the storage after the upload")
        self.fs.pipe_file(f"{copy}/{INDEX}", index)

    def _reuse(self, files: dict[str, tuple[int, int]], copy: str) -> set[str]:
        """Take those of these files from the last upload that it has. Return their names."""
        uploads = (its for _, its in self.copies() if self.index(its)) if files else iter(())
        reused: set[str] = set()
        # Each kind of storage has errors of its own, and an upload is always right.
        with suppress(Exception):
            last = next(uploads)
            for name, measures in sorted(files.items() & _files_of(self.index(last)).items()):
                self._copy_inside(f"{last}/{name}", f"{copy}/{name}", *measures)
                reused.add(name)
        return reused

    def _copy_inside(self, source: str, target: str, size: int, checksum: int) -> None:
        """Copy a file within the storage. Raise ValueError if it is known to be damaged."""
        if "file" in self.fs.protocol:
            _check(source, source, size, checksum)
            Path(target).parent.mkdir(exist_ok=True)
            os.link(source, target)
        elif self.fs.size(source) == size:
            self.fs.cp_file(source, target)
        else:
            raise ValueError(f"{source} is damaged")

    def _remove_old(self, newest: str) -> None:
        """Remove all uploads that are older than this one, except the newest complete ones.

        Newer uploads may come from another node, which has taken over rank 0.
        """
        kept: set[int] = set()
        for step, copy in self.copies():
            if not kept and copy != newest:
                continue
            if len(kept) < self._keep and step not in kept and self.index(copy):
                kept.add(step)
                continue
            for path, is_directory in ((f"{copy}/{INDEX}", False), (copy, True)):
                with suppress(FileNotFoundError):
                    self.fs.rm(path, recursive=is_directory)

    def give_up(self, directory: Path, steps: list[int]) -> None:
        """Make the uploads incomplete that roll-backs have given up, so that no start uses them.

        Args:
            steps: the result of `_returns` before the last upload.
        """
        if not steps:
            return
        kept = {(path / INDEX).read_bytes() for _, path in _on_disk(directory)}
        for step, copy in self.copies():
            if step > min(steps) and (index := self.index(copy)) and index not in kept:
                with suppress(FileNotFoundError):  # another node was faster
                    self.fs.mv(f"{copy}/{INDEX}", f"{copy}/{INDEX}.given-up")
        if _returns(directory) == steps:
            (directory / GIVEN_UP).unlink(missing_ok=True)

    def download(self, directory: Path) -> None:
        """Download the newest checkpoint if the disk has only older ones, or none."""
        directory.mkdir(parents=True, exist_ok=True)
        # If several nodes share the directory, the first one downloads for all of them.
        with open(directory / ".download-lock", "w") as lock, ExitStack() as stack:
            with suppress(OSError):  # this file system has no locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            stack.callback(Path(lock.name).unlink, missing_ok=True)
            newest = next((step for step, _ in _on_disk(directory)), -1)
            for step, copy in self.copies():
                index = self.index(copy) if step > newest else b""
                if not index:
                    continue
                name = checkpoint_name(step)
                print(f"downloading step {step} from {self.url}, because {directory} lacks it")
                try:
                    self._fetch(copy, index, directory / name)
                    return
                except (ValueError, FileNotFoundError) as error:
                    print(f"checkpoint {name} in {self.url} is skipped: {error}")
                    # If a damaged copy counted as complete, an intact one would be deleted first.
                    if isinstance(error, ValueError):
                        with suppress(OSError):
                            self.fs.mv(f"{copy}/{INDEX}", f"{copy}/{INDEX}.damaged")

    def _fetch(self, copy: str, index: bytes, target: Path) -> None:
        pending = target.with_name(f".pending-{target.name}-{secrets.token_hex(4)}")
        files = _files_of(index)
        try:
            self.fs.get([f"{copy}/{name}" for name in files], [str(pending / n) for n in files])
            for name, (size, checksum) in files.items():
                _check(pending / name, name, size, checksum)
            (pending / INDEX).write_bytes(index)
            if any(path == target for _, path in _on_disk(target.parent)):
                return  # another node has downloaded it, and a rank may already read it
            shutil.rmtree(target, ignore_errors=True)  # only an incomplete one can be there
            os.rename(pending, target)
        finally:
            shutil.rmtree(pending, ignore_errors=True)


def main(arguments: Sequence[str]) -> None:
    action, directory, url, keep = arguments
    try:
        os.nice(10)  # the training comes first
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a checkpoint has a file per rank
        storage, returns = Storage(url, int(keep)), _returns(Path(directory))
        if action == "download":
            storage.check_access()
            storage.give_up(Path(directory), returns)
            storage.download(Path(directory))
        else:
            storage.upload(Path(directory))
            storage.give_up(Path(directory), returns)  # now the storage has an older checkpoint
        step = next((step for step, copy in storage.copies() if storage.index(copy)), None)
        if step is not None:
            print(f"{_STORED}{step}")
        print(_DONE)
    except ImportError as error:
        extra = " (pip install s3fs)" if "s3fs" in str(error) else ""
        print(f"{_FAILED}{one_line(str(error))}{extra}")
    except Exception as error:
        print(f"{_FAILED}{one_line(str(error)) or type(error).__name__}")


if __name__ == "__main__":
    main(sys.argv[1:])
