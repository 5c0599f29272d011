"""The process that copies checkpoints between `--checkpoint-dir` and `--checkpoint-copy-to`.

Both are places of the same kind, so an upload and a download are the same copy. It is published and
removed by the same rules as a checkpoint that a job writes. copies.py starts this process, and
reads its lines.
"""

import json
import os
import resource
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress

import msgspec

from resilient.core.places import DiskPlace, Place, fence, place_of
from resilient.core.places.place import try_out
from resilient.core.protocol.storage import GIVEN_UP, CheckpointOptions, next_step_name
from resilient.core.protocol.wire import FROZEN
from resilient.core.state.disk import checkpoint_catalog, checkpoint_retention
from resilient.core.state.disk.checkpoint_catalog import Folder, FolderStatus, checkpoints_in
from resilient.core.state.disk.checkpoint_files import INDEX, check_files, compare, measure, reading
from resilient.core.state.disk.checkpoint_folder import NewFolder
from resilient.core.stderr import one_line
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import CheckpointCorrupt, CheckpointMissing, ConfigError
from resilient_run.ext.storage.access import locked
from resilient_run.ext.storage.claims import claimants_of, wait_vacant
from resilient_run.ext.storage.copies import DONE, FAILED, OUTAGE, STORED, read_returns

_MAX_FILES = 4
"""The files that travel at the same time. Each keeps `MAX_REQUESTS` parts in memory."""


def copy(source: Folder, directory: Place, start_id: int = 0) -> None:
    """Copy a checkpoint to another directory, and verify it on the way.

    Args:
        start_id: see fence.py.

    Raises:
        CheckpointCorrupt: the source is damaged, or has been removed.
        CheckpointError, OSError: a storage has failed.
    """
    index, folder = check_files(source.place), source.place
    target = NewFolder(directory, source.step, index.num_sections, f"{time.time_ns():019d}")
    is_local = isinstance(folder, DiskPlace)
    with ExitStack() as stack:
        with reading("a file"):
            text = folder.read(INDEX)
            # An open file stays readable if the job removes the checkpoint now.
            opened = {
                name: stack.enter_context(folder.open(name)) for name in index.files if is_local
            }

        def send(name: str) -> None:
            if FROZEN in name and target.reuse(name, index.files[name]):
                return
            with opened.get(name) or folder.open(name) as file:
                if is_local:  # the checksum is computed on the side where that is cheap
                    compare(index, name, *measure(file, index.files[name]))
                target.place.take(name, file)
            if not is_local:
                with target.place.open(name) as file:
                    compare(index, name, *measure(file, index.files[name]))

        stack.callback(target.discard)
        target.begin("copy")
        (directory if is_local else folder).each(send, index.files, _MAX_FILES)
        for place in (folder.parent, directory):
            fence.check(place, start_id)
        rival = checkpoint_catalog.find(directory, source.step)
        other = (rival.index_if_complete() if rival else None) or index
        if rival and other.num_sections == index.num_sections and other.files != index.files:
            checkpoint_retention.set_aside([rival], source.step)  # it has another state
        target.publish(index, text)


def _copy_next_step(step: int, source: Place, target: Place) -> None:
    """Copy the file beside a checkpoint, if the job has made the step after it."""
    with suppress(FileNotFoundError):
        target.put(name := next_step_name(step), source.read(name))


def _newest_complete(directory: Place) -> Folder | None:
    return next(
        (folder for folder in checkpoints_in(directory) if folder.index_if_complete()), None
    )


def upload(options: CheckpointOptions, storage: Place, start_id: int = 0) -> None:
    """Upload the newest checkpoint if the storage does not have it. Then remove old ones."""
    returns = read_returns(options.place)
    if options.chosen_step() or (newest := _newest_complete(options.place)) is None:
        return
    try:
        _copy_if_missing(newest, storage, start_id)
    except CheckpointCorrupt:
        if _newest_complete(options.place) == newest:
            raise
        return upload(options, storage, start_id)  # the job has removed it for newer ones
    fence.check(storage, start_id)
    _copy_next_step(newest.step, options.place, storage)
    _give_up(options.place, storage, returns)  # only now, so that a checkpoint counts at any time
    checkpoint_retention.prune(storage, options.keep, options.keep_every)
    if options.keep_every:
        _copy_kept_steps(options, storage, start_id)


def _copy_if_missing(folder: Folder, storage: Place, start_id: int) -> None:
    stored = checkpoint_catalog.find(storage, folder.step)
    index = stored.index_if_complete() if stored else None
    if index is None or index.files != check_files(folder.place).files:
        copy(folder, storage, start_id)


def _copy_kept_steps(options: CheckpointOptions, storage: Place, start_id: int) -> None:
    """Copy the steps of `--checkpoint-keep-every` that a newer checkpoint has overtaken."""
    own, stored = map(checkpoint_catalog.folders_in, (options.place, storage))
    kept = {folder.step for folder in own if options.keeps(folder.step)}
    listed = kept & {folder.step for folder in stored}

    def copy_if_missing(step: int) -> bool:
        if checkpoint_catalog.published(stored, step):
            return False
        for folder in checkpoint_catalog.published(own, step)[:1]:
            with suppress(CheckpointCorrupt):  # no further attempt would help
                copy(folder, storage, start_id)
        return True

    for step in sorted(kept - listed, reverse=True):
        copy_if_missing(step)
    checkpoint_retention.sweep(sorted(listed, reverse=True), copy_if_missing)


def _give_up(directory: Place, storage: Place, returns: list[int]) -> None:
    """Set aside the copies that roll-backs have given up, so that no start uses them.

    Args:
        returns: the result of `read_returns` before the transfer.
    """

    def is_given_up(folder: Folder) -> bool:
        if folder.step <= min(returns):
            return False
        own = checkpoint_catalog.find(directory, folder.step)
        is_own = own and own.index_if_complete() == folder.index_if_complete()
        return not is_own and folder.status() is FolderStatus.PUBLISHED

    if returns and (found := [*filter(is_given_up, checkpoint_catalog.folders_in(storage))]):
        with suppress(FileNotFoundError):  # another node was faster
            checkpoint_retention.set_aside(found, min(returns))
    if returns and read_returns(directory) == returns:
        directory.remove(GIVEN_UP)


def download(options: CheckpointOptions, storage: Place) -> None:
    """Download the newest intact checkpoint if the directory has only older ones, or none.

    Raises:
        ConfigError: the job would begin at step 0, although the storage has had a checkpoint.
            Or another job uses the storage.
    """
    directory, damaged = options.place, list[Folder]()
    # The job that this node joins claims both places.
    wait_vacant(storage, lambda claim: claim.start_id not in claimants_of(directory))
    _give_up(directory, storage, read_returns(directory))
    # If several nodes share the directory, the first one downloads for all of them.
    with locked(directory, ".download-lock", waits=True):
        newest = _newest_complete(directory)
        for stored in checkpoints_in(storage):
            if newest and newest.step >= stored.step:
                break
            print(f"downloading step {stored.step} from {storage}, because {directory} lacks it")
            try:
                copy(stored, directory)
                _copy_next_step(stored.step, storage, directory)
                newest = stored
                break
            except CheckpointCorrupt as error:
                if checkpoint_catalog.find(storage, stored.step) != stored:
                    raise CheckpointMissing(f"another job has removed {stored.place}") from None
                print(f"checkpoint {stored.place} is skipped: {error}")
                damaged.append(stored)
    if newest is None:
        if damaged:
            raise ConfigError(
                f"no checkpoint can be used (tried: step {_listed(damaged)}), and the job does not "
                "begin this training again. Restore one, or choose another URL"
            )
        checkpoint_catalog.refuse_step_0_after_set_aside(storage)
    elif damaged:  # they would otherwise count as complete, and displace the intact ones
        with suppress(FileNotFoundError):
            checkpoint_retention.set_aside(damaged, newest.step)
    checkpoint_retention.adopt_rule(storage, options.keep_every)
    if chosen := options.chosen_step() and checkpoint_catalog.find(storage, options.resume_from):
        checkpoint_retention.keep_for_ever(chosen)


def _listed(folders: list[Folder]) -> str:
    return ", ".join(str(folder.step) for folder in reversed(folders))


def main(arguments: Sequence[str]) -> None:
    action, url, settings, start_id = arguments
    options = msgspec.convert(json.loads(settings), CheckpointOptions)
    try:
        os.nice(10)  # the training comes first
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a checkpoint has a file per rank
        storage = place_of(url)
        if action == "download":
            try_out(storage)
            download(options, storage)
        else:
            upload(options, storage, int(start_id))
        if stored := _newest_complete(storage):
            print(f"{STORED}{stored.step}")
        print(DONE)
    except Exception as error:
        text = getattr(error, "strerror", None) or str(error) or type(error).__name__
        print(f"{OUTAGE if transient_cause_of(error) else FAILED}{one_line(text)}")


if __name__ == "__main__":
    main(sys.argv[1:])
