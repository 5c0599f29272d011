"""Chooses the name of this node, and tells whether another agent on this host has ended.

A node is named after its host. If two agents of a job run on one host, the second one gets the name
`HOST.2`. An agent reserves its name by binding a Unix socket in the abstract namespace. The kernel
closes this socket when the agent ends, even if the agent was killed.

Names only need to be unique within a job. They need not be valid host names, because the nodes
connect to each other by address.
"""

import hashlib
import os
import socket

MAX_AGENTS_PER_HOST = 1000


class NodeName:
    """The name of this node. It is reserved until `close`, or until this process ends."""

    def __init__(self, run_id: str, host: str | None = None) -> None:
        """host: the name of the host; None for the name of this machine."""
        host = host or socket.gethostname() or "localhost"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        digest = hashlib.sha256(f"{run_id}/{host}".encode()).hexdigest()[:32]
        for number in range(1, MAX_AGENTS_PER_HOST):
            try:
                self._socket.bind(f"\0resilient-node-{digest}-{number}")
            except OSError:  # another agent has this name
                continue
            self.name = host if number == 1 else f"{host}.{number}"
            return
        self.name = f"{host}.{os.getpid()}"

    def close(self) -> None:
        self._socket.close()


def identity() -> str:
    """Return a text with which another process on this machine can call `is_dead`."""
    pid = os.getpid()
    return f"{_machine()} {pid} {_started(pid)}"


def is_dead(other: str) -> bool:
    """Return whether another process has ended.

    The result is also False if this process cannot know it, because the other one runs on another
    machine or in another container.

    Args:
        other: what `identity` has returned in the other process.
    """
    machine, _, process = other.rpartition(" ")[0].rpartition(" ")
    started = other.rpartition(" ")[2]
    if not machine or machine != _machine() or not process.isdigit():
        return False
    return _started(int(process)) != started


def _machine() -> str:
    """Return a text that identifies the machine, its last boot and the pid namespace."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def _started(pid: int) -> str:
    """Return the start time of a process in clock ticks, or "gone" if it has ended."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return "gone"
    return "gone" if fields[0] in "ZX" else fields[19]  # Z: zombie, X: dead
