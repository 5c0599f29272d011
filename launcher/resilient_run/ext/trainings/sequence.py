"""Runs one job after the other, one for each training of the script.

Each job has its own rendezvous, memory, checkpoints, journal and report. Only the `AgentHost`
passes from one to the next. The leader decides which job follows (ext/trainings/policy.py).

The file `CURRENT` in the checkpoint directory has the number of the training that runs. So a new
start, and a node that joins late, begin with this one.
"""

from __future__ import annotations

import copy
import gc
import hashlib
import os
import signal
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace

from msgspec import structs

from resilient.errors import ConfigError
from resilient.ext.nan.messages import NanConfig
from resilient.ext.storage.places import Place, place_of
from resilient.ext.trainings.messages import (
    FINISHED,
    NextJob,
    Training,
    TrainingConfig,
    place_of_training,
)
from resilient.stderr import write
from resilient_run.agent.host import AgentHost
from resilient_run.agent.service import AgentResult
from resilient_run.ext.trainings.agent import Inheritance
from resilient_run.options import Options

CURRENT = ".current-training"


def run(
    options: Options, host: AgentHost, run_job: Callable[[Options, AgentHost], AgentResult]
) -> AgentResult:
    """Run the job of each training, and return the result of the last one.

    Raises:
        ConfigError: a job cannot begin.
    """
    inherited = host.keep(Inheritance, lambda: Inheritance(lambda: _read_number(options, CURRENT)))
    training = Training(_read_number(options, CURRENT) or 1)
    changed = _training_to_change(options, training.number)
    if training.number > 1:
        write(f"resilient-run: training {training.number} continues; those before it have finished")
    while True:
        result = run_job(_options_of(training, options, changed, inherited.is_first), host)
        following = NextJob.among(result.end.extras).next_training
        if following is None:
            return result
        for signum in options.signals:
            if signal.getsignal(signum) is not signal.SIG_IGN:
                signal.signal(signum, lambda signum, _: inherited.signals.append(signum))
        for signum in signal.SIGUSR1, signal.SIGUSR2:
            signal.signal(signum, lambda *_: None)
        training, inherited.is_first = following, False
        if options.checkpoint_dir:
            with suppress(OSError):  # the directory shows that this training has begun
                _place_of(options.checkpoint_dir, training.number).make()
        _write_number(options, CURRENT, training.number)
        write(f"resilient-run: training {training.number} of the script begins")
        gc.collect()  # this frees the memory of the last job


def _options_of(training: Training, options: Options, changed: int, is_first: bool) -> Options:
    """Return the options for the job of a training.

    Args:
        changed: see `_training_to_change`.
        is_first: this agent has run no other job.
    """
    number, rendezvous, scratch = training.number, options.rendezvous, options.launch.scratch
    with _using_directory(options):
        training = structs.replace(training, unfinished=_unfinished(options.checkpoint_dir, number))
        has_sequel = _has_begun(options.checkpoint_dir, number + 1)
    config = TrainingConfig.update(options.config, training=training)
    if number > 1:
        # A spare would run the code between the trainings again, and repeat what it writes.
        config = structs.replace(config, num_spares=0)
        rendezvous = replace(rendezvous, spec={**rendezvous.spec, "the training": str(number)})
        if rendezvous.backend == "etcd3":  # nobody serves it, so a late node could open an old one
            rendezvous = replace(rendezvous, run_id=f"{rendezvous.run_id}-training-{number}")
    if not is_first and options.checkpoint_copy_to:  # a node may still upload the last checkpoint
        from resilient_run.ext.storage.copies import LAST_UPLOAD_S

        timeout_s = rendezvous.connect_timeout_s + LAST_UPLOAD_S
        rendezvous = replace(rendezvous, connect_timeout_s=timeout_s)
        config = structs.replace(
            config,
            min_nodes_timeout_s=config.min_nodes_timeout_s + LAST_UPLOAD_S,
            last_call_s=config.last_call_s + LAST_UPLOAD_S * bool(training.nodes),
        )
    if number != changed or has_sequel:
        options = replace(options, resume_from=0, roll_back=0, skip_steps=())
        config = NanConfig.update(config, skipped_steps=())
    copy_to = options.checkpoint_copy_to
    results = options.checkpoint_dir or (scratch and os.path.join(scratch, "results"))
    return replace(
        options,
        config=config,
        rendezvous=rendezvous,
        logs=copy.copy(options.logs),  # it remembers the directory of its run
        log_suffix=f"-training-{number}" if number > 1 else "",
        master_port=options.master_port if is_first else 0,
        checkpoint_dir=place_of_training(options.checkpoint_dir, number),
        checkpoint_copy_to=place_of_training(copy_to, number),
        has_sequel=has_sequel,
        earlier_copies=tuple(
            (
                place_of_training(options.checkpoint_dir, earlier),
                place_of_training(copy_to, earlier),
            )
            for earlier in range(1, number if copy_to else 1)
        ),
        results_directory=results and str(place_of(results)),
        results_copy=copy_to and str(place_of(copy_to)),
    )


def _place_of(directory: str, number: int) -> Place:
    return place_of(place_of_training(directory, number))


def _using_directory(options: Options) -> AbstractContextManager[None]:
    if not options.checkpoint_dir:
        return nullcontext()
    from resilient_run.ext.storage.access import naming_errors

    return naming_errors(options.checkpoint_dir, has_peers=options.rendezvous.has_peers)


def _has_begun(directory: str, number: int) -> bool:
    return bool(directory) and _place_of(directory, number).exists()


def _unfinished(directory: str, number: int) -> int:
    """Return `Training.unfinished`. Only the newest training can be unfinished."""
    while _has_begun(directory, number + 1):
        number += 1
    return (
        number if directory and number > 1 and not _place_of(directory, number).has(FINISHED) else 0
    )


def _training_to_change(options: Options, current: int) -> int:
    """Return the training whose steps `--resume-from`, `--roll-back` and `--skip-steps` mean.

    It is the one that was current when they were first given, because a scheduler repeats them.
    """
    steps = options.resume_from, options.roll_back, options.skip_steps or ()
    if not any(steps):
        return current
    name = f".training-of-{hashlib.sha256(repr(steps).encode()).hexdigest()[:16]}"
    number = _read_number(options, name) or current
    _write_number(options, name, number)
    return number


def _read_number(options: Options, name: str) -> int:
    """Return the number in this file of the checkpoint directory, or 0."""
    with _using_directory(options), suppress(FileNotFoundError, ValueError):
        if options.checkpoint_dir:
            return max(int(place_of(options.checkpoint_dir).read(name)), 0)
    return 0


def _write_number(options: Options, name: str, number: int) -> None:
    """Write the number, unless another node has. Without it, a new start only takes longer."""
    with suppress(OSError, ConfigError):
        if options.checkpoint_dir and _read_number(options, name) != number:
            place_of(options.checkpoint_dir).put(name, b"%d\n" % number)
