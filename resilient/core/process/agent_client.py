"""The connection of a worker to its agent, and the control thread, which carries out aborts.

The training thread may be blocked in a collective, so it cannot read the messages of the agent. A
*control thread* reads them. It puts orders, such as `wire.Start`, into a queue, and the training
thread takes them when the train function has ended.

The control thread carries out an abort itself. It shuts down the connections of the generation
again and again, until the training thread has left the generation. This is called *severing*. The
collective in which the training thread is blocked then raises an exception.

The messages arrive in order. If an abort arrives before the training thread has entered the
generation, `enter` finds it. An abort of a generation that the thread has already left has no
effect.

A worker does not act on SIGTERM by itself. A scheduler sends this signal to all processes to stop
the job, but a tool such as earlyoom sends it to one process to end it. Only the agent can tell the
two apart, so the worker reports the signal, and the agent stops the job or kills the worker.
"""

import os
import queue
import select
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from types import FrameType
from typing import Any

from resilient.core.devices import nccl
from resilient.core.patches import around, patch
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.messages import Notice
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE
from resilient.core.protocol.page import Page
from resilient.core.stderr import say_directly
from resilient.core.torch_private import flight_recorder, gloo, lazy_gloo, waits
from resilient.core.torch_private.names import FLIGHT_RECORDER
from resilient.core.torch_private.process_groups import is_making_group
from resilient.errors import Interrupted

_ABORT_EVERY_S = 0.003
"""Time between two rounds. In each round, the connections are shut down once."""
_KNOCK_AFTER = 5
"""Number of rounds after which the training thread may be blocked while it creates a process group.
See `gloo` for *knocking*, which ends this."""
_KNOCKS_PER_ROUND = 64
_PROVOKE_AFTER = 6
_PROVOKE_EVERY = 64
"""Number of rounds between two calls of `gloo.Aborted.provoke`. The first call is after
`_PROVOKE_AFTER` rounds. The training thread may then wait for an operation that gloo has lost."""
_INTERRUPT_SIGNAL = signal.SIGRTMIN + 5
_INTERRUPT_EVERY = 64
"""Number of rounds between two attempts to interrupt code of the script between two steps."""
_CONNECT_ROUNDS = 300
"""Number of rounds for which an abort lets the training thread finish connecting to the store.
If the socket were shut down earlier, torch would retry for seconds, and the rank would be killed.
"""
_STOP_SIGNALS = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}
"""The signals that stop a job, with the handlers that a process has at its start."""
_PLANNED_SIGNALS = (*_STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)
"""The signals with which a person or a scheduler announces the end of a job."""
_AGENT_LOST_EXIT_CODE = 70
OWN_SIGNAL_S = 0.5  # a scheduler signals all processes of a node within this time
_RECEIVE_BYTES = 256 * 1024

Order = wire.FromAgent
"""A message of the agent that the training thread carries out."""


class AgentClient:
    """The connection of this worker process to its agent.

    Attributes:
        page: the progress page of the process.
        has_stop_notice: the node was asked to stop, and waits for the script.
        got_sigterm: this process has got SIGTERM.
        deferred_exit: what a signal handler of the script has raised; see `defer_exits`.
        around_handler: returns the context in which such a handler runs.
        paused_generation: the newest generation for which `wire.Pause` has come, or -1.
        is_interruptible: the training thread runs code of the script between two steps, such as an
            evaluation. This code may take long, and may never call a method that notices an abort.
            So an abort raises Interrupted at any place in this code.
        is_connecting: the training thread is connecting to the store of the generation.
    """

    def __init__(self, handover: startup.Handover) -> None:
        self.handover = handover
        for fd in (handover.socket_fd, handover.page_fd):
            os.set_inheritable(fd, False)
        self._socket = socket.socket(fileno=handover.socket_fd)
        self._socket.setblocking(True)
        self.page = Page(handover.page_fd)
        self._is_open = False
        self._orders: deque[Order] = deque()
        self._num_orders = threading.Semaphore(0)
        self._next_node: dict[int, queue.SimpleQueue[socket.socket | None]] = {}  # by generation
        self._lock = threading.Lock()
        self._inside: int | None = None  # the generation of the training thread
        self._entered_unix_ns = 0
        self._store_host = ""
        self._store_port = 0
        self._world_size = 1
        self._aborting = False
        self._num_rounds = 0  # rounds of severing in this generation
        self._may_make_groups = False
        self._aborted_gloo = gloo.Aborted()
        self._notices: dict[type[Notice], Notice] = {}
        self.has_stop_notice = self.got_sigterm = False
        self.deferred_exit: SystemExit | None = None
        self.around_handler: Callable[[], AbstractContextManager[None]] = nullcontext
        self._defers_exits = self._has_called_handler = False
        self.has_agent, self.paused_generation = True, -1
        self.is_interruptible = False
        self.is_connecting = False
        self._takes_interrupts = self._has_interrupted = self._has_fork_hooks = False
        self._aborted = -1  # the newest generation that the agent has aborted
        self._abort_seen = threading.Event()
        self._at_abort: Callable[[], None] | None = None
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._own_signals: set[int] = set()  # those that this process has got
        self._forwards_s: dict[int, float] = {}  # when to pass the signal of a notice on
        self._old_handlers: dict[int, Any] = {}
        self._ignored_as_spare: list[int] = []
        self._pid = os.getpid()

    @classmethod
    def from_environment(cls) -> AgentClient | None:
        """Return the connection with which the agent has started this process. Return None if there
        is no agent."""
        handover = startup.take_handover()
        return None if handover is None else cls(handover)

    def open(self) -> None:
        """Start the control thread. From now on, the agent hears of SIGTERM and SIGINT."""
        self._is_open = True
        self._thread = threading.Thread(target=self._control, name="resilient-control", daemon=True)
        self._thread.start()
        self._install_handlers()

    def stop(self) -> None:
        """Stop the control thread, so that a new process can take over the connection.

        Every message that the agent has sent before this call is handled.
        """
        self._is_open = False
        os.write(self._wake_write, b"\0")
        self._thread.join()
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        while poll.poll(0):
            self._receive()

    def forget_generations(self) -> None:
        """Prepare for the next job, whose generations begin at 0. Call this after `stop`."""
        self._aborted = self.paused_generation = -1
        self.has_stop_notice = False
        self._notices.clear()

    # ------------------------------------------------------------ the training thread

    def send(self, message: wire.Message) -> None:
        self._socket.send(wire.encode(message))

    def ask_for_new_process(self, environment: dict[str, str], fds: Sequence[int]) -> None:
        """Send `wire.Renew`. This process must end afterwards."""
        message = wire.encode(wire.Renew(environment))
        socket.send_fds(self._socket, [message], [self._socket.fileno(), *fds])

    def next_order(self) -> Order:
        """Wait for the next order of the agent."""
        self._num_orders.acquire()
        return self._orders.popleft()

    def put_back(self, order: Order) -> None:
        """Let `next_order` return this order again."""
        self._orders.appendleft(order)
        self._num_orders.release()

    def has_order(self) -> bool:
        """Return whether an order is waiting. `Import` does not count, because it is not urgent."""
        return any(not isinstance(order, wire.Import) for order in self._orders.copy())

    def notice[Kind: Notice](self, kind: type[Kind]) -> Kind:
        """Return the newest notice of this class, or one with the defaults."""
        newest = self._notices.get(kind)
        return newest if isinstance(newest, kind) else kind()

    def connect_to_next_node(self, generation: int) -> socket.socket | None:
        """Wait for a connection for the records of this rank. One thread may call this for each
        generation. None: the next node cannot be reached, or the generation has ended."""
        answer = self._next_node[generation] = queue.SimpleQueue()
        try:
            self.send(wire.ConnectToNextNode(generation))
        except OSError:  # the control thread ends this process
            return None
        return answer.get()

    def enter(self, generation: int, store: tuple[str, int], world_size: int) -> None:
        """Enter a generation. From now on, an abort of this generation shuts down its connections.

        Args:
            store: address of the store of the generation.
        """
        while self._ignored_as_spare:
            if signal.getsignal(signum := self._ignored_as_spare.pop()) == signal.SIG_IGN:
                signal.signal(signum, signal.SIG_DFL)
        with self._lock:
            self._inside = generation
            self._entered_unix_ns = time.time_ns()
            self._store_host, self._store_port = store
            self._world_size = world_size
            self._aborting = self._aborted >= generation
            self._num_rounds = 0
            self._may_make_groups = True
        nccl.aborts.enter(self.page)
        self._abort_seen.clear()

    def is_aborted(self, generation: int) -> bool:
        return self._aborted >= generation

    def is_aborting(self) -> bool:
        """Return whether the connections of the generation are being shut down."""
        return self._aborting

    @waits.reported
    def wait_abort(self, generation: int, timeout_s: float) -> bool:
        """Wait for an abort of the generation. Return False if there is none in this time."""
        if not self.is_aborted(generation):
            self._abort_seen.wait(timeout_s)
        return self.is_aborted(generation)

    def call_at_abort(self, call: Callable[[], None] | None) -> None:
        """Let the control thread call this function when it aborts the generation. None: do not."""
        with self._lock:
            self._at_abort = call

    def abort_connections(self) -> None:
        """Shut down the connections until `leave`, because the train function has ended with an
        exception.

        The first round takes place at once. This process creates no more process groups in this
        generation.
        """
        with self._lock:
            self._aborting = True
            self._may_make_groups = False
        self._abort_round()
        os.write(self._wake_write, b"\0")

    def leave(self) -> None:
        """Leave the generation. Its process groups are destroyed, so there is nothing to shut
        down."""
        with self._lock:
            self._inside = None
            self._aborting = False
        nccl.aborts.leave()

    def release(self) -> None:
        """Close the connections that were shut down, because every rank has left the generation.

        `resilient.core.torch_private.gloo` explains why they must stay open until then.
        """
        self._aborted_gloo.close()

    # ------------------------------------------------------------ signals

    def _install_handlers(self) -> None:
        """Install the signal handlers, except where the script has its own."""
        if threading.current_thread() is not threading.main_thread():
            return
        signal.signal(_INTERRUPT_SIGNAL, self._on_interrupt)
        self._takes_interrupts = True
        # A spare has not run the train function, which may install the handlers for these signals.
        for signum in (signal.SIGUSR1, signal.SIGUSR2):
            if signal.getsignal(signum) == signal.SIG_DFL:
                signal.signal(signum, signal.SIG_IGN)
                self._ignored_as_spare.append(signum)
        for signum, default in _STOP_SIGNALS.items():
            if signal.getsignal(signum) == default:
                self._old_handlers[signum] = signal.signal(signum, self._on_signal)
        if self._old_handlers:
            # Python calls a handler only when the main thread has left C++ code. In a collective,
            # this may be never. But Python writes the number of the signal to this file descriptor
            # at once, and the control thread reads it.
            signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        if not self._has_fork_hooks:
            self._has_fork_hooks = True
            self._register_fork_hooks()

    def ask_for_stop_notice(self, *, always: bool) -> None:
        """Ask the agent to let the script react to a stop.

        Args:
            always: also for the signals for which the script has no handler.
        """
        signums = [
            int(signum)
            for signum, default in _STOP_SIGNALS.items()
            if always or signal.getsignal(signum) not in (default, signal.SIG_IGN, self._on_signal)
        ]
        if signums:
            self.send(wire.HandlesStop(tuple(signums)))

    def defer_exits(self) -> None:
        """Keep `sys.exit` in a signal handler of the script from interrupting the training thread.

        A handler runs at any line, such as in the middle of an optimizer step, where no rank has a
        whole state. So its exit waits in `deferred_exit` for the end of the step.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        self._defers_exits = True
        known = self._on_signal, self._call_handler, signal.default_int_handler
        for signum in _PLANNED_SIGNALS:
            handler = signal.getsignal(signum)
            if callable(handler) and getattr(handler, "func", handler) not in known:
                signal.signal(signum, partial(self._call_handler, handler))

    @property
    def has_handled_signal(self) -> bool:
        """Whether a handler of the script has got a signal that may ask it to return."""
        handlers = (
            signal.getsignal(signum) for signum in _PLANNED_SIGNALS if signum in self._own_signals
        )
        is_handled = any(callable(handler) and handler != self._on_signal for handler in handlers)
        return is_handled or self._has_called_handler

    def _call_handler(
        self, handler: Callable[..., object], signum: int, frame: FrameType | None
    ) -> None:
        if signum == signal.SIGTERM and self._defers_exits and os.getpid() == self._pid:
            _outlive_data_workers()
            if not self.has_stop_notice:  # the handler would stop the job; see `_forward_signals`
                self._report_signal(signum)
                return
            self._own_signals.add(signum)
        self._has_called_handler = True
        try:
            with self.around_handler():
                handler(signum, frame)
        except SystemExit as error:
            if not self._defers_exits or os.getpid() != self._pid:
                raise
            # The traceback would keep the tensors of the interrupted frames alive.
            self.deferred_exit = SystemExit(error.code)

    def _register_fork_hooks(self) -> None:
        """Let SIGTERM end a forked child, and keep the child's signals away from the agent.

        `multiprocessing` terminates its processes with SIGTERM. With the handler of the worker,
        such a process would survive the signal, and would report it in the name of the worker.
        The child still ignores SIGINT, so that a data-loader worker keeps serving data during a
        drain.
        """
        forking = threading.local()

        def before() -> None:
            # A signal can arrive before the child has run its hook. Interrupted must not be raised
            # in a fork hook either, because Python would skip the rest of that hook.
            forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            signal.pthread_sigmask(signal.SIG_BLOCK, [_INTERRUPT_SIGNAL, *self._old_handlers])

        def after() -> None:
            signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

        def after_in_child() -> None:
            self._unset_wakeup_fd()
            if signal.getsignal(signal.SIGTERM) == self._on_signal:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            after()

        os.register_at_fork(before=before, after_in_parent=after, after_in_child=after_in_child)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        """Handle SIGTERM or SIGINT, unless the control thread has received the signal."""
        if os.getpid() != self._pid:
            if signum == signal.SIGTERM:  # a handler of the script has called this handler
                signal.signal(signum, signal.SIG_DFL)
                signal.raise_signal(signum)
            return
        if signum == signal.SIGTERM:
            _outlive_data_workers()
        wakeup_fd = signal.set_wakeup_fd(-1)
        if wakeup_fd != -1:
            signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)
        if wakeup_fd != self._wake_write:  # the script, or asyncio, has replaced the descriptor
            self._report_signal(signum)

    def _on_interrupt(self, signum: int, frame: FrameType | None) -> None:
        """Raise Interrupted in the code of the script, if the generation was aborted."""
        if self.is_interruptible and self._aborting:
            if not self._has_interrupted:
                self._has_interrupted = True
                patch(sys, "unraisablehook", around(_show_unless_interrupted))
            raise Interrupted("the job has interrupted this rank")

    def restore_signals(self) -> None:
        """Restore the signal handlers from before `open`, and let those of the script exit."""
        self._defers_exits = False
        for signum, handler in self._old_handlers.items():
            if signal.getsignal(signum) == self._on_signal:
                signal.signal(signum, handler)
        if self._old_handlers:
            self._unset_wakeup_fd()
        self._old_handlers = {}

    def _unset_wakeup_fd(self) -> None:
        """Stop writing signals to the control thread. Keep a descriptor that the script has set."""
        wakeup_fd = signal.set_wakeup_fd(-1)
        if wakeup_fd not in (-1, self._wake_write):
            signal.set_wakeup_fd(wakeup_fd)

    def _waits_for_agent(self, signum: int) -> bool:
        """Return whether the script cannot react to this signal before the agent has decided."""
        handler = signal.getsignal(signum)
        is_ours = getattr(handler, "func", handler) in (self._on_signal, self._call_handler)
        return signum == signal.SIGTERM and (is_ours or self._inside is None)

    def _report_signal(self, signum: int) -> None:
        """Tell the agent of SIGTERM or SIGINT. A script that has heard of it may return, which
        would count as the end of the training unless the job stops."""
        self.got_sigterm |= signum == signal.SIGTERM
        with suppress(OSError):
            is_held = self._waits_for_agent(signum)
            self.send(wire.GotSigterm() if is_held else ev.DrainRequested(signum))

    # ------------------------------------------------------------ the control thread

    def _control(self) -> None:
        """Run the control thread."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        poll.register(self._wake_read, select.POLLIN)
        while self._is_open:
            timeout_ms = 1000 * _ABORT_EVERY_S if self._aborting or self._forwards_s else None
            ready = {fd for fd, _ in poll.poll(timeout_ms)}
            if self._wake_read in ready:
                self._on_wake()
            if self._socket.fileno() in ready:
                self._receive()
            self._forward_signals()
            self._abort_round()

    def _forward_signals(self) -> None:
        """Run the handler of the script for a notice, unless this process has got the signal, too.

        Many handlers end the process at their second call.
        """
        for signum, due_s in list(self._forwards_s.items()):
            if time.monotonic() >= due_s:
                del self._forwards_s[signum]
                if signum not in self._own_signals:
                    signal.pthread_kill(threading.main_thread().ident or 0, signum)

    def _on_wake(self) -> None:
        """Handle the numbers of signals that Python has written."""
        for signum in filter(None, os.read(self._wake_read, 64)):
            if not self._waits_for_agent(signum):
                self._own_signals.add(signum)
            if signum in self._old_handlers or self._waits_for_agent(signum):
                self._report_signal(signum)

    def _receive(self) -> None:
        """Read one message of the agent, and carry it out or put it into the queue."""
        try:
            data, fds, _, _ = socket.recv_fds(self._socket, _RECEIVE_BYTES, 1)
        except OSError:
            data, fds = b"", []
        if not data:
            # Without the agent, nobody could handle a fault, or use the result.
            say_directly("the agent is gone, this worker ends")
            os._exit(_AGENT_LOST_EXIT_CODE)
        try:
            message = wire.decode_from_agent(data)
        except wire.WireError as error:
            # A worker that cannot understand its agent would miss an abort.
            say_directly(f"{error}; this worker ends")
            os._exit(_AGENT_LOST_EXIT_CODE)
        if isinstance(message, wire.Abort):
            self._end_if_stuck(message.generation)
            self.abort(message.generation)
            return
        if isinstance(message, wire.Pause):
            self.paused_generation = message.generation
            if message.is_unfit:  # the step in progress may be wrong
                self.abort(message.generation)
            return
        if isinstance(message, Notice):
            self._notices[type(message)] = message
            return
        if isinstance(message, wire.StopNotice):
            self.has_stop_notice = True
            if callable(signal.getsignal(message.signum)):
                self._forwards_s[message.signum] = time.monotonic() + OWN_SIGNAL_S
            return
        if isinstance(message, wire.FindCollective):
            # The flight recorder may block, and this thread must stay free for the abort.
            with suppress(RuntimeError):  # no thread can be started
                threading.Thread(target=self._find_collective, daemon=True).start()
            return
        self._take_with_attachment(message, fds[0] if fds else None)

    def _end_if_stuck(self, generation: int) -> None:
        """End this process if an abort of this generation might not free its device.

        In a pause, all ranks stop at the same place, so no device waits.
        """
        with self._lock:
            is_inside = self._inside is not None and self._inside <= generation
            is_leaving = self._aborting or self.paused_generation == self._inside
            if nccl.aborts.ends_process and is_inside and not is_leaving:
                os._exit(DEVICE_LOST_EXIT_CODE)

    def _take_with_attachment(self, message: Order | wire.NextNode, fd: int | None) -> None:
        if fd is not None:
            os.set_inheritable(fd, False)
        if isinstance(message, wire.NextNode):
            connection = None if fd is None else socket.socket(fileno=fd)
            if (answer := self._next_node.pop(message.generation, None)) is not None:
                answer.put(connection)
            elif connection is not None:  # the program before this one has asked
                connection.close()
            return
        self._orders.append(message)
        self._num_orders.release()

    def _find_collective(self) -> None:
        with FLIGHT_RECORDER.attempt():  # without an answer, the agent uses only the stack
            name = flight_recorder.unfinished_collective(self._entered_unix_ns)
            self.send(wire.CollectiveFound(name))

    def abort(self, generation: int) -> None:
        """Abort this generation and all older ones. The training thread does so for a pause."""
        with self._lock:
            self._aborted = max(self._aborted, generation)
            if self._inside is not None and self._aborted >= self._inside:
                self._aborting = True
                if self._at_abort is not None:
                    self._at_abort()
                if threading.current_thread() not in (self._thread, threading.main_thread()):
                    os.write(self._wake_write, b"\0")  # the training thread may be blocked
        self._abort_seen.set()

    def _abort_round(self) -> None:
        """Shut down the connections of the generation once, if it was aborted."""
        # With this lock, the training thread cannot enter the next generation during a round.
        with self._lock:
            if not self._aborting or self._inside is None:
                return
            knocks = range(0)
            # While groups are destroyed, a knock would prevent gloo's thread from ending.
            may_knock = self._may_make_groups and self._num_rounds >= _KNOCK_AFTER
            if may_knock and is_making_group():
                # The first group of a gloo device uses the lowest numbers of connections, and
                # further groups use higher ones. So each round tries higher numbers.
                first = (self._num_rounds - _KNOCK_AFTER) * _KNOCKS_PER_ROUND
                first %= max(_KNOCKS_PER_ROUND, 4 * self._world_size)
                knocks = range(first, first + min(_KNOCKS_PER_ROUND, 4 * self._world_size))
            is_time = self._num_rounds % _INTERRUPT_EVERY == 0
            if self.is_interruptible and self._takes_interrupts and is_time:
                signal.pthread_kill(threading.main_thread().ident or 0, _INTERRUPT_SIGNAL)
            self._num_rounds += 1
            nccl.aborts.begin(is_in_use=True)
            self._aborted_gloo.shut_down(knocks, lazy_gloo.awaited_peers() if may_knock else ())
            if self._num_rounds % _PROVOKE_EVERY == _PROVOKE_AFTER:
                self._aborted_gloo.provoke()
            may_connect = self.is_connecting and self._num_rounds < _CONNECT_ROUNDS
            if self._store_port and not may_connect:
                gloo.shut_down_store(self._store_host, self._store_port)


# The zygote imports this module, so no new worker spends time on it in a recovery.
wire.prepare_decoding()


def _outlive_data_workers() -> None:
    """Remove torch's handler of SIGCHLD. SIGTERM to all processes ends the data workers, and the
    handler would raise an error at any line, such as in the optimizer step or in the last write."""
    if getattr(signal.getsignal(signal.SIGCHLD), "__module__", "").startswith("torch."):
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def _show_unless_interrupted(show: Callable[[Any], None], unraisable: Any) -> None:
    """Hide an interrupt that has hit a finalizer. Python ignores it there, and it comes again."""
    if not isinstance(unraisable.exc_value, Interrupted):
        show(unraisable)
