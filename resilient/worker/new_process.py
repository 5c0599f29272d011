"""Continues a worker in a fresh interpreter, if it cannot call the train function a second time.

`mlflow.start_run()` and `multiprocessing.set_start_method()`, for example, raise an error at their
second call. So a train function with such a call fails when it is called again after a fault. Then
the worker replaces its program by a fresh interpreter (exec). It keeps its process number, its
output, and the connection to its agent. A file passes the training state to the new program.

A worker whose GPU is too full for the recovery does the same, because this frees all its memory.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from resilient.errors import ConfigError
from resilient.ipc import wire
from resilient.ipc.page import Activity, Page
from resilient.state.encoding import decode, encode
from resilient.state.rng import Generators
from resilient.state.snapshot import StateSnapshot
from resilient.stderr import say
from resilient.training.context import ProcessContext
from resilient.worker.agent_client import FDS_VARIABLE, AgentClient

VARIABLE = "RESILIENT_NEW_PROCESS"
"""Environment variable in which the launcher passes a `Program` as JSON."""

_FILE_VARIABLE = "RESILIENT_STATE_FILE"


@dataclass(frozen=True)
class Program:
    """The command that runs the script in a fresh interpreter.

    Attributes:
        environment: additional environment variables for the command.
        directory: directory that only this worker uses, for the file with the state. "": there is
            none, so the worker cannot continue in a new program.
        start_directory: working directory of the command.
        fds: file descriptors that the command needs.
    """

    command: list[str]
    environment: dict[str, str]
    directory: str
    start_directory: str
    fds: list[int]

    @classmethod
    def from_environment(cls) -> Program | None:
        """Return the program that the launcher has passed, if this worker can use it."""
        value = os.environ.pop(VARIABLE, "")
        program = cls(**json.loads(value)) if value else None
        return program if program is not None and program.directory else None


def start_again(
    program: Program,
    client: AgentClient,
    context: ProcessContext,
    order: wire.Start,
    predecessor: Page | None,
) -> bool:
    """Replace this program by a new one, which carries out the order.

    Args:
        order: the order to enter a generation.
        predecessor: the progress page that was attached to the order.

    Returns:
        True if the agent has aborted the generation in the meantime, and False if the state cannot
        be written. Otherwise the call does not return.
    """
    path = Path(program.directory, "state.pt")
    page_fd = -1 if predecessor is None else predecessor.fd
    meta: list[Any] = [wire.encode(order), page_fd, context.step, context.first_random_state]
    try:
        parts = context.protected.parts()  # also those of older steps, which may still be needed
        meta.append([[part.step, part.tree] for part in parts])
        tensors = [{key: its.detach().cpu() for key, its in p.flatten().items()} for p in parts]
        torch.save([torch.frombuffer(bytearray(encode(meta)), dtype=torch.uint8), *tensors], path)
    except Exception as error:
        path.unlink(missing_ok=True)
        say(f"the state cannot be written for a new process: {error}")
        return False
    fds = client.stop()  # the new program reads the next messages of the agent
    if client.is_aborted(order.generation) or client.has_order():
        path.unlink()
        client.open()
        return True
    context.streams.close()
    for child in multiprocessing.active_children():
        child.kill()
    inherited = {0, 1, 2, page_fd, *fds, *program.fds}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # listdir() has already closed its own descriptor
            os.set_inheritable(int(name), int(name) in inherited)
    client.page.act(Activity.STARTING)
    os.environ.update(program.environment)
    os.environ.update({FDS_VARIABLE: ",".join(map(str, fds)), _FILE_VARIABLE: str(path)})
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):  # the disk may be full
            stream.flush()
    with contextlib.suppress(OSError):
        os.chdir(program.start_directory)  # the path of the script may be relative to it
    os.execv(program.command[0], program.command)


def continue_order(context: ProcessContext) -> tuple[wire.Start, Page | None] | None:
    """Take over the state from the program that this one has replaced.

    Returns:
        The order to carry out, and the progress page that was attached to it. None: this program
        has not replaced another one.
    """
    path = os.environ.pop(_FILE_VARIABLE, "")
    if not path:
        return None
    data, *tensors = torch.load(path, mmap=True, weights_only=True)
    os.unlink(path)
    order, page_fd, context.step, generators, parts = decode(bytes(data.numpy()))
    context.first_random_state = generators and Generators(*generators)
    start = wire.decode_from_agent(order)
    if not isinstance(start, wire.Start):
        raise ConfigError(f"{path} is not a file of this worker")
    context.protected.borrowed = [
        StateSnapshot.unflatten(step, tree, its)
        for (step, tree), its in zip(parts, tensors, strict=True)
    ]
    return start, Page(page_fd) if page_fd >= 0 else None
