"""Keeps a job from overwriting the checkpoints of an earlier start. Only rank 0 runs this code.

A job never discards a training by itself. So it begins at step 0 only if the directory has no
checkpoint. If it continues from an older checkpoint, it moves the newer ones aside. They would
otherwise be overwritten, or be taken for the progress of this job.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from resilient.errors import CheckpointUnreadable, ConfigError
from resilient.protocol.model import ResumePoint
from resilient.protocol.startup import GIVEN_UP, CheckpointOptions
from resilient.setup import roll_backs
from resilient.state.copies import checkpoint_writer
from resilient.state.copies.checkpoint_files import INDEX, manifest_name, step_dir, steps_in
from resilient.stderr import say

MAX_LISTED = 10
"""The largest number of steps that one line lists."""


def check_beginning(options: CheckpointOptions) -> None:
    """Check that the job may begin at step 0.

    Raises:
        ConfigError: the checkpoint of `--resume-from` does not exist, or the directory is itself a
            checkpoint.
        CheckpointUnreadable: the directory cannot be read, or has a checkpoint after all.
    """
    steps, chosen = steps_in(options.directory), options.chosen_step()
    if all(
        os.path.exists(os.path.join(options.directory, its)) for its in (INDEX, manifest_name(0))
    ):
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
        path = step_dir(options.directory, steps[0])
        raise CheckpointUnreadable(f"rank 0 finds {path}, but not every node does", step=steps[0])


def leave_newer(options: CheckpointOptions, point: ResumePoint) -> None:
    """Move the checkpoints aside that are newer than the restored step, if the job has chosen not
    to use them.

    Raises:
        CheckpointUnreadable: the directory cannot be changed.
    """
    is_chosen, spike = bool(options.chosen_step()), point.precautions.spike
    if is_chosen or spike or point.damaged_steps:
        try:
            # After a kill between any two of these writes, the next start goes back exactly once.
            if spike and options.roll_back and options.must_go_back():
                roll_backs.write_request(options.directory, spike)
                options.marker.write_text(options.command)
            if newer := [step for step in steps_in(options.directory) if step > point.step]:
                place = checkpoint_writer.set_aside(options.directory, newer, point.step)
                say(f"the newer checkpoints (step {_listed(newer)}) are now in {place}")
            if spike and options.has_bucket:
                with Path(options.directory, GIVEN_UP).open("a") as file:
                    file.write(f"{point.step}\n")
            if is_chosen:
                roll_backs.forget_requests(options.directory)
                options.marker.write_text(options.command)
        except OSError as error:
            problem = f"the checkpoints after step {point.step} cannot be moved aside: {error}"
            raise CheckpointUnreadable(problem, step=point.step) from None
    elif point.follows_update:
        return
    elif point.is_start and options.goes_back and not options.must_go_back():
        _say_gone_back(options, point.step)
    if point.is_start and not options.goes_back:
        _forget_choice(options)


def _say_gone_back(options: CheckpointOptions, step: int) -> None:
    how = f"{options.roll_back} steps" if options.roll_back else f"to step {options.resume_from}"
    say(
        f"this command has gone back {how} before, so it continues from step {step}. To go back "
        f"again, remove {options.marker}"
    )


def finish(options: CheckpointOptions, last_step: int) -> None:
    """Let the command go back again if the training that it has begun is complete on disk."""
    if os.path.isdir(step_dir(options.directory, last_step)):
        roll_backs.forget_requests(options.directory)
        _forget_choice(options)


def _forget_choice(options: CheckpointOptions) -> None:
    with suppress(OSError):
        options.marker.unlink()


def _listed(steps: list[int]) -> str:
    """Return the newest of these steps as text, in rising order."""
    newest = sorted(steps)[-MAX_LISTED:]
    return "..., " * (len(steps) > MAX_LISTED) + ", ".join(map(str, newest))
