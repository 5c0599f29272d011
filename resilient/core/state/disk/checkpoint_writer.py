"""Writes the checkpoints of a job.

All replicas are equal, so each shard is taken from the first rank that has it. During the training,
the writer process of that node writes the shard (writer_process.py). A worker writes the last
checkpoint of a job itself.

1. Each rank puts its small state into a hidden file next to the checkpoints.
2. Each writer puts the files of its shard into the folder of the attempt, and then a *receipt* with
   their sizes and checksums. No shard passes through another node.
3. The writer of shard 0 is the *publisher*. It waits for the receipts, adds the small state of the
   ranks, and writes the index. So a writer may be killed at any time; see checkpoint_folder.py.

Sections can change a step after its end. So the name of each hidden file has the *version* of
its state: the step, and the number of sections. A checkpoint consists of files of one version.
"""

import contextlib
import math
import re
import time
from collections.abc import Callable, Iterator, Sequence

import msgspec

from resilient.core.places import Location, Place, fence, place_of
from resilient.core.protocol.storage import checkpoint_name
from resilient.core.protocol.wire import FROZEN
from resilient.core.state.copies.part_files import Piece, chunks_of, files_of, wrap
from resilient.core.state.disk import checkpoint_retention
from resilient.core.state.disk.checkpoint_catalog import FolderStatus, folders_in, is_superseded
from resilient.core.state.disk.checkpoint_files import (
    HIDDEN,
    INDEX,
    LAST,
    DiskRequest,
    FileChecksum,
    FileIndex,
    Measures,
    check_names,
    measure_chunks,
    reading,
    record_name,
)
from resilient.core.state.disk.checkpoint_folder import SIGN_EVERY_S, NewFolder
from resilient.core.state.parts import Part
from resilient.errors import CheckpointError, CheckpointMissing, ConfigError
from resilient.migration import FORMAT_VERSION

RANKS_TIMEOUT_S = 3 * SIGN_EVERY_S
"""How long the publisher waits for the files of the other ranks without a sign of life."""
STALE_TIMEOUT_S = 1.0
"""How long the publisher waits after the generation has ended, for files that are being written."""

_LEFT_RECORD = re.compile(r"\.rank-step-(\d{8,})(?:\+\d+)?-(\d{5,})")


# ---------------------------------------------------------------- the small state of the ranks


def _left_record(step: int, num_sections: int, rank: int) -> str:
    sections = f"+{num_sections}" if num_sections else ""
    return f".rank-{checkpoint_name(step)}{sections}-{rank:05d}"


def write_record(
    directory: Location,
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
    place, name = place_of(directory), _left_record(step, num_sections, rank)
    if not replaces and place.has(name):
        return
    try:
        place.put(name, record, is_durable=False)
    except OSError:
        with contextlib.suppress(OSError):  # a full disk may have it already
            if place.read(name) == record:
                return
        raise


def forget_records(directory: Location, rank: int, after_step: int) -> None:
    """Remove the files that `write_record` has written for this rank and for steps after this one.

    These steps will be repeated. An earlier process with this rank may have written the files.
    """
    place, names = place_of(directory), []
    with contextlib.suppress(OSError):
        names = place.names()
    matches = filter(None, map(_LEFT_RECORD.fullmatch, names))
    place.remove(
        *(match[0] for match in matches if int(match[1]) > after_step and int(match[2]) == rank)
    )


# ---------------------------------------------------------------- shards


def _folder_of(request: DiskRequest, step: int) -> NewFolder:
    return NewFolder(place_of(request.directory), step, request.num_sections, request.attempt)


def _receipt(shard: int) -> str:
    return f"{shard:05d}.json"


def leave_shard(request: DiskRequest, part: Part) -> None:
    """Write the files of a shard, and then its receipt."""
    folder, receipt = _folder_of(request, part.manifest.step), _receipt(request.shard)
    # A writer that replaces a dead one must not touch files on which the publisher relies.
    if not folder.notes.has(receipt) and not folder.place.has(INDEX):
        with folder.signs_of_life(str(request.shard)):
            measures = _write_part(folder, part)
        folder.notes.put(receipt, msgspec.json.encode(measures), is_durable=False)


def _write_part(folder: NewFolder, part: Part) -> dict[str, Measures]:
    """Write the files of a shard, and return their measures. A failure leaves none of them,
    because the disk may be full."""
    files, found = files_of(part), {}
    try:
        for name, pieces in files.items():
            if FROZEN in name and folder.reuse(name, measures := measure_chunks(chunks_of(pieces))):
                found[name] = measures
            else:
                found[name] = _write_file(folder.place, name, pieces)
    except OSError:
        with contextlib.suppress(OSError):
            folder.place.remove(*files)
        raise
    return found


def _write_file(folder: Place, name: str, pieces: Sequence[Piece]) -> Measures:
    checksum = FileChecksum()

    def measured() -> Iterator[memoryview]:
        for chunk in chunks_of(pieces):
            checksum.add(chunk)
            yield chunk

    num_bytes = sum(len(piece) if isinstance(piece, bytes) else piece.nbytes for piece in pieces)
    folder.create(name, measured(), num_bytes)
    return checksum.measures


def _make_room(request: DiskRequest, step: int) -> None:
    """Remove what earlier orders for the last checkpoint have left. The disk may be full."""
    for folder in folders_in(request.directory):
        name = folder.place.name  # only a hidden one may go; see `checkpoint_retention.clear`
        is_earlier = name.startswith(HIDDEN) and name.endswith(LAST) and request.attempt not in name
        if folder.step == step and is_earlier and folder.status() is FolderStatus.UNFINISHED:
            checkpoint_retention.remove(folder.place)


# ---------------------------------------------------------------- the publisher


def _wait_files(
    place: Place, wanted: set[str], timeout_s: float, is_stale: Callable[[], bool]
) -> set[str]:
    """Wait for files of other ranks, and return those that have come.

    This lists the directory, because an NFS client would remember that a name is missing. The
    timeout begins again whenever a name appears or disappears.

    Args:
        is_stale: see `save`.
    """
    began_s, stale_deadline_s = time.monotonic(), math.inf
    deadline_s, seen = began_s + timeout_s, set[str]()
    while wanted:
        now_s = time.monotonic()
        if seen != (seen := set(place.names())):
            deadline_s = now_s + timeout_s
        if is_stale():
            stale_deadline_s = min(stale_deadline_s, now_s + STALE_TIMEOUT_S)
        if wanted <= seen or now_s > min(deadline_s, stale_deadline_s):
            break
        time.sleep(min(0.005 + (now_s - began_s) / 20, 0.5))  # a bucket charges for each listing
    return wanted & seen


def _collect_shards(
    folder: NewFolder, request: DiskRequest, step: int, is_stale: Callable[[], bool]
) -> dict[str, Measures]:
    """Wait for the receipts of the other shards, and return the measures of their files."""
    receipts = {_receipt(shard): shard for shard in range(1, request.num_shards)}
    found = _wait_files(folder.notes, set(receipts), RANKS_TIMEOUT_S, is_stale)
    if missing := sorted(receipts[name] for name in receipts.keys() - found):
        raise CheckpointMissing(f"shard {missing[0]} of {request.num_shards} is missing", step=step)

    def read(name: str) -> dict[str, Measures]:
        with reading(f"the receipt of shard {receipts[name]}"):
            return msgspec.json.decode(folder.notes.read(name), type=dict[str, Measures])

    files = {
        name: file_info
        for shard in folder.place.each(read, receipts)
        for name, file_info in shard.items()
    }
    check_names(files)
    return files


def _collect_records(
    folder: NewFolder, request: DiskRequest, step: int, is_stale: Callable[[], bool], is_last: bool
) -> dict[str, Measures]:
    """Wait for the small state of all ranks, copy it into the folder, and return the measures."""
    directory, ranks = place_of(request.directory), range(request.world_size)
    left = {_left_record(step, request.num_sections, rank): record_name(rank) for rank in ranks}
    timeout_s = STALE_TIMEOUT_S if is_last else RANKS_TIMEOUT_S
    found = sorted(_wait_files(directory, set(left), timeout_s, is_stale))
    if (missing := sorted(left.keys() - found)) and not is_last:
        names = ", ".join(left[name] for name in missing)
        raise CheckpointMissing(
            f"a rank has failed or is slow, and has not written {names}", step=step
        )

    def copy(name: str) -> tuple[str, Measures]:
        return left[name], _write_file(folder.place, left[name], wrap(directory.read(name)))

    return dict(directory.each(copy, found))


def _never() -> bool:
    return False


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
    step, every = part.manifest.step, request.keep_every
    folder = _folder_of(request, step)
    if folder.place.has(INDEX):
        raise CheckpointError(f"{folder.place} is published already", step=step)
    try:
        with folder.signs_of_life("0"):
            files = _write_part(folder, part)
        files |= _collect_shards(folder, request, step, is_stale)
        files |= _collect_records(folder, request, step, is_stale, is_last)
        index = FileIndex(
            FORMAT_VERSION,
            step,
            request.world_size,
            files,
            request.num_shards,
            request.num_sections,
            keep=0 if every and step % every == 0 else request.keep,
        )
        fence.check(request.directory, request.start_id)
        folder.publish(index, msgspec.json.format(msgspec.json.encode(index)))
    except BaseException:
        folder.discard()
        raise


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
        ConfigError: another job has taken the directory over.
    """
    directory = request.directory
    fence.check(directory, request.start_id)
    try:
        if is_last and not is_stale():
            _make_room(request, part.manifest.step)
        if request.shard > 0:
            leave_shard(request, part)
            return
        save(request, part, is_stale, is_last=is_last)
    except OSError, CheckpointError:
        fence.check(directory, request.start_id)
        if not is_superseded(directory, part.manifest.step, request.num_sections):
            raise
        return
    published(part.manifest.step)
    prune(request)


def prune(request: DiskRequest) -> None:
    """Remove the checkpoints that a published one supersedes. After an error, they stay."""
    with contextlib.suppress(OSError, CheckpointError, ConfigError):
        fence.check(request.directory, request.start_id)
        checkpoint_retention.prune(request.directory, request.keep, request.keep_every)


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
            with contextlib.suppress(OSError, CheckpointError, ConfigError):
                fence.check(request.directory, request.start_id)
                checkpoint_retention.clear(request.directory, (part.manifest.step - 2, math.inf))
        return f"checkpoint of step {part.manifest.step} was not written: {error}"
    return ""
