"""The work behind `job.service`: orders to the instances of a service, such as inference engines.

**Everything outside the ranks is a cache.** An *order* is a function, a version of the weights, and
arguments such as a prompt and a seed. Its answer depends on nothing else. So neither an order nor
an answer is a part of the state. After a fault, the train function gives the same orders again.

A process keeps its answers from one call of the train function to the next, so a survivor repeats
none of its work. Only the orders of a dead rank, and those that ran on a lost instance, run twice.

Each running order has a thread that asks the desk of the node for a turn; see ext/services/desk.py.
A second thread calls the functions of the script. Nobody can end this one if the instance hangs, so
it is left behind then. All these threads are daemons, and do not delay the end of the script.
"""

import functools
import inspect
import math
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
from torch import Tensor

from resilient.core.data.contents import deep_copy
from resilient.core.state.encoding import encode, pack
from resilient.core.state.fingerprint import hash_of
from resilient.core.state.threads import start_thread
from resilient.errors import ConfigError
from resilient.ext.services import desk as talk
from resilient.ext.services.messages import BUGS, ServiceSetting
from resilient.ext.services.versions import WeightVersion

Load = Callable[[str, WeightVersion], object]
Loaded = Callable[[str], "str | None"]

MAX_RUNNING = 256
"""The number of orders that a rank has at the desk for one service. The others wait in the rank."""
MAX_ATTEMPTS = 3
"""How often an order may fail at a healthy instance, before the script gets the error."""
KEPT_STEPS = 16
"""An answer is kept for this many steps after its order was last given."""

_decode = msgspec.json.Decoder(talk.FromDesk).decode


class _DeskLine:
    """Sends and receives the messages of one conversation with the desk."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._lines = self._socket.makefile("rb")
        self._socket.settimeout(None)  # the script may have set a default
        try:
            self._socket.connect(path)
        except OSError:
            self.close()
            raise

    def send(self, message: talk.ToDesk) -> None:
        with suppress(OSError):  # `receive` shows the end
            self._socket.sendall(msgspec.json.encode(message) + b"\n", socket.MSG_NOSIGNAL)

    def receive(self) -> talk.FromDesk:
        if not (line := self._lines.readline()):
            raise ConnectionError("the agent has closed its services")
        message: talk.FromDesk = _decode(line)
        return message

    def close(self) -> None:
        with suppress(OSError):  # a data worker may have a copy of the socket
            self._socket.shutdown(socket.SHUT_RDWR)
        self._lines.close()
        self._socket.close()


class _KeptAnswer(Future[Any]):
    """Gives each reader a copy of its result, so that the script cannot change the cache."""

    def result(self, timeout: float | None = None) -> Any:
        return deep_copy(super().result(timeout))


@dataclass(eq=False)
class _PendingOrder:
    """An order, from its first giving until it is forgotten.

    Attributes:
        given_at: the value of `OrderBook.num_commits` when it was last given.
        refusal: the class of the error if the desk refuses it.
        waiting: its conversation while it waits for a turn.
    """

    ask: talk.AskTurn
    version: WeightVersion | None
    run: Callable[[str], Any]
    load: Load | None
    loaded: Loaded | None
    refusal: type[Exception]
    given_at: int = 0
    future: Future[Any] = field(default_factory=_KeptAnswer)
    waiting: _DeskLine | None = None

    @property
    def is_void(self) -> bool:
        """Whether it has ended without an answer."""
        future = self.future
        return future.cancelled() or (future.done() and future.exception() is not None)


class _TurnWork:
    """Calls the functions of the script in one turn.

    Attributes:
        answer, error: the result. They are set before the desk hears of the end.
    """

    def __init__(self, order: _PendingOrder, turn: talk.TurnGiven, line: _DeskLine) -> None:
        self._order, self._turn, self._line = order, turn, line
        self.answer: Any = None
        self.error: BaseException | None = None
        self._harmless: Future[None] = Future()  # it can no longer change the weights unnoticed
        if not turn.must_load or order.loaded is not None:
            self._harmless.set_result(None)

    def run(self) -> None:
        order, address, has_other_version = self._order, self._turn.address, False
        try:
            if self._turn.must_load:
                self._load()
                self._line.send(talk.VersionLoaded())
            self.answer = order.run(address)
            has_other_version = not self._has_version()
        except BaseException as error:
            self.error = error
            with suppress(Exception):  # an engine may refuse an order for a version that it lacks
                has_other_version = not self._turn.must_load and not self._has_version()
        text = "" if self.error is None else f"{type(self.error).__name__}: {self.error}"
        self._line.send(talk.TurnEnded(has_other_version, " ".join(text.split())[:300]))

    def close_when_harmless(self) -> None:
        """End the conversation about a lost turn. Until then, its instance gets no other one."""
        self._harmless.add_done_callback(lambda _: self._line.close())

    def _load(self) -> None:
        order, address = self._order, self._turn.address
        try:
            assert order.load is not None and order.version is not None
            order.load(address, order.version)
        finally:
            if not self._harmless.done():
                self._harmless.set_result(None)
        if not self._has_version():
            raise ConnectionError(
                f"after the load, the instance at {address} does not name the version "
                f"{order.version.name}: let loaded= of job.service() return this name"
            )

    def _has_version(self) -> bool:
        loaded, version = self._order.loaded, self._order.version
        return loaded is None or version is None or loaded(self._turn.address) == version.name


class OrderBook:
    """The orders of one process, through all calls of the train function.

    Args:
        path, services: see `WorkerSettings`.
    """

    def __init__(
        self, path: str = "", services: Mapping[str, ServiceSetting] | None = None
    ) -> None:
        self._path, self.services = path, dict(services or {})
        self.num_commits = 0
        self._orders: dict[bytes, _PendingOrder] = {}
        self._queues: dict[str, deque[_PendingOrder]] = {name: deque() for name in self.services}
        self._num_threads = dict.fromkeys(self.services, 0)
        self._lock = threading.Lock()

    def give(self, key: bytes, make: Callable[[], _PendingOrder]) -> Future[Any]:
        """Return the future of the order with this key, which is made unless it is known."""
        order = self._orders.get(key)
        if order is None or order.is_void:
            order = self._orders[key] = make()
            with self._lock:
                self._queues[name := order.ask.service].append(order)
                if self._num_threads[name] < MAX_RUNNING:
                    start_thread(f"resilient-order-{name}", self._work, name)
                    self._num_threads[name] += 1
        order.given_at = self.num_commits
        return order.future

    def note_commit(self) -> None:
        """Forget the old orders. One that has not ended still fills its future."""
        self.num_commits += 1
        oldest = self.num_commits - KEPT_STEPS
        self._orders = {key: one for key, one in self._orders.items() if one.given_at >= oldest}

    def end_call(self) -> None:
        """Withdraw the orders that wait. After a roll-back, their versions may not exist."""
        with self._lock:
            for queue in self._queues.values():
                while queue:
                    queue.pop().future.cancel()
            for order in self._orders.values():
                if order.waiting is not None and order.future.cancel():
                    order.waiting.send(talk.TurnWithdrawn())
        # An error holds the frames of the train function, and so its model.
        self._orders = {key: order for key, order in self._orders.items() if not order.is_void}

    def _work(self, name: str) -> None:
        while True:
            with self._lock:
                if not self._queues[name]:
                    self._num_threads[name] -= 1
                    return
                order = self._queues[name].popleft()
            try:
                answer = self._get_answer(order)
            except BaseException as error:
                if order.future.set_running_or_notify_cancel():
                    order.future.set_exception(error)
            else:
                if order.future.set_running_or_notify_cancel():
                    order.future.set_result(answer)
            order.load = order.loaded = None  # they may hold the model of an old generation

    def _get_answer(self, order: _PendingOrder) -> Any:
        """Give the order until an answer or an error counts."""
        num_failures = 0
        while not order.future.cancelled():
            with ExitStack() as block:
                line = block.enter_context(closing(_DeskLine(self._path)))
                attempt = _TurnWork(order, self._wait_for_turn(order, line), line)
                start_thread(f"resilient-turn-{order.ask.service}", attempt.run)
                if line.receive() != talk.TurnJudged(True):
                    block.pop_all()
                    attempt.close_when_harmless()
                    continue
            if attempt.error is None:
                return attempt.answer
            num_failures += 1
            kind = type(attempt.error)
            if num_failures >= MAX_ATTEMPTS or f"{kind.__module__}.{kind.__name__}" in BUGS:
                raise attempt.error
        return None

    def _wait_for_turn(self, order: _PendingOrder, line: _DeskLine) -> talk.TurnGiven:
        order.waiting = line
        try:
            line.send(order.ask)
            turn = line.receive()
        finally:
            with self._lock:
                order.waiting = None
        if order.future.cancelled():
            line.send(talk.TurnWithdrawn())
            raise CancelledError
        if isinstance(turn, talk.TurnRefused):
            raise order.refusal(turn.reason)
        assert isinstance(turn, talk.TurnGiven)
        if turn.must_load and order.version is not None and not order.version.path.is_dir():
            line.send(talk.TurnWithdrawn())  # a load that fails would cost the instance its process
            raise ConfigError(
                f"an order still needs the version of step {order.version.step}, which is no "
                "longer kept: wait for it earlier, or begin a new training with a larger keep="
            )
        return turn

    @contextmanager
    def changing(self, port: int) -> Iterator[None]:
        """See `Loop.changing_service`."""
        if not self._path:
            yield
            return
        with closing(_DeskLine(self._path)) as line:
            line.send(talk.BeginChange(port))
            line.receive()
            yield
            line.send(talk.TurnEnded())


class Service:
    """The instances of a service that this node uses. `Job.service` returns this object.

    Attributes:
        name: the name in `--service`, which is also the one for `Job.wait`.
        addresses: those of the instances, such as "http://127.0.0.1:8000". They never change. A
            request without `order` is neither repeated nor checked.
    """

    def __init__(
        self,
        name: str,
        book: OrderBook,
        functions: tuple[Load | None, Loaded | None],
        timeout_s: float,
        place: Callable[[], tuple[int, bool]],
    ) -> None:
        """Args:
        place: returns the step, and whether this start of the job has yet to make one. It raises
            an exception if the call of the train function may give no order.
        """
        self._load, self._loaded = functions
        if name not in book.services:
            known = f"; this node has {', '.join(book.services)}" * bool(book.services)
            raise ConfigError(
                f"job.service({name!r}): start the script with resilient-run --service "
                f"'{name}=COMMAND'{known}"
            )
        if book.services[name].is_listed and self._load and not self._loaded:
            raise ConfigError(
                f"job.service({name!r}) needs loaded=, because a scheduler may restart a listed "
                "instance unseen: give a function that asks an address for the name of its version"
            )
        if not (isinstance(timeout_s, int | float) and 0 < timeout_s < math.inf):
            raise ConfigError(f"job.service(timeout_s={timeout_s!r}): give seconds above 0")
        self.name, self.addresses = name, book.services[name].addresses
        self._book, self._timeout_s, self._place = book, float(timeout_s), place

    def order[Answer](
        self, function: Callable[..., Answer], version: WeightVersion | None, *args: Any
    ) -> Future[Answer]:
        """Let an instance that has this version answer `function(address, *args)`.

        The call returns at once. Pass its result to `Job.wait`. If the instance dies or hangs, the
        function is called again for another process, which has first loaded the version. No rank
        notices this.

        An order that this process has given in the last 16 steps is not carried out again, also
        after a fault. So give all orders that are needed soon in each step, and keep none of them.

        Args:
            function: makes the request, in another thread. Its result must depend only on the
                version and on `args`, so put the seed there. It must be defined at the top level of
                a module. If it fails three times at a healthy instance, the future gets the error.
                It gets a bug such as a NameError at once.
            version: an item of `Job.versions`. None: the service has no weights that change.
            args: numbers, strings, tensors, arrays, and dicts, lists or tuples of them. The
                function gets copies.

        Raises:
            ConfigError: an argument is not supported.
        """
        step, is_starting = self._place()
        if version is not None and not (isinstance(version, WeightVersion) and self._load):
            raise ConfigError(
                "order() takes an item of job.versions(), for which job.service() needs load=, or "
                "None for a service without versions"
            )
        name, version_step = (version.name, version.step) if version else ("", 0)
        ask = talk.AskTurn(self.name, name, version_step, step, self._timeout_s)

        def make() -> _PendingOrder:
            given = deep_copy(args)

            def run(address: str) -> Answer:
                return function(address, *deep_copy(given))

            # Later, a broken instance is an outage, which the training may outlast.
            refusal = ConfigError if is_starting else ConnectionError
            return _PendingOrder(ask, version, run, self._load, self._loaded, refusal)

        return self._book.give(_key_of(self.name, name, function, args), make)


def _is_found_by_name(function: Any) -> bool:
    """Return whether the name of a function means only this one. A wrapper may have copied it."""
    if not inspect.isfunction(function):
        return False
    first, *rest = function.__qualname__.split(".")
    found = getattr(inspect.unwrap(function), "__globals__", {}).get(first)
    return functools.reduce(lambda owner, name: getattr(owner, name, None), rest, found) is function


def _key_of(service: str, version: str, function: Any, args: tuple[Any, ...]) -> bytes:
    """Return a hash of all that an answer depends on."""
    if not _is_found_by_name(function):
        raise ConfigError(
            "order() needs a function from the top level of a module, because it cannot compare "
            "the variables of a lambda, a method or a closure: pass these as arguments"
        )

    def put(_: str, tensor: Tensor) -> str:
        content = hash_of(tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()).hex()
        return f"{tensor.dtype} {tuple(tensor.shape)} {content}"

    try:
        packed = pack(args, "args", put)
    except ConfigError as error:
        raise ConfigError(
            f"order() cannot compare {str(error).partition(' cannot ')[0]}: pass numbers, strings, "
            "tensors, arrays, and dicts, lists or tuples of them"
        ) from None
    return hash_of(encode([service, version, function.__module__, function.__qualname__, packed]))
