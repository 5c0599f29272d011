"""Continues a worker in a new process, if it must not call the train function a second time.

The worker writes its training state to a held image (state/copies/held_image.py), gives this image
and its connection to the agent, and ends. The zygote then forks a process that takes both over. So
nothing is imported again, and the leader sees the same worker as before. There are these reasons
for a new process:

* The user or an adapter wants it, because a framework keeps state in global variables.
* The second call has failed. `multiprocessing.set_start_method()`, for example, raises an error
  then.
* The GPU is too full for the recovery, or the leader suspects the old process of a fault.
* The last call has changed a value that cannot be set back (setup/initial_globals.py).
* An adapter finds that the last call has left memory or work behind.
* The last call has started a profiler, and has not stopped it.
* The worker gets another rank than its preamble has read.

**An error in the preamble does not end the new process,** because the state would end with it. The
process reports the error like one of the train function, and can write or donate the state. At the
next order to enter a generation, it passes the same image on to a further process.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Sequence
from typing import Any

import msgspec

from resilient.core.devices import heap
from resilient.core.loop.context import ProcessContext
from resilient.core.process.agent_client import AgentClient
from resilient.core.process.extension import Successor, WorkerExtension
from resilient.core.process.script import preamble
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import Version
from resilient.core.protocol.node_memory.images import ImageKind
from resilient.core.state.copies.held_image import HeldImage
from resilient.core.state.encoding import decode, encode
from resilient.core.state.small_state.record import RankRecord
from resilient.core.state.small_state.rng import Generators
from resilient.core.system_calls import memfd_create
from resilient.errors import Interrupted
from resilient.notices import warn


class _Continuation(msgspec.Struct, frozen=True):
    """The first file for the new process. The second one has the image."""

    order: bytes
    step: int
    generators: Generators | None
    records: list[tuple[int, bytes]]
    own_records: list[tuple[Version, RankRecord]]
    image: HeldImage


def start_again(
    client: AgentClient,
    context: ProcessContext,
    order: wire.Start,
    *,
    inherited_fds: Sequence[int] = (),
) -> bool:
    """Replace this process by a new one, which carries out the order.

    Args:
        order: the order to enter a generation.
        inherited_fds: the two files of the last process, if the preamble of this one has failed.

    Returns:
        True if the agent has aborted the generation in the meantime, and False if the state cannot
        be written. Otherwise the call does not return.
    """

    def progress() -> None:
        context.check(order.generation)
        client.page.progress()

    # The seed of the preamble may depend on its rank.
    generators = None if preamble.is_stale(order) else context.first_random_state
    successor = Successor(dict(order.environment), generators)
    for extension in context.extensions.all(WorkerExtension):
        extension.prepare_successor(order, successor)
    generators = successor.generators
    with contextlib.ExitStack() as files:
        try:
            last_step = order.resume_point.step  # the parts of older steps may be needed, too
            if inherited_fds:  # the host may have no room for a second copy
                image_fd, image = inherited_fds[1], _inherited_image(inherited_fds, last_step)
            else:
                parts = context.protected.sources.parts()
                parts = [part for part in parts if part.manifest.step <= last_step]
                holder = context.protected.image_holder
                heap.return_freed_memory()  # the image gets these pages, and needs no further ones
                image_fd, image = holder.write(ImageKind.CONTINUATION, parts, progress)
                files.callback(os.close, image_fd)
            log = context.protected.records
            rest = _Continuation(
                order=wire.encode(order),
                step=context.step,
                generators=generators,
                records=log.borrowed,
                own_records=list(log.in_process.items()),
                image=image,
            )
            file = files.enter_context(open(memfd_create("resilient-continuation"), "wb"))
            file.write(encode(rest))
            file.flush()
        except Interrupted:  # a rank that does not report in time would be killed
            return True
        except Exception as error:
            with contextlib.suppress(OSError):  # the buffer cannot be written either
                files.close()
            warn("no new process", f"the state cannot be written for a new process: {error}")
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
        client.ask_for_new_process(successor.environment, [file.fileno(), image_fd])
        os._exit(os.EX_TEMPFAIL)  # the agent reports this status only if it cannot fork


def _read(fd: int) -> _Continuation:
    rest: _Continuation = decode(os.pread(fd, os.fstat(fd).st_size, 0), _Continuation)
    return rest


def _inherited_image(fds: Sequence[int], last_step: int) -> HeldImage:
    """Return the image of the last process, with only the parts up to this step."""
    image = _read(fds[0]).image
    parts = zip(image.places, image.open(fds[1]), strict=True)
    return image._replace(
        places=[place for place, part in parts if part.manifest.step <= last_step]
    )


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


def continue_order(fds: Sequence[int], context: ProcessContext) -> wire.Start | None:
    """Take over the state from the process that this one has replaced.

    Args:
        fds: see `Handover.continuation`.

    Returns:
        The order to carry out. None: this process has not replaced another one.
    """
    if not fds:
        return None
    rest = _read(fds[0])
    context.step, context.first_random_state = rest.step, rest.generators
    start = wire.decode_from_agent(rest.order)
    assert isinstance(start, wire.Start)
    context.protected.records.borrow(rest.records)
    context.protected.records.in_process = dict(rest.own_records)
    context.protected.sources.borrowed.extend(rest.image.open(fds[1]))
    for fd in fds:
        os.close(fd)
    return start
