"""Keeps the jobs of one program apart, in `resilient-run`.

The jobs are numbered in the order in which the program starts them. The first one has the
checkpoint directory of the user, and each further one a directory in it.
"""

import argparse
import fnmatch
import hashlib
from contextlib import suppress

from resilient.core.places import place_of
from resilient.errors import ConfigError
from resilient_run.ext.storage.access import naming_errors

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
    directory = place_of(args.checkpoint_dir)
    with naming_errors(args.checkpoint_dir):
        names = directory.names()
    is_finished = number == 1 and "job-2" in names
    for name in _OF_ONE_TRAINING:
        if is_finished and getattr(args, name):
            raise ConfigError(
                f"--{name.replace('_', '-')} would change the first training of this program, "
                f"which has finished: remove it, or run a later training alone, as with "
                f"--checkpoint-dir {directory / 'job-2'}"
            )
    command = repr([args.training_script, *args.training_script_args])
    digest = hashlib.sha256(command.encode()).hexdigest()
    earlier = {name.split("-")[1] for name in fnmatch.filter(names, f".job-*-{digest}")}
    is_taken = any(name.startswith(f".job-{number}-") for name in names)
    if earlier and is_taken and str(number) not in earlier:
        raise ConfigError(
            f"this is job {number} of the program, but it was job {min(earlier)} in an earlier "
            "start. It would continue another training, so let the program start all its jobs"
        )
    with suppress(OSError):  # a later check names a directory that cannot be written to
        directory.put(f".job-{number}-{digest}", b"")
