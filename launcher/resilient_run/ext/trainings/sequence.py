"""Runs one job after the other, one for each training of the script.

Each job has its own rendezvous, memory, checkpoints, journal and report. Only the `AgentHost`
passes from one to the next. The leader decides which job follows (ext/trainings/policy.py).
"""

import copy
import gc
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import structs

from resilient.core.stderr import write
from resilient.ext.nan.messages import NanConfig
from resilient.ext.trainings.messages import (
    NextJob,
    Training,
    TrainingConfig,
)
from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.service import AgentResult
from resilient_run.ext.trainings.agent import Inheritance
from resilient_run.options import Options

if TYPE_CHECKING:
    from resilient_run.ext.trainings.directory import TrainingDirectory


def run(
    options: Options, host: AgentHost, run_job: Callable[[Options, AgentHost], AgentResult]
) -> AgentResult:
    """Run the job of each training, and return the result of the last one.

    Raises:
        ConfigError: a job cannot begin.
    """
    inherited, directory = host.keep(Inheritance, Inheritance), _directory_of(options)
    if directory is not None:
        inherited.current_training = directory.current
    training = Training(inherited.current_training() or 1)
    changed = directory.training_to_change(training.number) if directory else training.number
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
        if training.is_unmodified:
            options = replace(options, adapt=False, program_runner="")
        else:
            if directory is not None:
                directory.begin(training.number)
            write(f"resilient-run: training {training.number} of the script begins")
        gc.collect()  # this frees the memory of the last job


def _options_of(training: Training, options: Options, changed: int, is_first: bool) -> Options:
    """Return the options for the job of a training.

    Args:
        changed: see `TrainingDirectory.training_to_change`.
        is_first: this agent has run no other job.
    """
    number, rendezvous, scratch = training.number, options.rendezvous, options.launch.scratch
    directory, has_sequel = _directory_of(options), False
    if directory is not None:
        training = structs.replace(training, unfinished=directory.unfinished(number))
        has_sequel = directory.has_begun(number + 1)
        options = directory.with_places(options, number)
    elif scratch:
        options = replace(options, results_directory=os.path.abspath(f"{scratch}/results"))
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
    return replace(
        options,
        config=config,
        rendezvous=rendezvous,
        logs=copy.copy(options.logs),  # it remembers the directory of its run
        log_suffix=f"-training-{number}" if number > 1 else "",
        master_port=options.master_port if is_first else 0,
        has_sequel=has_sequel,
    )


def _directory_of(options: Options) -> TrainingDirectory | None:
    if not options.checkpoint_dir:
        return None
    from resilient_run.ext.trainings.directory import TrainingDirectory

    return TrainingDirectory(options)
