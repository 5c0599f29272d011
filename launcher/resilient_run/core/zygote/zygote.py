"""The zygote: the process from which all workers of a node are forked.

A fresh interpreter needs seconds to import torch. A fork of a process that has already imported
torch takes milliseconds. But only a process without threads can be forked safely. So
`resilient-run` forks the zygote before it starts any thread itself. The zygote imports torch,
checks that it still has one thread, and then waits for three things: requests from the agent, the
end of a worker, and the end of the agent.

The zygote is the parent of every worker. When a worker ends, the zygote kills the processes that
are left in the worker's process group, and reports the exit status to the agent. It kills the group
before it reaps the worker, because the kernel can give the group's number to other processes
afterwards. When the agent ends, for whatever reason, the zygote kills the workers with their
descendants and their process groups, and then ends too. If the zygote is killed, the kernel kills
these groups (lifeline.py). The agent has threads by then, so it starts the next zygote in a fresh
interpreter (`start_again`).

The zygote is also the parent of the helpers, which run no code of the user: the store processes,
the writer process of the checkpoints, and those that extensions ask for.

The zygote creates and removes the temporary directory of the job (scratch.py), because it ends
after the agent and the workers.

In a new worker, `start` returns a `Handover`. So the script runs near the bottom of the stack, and
the interpreter ends in the usual way.

A script imports more modules than torch, and a restart would import all of them again. So the
zygote forks a *successor* while the script trains. The successor imports the modules that the
script has imported. When this is done, the successor forks all new workers, and the zygote passes
the requests on to it. Until then, the zygote forks new workers itself, so no worker ever waits for
the successor.
"""

import contextlib
import ctypes
import fcntl
import functools
import gc
import importlib
import os
import selectors
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NoReturn

import msgspec
import psutil

from resilient.core.host_memory import save_addresses
from resilient.core.imports import begin_imports_ahead, library_of, with_group_functions
from resilient.core.protocol.startup import Handover, as_variable
from resilient.core.stderr import write
from resilient.core.system_calls import pidfd_open
from resilient.errors import ConfigError
from resilient_run.core.lifeline import Lifeline
from resilient_run.core.network.ports import allow_many_files
from resilient_run.core.zygote import forkable, scratch, sources, store_process
from resilient_run.core.zygote.hugepages import collapse_heap

DEFAULT_PRELOAD = (
    "torch",
    "torch.distributed",
    "torch._dynamo",
    "encodings.idna",  # for the first name of a host
    "pdb",  # each worker patches it
    "resilient.core.process.script.own_steps",
    "resilient.core.process.script.warm_start",
)
MAX_DATAGRAM_BYTES = 200_000
_PR_SET_PDEATHSIG = 1
_SPAWN_CODE = (
    "import sys; sys.flags.safe_path or sys.path.pop(0);"
    "from resilient_run.core.zygote.bootstrap import run_spawned; run_spawned()"
)
"""The program of a worker that is started in a fresh interpreter."""
_AGAIN_CODE = (
    "import sys; sys.path[:] = sys.argv[4:];"
    "from resilient_run.core.zygote.again import run_again; sys.exit(run_again())"
)
"""The program of a zygote that takes the place of a lost one."""

_HANDLED_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
LOCAL_RANK_MACRO = "${local_rank}"
"""As under torchrun, this text in an argument stands for the local rank of each worker."""


class Launch(msgspec.Struct, frozen=True):
    """The program that every worker runs, and how to start it.

    Attributes:
        kind: "script", "module" (as `python -m`) or "command" (`--no-python`).
        start_method: "fork", or "spawn" for a fresh interpreter. A command is always executed.
        python: the interpreter for "spawn".
        preload: further modules that the zygote imports (`--preload`).
        own_modules: the modules of this package that the options turn on in each worker.
        cores: those of each local rank for `--numa-binding`. It is empty without this option.
        scratch: path of the temporary directory of the job, or "" if there is none.
        restart_arguments: the words of `--restart-args`.
    """

    kind: str
    target: str
    arguments: tuple[str, ...] = ()
    start_method: str = "fork"
    python: str = sys.executable
    preload: tuple[str, ...] = ()
    cores: tuple[tuple[int, ...], ...] = ()
    scratch: str = ""
    own_modules: tuple[str, ...] = ()
    restart_arguments: tuple[str, ...] = ()

    @property
    def module(self) -> str:
        """The argument of `-m`, or ""."""
        return self.target if self.kind == "module" else ""

    @property
    def forks(self) -> bool:
        return self.start_method == "fork" and self.kind != "command"

    def arguments_of_this_worker(self) -> list[str]:
        """Return the arguments, with those that a restart adds."""
        if not self.restart_arguments:
            return list(self.arguments)
        from resilient_run.core.restarts.arguments import of_this_worker

        return [*self.arguments, *of_this_worker(self.restart_arguments)]

    def argv(self, local_rank: int | None) -> list[str]:
        """Return the target and the arguments of the worker with this local rank. A worker
        without one gets those of the first rank."""
        arguments = (
            argument.replace(LOCAL_RANK_MACRO, str(local_rank or 0))
            for argument in self.arguments_of_this_worker()
        )
        return [self.target, *arguments]


# ---------------------------------------------------------------- agent -> zygote


class Fork(msgspec.Struct, frozen=True, tag=True):
    """Start a worker.

    The worker's socket, heartbeat page and stacks file are attached as file descriptors. A command
    gets none of them. Further files are those of `Handover.continuation`.

    Attributes:
        number: the number of the worker. No other worker of the job gets it.
        environment: variables to set in addition to those of the zygote. None removes a variable.
        stdout, stderr: files to append the output to. "" keeps the stream of the agent.
        local_rank, is_late: see `Handover`.
    """

    number: int
    environment: dict[str, str | None]
    stdout: str = ""
    stderr: str = ""
    local_rank: int | None = None
    is_late: bool = False


class ForkModule(msgspec.Struct, frozen=True, tag=True):
    """Start a helper that calls `main` of a module with the attached files, its socket first.

    There is no reply. The socket is closed if the process cannot be started, or when it exits.

    Attributes:
        log: the file that its output replaces. "" keeps the streams of the agent.
    """

    module: str
    log: str = ""


class KillModule(msgspec.Struct, frozen=True, tag=True):
    """Kill the process group of the newest helper with this module, if it still runs."""

    module: str


class ForkStore(msgspec.Struct, frozen=True, tag=True):
    """Start a store process. Its socket and the listening socket are attached.

    There is no reply, as for `ForkModule`. For max_bytes, see `store_process.main`.
    """

    max_bytes: int


class SignalGroup(msgspec.Struct, frozen=True, tag=True):
    """Send a signal to the process group of a worker.

    The zygote does this, and not the agent, because only the zygote knows that it has not reaped
    the worker yet. Once a worker is reaped, the kernel can give the number of its group to other
    processes.

    number: the number of the worker, or minus the pid of a writer process.
    """

    number: int
    signum: int


class ImportAhead(msgspec.Struct, frozen=True, tag=True):
    """Import these modules for later workers, with these environment variables set."""

    modules: tuple[str, ...]
    environment: dict[str, str]

    def without(self, package: str) -> ImportAhead:
        """Return the same request without the modules of one package."""
        modules = (name for name in self.modules if library_of(name) != package)
        return ImportAhead(tuple(modules), self.environment)


class AlwaysKillGroup(msgspec.Struct, frozen=True, tag=True):
    """Kill the processes that a worker leaves in its process group, even if its exit code is 0.

    The agent sends this once it knows that the script is a managed script.
    """


# ---------------------------------------------------------------- zygote -> agent


class ImportsDone(msgspec.Struct, frozen=True, tag=True):
    """The zygote, or its successor, has imported all modules or has failed to do so.

    Attributes:
        error: the reason why no worker can be started, or "". The zygote has ended in this case.
        unforkable: only from a successor: the package that has started threads or opened a GPU when
            it was imported, so the successor cannot be forked. "" if there is none.
    """

    error: str = ""
    unforkable: str = ""


class Forked(msgspec.Struct, frozen=True, tag=True):
    """A worker was started. Its pidfd is attached."""

    number: int
    pid: int


class Exited(msgspec.Struct, frozen=True, tag=True):
    """A worker has ended and was reaped, or it could not be started.

    Attributes:
        status: the exit code, or minus the signal number.
        note: why the worker could not be started.
    """

    number: int
    status: int
    note: str = ""


HelperRequest = ForkModule | ForkStore | KillModule
Request = Fork | HelperRequest | SignalGroup | ImportAhead | AlwaysKillGroup
Reply = ImportsDone | Forked | Exited
encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(Request).decode
decode_reply = msgspec.msgpack.Decoder(Reply).decode

_libc = ctypes.CDLL(None, use_errno=True)


def die_with_parent(parent_pid: int, signum: int = signal.SIGKILL) -> None:
    """Have the kernel send a signal to this process when the thread that forked it ends."""
    _libc.prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
    if os.getppid() != parent_pid:  # the parent had ended before the call of prctl
        os.kill(os.getpid(), signal.SIGKILL)


def first_path(launch: Launch) -> str:
    """Return the folder of the script, or the working directory for a module."""
    target = os.getcwd() if launch.kind == "module" else os.path.realpath(launch.target)
    return target if os.path.isdir(target) else os.path.dirname(target)


def set_first_path(launch: Launch) -> None:
    """Set the entry that Python puts first in sys.path for this script or module."""
    if not sys.flags.safe_path:
        sys.path[0] = first_path(launch)


def start(launch: Launch) -> tuple[int, socket.socket] | Handover:
    """Fork the zygote.

    Returns:
        In the agent, the pid of the zygote and the socket to it. In each worker that is forked
        later, a `Handover`. In the zygote, this function does not return.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    agent_pid = os.getpid()
    _flush()
    pid = os.fork()
    if pid:
        theirs.close()
        _enlarge_descriptor_table(ours.fileno())
        return pid, ours
    ours.close()
    return run_zygote(theirs, launch, agent_pid, is_first=True)


def start_again(launch: Launch, theirs: socket.socket) -> subprocess.Popen[bytes]:
    """Start a zygote in place of a lost one. Requests wait in the socket during its imports."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # such as -O
    values = str(theirs.fileno()), str(os.getpid()), msgspec.msgpack.encode(launch).hex()
    command = [sys.executable, *flags, "-c", _AGAIN_CODE, *values, *sys.path]
    # A signal to all processes must not end the zygote before it has begun to ignore signals.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
    try:
        return subprocess.Popen(command, pass_fds=[theirs.fileno()])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def run_zygote(
    channel: socket.socket, launch: Launch, agent_pid: int, *, is_first: bool
) -> Handover:
    """Be the zygote. This function returns only in its workers."""
    code = 1
    try:
        die_with_parent(agent_pid)
        if agent_pid == 1:  # the workers must not inherit the handler that `cli.main` has set
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        allow_many_files()
        save_addresses()  # a later zygote is a new program
        zygote = _Zygote(channel, launch, agent_pid, is_first)
        if not is_first:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED_SIGNALS)
        child = zygote.serve() if zygote.warm_up() else None
        if child is not None:
            return child
        code = 0
    except BaseException:
        write(traceback.format_exc().rstrip())
    os._exit(code)


@dataclass
class _Successor:
    """The successor: a fork of the zygote that has also imported the modules of the script.

    Attributes:
        request: the modules that it imports.
        is_warm: it has imported all modules. From now on, it forks all new workers.
        worker_numbers: the numbers of its living workers.
    """

    pid: int
    channel: socket.socket
    request: ImportAhead
    is_warm: bool = False
    worker_numbers: set[int] = field(default_factory=set)


_WITHOUT_THREADS = {
    "OPENBLAS_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",  # for pyarrow, which transformers imports
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # `torch.cuda.is_available()` would start the driver
}
"""Variables that keep libraries from starting threads when they are imported."""


@contextlib.contextmanager
def without_threads() -> Iterator[None]:
    """Keep the imports in this block from starting threads, so that this process can fork."""
    before = {name: os.environ[name] for name in _WITHOUT_THREADS if name in os.environ}
    os.environ.update(_WITHOUT_THREADS)
    try:
        yield
    finally:
        for name in _WITHOUT_THREADS:
            os.environ.pop(name, None)
        os.environ.update(before)


class _Zygote:
    """The loop of the zygote, or of its successor."""

    def __init__(
        self, channel: socket.socket, launch: Launch, agent_pid: int, is_first: bool
    ) -> None:
        self.channel = channel
        self.is_first = is_first
        self.launch = launch
        self.agent_pid = agent_pid
        self.pid = os.getpid()
        self.always_kill_group = False
        self.is_successor = False
        self.successor: _Successor | None = None
        self.pids: dict[int, int] = {}  # by the numbers of the workers; negative for helpers
        self.helper_pids: dict[str, int] = {}  # the newest one for each module, until it is reaped
        self.pidfds: dict[int, int] = {}
        self.lifelines: dict[int, Lifeline] = {}
        # A terminal or a scheduler may signal all processes of the job, but only the agent must
        # react. The workers get back the signal handlers with which the agent was started, for
        # example an ignored SIGHUP after `nohup`.
        self.dispositions = {s: signal.getsignal(s) for s in _HANDLED_SIGNALS}
        for signum in _HANDLED_SIGNALS:
            signal.signal(signum, signal.SIG_IGN)

    # ------------------------------------------------------------ before the first worker

    def warm_up(self) -> bool:
        """Import all modules, and report the result to the agent. Return False if the zygote must
        end, because it cannot fork workers or the agent has ended."""
        gc.disable()
        try:
            if self.launch.forks:
                self._import_all()
            elif not self.is_first:  # for the store processes; the first zygote inherits it
                with without_threads():
                    importlib.import_module("torch.distributed")
        except ConfigError as error:
            self.channel.send(encode(ImportsDone(error=str(error))))
            return False
        finally:
            gc.enable()
        with_group_functions.find()
        gc.collect()
        # Otherwise the first garbage collection in each worker would copy all inherited memory
        # pages.
        gc.freeze()
        if self.launch.forks:
            collapse_heap()
        try:
            self.channel.send(encode(ImportsDone()))
        except OSError:
            return False  # the agent was stopped in the meantime
        return True

    def _import_all(self) -> None:
        if self.launch.preload:
            set_first_path(self.launch)
        with without_threads():
            for name in (*DEFAULT_PRELOAD, *self.launch.own_modules):
                importlib.import_module(name)
            # The first use of a backend searches all installed packages, in each new worker.
            importlib.import_module("torch.distributed").BackendConfig("gloo")
            sources.provider().watch(self.launch.module)
            forkable.close_nvml()
            for name in self.launch.preload:
                try:
                    with forkable.open_nvml():
                        importlib.import_module(name)
                except Exception as error:
                    if not self.is_first:  # the file may have changed, and only saves time
                        continue
                    what = f"{type(error).__name__}: {error}"
                    raise ConfigError(
                        f"--preload {name}: the module cannot be imported ({what})"
                    ) from None
                if threads := forkable.thread_names():
                    raise ConfigError(
                        f"--preload {name}: the import starts threads "
                        f"({', '.join(threads)}), and a process with threads cannot be "
                        "forked safely. Remove the option, or use --start-method spawn"
                    )
        if forkable.thread_names():
            raise ConfigError(
                "the import of torch starts threads on this machine, and a process with threads "
                "cannot be forked safely. Use --start-method spawn"
            )

    # ------------------------------------------------------------ loop

    def serve(self) -> Handover | None:
        """Handle requests until the agent has ended.

        Returns:
            In a new worker, its `Handover`. In the zygote, None.
        """
        # The zygote itself waits for the end of the agent, instead of dying with the agent. So the
        # zygote can remove the temporary files of the workers. The end of the agent only sends
        # SIGCONT from now on, because a stopped zygote would stay for ever.
        try:
            agent_pidfd = pidfd_open(self.agent_pid)
        except ProcessLookupError:
            return None
        if not self.is_successor:
            die_with_parent(self.agent_pid, signal.SIGCONT)
            # Workers inherit the lock on the directory.
            scratch.make(self.launch.scratch)
        self.selector = selectors.DefaultSelector()
        self.selector.register(agent_pidfd, selectors.EVENT_READ, "agent")
        self.selector.register(self.channel, selectors.EVENT_READ, "channel")
        while True:
            for key, _ in self.selector.select():
                if key.data == "agent":
                    self._shut_down()
                    return None
                if key.data == "channel":
                    try:
                        data, fds, _, _ = socket.recv_fds(self.channel, MAX_DATAGRAM_BYTES, 8)
                    except ConnectionResetError:
                        # The agent has ended without reading the last reply.
                        data = b""
                    if not data:
                        self._shut_down()
                        return None
                    child = self._handle_request(decode_request(data), fds, data)
                elif key.data == "successor":
                    child = self._handle_successor_reply()
                else:
                    child = None
                    self._reap(key.data)
                if child is not None:
                    os.close(agent_pidfd)
                    return child

    def _handle_request(self, request: Request, fds: list[int], data: bytes) -> Handover | None:
        """Carry out a request, or pass it on to the successor.

        Args:
            data: the encoded request, which the successor gets unchanged.

        Returns:
            In a new worker, its `Handover`. In the zygote, None.
        """
        successor = self.successor
        if isinstance(request, ImportAhead):
            return self._start_successor(request) if successor is None else None
        if isinstance(request, HelperRequest):
            self._handle_helper_request(request, fds)
            return None
        if isinstance(request, Fork):
            if successor is None or not successor.is_warm:
                return self._fork(request, fds)
            successor.worker_numbers.add(request.number)
        elif isinstance(request, AlwaysKillGroup):
            self.always_kill_group = True
        elif request.number in self.pids:
            _kill_group(self.pids[request.number], request.signum)
        if successor is not None and (
            not isinstance(request, SignalGroup) or request.number in successor.worker_numbers
        ):
            # If the successor has ended, `_handle_successor_reply` handles this.
            with contextlib.suppress(ConnectionError):
                socket.send_fds(successor.channel, [data], fds)
            for fd in fds:
                os.close(fd)
        return None

    def _fork(self, request: Fork, fds: list[int]) -> Handover | None:
        # Block signals, because the child ignores them like the zygote until it has restored its
        # signal handlers. A signal that arrives before that would be lost.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
        try:
            pid = os.fork()
        except OSError as error:
            self._reply(Exited(request.number, 1, f"could not be started: {error}"))
            pid = -1
        if pid == 0:
            return self._become_worker(request, fds, mask)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        for fd in fds:
            os.close(fd)
        if pid > 0:
            self._reply(Forked(request.number, pid), [self._watch(request.number, pid)])
        return None

    def _handle_helper_request(self, request: HelperRequest, fds: list[int]) -> None:
        if isinstance(request, ForkModule):
            run = functools.partial(self._run_module, request.module, fds)
            self.helper_pids[request.module] = self._fork_helper(run, fds, request.log)
        elif isinstance(request, ForkStore):
            # Also with --start-method spawn, because a recovery cannot wait for an import of torch.
            self._fork_helper(lambda: store_process.main(fds[0], fds[1], request.max_bytes), fds)
        elif pid := self.helper_pids.get(request.module):
            _kill_group(pid, signal.SIGKILL)

    def _fork_helper(self, run: Callable[[], None], fds: list[int], log: str = "") -> int:
        """Return the pid of the new process, or 0 if it cannot be started."""
        pid = 0
        with contextlib.suppress(OSError):
            pid = os.fork()
            if pid == 0:
                self._become_helper(run, log)
            self._watch(-pid, pid)
        for fd in fds:
            os.close(fd)
        return pid

    def _watch(self, number: int, pid: int) -> int:
        """Have `serve` reap a child when it ends. Return its pidfd."""
        pidfd = pidfd_open(pid)
        self.pids[number], self.pidfds[number] = pid, pidfd
        self.lifelines[number] = Lifeline(pid)
        self.selector.register(pidfd, selectors.EVENT_READ, number)
        return pidfd

    def _reply(self, reply: Reply, fds: Iterable[int] = ()) -> None:
        try:
            socket.send_fds(self.channel, [encode(reply)], fds)
        except ConnectionError:
            pass  # the agent has ended; `serve` notices this and ends all workers

    def _reap(self, number: int) -> None:
        """Reap a worker that has ended, and report its exit status.

        Before that, kill what is left of its process group. Only an unmodified script may leave
        processes behind, if it has ended with exit code 0.
        """
        pid, pidfd = self.pids.pop(number), self.pidfds.pop(number)
        self.selector.unregister(pidfd)
        info = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        clean = info is not None and info.si_code == os.CLD_EXITED and info.si_status == 0
        if self.always_kill_group or not clean:
            _kill_group(pid, signal.SIGKILL)
        lifeline = self.lifelines.pop(number)
        lifeline.disarm()
        lifeline.close()
        _, status = os.waitpid(pid, 0)
        os.close(pidfd)
        self.helper_pids = {name: other for name, other in self.helper_pids.items() if other != pid}
        if number >= 0:
            self._reply(Exited(number, os.waitstatus_to_exitcode(status)))

    def _shut_down(self) -> None:
        for pid in self.pids.values():
            _kill_descendants(pid)
            _kill_group(pid, signal.SIGKILL)
        if self.successor is not None:
            self._end_successor(self.successor)
        for pid in self.pids.values():
            os.waitpid(pid, 0)
        if not self.is_successor:
            scratch.remove(self.launch.scratch)

    # ------------------------------------------------------------ the successor

    def _start_successor(self, request: ImportAhead) -> Handover | None:
        """Fork the successor. Return a `Handover` in each of its new workers, otherwise None."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            pid = os.fork()
        except OSError:
            # Nothing breaks without a successor, but later workers take longer to start.
            ours.close()
            theirs.close()
            return None
        if pid:
            theirs.close()
            self.successor = _Successor(pid, ours, request)
            self.selector.register(ours, selectors.EVENT_READ, "successor")
            return None
        try:
            die_with_parent(self.pid)
            ours.close()
            self._become_successor(theirs)
            child = self.serve() if self._import_ahead(request) else None
            if child is not None:
                return child
        except BaseException:
            write(traceback.format_exc().rstrip())
        os._exit(0)

    def _become_successor(self, channel: socket.socket) -> None:
        self._close_inherited()
        self.pid, self.is_successor, self.successor = os.getpid(), True, None
        self.channel, self.pids, self.pidfds, self.lifelines = channel, {}, {}, {}

    def _import_ahead(self, request: ImportAhead) -> bool:
        """Import the modules that the script has imported. Return whether this process can still be
        forked safely."""
        before = dict(os.environ)
        os.environ.update(request.environment)
        set_first_path(self.launch)
        begin_imports_ahead()
        os.environ.update(_WITHOUT_THREADS)
        # Hide the output of the imports. The script has already shown it.
        streams = [os.dup(1), os.dup(2)]
        for stream_fd in (1, 2):
            _redirect(stream_fd, os.devnull)
        gc.disable()
        try:
            if name := forkable.import_safely(request.modules):
                self.channel.send(encode(ImportsDone(unforkable=library_of(name))))
                return False
        finally:
            gc.enable()
            for stream_fd, fd in zip((1, 2), streams, strict=True):
                os.dup2(fd, stream_fd)
                os.close(fd)
            os.environ.clear()
            os.environ.update(before)
        with_group_functions.find()
        gc.collect()
        gc.freeze()
        collapse_heap()
        self.channel.send(encode(ImportsDone()))
        return True

    def _handle_successor_reply(self) -> Handover | None:
        """Pass a reply of the successor on to the agent, or handle the end of the successor.

        Returns:
            In a new worker, its `Handover`. In the zygote, None.
        """
        successor = self.successor
        assert successor is not None
        try:
            data, fds, _, _ = socket.recv_fds(successor.channel, MAX_DATAGRAM_BYTES, 4)
        except ConnectionError:  # the successor has ended without reading the last request
            data, fds = b"", []
        reply = decode_reply(data) if data else None
        if isinstance(reply, ImportsDone) and not reply.unforkable:
            successor.is_warm = True
        elif reply is None or isinstance(reply, ImportsDone):
            self._end_successor(successor)
            # The workers of the successor have died with it.
            for number in successor.worker_numbers:
                self._reply(Exited(number, -signal.SIGKILL))
            if reply is not None:
                return self._start_successor(successor.request.without(reply.unforkable))
        else:
            if not isinstance(reply, Forked):
                successor.worker_numbers.discard(reply.number)
            self._reply(reply, fds)
            for fd in fds:
                os.close(fd)
        return None

    def _end_successor(self, successor: _Successor) -> None:
        self.successor = None
        self.selector.unregister(successor.channel)
        # If the successor is warm, it now kills its workers and then ends. SIGCONT lets it do so if
        # it was stopped.
        successor.channel.close()
        os.kill(successor.pid, signal.SIGCONT if successor.is_warm else signal.SIGKILL)
        os.waitpid(successor.pid, 0)

    # ------------------------------------------------------------ in the new process

    def _close_inherited(self) -> None:
        """Close the files with which the zygote watches the agent and its other children."""
        self.selector.close()
        self.channel.close()
        if self.successor is not None:
            self.successor.channel.close()
        for fd in self.pidfds.values():
            os.close(fd)
        for lifeline in self.lifelines.values():
            lifeline.close()

    def _become_helper(self, run: Callable[[], None], log: str) -> NoReturn:
        """Call `run`, and end this process. log: the file for its output, or "".

        Like the zygote, the process ignores signals. So the writer can complete its checkpoint when
        a scheduler signals all processes of the job.
        """
        try:
            die_with_parent(self.pid)
            os.setsid()
            self._close_inherited()
            if log:
                with contextlib.suppress(OSError):
                    os.unlink(log)
                for stream_fd in (1, 2):
                    _redirect(stream_fd, log)
            run()
        except BaseException:
            write(traceback.format_exc().rstrip())
        os._exit(0)

    def _run_module(self, module: str, fds: list[int]) -> None:
        """Run the function `main` of a module, in a fresh interpreter if workers get one."""
        if not self.launch.forks:
            for fd in fds:
                os.set_inheritable(fd, True)
            python = self.launch.python
            os.environ.update(_WITHOUT_THREADS)  # a helper may fork
            os.execvp(python, [python, "-m", module, *map(str, fds)])
        importlib.import_module(module).main(*fds)

    def _become_worker(self, request: Fork, fds: list[int], mask: Iterable[int]) -> Handover:
        """Turn this process, which was just forked, into a worker."""
        try:
            die_with_parent(self.pid)
            _enlarge_descriptor_table(self.channel.fileno())
            os.setsid()
            for stream_fd, path in ((1, request.stdout), (2, request.stderr)):
                if path:
                    _redirect(stream_fd, path)
            self._close_inherited()
            for signum, disposition in self.dispositions.items():
                signal.signal(signum, disposition)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            for name, value in request.environment.items():
                if value is None:
                    os.environ.pop(name, None)
                else:
                    os.environ[name] = value
            launch = self.launch
            if launch.cores and request.local_rank is not None:  # the agent binds a spare later
                os.sched_setaffinity(0, launch.cores[request.local_rank])
            if launch.kind == "command":
                os.execvp(launch.target, launch.argv(request.local_rank))
            socket_fd, page_fd, stacks_fd, *continuation = fds
            directory = scratch.of_worker(launch.scratch, request.number)
            handover = Handover(
                socket_fd,
                page_fd,
                stacks_fd,
                directory=directory,
                local_rank=request.local_rank,
                is_late=request.is_late,
                continuation=tuple(continuation),
            )
            if launch.forks:
                return handover
            start_interpreter(launch, handover)
        except BaseException as error:
            write(f"resilient-run: cannot start a worker: {error}")
            os._exit(126)


def _enlarge_descriptor_table(fd: int) -> None:
    """Make room for 1,024 file descriptors in the kernel's table for this process.

    Linux enlarges this table when a process opens its 65th file. If the process has threads by
    then, the kernel waits for all processors. This took 30 ms of each recovery of a job with eight
    ranks.

    Args:
        fd: any open file descriptor.
    """
    with contextlib.suppress(OSError):  # the process may not have this many file descriptors
        os.close(fcntl.fcntl(fd, fcntl.F_DUPFD, 1023))


def start_interpreter(launch: Launch, handover: Handover) -> NoReturn:
    """Replace this new worker by a fresh interpreter, which runs the script."""
    for fd in handover.fds:
        os.set_inheritable(fd, True)
    os.environ.update(as_variable(handover))
    os.execvp(launch.python, command_of(launch))


def command_of(launch: Launch) -> list[str]:
    """Return the command that runs the script in a fresh interpreter. See bootstrap.run_spawned."""
    head = [launch.python, "-u", "-c", _SPAWN_CODE]
    return [*head, launch.kind, launch.target, *launch.arguments_of_this_worker()]


def _redirect(stream_fd: int, path: str) -> None:
    """Append the output of a stream to a file. If this fails, keep the stream of the agent.

    A missing log file, for example on a full disk, must not prevent the start of a worker.
    """
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    except OSError as error:
        write(f"resilient-run: cannot write to {path}: {error.strerror}")
        return
    os.dup2(fd, stream_fd)
    os.close(fd)


def _kill_group(pid: int, signum: int) -> None:
    assert pid > 1, pid  # killpg(0) signals the own process group, and killpg(1) all processes
    try:
        os.killpg(pid, signum)
    except ProcessLookupError, PermissionError:
        # The worker has not called setsid yet, so it has no group of its own. Or the group belongs
        # to another user now, because the worker has started sudo.
        try:
            os.kill(pid, signum)
        except ProcessLookupError, PermissionError:
            pass


def _kill_descendants(pid: int) -> None:
    """Kill what a living worker has started, because some of it may have left its process group."""
    with contextlib.suppress(psutil.Error):
        for process in psutil.Process(pid).children(recursive=True):
            with contextlib.suppress(psutil.Error):
                process.kill()


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError, AttributeError:
            pass
