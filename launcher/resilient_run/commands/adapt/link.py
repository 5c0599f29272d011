"""The connection between `resilient adapt` and a stand-in for torchrun.

The stand-in connects, and gets the number of its job. It sends the process id of its agent, and
later the exit code of this agent. The command closes the connection when the program may go on.
The agent also writes its `Farewell` into a file of the command, because no exit code can say this.
"""

import enum
import json
import os
import socket
import struct
from contextlib import suppress
from typing import NamedTuple

VARIABLE = "RESILIENT_ADAPT"
STARTUP_FOLDER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")
_NUMBER, _PEER = struct.Struct("i"), struct.Struct("iII")


class Farewell(enum.IntEnum):
    """How an agent has ended.

    Attributes:
        NONE: it has not seen the end of its job, which may go on without this node.
        ENDED, STOPPED: the whole job has ended, in the second case because it was asked to.
        DRAINED: `resilient drain` has taken this node out of the job.
    """

    NONE, ENDED, STOPPED, DRAINED = range(4)

    def write(self, path: str) -> None:
        with suppress(OSError), open(path, "wb") as file:
            file.write(bytes([self]))


class Adaptation(NamedTuple):
    """The value of `VARIABLE`.

    Attributes:
        name: of the socket of the command, in the abstract namespace.
        options: those that the user has given for `resilient-run`.
        farewell_path: see `Farewell`.
    """

    name: str
    options: list[str]
    farewell_path: str

    @property
    def address(self) -> str:
        return f"\0{self.name}"

    def environment(self) -> dict[str, str]:
        """Return the environment of the program."""
        paths = filter(None, (STARTUP_FOLDER, os.environ.get("PYTHONPATH")))
        return {**os.environ, VARIABLE: json.dumps(self), "PYTHONPATH": os.pathsep.join(paths)}


def read_adaptation() -> Adaptation | None:
    return Adaptation(*json.loads(os.environ[VARIABLE])) if VARIABLE in os.environ else None


def without_adaptation() -> dict[str, str]:
    """Return the environment of this process, without what `Adaptation.environment` has added."""
    environment = {name: value for name, value in os.environ.items() if name != VARIABLE}
    given = environment.pop("PYTHONPATH", STARTUP_FOLDER).split(os.pathsep)
    paths = [path for path in given if path != STARTUP_FOLDER]
    return environment | ({"PYTHONPATH": os.pathsep.join(paths)} if paths else {})


def new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def peer_of(link: socket.socket) -> int | None:
    """Return the process on the other side, unless it has another user. Each user can reach an
    abstract socket."""
    pid, user, _ = _PEER.unpack(link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))
    return int(pid) if user == os.geteuid() else None


def send(link: socket.socket, number: int) -> None:
    with suppress(OSError):  # the other side has ended, which the next `receive` shows
        link.send(_NUMBER.pack(number))


def receive(link: socket.socket) -> int | None:
    """Wait for the next number. Return None if the other side has closed the connection."""
    with suppress(OSError, struct.error):
        return int(_NUMBER.unpack(link.recv(_NUMBER.size))[0])
    return None
