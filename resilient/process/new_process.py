"""Continues a worker in a new process, if it must not call the train function a second time.

The worker writes its training state to a file in memory, gives this file and its connection to the
agent, and ends. The zygote then forks a process that takes both over. So nothing is imported again,
and the leader sees the same worker as before. There are these reasons for a new process:

* The user or an adapter wants it, because a framework keeps state in global variables.
* The second call has failed. `mlflow.start_run()` and `multiprocessing.set_start_method()`, for
  example, raise an error then.
* The GPU is too full for the recovery, or the leader suspects the old process of a fault.
* The last call has changed a value that cannot be set back (setup/first_values.py).
* The last call has started a profiler, and has not stopped it.
* The worker gets another rank than its preamble has read.

**An error in the preamble does not end the new process,** because the state would end with it. The
process reports the error like one of the train function, and can write or donate the state. At the
next order to enter a generation, it passes the same file on to a further process.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from typing import Any, BinaryIO

import msgspec

from resilient.code.loading import CODE
from resilient.errors import Interrupted
from resilient.host_memory import SHARE_FOR_A_WHILE, free_memory_bytes
from resilient.loop.context import ProcessContext
from resilient.process import preamble
from resilient.process.agent_client import AgentClient
from resilient.protocol import wire
from resilient.protocol.activity import Activity
from resilient.protocol.page import Page
from resilient.protocol.startup import CODE_VERSION
from resilient.state.copies.part_files import PartImage, as_tail, read_image, tail_of
from resilient.state.small_state.rng import Generators
from resilient.stderr import say


class _Continuation(msgspec.Struct, frozen=True):
    """The end of the file for the new process. `images` has the start and the end of each part."""

    order: bytes
    step: int
    generators: Generators | None
    records: list[tuple[int, bytes]]
    images: list[tuple[int, int]]


def start_again(
    client: AgentClient,
    context: ProcessContext,
    order: wire.Start,
    predecessor: Page | None,
    *,
    with_all: bool,
    inherited_fd: int | None = None,
) -> bool:
    """Replace this process by a new one, which carries out the order.

    Args:
        order: the order to enter a generation.
        predecessor: the progress page that was attached to the order.
        with_all: all other ranks get new processes, too.
        inherited_fd: the file of the last process, if the preamble of this one has failed.

    Returns:
        True if the agent has aborted the generation in the meantime, and False if the state cannot
        be written. Otherwise the call does not return.
    """

    def progress() -> None:
        context.check(order.generation)
        client.page.progress()

    # The seed of the preamble may depend on its rank, and on its code.
    is_stale = preamble.is_stale(order) or order.code not in ("", CODE.digest)
    generators = None if is_stale else context.first_random_state
    with contextlib.ExitStack() as files:
        try:
            last_step = order.resume_point.step  # the parts of older steps may be needed, too
            if inherited_fd is None:
                parts = context.protected.sources.parts(trusts_arena=with_all)
                images = [PartImage(part) for part in parts if part.manifest.step <= last_step]
                num_bytes = sum(image.num_bytes for image in images)
                file = files.enter_context(_new_file(num_bytes, client.handover.directory))
                places = [image.write(file, progress) for image in images]
            else:  # the host may have no room for a second copy
                file = files.enter_context(open(inherited_fd, "ab", closefd=False))
                places = _places_in(inherited_fd, last_step)
            records = context.protected.rank_state.borrowed
            rest = _Continuation(wire.encode(order), context.step, generators, records, places)
            file.write(as_tail(rest))
            file.flush()
        except Interrupted:  # a rank that does not report in time would be killed
            return True
        except Exception as error:
            with contextlib.suppress(OSError):  # the buffer cannot be written either
                files.close()
            say(f"the state cannot be written for a new process: {error}")
            return False
        # The agent sends an abort before it reads the page. So either this process finds the abort,
        # or the agent finds that the worker is starting, and reports in its name.
        client.page.act(Activity.STARTING)
        client.stop()  # the new process reads the next messages of the agent
        if client.is_aborted(order.generation) or client.has_order():
            client.open()
            return True
        context.streams.close()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # the disk may be full
                stream.flush()
        pages = [] if predecessor is None else [predecessor.fd]
        variables = order.environment | {CODE_VERSION: order.code}
        client.ask_for_new_process(variables, [file.fileno(), *pages])
        os._exit(os.EX_TEMPFAIL)  # the agent reports this status only if it cannot fork


def _read(fd: int) -> tuple[memoryview, _Continuation]:
    data = memoryview(mmap.mmap(fd, 0, access=mmap.ACCESS_COPY))
    return data, tail_of(data, _Continuation)


def _places_in(fd: int, last_step: int) -> list[tuple[int, int]]:
    """Return the places of the parts in this file, up to this step."""
    data, rest = _read(fd)
    return [(a, b) for a, b in rest.images if read_image(data[a:b])[0].manifest.step <= last_step]


def _new_file(num_bytes: int, directory: str) -> BinaryIO:
    """Return a file without a name. It is in memory if all ranks of the node have room there."""
    of_node = num_bytes * int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    if of_node < SHARE_FOR_A_WHILE * free_memory_bytes():
        return open(os.memfd_create("resilient-continuation"), "w+b")
    say(f"the host lacks memory, so {num_bytes >> 20} MiB of state pass through {directory}")
    return tempfile.TemporaryFile(dir=directory)


def outlast_stop_signals() -> None:
    """Let no stop end this process before `restore_handlers`, because the state would end with it.

    A scheduler signals all processes of a job. So the agent knows of the stop anyway.
    """
    for signum in signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2:
        _usual_handlers[signum] = signal.signal(signum, _outlast)
    os.register_at_fork(after_in_child=restore_handlers)


_usual_handlers: dict[int, Any] = {}


def _outlast(signum: int, frame: object) -> None:
    """Do nothing. Unlike SIG_IGN, this does not pass to the programs that the script starts."""


def restore_handlers() -> None:
    """End `outlast_stop_signals`, except where the script has installed its own handler."""
    for signum, handler in _usual_handlers.items():
        if signal.getsignal(signum) is _outlast:
            with contextlib.suppress(ValueError):  # this is not the main thread
                signal.signal(signum, handler)


def continue_order(
    fds: Sequence[int], context: ProcessContext
) -> tuple[wire.Start, Page | None] | None:
    """Take over the state from the process that this one has replaced.

    Args:
        fds: see `Handover.continuation`.

    Returns:
        The order to carry out, and the progress page that was attached to it. None: this process
        has not replaced another one.
    """
    if not fds:
        return None
    data, rest = _read(fds[0])
    os.close(fds[0])
    context.step, context.first_random_state = rest.step, rest.generators
    start = wire.decode_from_agent(rest.order)
    assert isinstance(start, wire.Start)
    context.protected.rank_state.borrowed.extend(rest.records)
    context.protected.sources.borrowed = [read_image(data[a:b])[0] for a, b in rest.images]
    return start, Page(fds[1]) if fds[1:] else None
