"""Keeps a job from overwriting the checkpoints of an earlier start. Only rank 0 runs this code.

A job never discards a training by itself. So it begins at step 0 only if the directory has no
checkpoint, not even one that is damaged or set aside. The agent has made sure of the same for
`--checkpoint-copy-to`. If the job continues from an older checkpoint, it sets the newer ones aside.
They would otherwise be taken for the progress of this job.
"""

from contextlib import suppress

from resilient.core.protocol.model import ResumePoint
from resilient.core.protocol.storage import (
    FILE_JOURNAL,
    GIVEN_UP,
    REQUEST_PREFIX,
    RESUMED_FROM,
    CheckpointOptions,
    StoragePoint,
    checkpoint_name,
)
from resilient.core.state.copies.file_names import manifest_name
from resilient.core.state.disk import checkpoint_catalog, checkpoint_retention
from resilient.core.state.disk.checkpoint_catalog import FolderStatus, steps_in
from resilient.core.state.disk.checkpoint_files import INDEX, storage_errors
from resilient.core.stderr import say
from resilient.errors import CheckpointError, CheckpointUnreadable, ConfigError

MAX_LISTED = 10
"""The largest number of steps that one line lists."""


def check_beginning(options: CheckpointOptions) -> None:
    """Check that the job may begin at step 0.

    Raises:
        ConfigError: the checkpoint of `--resume-from` does not exist, the directory is itself a
            checkpoint, or all its checkpoints are set aside.
        CheckpointUnreadable: the directory cannot be read, or has a checkpoint after all.
    """
    steps, chosen = steps_in(options.directory), options.chosen_step()
    with storage_errors(options.place):
        is_checkpoint = all(map(options.place.has, (INDEX, manifest_name(0))))
    if is_checkpoint:
        raise ConfigError(
            f"--checkpoint-dir {options.directory} is a single checkpoint: give the directory that "
            "contains it under its name step-*"
        )
    if chosen and chosen not in steps:
        found = f"choose one of its steps ({_listed(steps)})" if steps else "it has none at all"
        raise ConfigError(
            f"--resume-from {chosen}: {options.directory} has no such checkpoint: {found}"
        )
    if steps:
        path = options.place / checkpoint_name(steps[0])
        raise CheckpointUnreadable(f"rank 0 finds {path}, but not every node does", step=steps[0])
    checkpoint_catalog.refuse_step_0_after_set_aside(options.place)


def leave_newer(options: CheckpointOptions, point: ResumePoint) -> None:
    """Set the checkpoints aside that are newer than the restored step, if the job has chosen not
    to use them.

    Raises:
        CheckpointUnreadable: the directory cannot be changed.
    """
    is_chosen, goes_back = bool(options.chosen_step()), point.precautions.goes_back
    if is_chosen or goes_back or StoragePoint.of(point).damaged_steps:
        try:
            # After a kill between any two of these writes, the next start goes back exactly once.
            if is_chosen and (chosen := checkpoint_catalog.find(options.place, point.step)):
                checkpoint_retention.keep_for_ever(chosen)
            _set_newer_aside(options, point.step)
            if goes_back and options.has_bucket:
                _note_return(options, point.step)
            if is_chosen:
                _forget_requests(options)
                options.note_going_back()
        except OSError as error:
            problem = f"the checkpoints after step {point.step} cannot be set aside: {error}"
            raise CheckpointUnreadable(problem, step=point.step) from None
    elif point.is_of_other_code:
        return
    elif point.is_start and options.goes_back and not options.must_go_back():
        _say_gone_back(options, point.step)
    if point.is_start:
        checkpoint_retention.adopt_rule(options.place, options.keep_every)
    if point.is_start and not options.goes_back:
        _forget_choice(options)


def _set_newer_aside(options: CheckpointOptions, step: int) -> None:
    newer = [
        folder
        for folder in checkpoint_catalog.folders_in(options.place)
        if folder.step > step and folder.status() is FolderStatus.PUBLISHED
    ]
    if newer:
        where = checkpoint_retention.set_aside(newer, step)
        steps = _listed([folder.step for folder in newer])
        say(f"the newer checkpoints (step {steps}) are now {where}")


def _note_return(options: CheckpointOptions, step: int) -> None:
    """Let the agent set aside the copies of the newer checkpoints, too."""
    earlier = b""
    with suppress(FileNotFoundError):
        earlier = options.place.read(GIVEN_UP)
    options.place.put(GIVEN_UP, earlier + b"%d\n" % step)


def _say_gone_back(options: CheckpointOptions, step: int) -> None:
    how = f"{options.roll_back} steps" if options.roll_back else f"to step {options.resume_from}"
    say(
        f"this command has gone back {how} before, so it continues from step {step}. To go back "
        f"again, remove {options.place / RESUMED_FROM}"
    )


def finish(options: CheckpointOptions, last_step: int) -> None:
    """Remove what only an unfinished training needs, if the training is complete on disk."""
    with suppress(CheckpointError):
        if checkpoint_catalog.find(options.directory, last_step):
            _forget_requests(options)
            _forget_choice(options)
            with suppress(OSError):
                (options.place / FILE_JOURNAL).clear()


def _forget_requests(options: CheckpointOptions) -> None:
    with suppress(OSError):
        place = options.place
        place.remove(*(name for name in place.names() if name.startswith(REQUEST_PREFIX)))


def _forget_choice(options: CheckpointOptions) -> None:
    with suppress(OSError):
        options.place.remove(RESUMED_FROM)


def _listed(steps: list[int]) -> str:
    """Return the newest of these steps as text, in rising order."""
    newest = sorted(set(steps))[-MAX_LISTED:]
    return "..., " * (len(steps) > MAX_LISTED) + ", ".join(map(str, newest))
