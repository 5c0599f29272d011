"""Continues a worker in a fresh interpreter, if it cannot call the train function a second time.

`mlflow.start_run()` and `multiprocessing.set_start_method()`, for example, raise an error at their
second call. So a train function with such a call fails when it is called again after a fault. Then
the worker replaces its program by a fresh interpreter (exec). It keeps its process number, its
output, and the connection to its agent. A file passes the training state to the new program.

A worker whose GPU is too full for the recovery does the same, because this frees all its memory.
So does a worker that gets another rank than its preamble has read.
"""

from __future__ import annotations

import contextlib
import mmap
import multiprocessing
import os
import sys
from pathlib import Path

import msgspec
from msgspec.structs import replace

from resilient.errors import ConfigError
from resilient.loop.context import ProcessContext
from resilient.process import preamble
from resilient.process.agent_client import AgentClient
from resilient.protocol import startup, wire
from resilient.protocol.activity import Activity
from resilient.protocol.page import Page
from resilient.state.places.part_files import PartImage, as_tail, read_image, tail_of
from resilient.state.small.rng import Generators
from resilient.stderr import say


class _Continuation(msgspec.Struct, frozen=True):
    """The end of the file for the new program. `images` has the start and the end of each part."""

    order: bytes
    page_fd: int
    step: int
    generators: Generators | None
    records: list[tuple[int, bytes]]
    images: list[tuple[int, int]]


def start_again(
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
    handover = client.handover
    path = Path(handover.directory, "state")
    page_fd = -1 if predecessor is None else predecessor.fd
    # The preamble may have seeded the generators with its rank.
    generators = None if preamble.is_stale(order) else context.first_random_state
    try:
        with open(path, "wb") as file:
            # The parts of older steps may still be needed, too.
            images = [PartImage(its).write(file) for its in context.protected.sources.parts()]
            records = context.protected.rank_state.borrowed
            rest = _Continuation(
                wire.encode(order), page_fd, context.step, generators, records, images
            )
            file.write(as_tail(rest))
    except Exception as error:
        path.unlink(missing_ok=True)
        say(f"the state cannot be written for a new process: {error}")
        return False
    # The agent sends an abort before it reads the page. So either this program finds the abort, or
    # the agent finds that the worker is starting, and reports in its name.
    client.page.act(Activity.STARTING)
    client.stop()  # the new program reads the next messages of the agent
    if client.is_aborted(order.generation) or client.has_order():
        path.unlink()
        client.open()
        return True
    context.streams.close()
    for child in multiprocessing.active_children():
        child.kill()
    inherited = {0, 1, 2, page_fd, *handover.fds}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # listdir() has already closed its own descriptor
            os.set_inheritable(int(name), int(name) in inherited)
    os.environ.update(order.environment)
    os.environ.update(startup.as_variable(replace(handover, is_late=True, state_file=str(path))))
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):  # the disk may be full
            stream.flush()
    with contextlib.suppress(OSError):
        os.chdir(handover.start_directory)  # the path of the script may be relative to it
    os.execv(handover.command[0], handover.command)


def continue_order(path: str, context: ProcessContext) -> tuple[wire.Start, Page | None] | None:
    """Take over the state from the program that this one has replaced.

    Args:
        path: see `Handover.state_file`.

    Returns:
        The order to carry out, and the progress page that was attached to it. None: this program
        has not replaced another one.
    """
    if not path:
        return None
    with open(path, "rb") as file:
        data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
    os.unlink(path)
    rest: _Continuation = tail_of(data, _Continuation)
    context.step, context.first_random_state = rest.step, rest.generators
    start = wire.decode_from_agent(rest.order)
    if not isinstance(start, wire.Start):
        raise ConfigError(f"{path} is not a file of this worker")
    context.protected.rank_state.borrowed.extend(rest.records)
    context.protected.sources.borrowed = [read_image(data[a:b])[0] for a, b in rest.images]
    return start, Page(rest.page_fd) if rest.page_fd >= 0 else None
