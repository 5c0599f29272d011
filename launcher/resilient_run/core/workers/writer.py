"""Keeps the writer process of this node running, and waits for it when the job has ended.

The writer process writes checkpoints from the memory of the node to disk; see
helpers/writer_process.py. The ranks give it work through this memory, without the agent.
For checkpoints that go to another node, the agent passes authenticated connections to the process.
"""

import asyncio
import math
import signal
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from resilient.core.protocol.node_memory.images import NodeMemory
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote.zygote import ForkModule, SignalGroup

if TYPE_CHECKING:
    from resilient_run.core.network.peers import Connection

MODULE = "resilient_run.core.helpers.writer_process"
MAX_ATTEMPTS = 3
"""The agent abandons a checkpoint after this many writer processes have died while writing it."""
PATIENCE_S = 5.0
"""If writing the last checkpoint takes longer than this, the agent says that it is waiting."""
POLL_S = 0.01
SUBMITTED_SILENCE_S = 60.0
"""How long a process that only writes to disk may be silent. A new process must begin the
checkpoint again, so this is longer than WRITER_SILENCE_S."""
SILENT_POLLS = 5
"""A silent process is killed only after this many polls, in case the whole node was suspended."""


class WriterProcess:
    """The writer process as the agent sees it.

    Args:
        say: prints one line for the user.
        connect: opens a connection to the next node, or returns None.
    """

    def __init__(
        self,
        zygote: ZygoteChannel,
        memory: NodeMemory,
        say: Callable[[str], None],
        connect: Callable[[], Awaitable[Connection | None]],
    ) -> None:
        self._zygote, self._memory, self._say = zygote, memory, say
        self._channel: socket.socket | None = None  # while the process lives
        self._connect = connect
        self._tasks: set[asyncio.Task[None]] = set()
        self._unwritten: list[int] = []  # the submitted or unsent steps at the last death
        self._num_attempts = 0  # how many processes have died with these steps
        self._num_silent_polls = 0
        self._cancelled_s = math.inf

    def start(self) -> None:
        """Start the process, unless it runs. If this fails, `poll` tries again."""
        if self._channel is None:
            with suppress(OSError):
                self._channel = self._zygote.fork_helper(ForkModule(MODULE), [self._memory.fd])
                self._channel.setblocking(False)
                self._memory.heartbeat()
                asyncio.get_running_loop().add_reader(self._channel, self._on_readable)

    def poll(self) -> None:
        """Replace a process that has died or hangs, if there is work for it."""
        if self._channel is not None:
            self._kill_if_silent()
        elif self._memory.submitted() or self._memory.unsent():
            self.start()
        else:
            self._memory.heartbeat()  # a process starts on demand, so it counts as alive

    def _kill_if_silent(self) -> None:
        """Kill a process that hangs, because it blocks all further checkpoints."""
        memory, pid = self._memory, self._memory.writer_pid
        if not pid or memory.is_writer_alive:
            self._num_silent_polls = 0
        elif memory.unsent() or (
            memory.submitted() and memory.writer_silence_s > SUBMITTED_SILENCE_S
        ):
            self._num_silent_polls += 1
            if self._num_silent_polls == SILENT_POLLS:
                self._say("the checkpoint writer does not respond, and is killed")
                self._zygote.send(SignalGroup(-pid, signal.SIGKILL))

    def receive(self, fd: int) -> None:
        """Give the process a connection on which another node sends a checkpoint."""
        self.start()
        if self._channel is not None:
            with suppress(OSError):  # the other node tries again
                socket.send_fds(self._channel, [b"."], [fd])

    async def _answer(self, request: socket.socket) -> None:
        """Give the process a connection to the next node."""
        with request:
            if connection := await self._connect():
                with suppress(OSError):
                    fd = connection.writer.get_extra_info("socket").fileno()
                    socket.send_fds(request, [b"."], [fd])
                connection.close()

    async def finish(self, timeout_s: float, *, has_failed: bool) -> None:
        """Wait until the submitted checkpoints are on disk, after all workers have ended.

        Args:
            has_failed: the job has failed, so these checkpoints may be all that is left of it.
                In this case, also wait for a process without a heartbeat, because it may still be
                starting.
        """
        memory, began_s, has_said = self._memory, time.monotonic(), False
        memory.mark_stale()
        memory.end_transfers()
        self.poll()
        while self._channel is not None and (memory.submitted() or memory.durable_step):
            waited_s = time.monotonic() - began_s
            is_useful = memory.is_writer_alive or (has_failed and memory.submitted())
            if time.monotonic() >= self._cancelled_s or waited_s > timeout_s or not is_useful:
                break
            if waited_s > PATIENCE_S and not has_said:
                has_said = True
                self._say("waiting for the checkpoint that is being written")
            self._channel.shutdown(socket.SHUT_WR)
            await asyncio.sleep(POLL_S)
            self.poll()
        if memory.submitted():
            self._say("a checkpoint was still being written when the job ended, and is given up")
        self._close()

    def cancel_after(self, delay_s: float) -> None:
        """Let `finish` wait no longer than this. The process ends together with the zygote."""
        self._cancelled_s = min(self._cancelled_s, time.monotonic() + delay_s)

    def _close(self) -> None:
        if self._channel is not None:
            asyncio.get_running_loop().remove_reader(self._channel)
            self._channel.close()
            self._channel = None

    def _on_readable(self) -> None:
        """Handle a line for the user, a request for a connection, or the exit of the process."""
        assert self._channel is not None
        try:
            line, fds, *_ = socket.recv_fds(self._channel, 4096, 1)
        except ConnectionError:  # the process has died before it has taken a connection
            line, fds = b"", []
        if fds:
            task = asyncio.ensure_future(self._answer(socket.socket(fileno=fds[0])))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return
        if line:
            self._say(line.decode(errors="replace"))
            return
        self._close()
        unsent = self._memory.unsent()
        slots = self._memory.submitted().keys() or {image.slot for image in unsent}
        if not slots:
            return
        self._memory.mark_stale()  # shards that the dead process has collected are lost
        steps = sorted({image.step for image in self._memory.checkpoints() if image.slot in slots})
        self._num_attempts = self._num_attempts + 1 if steps == self._unwritten else 1
        self._unwritten = steps
        if self._num_attempts < MAX_ATTEMPTS:
            self._say("the checkpoint writer has died, and a new one writes its checkpoint again")
            return
        self._say(
            f"a checkpoint was not written, because the checkpoint writer has died {MAX_ATTEMPTS} "
            "times. Check whether this node has too little memory"
        )
        for slot in slots:
            self._memory.release(slot)
        for checkpoint in unsent:
            self._memory.end_sending(checkpoint, has_arrived=False)
