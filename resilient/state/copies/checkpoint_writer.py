"""Writes checkpoints to disk, and removes old ones.

A checkpoint is written to a hidden directory. When all of its files are durable, one rename gives
the directory its final name `step-*`. So a checkpoint with this name is complete, even if the
writer is killed at any time.

All replicas are equal, so each shard is taken from the first rank that has it. During the training,
the writer process of that node writes the shard (writer_process.py). A worker writes the last
checkpoint of a job itself.

Each rank puts its small state into a hidden file next to the checkpoints. The process
that writes shard 0 is the *publisher*. The publisher adds these files and the other shards to the
checkpoint. So no other process ever writes to the directory of a checkpoint.

Sections can change a step after its commit. So the name of each hidden file has the *version* of
its state: the step, and the number of sections. A checkpoint consists of files of one version.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import math
import os
import re
import secrets
import shutil
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from resilient.errors import CheckpointCorrupt, CheckpointError, CheckpointMissing
from resilient.migration import FORMAT_VERSION
from resilient.protocol.wire import FROZEN
from resilient.state.copies.checkpoint_files import (
    INDEX,
    METADATA,
    DiskRequest,
    FileIndex,
    check_names,
    names_in,
    open_regular,
    read_index,
    read_json,
    read_regular,
    record_name,
    step_dir,
    steps_in,
)
from resilient.state.copies.checkpoint_reader import (
    complete_versions,
    is_superseded,
    problem_of,
)
from resilient.state.copies.part_files import Piece, chunks_of, files_of, wrap
from resilient.state.parts import Part

RANKS_TIMEOUT_S = 30.0
"""How long the publisher waits for the files of the other ranks."""
STALE_TIMEOUT_S = 1.0
"""How long the publisher waits after the generation has ended, for files that are being written."""

_HIDDEN = re.compile(r"\.(?:pending|removing|rank|shard)-step-(\d{8,})(?:\+(\d+))?(?:-.*)?")
_LEFT_RECORD = re.compile(r"\.rank-step-(\d{8,})(?:\+\d+)?-(\d{5,})")
_MEASURES = "files.json"
"""The sizes and checksums of the files in a shard, so that the publisher need not read them."""


# ---------------------------------------------------------------- the files of the other ranks


def _hidden(directory: str | os.PathLike[str], kind: str, step: int, num_sections: int) -> str:
    """Return the beginning of the path of a hidden file."""
    sections = f"+{num_sections}" if num_sections else ""
    return os.path.join(directory, f".{kind}-step-{step:08d}{sections}")


def _left_record(
    directory: str | os.PathLike[str], step: int, num_sections: int, rank: int
) -> Path:
    return Path(f"{_hidden(directory, 'rank', step, num_sections)}-{rank:05d}")


def write_record(
    directory: str | os.PathLike[str],
    step: int,
    rank: int,
    record: bytes,
    num_sections: int = 0,
    *,
    replaces: bool = True,
) -> None:
    """Write the small state of a rank to a file for the publisher.

    The file is not made durable, because this would delay a recovery. The publisher makes its
    copy durable.

    Args:
        replaces: False: a file that is there already stays.
    """
    target = _left_record(directory, step, num_sections, rank)
    try:
        if read_regular(target) == record or not replaces:
            return
    except OSError:
        target.parent.mkdir(parents=True, exist_ok=True)
    # Nobody can have created a link or a FIFO under this name, because it is random.
    unfinished = target.with_name(f"{target.name}-{secrets.token_hex(8)}")
    try:
        unfinished.write_bytes(record)
        os.replace(unfinished, target)
    except OSError:
        # A full disk still creates empty files, which would accumulate.
        unfinished.unlink(missing_ok=True)
        raise


def forget_records(directory: str | os.PathLike[str], rank: int, after_step: int) -> None:
    """Remove the files that `write_record` has written for this rank and for steps after this one.

    These steps will be repeated. An earlier process with this rank may have written the files.
    """
    for match in names_in(directory, _LEFT_RECORD):
        if int(match[1]) > after_step and int(match[2]) == rank:
            (Path(directory) / match[0]).unlink(missing_ok=True)


def leave_shard(request: DiskRequest, part: Part) -> None:
    """Write the files of a shard to a hidden directory for the publisher."""
    target = _left_shard(request, part.manifest.step, request.shard)
    unfinished = target.with_name(f"{target.name}-{secrets.token_hex(4)}")
    unfinished.mkdir(parents=True)
    try:
        (unfinished / _MEASURES).write_bytes(msgspec.json.encode(_write_part(unfinished, part)))
        shutil.rmtree(target, ignore_errors=True)
        os.rename(unfinished, target)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _left_shard(request: DiskRequest, step: int, shard: int) -> Path:
    hidden = _hidden(request.directory, "shard", step, request.num_sections)
    return Path(f"{hidden}-{request.attempt}-{shard:05d}")


def _remove_older_attempts(request: DiskRequest, step: int) -> None:
    """Remove what earlier attempts have left of a shard, because the disk may be full."""
    pattern = _left_shard(request._replace(attempt="*"), step, request.shard)
    for path in pattern.parent.glob(pattern.name):
        shutil.rmtree(path, ignore_errors=True)


def _polls(
    timeout_s: float, is_stale: Callable[[], bool], progress: Callable[[], object] = lambda: None
) -> Iterator[None]:
    """Yield every few milliseconds, until it is no longer useful to wait for other ranks.

    Args:
        is_stale: see `save`.
        progress: if its result has changed at the end of the timeout, the timeout begins again.
    """
    deadline_s, stale_deadline_s = time.monotonic() + timeout_s, math.inf
    seen = progress()
    while True:
        now_s = time.monotonic()
        yield
        if is_stale():
            stale_deadline_s = min(stale_deadline_s, now_s + STALE_TIMEOUT_S)
        if now_s > deadline_s and seen != (seen := progress()):
            deadline_s = now_s + timeout_s
        if now_s > min(deadline_s, stale_deadline_s):
            return
        time.sleep(0.005)


def _wait_shard(left: Path, target: Path, is_stale: Callable[[], bool]) -> bool:
    """Wait for a shard of another rank, and move it to `target`. Return False after the timeout.

    A large shard on slow storage can take much longer than shard 0. So the wait continues as long
    as the files of any shard grow, because one worker may write several shards in turn.
    """
    any_shard = left.name.rpartition("-")[0]

    def num_bytes() -> int | None:
        try:
            return sum(path.stat().st_size for path in left.parent.glob(f"{any_shard}-*/**/*"))
        except OSError:  # the directory has just been renamed
            return None

    for _ in _polls(RANKS_TIMEOUT_S, is_stale, num_bytes):
        with contextlib.suppress(FileNotFoundError):
            os.rename(left, target)
            return True
    return False


def _wait_ranks(
    request: DiskRequest, step: int, timeout_s: float, is_stale: Callable[[], bool]
) -> dict[int, bytes]:
    """Wait for the small state of all ranks. Return, by rank, those that have come."""
    found: dict[int, bytes] = {}
    for _ in _polls(timeout_s, is_stale):
        for rank in range(request.world_size):
            if rank not in found:
                left = _left_record(request.directory, step, request.num_sections, rank)
                with contextlib.suppress(OSError):
                    found[rank] = read_regular(left)
        if len(found) == request.world_size:
            break
    return found


def _never() -> bool:
    return False


# ---------------------------------------------------------------- one checkpoint


def save(
    request: DiskRequest,
    part: Part,
    is_stale: Callable[[], bool] = _never,
    *,
    is_last: bool = False,
) -> None:
    """Write the checkpoint of a step, and publish it when the files of all ranks are there.

    Args:
        part: that of shard 0. Nothing may change it during the call. The other shards must come
            from `leave_shard`.
        is_stale: returns True after the end of the generation, when waiting is of little use.
        is_last: the job ends with this step. It is published even if the small state of some ranks
            is missing.

    Raises:
        CheckpointMissing: the file of a rank did not come in time. Nothing is published.
        CheckpointError, OSError: the files cannot be written.
    """
    directory, world_size, num_shards = request.directory, request.world_size, request.num_shards
    step, num_sections = part.manifest.step, request.num_sections
    pending = Path(f"{_hidden(directory, 'pending', step, num_sections)}-{secrets.token_hex(4)}")
    pending.mkdir(parents=True)
    try:
        files = _write_part(pending, part)
        for shard in range(1, num_shards):
            inner = pending / str(shard)
            if not _wait_shard(_left_shard(request, step, shard), inner, is_stale):
                raise CheckpointMissing(f"shard {shard} of {num_shards} is missing", step=step)
            files |= _move_up(inner)
        timeout_s = STALE_TIMEOUT_S if is_last else RANKS_TIMEOUT_S
        records = _wait_ranks(request, step, timeout_s, is_stale)
        missing = sorted(set(range(world_size)) - records.keys())
        if missing and not is_last:
            names = ", ".join(record_name(rank) for rank in missing)
            raise CheckpointMissing(
                f"a rank has failed or is slow, and has not written {names}", step=step
            )
        for rank, record in sorted(records.items()):
            files[record_name(rank)] = _write_durably(pending / record_name(rank), wrap(record))
        index = FileIndex(FORMAT_VERSION, step, world_size, files, num_shards, num_sections)
        _write_durably(pending / INDEX, [msgspec.json.format(msgspec.json.encode(index))])
        _sync(pending / METADATA)
        _sync(pending)
        _publish(pending, step_dir(directory, step), num_sections)
    finally:
        shutil.rmtree(pending, ignore_errors=True)  # it still exists if it was not published


def _write_part(hidden: Path, part: Part) -> dict[str, tuple[int, int]]:
    """Write the files of a shard, and return the size and the CRC-32 of each."""
    (hidden / METADATA).mkdir()
    measures = {}
    for name, pieces in files_of(part).items():
        linked = _link_to_older(hidden / name, pieces) if FROZEN in name else None
        measures[name] = linked or _write_durably(hidden / name, pieces)
    return measures


def _link_to_older(path: Path, pieces: Sequence[Piece]) -> tuple[int, int] | None:
    """Create a file as a hard link to that of an older checkpoint, and return its measures.

    So each checkpoint stays complete if it is copied, or if the others are removed. All bytes are
    compared, because a damage would otherwise pass to every later checkpoint.

    Returns:
        None if there is no such file, or if the file system has no hard links.
    """
    directory, measures = path.parents[1], None
    with contextlib.suppress(OSError, CheckpointError):
        older = (step_dir(directory, step) / path.name for step in steps_in(directory))
        if source := next(filter(os.path.exists, older), None):
            os.link(source.resolve(), path)
            measures = _measure_if_equal(path, pieces)
    if measures is None:
        path.unlink(missing_ok=True)
    return measures


def _measure_if_equal(path: Path, pieces: Sequence[Piece]) -> tuple[int, int] | None:
    """Return the size and the CRC-32 of a file, and make it durable, if it has this content."""
    checksum = 0
    # The publisher waits for a shard only as long as some file grows.
    with open_regular(path) as file, tempfile.NamedTemporaryFile("wb", 0, dir=path.parent) as sign:
        for chunk in map(bytes, chunks_of(pieces)):
            if file.read(len(chunk)) != chunk:
                return None
            checksum = zlib.crc32(chunk, checksum)
            sign.write(b".")
        _sync(path)
        return None if file.read(1) else (file.tell(), checksum)


def _move_up(inner: Path) -> dict[str, tuple[int, int]]:
    """Move the files from `leave_shard` to the directory above, and return their measures."""
    measures: dict[str, tuple[int, int]] = read_json(inner, _MEASURES, dict[str, tuple[int, int]])
    check_names(measures)
    for name in measures:
        os.rename(inner / name, inner.parent / name)
    shutil.rmtree(inner)
    return measures


def _publish(pending: Path, final: Path, num_sections: int) -> None:
    """Give a complete checkpoint its final name.

    An intact checkpoint of this step stays, unless it has fewer sections. Both are equal if the
    step was repeated, or if two ranks have written it.
    """
    if final.exists():
        if _num_sections_of(final) >= num_sections and not problem_of(final):
            return
        if _exchange(pending, final):  # so that one of them exists at any time
            _sync(final.parent)
            return
        _remove(final)
    try:
        os.rename(pending, final)
    except OSError:
        if problem_of(final):
            raise
    _sync(final.parent)


def _num_sections_of(path: Path) -> int:
    try:
        return read_index(path).num_sections
    except CheckpointCorrupt:
        return -1


def _write_durably(path: Path, pieces: Sequence[Piece]) -> tuple[int, int]:
    """Write a new file, and return its size and its CRC-32."""
    checksum = 0
    with open(path, "xb") as file:
        for chunk in chunks_of(pieces):
            checksum = zlib.crc32(chunk, checksum)
            file.write(chunk)
        file.flush()
        os.fsync(file.fileno())
        return file.tell(), checksum


def _sync(path: Path) -> None:
    """Make the content of a file or directory durable."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


# ---------------------------------------------------------------- removing


def _exchange(first: Path, second: Path) -> bool:
    """Swap the names of two directories atomically. Return False if the file system cannot."""
    rename = getattr(ctypes.CDLL(None), "renameat2", None)
    at_cwd, exchange = -100, 2
    names = (at_cwd, os.fsencode(first.absolute()), at_cwd, os.fsencode(second.absolute()))
    return rename is not None and rename(*names, exchange) == 0


def _remove(path: Path) -> None:
    """Remove a checkpoint.

    It gets a hidden name first. Otherwise a kill could leave half a checkpoint with its final name.
    """
    hidden = path.with_name(f".removing-{path.name}")
    shutil.rmtree(hidden, ignore_errors=True)
    try:
        os.rename(path, hidden)
    except FileNotFoundError:
        return  # another writer has just removed it
    shutil.rmtree(hidden, ignore_errors=True)


def prune(directory: str | os.PathLike[str], keep: int, keep_every: int = 0) -> None:
    """Remove checkpoints that are older than the newest complete ones.

    Unfinished checkpoints that are older than the newest complete one are removed, too.

    Args:
        keep: the number of complete checkpoints that stay.
        keep_every: all checkpoints whose step is divisible by this number stay, too. 0: none.
    """
    kept = list(itertools.islice(complete_versions(directory), keep))
    if not kept:
        return
    for step in steps_in(directory):
        if step < kept[-1][0] and (not keep_every or step % keep_every):
            _remove(step_dir(directory, step))
    _clear(directory, kept[0])


def set_aside(directory: str | os.PathLike[str], steps: Iterable[int], after_step: int) -> Path:
    """Move checkpoints into a new directory beside the others, where no job uses or removes them.

    Args:
        after_step: the older step from which the job continues.
    """
    name = f"set-aside-after-{step_dir(directory, after_step).name}"
    names = (f"{name}-{number}" for number in itertools.count(2))
    paths = (Path(directory, its) for its in itertools.chain([name], names))
    place = next(path for path in paths if not os.path.lexists(path))
    place.mkdir()
    for step in steps:
        os.rename(step_dir(directory, step), step_dir(place, step))
    _sync(place)
    _sync(place.parent)
    return place


def clear_pending(directory: str | os.PathLike[str]) -> None:
    """Remove all unfinished checkpoints. Call this only if nobody writes any of them."""
    _clear(directory, (math.inf, 0))


def _clear(directory: str | os.PathLike[str], last: tuple[float, float]) -> None:
    """Remove the hidden files and directories of the versions up to this one."""
    for match in names_in(directory, _HIDDEN):
        if (int(match[1]), int(match[2] or 0)) > last:
            continue
        path = Path(directory) / match[0]
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


# ---------------------------------------------------------------- requests


def write(
    request: DiskRequest,
    part: Part,
    published: Callable[[int], None],
    is_stale: Callable[[], bool] = _never,
    *,
    is_last: bool = False,
) -> None:
    """Write one shard. For shard 0, also publish the checkpoint, and remove old ones.

    Args:
        published: is called with the step when the checkpoint is complete.
        is_stale, is_last: see `save`.

    Raises:
        CheckpointError, OSError: see `save`. An error is ignored if this step or a newer one is on
            disk, because its publisher removes unfinished checkpoints.
    """
    directory = request.directory
    try:
        if request.shard > 0:
            if is_last:
                _remove_older_attempts(request, part.manifest.step)
            leave_shard(request, part)
            return
        save(request, part, is_stale, is_last=is_last)
    except (OSError, CheckpointError):
        if not is_superseded(directory, part.manifest.step, request.num_sections):
            raise
        return
    published(part.manifest.step)
    with contextlib.suppress(OSError, CheckpointError):  # the checkpoint is there in any case
        prune(directory, request.keep, request.keep_every)


def try_write(
    request: DiskRequest,
    part: Part,
    published: Callable[[int], None],
    is_stale: Callable[[], bool] = _never,
) -> str:
    """Call `write`, but return an error message instead of raising. Return "" on success."""
    try:
        write(request, part, published, is_stale)
    except Exception as error:
        if request.shard == 0 and not is_stale():
            # Otherwise the files of the ranks would accumulate on a full disk. A rank can be one
            # step behind, and may still be asked to write that step.
            with contextlib.suppress(OSError):
                _clear(request.directory, (part.manifest.step - 2, math.inf))
        return f"checkpoint of step {part.manifest.step} was not written: {error}"
    return ""
