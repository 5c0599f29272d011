"""Keeps the jobs of one program apart, in `resilient-run`.

The jobs are numbered in the order in which the program starts them. The first one has the
checkpoint directory of the user, and each further one a directory in it.
"""

from __future__ import annotations

import argparse
import hashlib
import os
from contextlib import suppress
from pathlib import Path

from resilient.errors import ConfigError

_OF_ONE_TRAINING = {"resume_from": 0, "roll_back": 0, "skip_steps": ()}


def keep_apart(args: argparse.Namespace, number: int) -> None:
    """Give a job its own rendezvous and its own checkpoints.

    Raises:
        ConfigError: the job would continue another training, or take back steps of it.
    """
    if args.checkpoint_dir:
        _check_place(args, number)
    if number == 1:
        return
    args.rdzv_id = f"{args.rdzv_id}-job-{number}"
    for option in ("checkpoint_dir", "checkpoint_copy_to"):
        if place := getattr(args, option):
            setattr(args, option, f"{place.rstrip('/')}/job-{number}")
    vars(args).update(_OF_ONE_TRAINING)  # they were meant for the first job


def _check_place(args: argparse.Namespace, number: int) -> None:
    directory = Path(args.checkpoint_dir)
    for name in _OF_ONE_TRAINING if number == 1 and (directory / "job-2").is_dir() else ():
        if getattr(args, name):
            raise ConfigError(
                f"--{name.replace('_', '-')} would change the first training of this program, "
                f"which has finished: remove it, or run a later training alone, as with "
                f"--checkpoint-dir {directory / 'job-2'}"
            )
    command = repr([args.training_script, *args.training_script_args])
    digest = hashlib.sha256(command.encode()).hexdigest()
    earlier = {path.name.split("-")[1] for path in directory.glob(f".job-*-{digest}")}
    is_taken = any(directory.glob(f".job-{number}-*"))
    if earlier and is_taken and str(number) not in earlier:
        raise ConfigError(
            f"this is job {number} of the program, but it was job {min(earlier)} in an earlier "
            "start. It would continue another training, so let the program start all its jobs"
        )
    with suppress(OSError):  # a later check names a directory that cannot be written to
        os.makedirs(directory, exist_ok=True)
        (directory / f".job-{number}-{digest}").touch()
