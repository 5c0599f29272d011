"""The writer process of a node, which writes checkpoints from the node's memory to disk.

The zygote starts this process, and no code of the user runs in it. So a checkpoint is completed
even if all ranks die, and writing it does not compete with the training for the GIL.

The process looks for slots that the ranks have submitted (see protocol/node_memory/images.py).
It writes each slot in a thread, because the shards of a node should be written at the same time.
The process has no state of its own. If it is killed, the agent starts a new process, which finds
the same slots.

The process also sends checkpoints to the next node, and receives checkpoints from the previous
node; see peer_checkpoint.py.
"""

import os
import select
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import torch

from resilient.core import extensions
from resilient.core.process_title import set_process_title
from resilient.core.protocol.node_memory.images import Image, NodeMemory
from resilient.core.state.copies.slot_writer import SlotContent, read_slot
from resilient_run.core.helpers import peer_checkpoint

POLL_S = 0.01
TITLE = "checkpoint writer"


def main(channel_fd: int, memory_fd: int) -> None:
    """Run the writer process. For the arguments, see `SlotWriter`."""
    set_process_title(TITLE)
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # this process must take no memory on a GPU
    torch.set_num_threads(1)
    SlotWriter(socket.socket(fileno=channel_fd), NodeMemory(memory_fd)).run()


class SlotSink(Protocol):
    """A place that takes the content of submitted slots."""

    def write(self, content: SlotContent, is_stale: Callable[[], bool]) -> str:
        """Store a slot, and return "" or why this has failed. Each slot has its own thread.

        Args:
            is_stale: returns whether the other shards of this step will never come.
        """

    def close(self) -> None:
        """Clean up after the last slot."""


class SlotWriter:
    """Writes the submitted slots of a node to its `SlotSink`.

    Args:
        channel: the socket to the agent. A datagram to the agent is a line for the user, or carries
            a socket on which the agent returns a connection to the next node. A datagram from the
            agent carries a connection from the previous node. The agent shuts down its end of the
            socket when the job has ended.
    """

    def __init__(self, channel: socket.socket, memory: NodeMemory) -> None:
        self._channel = channel
        self._memory = memory
        self._threads: dict[int, threading.Thread] = {}  # by slot
        self._sink: SlotSink | None = None  # from the first submitted slot on
        self._receiver = peer_checkpoint.PeerReceiver(memory)
        self._sending: set[Image] = set()
        self._warned_generation = -1  # the last generation in which a transfer has failed

    def run(self) -> None:
        """Write slots until the job has ended and no slot is left."""
        has_ended = False
        while not has_ended or self._threads:
            watched = [] if has_ended else [self._channel]
            if select.select(watched, [], [], POLL_S)[0]:
                has_ended = not self._accept()
            self._memory.heartbeat(os.getpid())
            self._receiver.keep_budget()
            before, self._sending = self._sending, set(self._memory.unsent())
            for checkpoint in self._sending - before:
                threading.Thread(target=self._send, args=(checkpoint,), daemon=True).start()
            if not self._running():
                # Release all shards together, so that the memory keeps the whole step until then.
                for slot in self._threads:
                    self._memory.release(slot)
                self._threads = {}
            for slot, num_bytes in self._memory.submitted().items():
                if slot not in self._threads:
                    arguments = self._open_sink(), read_slot(self._memory, slot, num_bytes)
                    self._threads[slot] = threading.Thread(target=self._write, args=arguments)
                    self._threads[slot].start()
        if self._sink is not None:
            self._sink.close()

    def _open_sink(self) -> SlotSink:
        """Return the sink of the extension that lets the ranks submit slots."""
        if self._sink is None:
            sink: SlotSink = extensions.create(extensions.LAUNCHER, "slot_sink", self._memory)[0]
            self._sink = sink
        return self._sink

    def _accept(self) -> bool:
        """Begin to receive a checkpoint. Return False if the job has ended."""
        try:
            message, fds, *_ = socket.recv_fds(self._channel, 1, 1)
        except ConnectionError:
            return False
        for fd in fds:
            arguments = (socket.socket(fileno=fd),)
            threading.Thread(target=self._receiver.receive, args=arguments, daemon=True).start()
        return bool(message)

    def _connect(self) -> socket.socket:
        """Ask the agent for a connection to the writer process of the next node."""
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                socket.send_fds(self._channel, [b"."], [theirs.fileno()])
            ours.settimeout(peer_checkpoint.TIMEOUT_S)
            _, fds, *_ = socket.recv_fds(ours, 1, 1)
        if not fds:
            raise ConnectionError("that node cannot be reached")
        return socket.socket(fileno=fds[0])

    def _send(self, checkpoint: Image) -> None:
        problem = peer_checkpoint.send(self._memory, checkpoint, self._connect)
        if problem and self._warned_generation != checkpoint.label.generation:
            self._warned_generation = checkpoint.label.generation
            self._say(
                f"step {checkpoint.step} was not copied to the next node: {problem}. Until a copy "
                "arrives, the job needs a checkpoint on disk to survive the loss of this node"
            )

    def _say(self, line: str) -> None:
        with suppress(OSError):
            self._channel.send(line.encode(errors="replace")[:4000])

    def _running(self) -> list[threading.Thread]:
        return [thread for thread in list(self._threads.values()) if thread.is_alive()]

    def _write(self, sink: SlotSink, content: SlotContent) -> None:
        def is_stale() -> bool:
            # If another thread is writing a shard, this shard arrives even if the ranks are dead.
            return self._memory.is_stale(content.began_ns) and len(self._running()) == 1

        if problem := sink.write(content, is_stale):
            self._say(problem)
        self._memory.set_write_ns(time.monotonic_ns() - content.began_ns)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
