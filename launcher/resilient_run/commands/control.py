"""The commands for a running job: `resilient drain`, `resilient save` and `resilient update`.

Each asks an agent of the job on this machine. The work is done in decisions/job/stop_requests.py,
ext/storage/saves.py and ext/updates/switching.py.
"""

import argparse
import glob
import math
import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack, suppress

import msgspec

from resilient.core.protocol.model import TORCH_TIMEOUT_S
from resilient.core.stderr import one_line, say
from resilient.errors import ConfigError
from resilient_run import values
from resilient_run.commands.report import connect, running_jobs
from resilient_run.core.agent.control import (
    SOCKET_NAME,
    UNKNOWN,
    ControlReply,
    DrainCommand,
    SaveCommand,
)
from resilient_run.ext.updates.command import MAX_NUMBER, UpdateCommand

PROBATION_STEPS = 20
_HAS_ENDED = "resilient-run has ended on this machine before it knew"
_NUM_RANDOM = 8  # the characters that `tempfile` appends to the id of the job in a run directory


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    drain = commands.add_parser(
        "drain",
        help="take a node out of a running job",
        description="Let a node hand over its ranks and leave the job, without losing a step. Run "
        "this command on any node of the job. It waits until the job does not need the node.",
        epilog="Exit code: 0 if the node leaves; 1 if it stays, or if there is no such node; 2 if "
        "no job is found.",
    )
    drain.add_argument("node", metavar="NODE", help="the name of the node, or of its machine")
    drain.set_defaults(command=_drain)
    save = commands.add_parser(
        "save",
        help="write a checkpoint of a running job now",
        description="Let a running job write a checkpoint of its present step or of one of the "
        "next ones, without a stop. Run this command on any node of the job. It prints the path of "
        "the checkpoint when that is complete, even if a fault comes in between.",
        epilog="Exit code: 0 if the checkpoint is complete; 1 if the job cannot write it; 2 if no "
        "job is found; 3 if resilient-run has ended on this node before it knew the result.",
    )
    save.set_defaults(command=_save)
    update = commands.add_parser(
        "update",
        help="give a running job the code that is on disk now",
        description="Let a running job continue with the edited files of its script, without "
        "losing a step. If the new code fails in its first steps, the job returns to the old code. "
        "Run this command on any node of the job. It waits for the result.",
        epilog="Exit code: 0 if the job runs the code on disk, or is ready for it with "
        "--at-next-fault; 1 if the job keeps its old code; 2 if no job is found; 3 if this node "
        "does not know the result.",
    )
    update.add_argument(
        "--at-next-fault", action="store_true", help="do not pause, but wait for the next recovery"
    )
    update.add_argument(
        "--probation",
        type=int,
        default=PROBATION_STEPS,
        metavar="STEPS",
        help="the number of steps in which the job can still return (default: %(default)s)",
    )
    update.add_argument(
        "--timeout",
        type=values.positive_time_s,
        default=int(TORCH_TIMEOUT_S),
        metavar="TIME",
        help="the time limit of each stage: the spare's start, the way of the code to a node, the "
        "copy of the state, and the probation. The last two also get ten times the usual time of "
        "the probation's steps (default: %(default)s s)",
    )
    update.add_argument(
        "--ignore",
        action="append",
        default=[],
        metavar="PATTERN",
        help="accept changed configuration files with such names: the old code does not read them",
    )
    update.set_defaults(command=_update)
    for parser in drain, save, update:
        parser.add_argument(
            "logdir",
            type=values.path,
            metavar="LOGDIR",
            nargs="?",
            help="the log directory of the job (default: your running job)",
        )


def _drain(arguments: argparse.Namespace) -> int:
    name = one_line(arguments.node)[:300]
    lost = ControlReply(f"{_HAS_ENDED} whether {name} leaves", 1)
    return _send(DrainCommand(name), arguments.logdir, lost)


def _save(arguments: argparse.Namespace) -> int:
    text = f"{_HAS_ENDED} the result: resilient checkpoints DIR lists what the job has written"
    return _send(SaveCommand(), arguments.logdir, ControlReply(text, UNKNOWN))


def _update(arguments: argparse.Namespace) -> int:
    num_steps, timeout_s = arguments.probation, math.ceil(arguments.timeout)
    if min(num_steps, timeout_s) < 1 or max(num_steps, timeout_s) > MAX_NUMBER:
        raise ConfigError(f"--probation and --timeout must be between 1 and {MAX_NUMBER}")
    lost = ControlReply(f"{_HAS_ENDED} the result: run resilient status on another node", UNKNOWN)
    try:
        command = UpdateCommand(
            arguments.at_next_fault, num_steps, timeout_s, tuple(arguments.ignore)
        )
        return _send(command, arguments.logdir, lost)
    except KeyboardInterrupt:
        say("an update that has passed its spare goes on: resilient status shows it")
        raise


def _send(command: msgspec.Struct, logdir: str | None, lost: ControlReply) -> int:
    """Print the replies to a command, and return its exit code. lost: stands for a missing one."""
    with ExitStack() as stack:
        agent = _agent(stack, _run_directories(logdir))
        lines = stack.enter_context(agent.makefile("rb"))
        with suppress(OSError):
            agent.sendall(msgspec.json.encode(command) + b"\n")
        while True:
            reply = lost
            with suppress(OSError, msgspec.DecodeError):
                reply = msgspec.json.decode(lines.readline(), type=ControlReply)
            if reply.exit_code == 0:
                print(one_line(reply.text))
            else:
                say(reply.text)
            if reply.exit_code is not None:
                return reply.exit_code


def _run_directories(logdir: str | None) -> list[str]:
    """Return the directories in which an agent may listen. A shared log directory also has those of
    other machines and of earlier jobs."""
    if logdir is None:
        return running_jobs()
    found = []
    for directory in (logdir, *glob.glob(os.path.join(glob.escape(logdir), "*", ""))):
        with suppress(OSError):  # another user could leave a socket in a shared directory
            if os.stat(directory).st_uid in (os.getuid(), os.stat(logdir).st_uid):
                found.append(os.path.abspath(directory))
    return found


def _agent(stack: ExitStack, directories: Iterable[str]) -> socket.socket:
    """Return a connection to an agent of the only job that runs in these directories."""
    by_job = {}
    for directory in sorted(directories):
        with suppress(OSError):
            agent = stack.enter_context(connect(directory, SOCKET_NAME, None))
            by_job[os.path.basename(directory)[:-_NUM_RANDOM]] = directory, agent
    if not by_job:
        raise ConfigError("no job is found on this machine: run the command on a node of the job")
    if len(by_job) > 1:
        names = ", ".join(directory for directory, _ in by_job.values())
        raise ConfigError(f"{len(by_job)} jobs are running: name one of the directories {names}")
    return by_job.popitem()[1][1]
