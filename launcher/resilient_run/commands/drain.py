"""The command `resilient drain`, which takes a node out of a running job.

It asks an agent of the job on this machine, and this agent asks the leader. The decision is in
decisions/job/stop_requests.py.
"""

from __future__ import annotations

import argparse
import glob
import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack, suppress

import msgspec

from resilient.errors import ConfigError
from resilient.protocol import events as ev
from resilient.stderr import one_line, say
from resilient_run.agent.drain_requests import SOCKET_NAME
from resilient_run.commands.report import connect, running_jobs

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
    drain.add_argument(
        "logdir",
        metavar="LOGDIR",
        nargs="?",
        help="the log directory of the job (default: your running job)",
    )
    drain.set_defaults(command=_drain)


def _drain(arguments: argparse.Namespace) -> int:
    name = one_line(arguments.node)
    with ExitStack() as stack:
        agent = _agent(stack, _run_directories(arguments.logdir))
        try:
            agent.sendall(f"{name[:300]}\n".encode())
            answer = msgspec.json.decode(agent.makefile("rb").readline(), type=ev.AnswerRelease)
        except (OSError, msgspec.DecodeError):
            say(f"resilient-run has ended on this machine before it knew whether {name} leaves")
            return 1
    if answer.refusal:
        say(answer.refusal)
        return 1
    print(f"{name} leaves, and the job continues without it")
    return 0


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
