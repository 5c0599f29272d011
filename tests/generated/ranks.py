"""The processes that run the scripts. Each of them serves many scripts, one after the other.

A new process costs more than ten small jobs. So one process has many *lives*. A life runs a script
from its first line, with the real `@resilient.train`, a new socket and a new progress page. So it
knows nothing of the life before.

A life *dies* by an exception, but leaves behind only what SIGKILL would: it looks for no
copies of the state, and its unfinished checkpoints stay unfinished. The agent
copies the progress page before the exception. Only a worker that asks for a new process gets one.
"""

import faulthandler
import functools
import gc
import importlib.util
import json
import os
import runpy
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

import torch

from resilient import notices
from resilient.core import imports
from resilient.core.devices import nccl_hooks
from resilient.core.process import worker
from resilient.core.process.agent_client import AgentClient
from resilient.core.process.watcher import Watcher
from resilient.core.protocol import startup
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.storage import MayPersist
from resilient.core.state.protect import Protected
from resilient.ext.trainings.jobs import SEQUENCE
from resilient.ext.trainings.sequence import Trainings
from resilient_run.core.zygote.zygote import die_with_parent
from tests.generated import inside
from tests.generated.plain import PlainRank
from tests.support.waiting import ENDLESS_S

STACKS_SIGNAL = signal.SIGRTMIN + 4
AT_FAULT = "at the fault"
"""A worker sends this at the line of the fault. The answer is one of the following words."""
DIE, RAISE, WAIT, GO_ON = "die", "raise", "wait", "go on"


class RankProcess:
    """The agent's end of one process. Messages in both directions are JSON.

    Args:
        rank: that of a plain rank. None: the process is a worker.
    """

    def __init__(self, device: str, directory: str, rank: int | None = None) -> None:
        self.channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        parent = os.getpid()
        self.pid = os.fork()
        if not self.pid:
            try:
                die_with_parent(parent)
                _install_helpers()
                _fork_again_and_again(theirs)
                faulthandler.enable(2)
                faulthandler.register(STACKS_SIGNAL, 2)
                _serve(
                    theirs, Lives(theirs) if rank is None else PlainRank(rank, device, directory)
                )
            finally:
                traceback.print_exc()
                os._exit(1)
        theirs.close()

    def send(self, message: Any, *fds: int) -> None:
        socket.send_fds(self.channel, [json.dumps(message).encode()], fds)

    def close(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self.channel.close()


def _fork_again_and_again(channel: socket.socket) -> None:
    """Return in a child, and in a further one whenever the last has asked for a new process."""
    parent = os.getpid()
    while child := os.fork():
        signal.signal(STACKS_SIGNAL, lambda number, _: os.kill(child, number))
        if os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) != os.EX_TEMPFAIL:
            os._exit(1)
        channel.send(json.dumps({"result": None}).encode())
    die_with_parent(parent)


def _install_helpers() -> None:
    """Make inside.py a package of its own. Otherwise each job would watch all of `tests`."""
    spec: Any = importlib.util.spec_from_file_location("inside", inside.__file__)
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])


def _serve(channel: socket.socket, runner: Lives | PlainRank) -> NoReturn:
    """Answer each order with the result of its script, or with None if the script has raised."""
    while True:
        data, fds, *_ = socket.recv_fds(channel, 100_000, 8)
        if isinstance(order := json.loads(data), str):
            continue  # an abort has interrupted the wait for this answer
        with open(order["log"], "a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        result = None
        try:
            result = runner.run(order, fds)
        except SystemExit, Death:
            pass
        except Exception:
            traceback.print_exc()
        channel.send(json.dumps({"result": result}).encode())
        gc.collect()
        gc.freeze()  # otherwise each job would search all modules that earlier jobs have imported


class Death(BaseException):
    """Ends the train function of a life that dies."""


class HeldCopies:
    """Decides when the threads of the checkpoints run, so that no race is left to chance.

    Attributes:
        is_late: hold each thread until `settle`, or until the training thread waits for any thread
            or event. Otherwise the thread runs when it is started, and the training waits.
        num_races: how often a thread has read the state only after a write of the script.
    """

    def __init__(self) -> None:
        self.is_late, self.num_races = False, 0
        self.held: list[threading.Thread] = []
        self._running: list[threading.Thread] = []
        self._awaited: dict[threading.Thread, Any] = {}  # what each thread is waiting for
        self._is_starting = False  # `Thread.start` waits for an event, too
        self._start, self._join = threading.Thread.start, threading.Thread.join
        _wrap(threading.Thread, "start", self._start_or_hold)
        _wrap(threading.Thread, "join", self._wait)
        _wrap(threading.Event, "wait", self._wait)

    def settle(self) -> None:
        """Let each thread run until it ends, or until it waits for the training thread."""
        while self.held:
            self._running.append(thread := self.held.pop(0))
            self._start_now(thread)
        for thread in self._running:
            while thread.is_alive() and not self._is_blocked(thread):
                self._join(thread, 0.001)
        self._running = [thread for thread in self._running if thread.is_alive()]

    def settle_after_write(self) -> None:
        self.num_races += bool(self.held)
        self.settle()

    def _is_blocked(self, thread: threading.Thread) -> bool:
        event = self._awaited.get(thread)
        return isinstance(event, threading.Event) and not event.is_set()

    def _start_or_hold(self, _: Callable[..., None], thread: threading.Thread) -> None:
        if "checkpoint" not in thread.name:
            self._start_now(thread)
            return
        self.held.append(thread)
        if not self.is_late:
            self.settle()

    def _start_now(self, thread: threading.Thread) -> None:
        self._is_starting = True
        try:
            self._start(thread)
        finally:
            self._is_starting = False

    def _wait(self, wait: Callable[..., Any], awaited: Any, *args: Any, **kwargs: Any) -> Any:
        thread = threading.current_thread()
        if thread is threading.main_thread() and self.held and not self._is_starting:
            self.settle()
        self._awaited[thread] = awaited
        try:
            return wait(awaited, *args, **kwargs)
        finally:
            self._awaited.pop(thread, None)


class Lives:
    """Runs each script as a new worker would. This class has all that the tests know of the inside
    of a worker: what a process does only once, and what ends with the process."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel, self._copies = channel, HeldCopies()
        self._is_dead = False
        sys.path.insert(0, "")  # Python keeps the folder of the script there
        self._pinned: set[int] = set()
        self._clients: list[AgentClient] = _instances_of(AgentClient)
        self._memories: list[NodeMemory] = _instances_of(NodeMemory)
        _wrap(Watcher, "_run", lambda *_: None)  # this thread would never end
        take_over = functools.cache(nccl_hooks.take_over_groups)
        is_aborting = lambda: self._clients[0].is_aborting()  # noqa: E731
        _wrap(nccl_hooks, "take_over_groups", lambda _, device, __: take_over(device, is_aborting))
        if (runtime := getattr(torch._C, "_cudart", None)) is not None:
            _wrap(runtime, "cudaHostRegister", self._pin)
            _wrap(runtime, "cudaHostUnregister", self._unpin)
        _wrap(Protected, "state_copies", lambda look, *args: () if self._is_dead else look(*args))

    def run(self, order: dict[str, Any], fds: list[int]) -> Any:
        """Live one life, and return the result of the script."""
        handover = startup.Handover(*fds[:2], -1, order["directory"], continuation=tuple(fds[2:]))
        os.environ.update(order["environment"] | startup.as_variable(handover))
        notices.given.clear()
        SEQUENCE.trainings, SEQUENCE.must_stop, worker._running = Trainings(), False, None
        self._is_dead, self._copies.is_late, self._copies.num_races = False, order["is_late"], 0
        actions = {"let_copies_run": self._copies.settle_after_write}
        if order["has_fault"]:
            actions["fault"] = functools.partial(self._fault, order["completes_copies"])
        setattr(sys, inside.ACTIONS, actions)
        sys.path[0] = os.path.dirname(order["path"])
        imports.begin_script()
        try:
            result = runpy.run_path(order["path"], run_name="__main__")["result"]
        finally:
            self._end()
        return result

    def _fault(self, completes_copies: bool) -> None:
        if completes_copies:
            self._copies.settle()
        self._channel.send(json.dumps({AT_FAULT: self._copies.num_races}).encode())
        answer = json.loads(self._channel.recv(100))
        if answer == DIE:
            self._is_dead = True
            self._copies.held.clear()
            self._clients[0]._notices[MayPersist] = MayPersist(allowed=False)
            raise Death
        if answer == WAIT:
            self._clients[0].wait_abort(self._clients[0].page.read().generation, ENDLESS_S)
        if answer != GO_ON:
            raise RuntimeError("the fault of this script")

    def _pin(self, register: Callable[..., Any], address: int, *args: Any) -> Any:
        self._pinned.add(address)
        return register(address, *args)

    def _unpin(self, unregister: Callable[..., Any], address: int) -> Any:
        if address not in self._pinned:
            return 0  # the end of its life has come before the finalizer
        self._pinned.remove(address)
        return unregister(address)

    def _end(self) -> None:
        self._copies.settle()
        while self._pinned:
            torch.cuda.synchronize()
            torch.cuda.cudart().cudaHostUnregister(min(self._pinned))
        while self._memories:
            self._memories.pop().close()
        while self._clients:
            client = self._clients.pop()
            with suppress(AttributeError):  # the script has failed before its train function
                client.stop()
            client.page.close()
            client._socket.close()
            os.close(client._wake_read)
            os.close(client._wake_write)
        sys.stderr.flush()


def _wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function by one that gets the former one as its first argument."""
    below = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: around(below, *args, **kwargs))


def _instances_of(kind: type) -> list[Any]:
    """Return a list to which each new object of this class is added."""
    found: list[Any] = []

    def create(init: Callable[..., None], new: Any, *args: Any, **kwargs: Any) -> None:
        init(new, *args, **kwargs)
        found.append(new)

    _wrap(kind, "__init__", create)
    return found
