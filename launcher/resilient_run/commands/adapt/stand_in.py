"""Takes the place of torchrun in a process of the program, and starts `resilient-run --adapt`.

All ways to start torchrun end in `torch.distributed.run.run`, which gets the parsed options. This
module is imported before torch, so it must not import torch at its top.
"""

import argparse
import functools
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any, NoReturn

from resilient.core.imports import when_imported
from resilient.core.patches import patch
from resilient.core.stderr import say
from resilient.ext.inject.check_records import read_trial
from resilient_run.commands.adapt import JOB_VARIABLE, link
from resilient_run.commands.adapt.launchers import launcher_of
from resilient_run.core.exit_codes import of_status

FORWARDED = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
_OF_RENDEZVOUS = (
    "standalone", "node_rank", "master_addr", "master_port", "rdzv_backend", "rdzv_endpoint",
    "rdzv_conf",
)  # fmt: skip
_PLACES = ("--standalone", "--rdzv-backend", "--rdzv-endpoint", "--master-addr")


@functools.cache
def begin() -> None:
    """Prepare this process, before it imports torch."""
    if link.read_adaptation() is not None:
        when_imported("torch.distributed.run", lambda module: patch(module, "run", lambda _: run))
        when_imported("torch.optim.optimizer", _watch_optimizers)


def _watch_optimizers(module: Any) -> None:
    @functools.cache
    def warn() -> None:
        if os.environ.get("RANK", "0") == "0":
            say(
                "this program trains without torchrun, so a fault ends it, and "
                "`resilient adapt` has no effect. Let it use torchrun, as with several GPUs or "
                "FORCE_TORCHRUN=1, or start its script with `resilient-run --adapt`"
            )

    module.register_optimizer_step_pre_hook(lambda *_: warn())


def run(args: argparse.Namespace) -> None:
    """Replaces the function of torch. It returns if the job has succeeded.

    Raises:
        SystemExit: with the exit code of a job that has not succeeded.
    """
    adaptation = link.read_adaptation()
    assert adaptation is not None
    if not getattr(args, "use_env", True):
        _refuse("torch.distributed.launch passes --local-rank: use torchrun, or add --use-env")
    with link.new_socket() as connection:
        if connection.connect_ex(adaptation.address) or link.peer_of(connection) is None:
            _refuse("torchrun cannot reach `resilient adapt`: run this command on each node")
        if (number := link.receive(connection)) is None:
            _refuse("the program starts two jobs at once: put `resilient adapt` before each one")
        job = {JOB_VARIABLE: f"{number} {adaptation.farewell_path}"}
        environment = link.without_adaptation() | job
        command = [sys.executable, "-m", *arguments_for(args, adaptation.options)]
        code = _wait(subprocess.Popen(command, env=environment), connection)
    if code:
        sys.exit(code)


def _refuse(problem: str) -> NoReturn:
    say(problem)
    sys.exit(2)


def _wait(agent: subprocess.Popen[bytes], connection: socket.socket) -> int:
    """Return the exit code of the agent, when the command has answered it."""

    def stop_without_command() -> None:
        link.receive(connection)
        agent.terminate()

    with ExitStack() as handlers:
        if threading.current_thread() is threading.main_thread():
            for signum in forwarded_signals():
                before = signal.signal(signum, lambda signum, _: agent.send_signal(signum))
                handlers.callback(signal.signal, signum, before or signal.SIG_DFL)
        link.send(connection, agent.pid)
        listener = threading.Thread(target=stop_without_command, daemon=True)
        listener.start()
        code = of_status(agent.wait())
        link.send(connection, code)
        listener.join()
    return code


def forwarded_signals() -> list[signal.Signals]:
    """Return the signals to pass on. One that `nohup` has turned off stays so."""
    numbers = (signal.Signals[name] for name in FORWARDED)
    return [signum for signum in numbers if signal.getsignal(signum) is not signal.SIG_IGN]


def arguments_for(args: argparse.Namespace, options: Sequence[str]) -> list[str]:
    """Return the module of the launcher and its arguments.

    Args:
        args: what the program has given to torchrun.
        options: those of the user, which count more.
    """
    names = {option.partition("=")[0].replace("_", "-") for option in options}
    is_for_slurm = "RESILIENT_SRUN" in os.environ and str(args.nnodes) in ("1", "1:1")
    left_out = _OF_RENDEZVOUS if is_for_slurm or not names.isdisjoint(_PLACES) else ()
    words = [*_words_of(args, left_out), *options]
    script = [*["-m"] * bool(args.module), args.training_script, *args.training_script_args]
    is_plain = (trial := read_trial()) is not None and trial.is_plain
    return launcher_of(words, script, adapts=True, is_plain=is_plain)


def _words_of(args: argparse.Namespace, left_out: Sequence[str]) -> Iterator[str]:
    """Yield the options of torchrun that differ from their defaults."""
    from torch.distributed.run import get_args_parser

    defaults = vars(get_args_parser().parse_args(["script"]))
    for name in sorted(defaults.keys() - {"training_script", "training_script_args", "module"}):
        value, option = getattr(args, name, None), f"--{name.replace('_', '-')}"
        # Programs name one node unless they are told otherwise. Under srun, its nodes count then.
        is_default = str(value) == str(defaults[name]) or (name, str(value)) == ("nnodes", "1")
        if value is None or value is False or is_default or name in left_out:
            continue
        if isinstance(value, list):
            value = ",".join(value)
        yield option if value is True else f"{option}={value}"


if __name__ == "__main__":  # in place of `python -m torch.distributed.run`
    from torch.distributed.run import main

    main()
