"""Runs the program of `resilient adapt`, and lets its job behave like that of `resilient-run`.

The launchers of training programs die at SIGTERM, and turn each exit code into their own. So this
process passes signals directly to the agent, and waits for it even if its parents are gone.

**The program goes on only after a job that has succeeded.** Otherwise this process ends the
program, and has the exit code of the job. So no program merges or uploads a model after a stop.
"""

import argparse
import ctypes
import functools
import os
import secrets
import select
import signal
import socket
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress

import psutil

from resilient.core.stderr import say
from resilient.core.system_calls import memfd_create
from resilient.errors import ConfigError
from resilient.ext.inject.check_records import read_trial
from resilient_run import slurm_step
from resilient_run.commands.adapt import link
from resilient_run.commands.adapt.link import Farewell
from resilient_run.commands.adapt.stand_in import forwarded_signals
from resilient_run.core.exit_codes import of_status

_PR_SET_CHILD_SUBREAPER = 36
_GRACE_S = 3.0
"""The time for the processes of a program to end after each signal."""
_LOOK_S = 1.0
"""The time between two searches for ranks of plain torchrun, while no job runs."""
_OF_TORCHRUN = "TORCHELASTIC_RUN_ID"
_say_once = functools.cache(say)
_EXAMPLE = "resilient adapt --checkpoint-dir state -- llamafactory-cli train sft.yaml"


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add the help. The parser of `resilient-run` reads the options, so `main` gets all words."""
    commands.add_parser(
        "adapt",
        usage="resilient adapt [OPTIONS] -- COMMAND",
        help="run a training program that starts torchrun itself, with recovery from memory",
        description="Run a command that starts torchrun, such as llamafactory-cli, trl, swift or "
        "accelerate launch. It gets `resilient-run --adapt` instead, with the same arguments and "
        f"environment, and with OPTIONS (see resilient-run --help). For example: {_EXAMPLE}",
        epilog="Exit code: that of the job if it has not succeeded, and else that of COMMAND.",
    )


def main(words: Sequence[str]) -> int:
    """Run `[OPTIONS] -- COMMAND`, and return the exit code.

    Raises:
        ConfigError: there is no command, or it cannot be executed.
    """
    if "--" not in words[:-1]:
        raise ConfigError(f"put -- before the command, as in `{_EXAMPLE}`")
    middle = words.index("--")
    with ExitStack() as resources:
        return Supervisor(words[:middle], words[middle + 1 :], resources).run()


class Supervisor:
    """The program, and the job that it is running at the moment."""

    def __init__(
        self, options: Sequence[str], command: Sequence[str], resources: ExitStack
    ) -> None:
        self._farewell_fd = memfd_create("resilient-farewell")
        resources.callback(os.close, self._farewell_fd)
        adaptation = link.Adaptation(
            f"resilient-adapt-{secrets.token_hex(16)}",
            list(options),
            f"/proc/{os.getpid()}/fd/{self._farewell_fd}",
        )
        self._listener = resources.enter_context(link.new_socket())
        self._listener.bind(adaptation.address)
        self._listener.listen()
        self._signals = _signals_as_bytes(resources)
        prctl = ctypes.CDLL(None).prctl
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # for the agent's exit code
        # The caller may live on, and would never reap the orphans that it adopts.
        resources.callback(prctl, _PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        try:
            # The inherited files may belong to the command, as in `--config <(...)`.
            self._program = subprocess.Popen(command, env=adaptation.environment(), close_fds=False)
        except OSError as error:
            raise ConfigError(f"{command[0]} cannot be run: {error.strerror}") from None
        self._name = os.path.basename(command[0])
        self._link: socket.socket | None = None  # to the stand-in of the current job
        self._agent: int | None = None  # the process id of this job
        self._num_jobs = 0
        self._code: int | None = None  # with which this process has ended the program
        self._stop_signum = 0
        self._has_refused = False

    def run(self) -> int:
        """Wait until the program and its job have ended, and return the exit code."""
        while self._code is None and self._is_running():
            sources = [source for source in (self._signals, self._link, self._listener) if source]
            ready = select.select(sources, [], [], None if self._agent else _LOOK_S)[0]
            if not ready:
                _name_plain_torchrun()
            elif ready[0] is self._signals:
                self._on_signal(self._signals.recv(1)[0])
            elif ready[0] is self._link:
                self._on_message()
            else:
                self._accept()
        self._close_link()
        code = self._code
        if code is None:
            code = of_status(self._program.returncode or 0) or 2 * self._has_refused
        if not self._num_jobs and not code:
            say(f"{self._name} has started no job, so `resilient adapt` had no effect")
        if self._farewell in (Farewell.ENDED, Farewell.STOPPED):
            was_stopped = self._farewell is Farewell.STOPPED or bool(self._stop_signum)
            slurm_step.tell_end(code, was_stopped=was_stopped)
        return slurm_step.code_after_drain(code) if self._farewell is Farewell.DRAINED else code

    @property
    def _farewell(self) -> Farewell:
        """That of the newest agent."""
        return Farewell(sum(os.pread(self._farewell_fd, 1, 0)))

    def _is_running(self) -> bool:
        if self._program.returncode is None or self._link or self._agent:
            return True
        # A shell may have left its torchrun in the background.
        may_begin = not (self._num_jobs or self._program.returncode or self._stop_signum)
        if is_waiting := may_begin and bool(psutil.Process().children()):
            _say_once(f"{self._name} has ended, but one of its processes may still start a job")
        return is_waiting

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        is_own = link.peer_of(connection) is not None
        if self._link or self._agent or not is_own:
            self._has_refused |= is_own
            connection.close()
            return
        self._link = connection
        if self._stop_signum:  # the program has outlived the signal
            self._end_program(128 + self._stop_signum)
            return
        if self._farewell is Farewell.ENDED:
            slurm_step.tell_next_job()
        os.ftruncate(self._farewell_fd, 0)
        self._num_jobs += 1
        link.send(connection, self._num_jobs)

    def _on_message(self) -> None:
        assert self._link is not None
        number = link.receive(self._link)
        if number is None:  # the stand-in is dead, so its agent is a child of this process now
            self._close_link()
            if self._agent and not psutil.pid_exists(self._agent):
                self._end_job(128 + signal.SIGKILL)  # its exit code was lost with the stand-in
            elif self._agent and not self._stop_signum:
                os.kill(self._agent, signal.SIGTERM)
        elif self._agent is None:
            self._agent = number
        else:
            self._end_job(number)

    def _on_signal(self, signum: int) -> None:
        if signum == signal.SIGCHLD:
            self._reap()
            return
        if signum not in (signal.SIGUSR1, signal.SIGUSR2):
            self._stop_signum = signum
        if self._agent is None:
            _send(signum, psutil.Process().children(recursive=True))
        else:
            with suppress(ProcessLookupError):  # the stand-in is about to send the exit code
                os.kill(self._agent, signum)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                status = os.waitstatus_to_exitcode(ended[1])
                if ended[0] == self._program.pid:
                    self._program.returncode = status
                elif ended[0] == self._agent:
                    self._end_job(of_status(status))

    def _end_job(self, code: int) -> None:
        """Let the program go on, or end it."""
        self._agent = None
        if not code and self._stop_signum:  # it has come too late for the job
            code = 128 + self._stop_signum
        # A job of `resilient check` ends after a few steps, so the rest would find no model.
        if code or read_trial() is not None:
            self._end_program(code)
        self._close_link()

    def _end_program(self, code: int) -> None:
        """End all descendants. The stand-in waits meanwhile, because a shell with a `trap` would
        go on with its next command."""
        self._code, own = code, psutil.Process()
        stand_in = self._link and link.peer_of(self._link)
        others = [process for process in own.children(recursive=True) if process.pid != stand_in]
        _send(signal.SIGTERM, others)
        psutil.wait_procs(others, _GRACE_S)
        _send(signal.SIGKILL, left := own.children(recursive=True))
        psutil.wait_procs(left, _GRACE_S)

    def _close_link(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None


def _name_plain_torchrun() -> None:
    """Say so if ranks run although there is no agent."""
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            if _OF_TORCHRUN in process.environ() and _OF_TORCHRUN not in os.environ:
                _say_once(
                    "the program has replaced PYTHONPATH, so it runs plain torchrun: a fault ends "
                    "it, and `resilient adapt` has no effect. Add to this "
                    "variable instead, as in PYTHONPATH=src:$PYTHONPATH"
                )


def _signals_as_bytes(resources: ExitStack) -> socket.socket:
    """Return a socket from which the numbers of the signals can be read."""
    reader, writer = map(resources.enter_context, socket.socketpair())
    writer.setblocking(False)
    resources.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer.fileno()))
    for signum in (signal.SIGCHLD, *forwarded_signals()):
        resources.callback(signal.signal, signum, signal.signal(signum, lambda *_: None))
    return reader


def _send(signum: int, processes: Sequence[psutil.Process]) -> None:
    """Signal processes in their order, which has parents before their children."""
    for process in processes:
        with suppress(psutil.Error):
            process.send_signal(signum)
