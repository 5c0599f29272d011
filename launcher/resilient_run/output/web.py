"""Serves the page of the job (`--dashboard`) and its metrics (`--metrics`) over HTTP.

Once a second, a thread reads the journal of this node for the metrics. The history of the
training is read only while somebody looks, by the leader, in a thread and at most once a second.
Another node asks the leader for it. So all pages agree, also without a shared file system. The
logged values are read in the same way, but by each node for itself.

The server only reads, and it knows three paths. Everything that a
client sends or fails to send is bounded.
"""

import asyncio
import base64
import hashlib
import os
import re
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from resilient.errors import ConfigError
from resilient_run.core.network.endpoints import join_host_port, split_host_port
from resilient_run.core.rendezvous.tcp.dns import as_address
from resilient_run.core.rendezvous.tcp.handshake import lengthen_queue
from resilient_run.core.threads import in_thread
from resilient_run.options import Options
from resilient_run.output.console import StepTimer
from resilient_run.report.history import History
from resilient_run.report.live import (
    MAX_CURVE_NODES,
    MAX_SHOWN,
    Follower,
    curves_data,
    page,
    page_data,
)
from resilient_run.report.metrics import TrainingCurves
from resilient_run.report.summary import Summary

READ_EVERY_S = 1.0
QUESTION = "history"
HISTORY_TIMEOUT_S = 3.0
MAX_HISTORY_BYTES = 16 << 20
LINGER_S = 1.5  # a page asks once a second
MAX_CONNECTIONS = 64
ACCEPTED_AT_ONCE = 8
"""Connections that one round of the event loop accepts. A connection has a file descriptor for some
rounds before it is counted and closed."""
MAX_REQUEST_BYTES = 16 * 1024
CONNECTION_TIMEOUT_S = 10.0
_STATUS = {200: "OK", 400: "Bad Request", 403: "Forbidden", 404: "Not Found"}
_STATUS |= {405: "Method Not Allowed", 500: "Internal Server Error"}
_HTML = "text/html; charset=utf-8"
_Answer = Callable[[], Awaitable[tuple[str, bytes]]]
"""Returns the type of the content, and the content."""


class _Recent:
    """Calls a slow function for many askers: one call at a time, and at most once a second.

    Attributes:
        newest: the last result that was not None.
        is_stale: the last call has given no result, or not in time.
    """

    def __init__(self, fetch: Callable[[], Awaitable[bytes | None]], timeout_s: float) -> None:
        self._fetch, self._timeout_s = fetch, timeout_s
        self._task: asyncio.Task[None] | None = None
        self._began_s = -READ_EVERY_S
        self.newest: bytes | None = None
        self.is_stale = True

    async def renew(self) -> None:
        """Wait until `newest` is recent, or for the timeout."""
        is_due = time.monotonic() - self._began_s >= READ_EVERY_S
        if self._task is None or (self._task.done() and is_due):
            self._began_s, self._task = time.monotonic(), asyncio.create_task(self._call())
        await asyncio.wait([self._task], timeout=self._timeout_s)
        self.is_stale |= not self._task.done()

    async def _call(self) -> None:
        result = await self._fetch()
        self.newest, self.is_stale = result or self.newest, result is None


async def _no_leader() -> None:
    return None


class Web:
    """The servers of one agent. Without one of the two options, there is none.

    Args:
        journal: the path of the job's journal.
        describe: returns what this node's ranks do now.
        say: writes one line for people.
        copies: returns the `JobCopies` for the page.
        ask_leader: puts QUESTION to the leader, and returns its `history` or None.
    """

    def __init__(
        self,
        options: Options,
        journal: str,
        describe: Callable[[], dict[str, Any]],
        say: Callable[[str], None],
        copies: Callable[[], dict[str, Any]] = dict,
        ask_leader: Callable[[], Awaitable[bytes | None]] = _no_leader,
    ) -> None:
        self._options, self._describe, self._say, self._copies = options, describe, say, copies
        self._follower, self._timer = Follower(journal), StepTimer()
        self._summary: Summary | None = None
        self._journal = journal
        self._history: History | None = None
        self._own = _Recent(
            lambda: asyncio.wrap_future(in_thread(self._read_history)), HISTORY_TIMEOUT_S - 1
        )
        self._logged: TrainingCurves | None = None
        self._curves = _Recent(
            lambda: asyncio.wrap_future(in_thread(self._read_curves)), READ_EVERY_S
        )
        self._of_leader = _Recent(ask_leader, HISTORY_TIMEOUT_S)
        self._has_failed = False
        self._asked_s = -LINGER_S  # when a page asked for the newest data
        self._is_over = threading.Event()
        self._servers: list[asyncio.Server] = []
        self._connections: set[_Connection] = set()
        self._metrics: Any = None

    async def start(self) -> None:
        """Listen from now on.

        Raises:
            ConfigError: an address cannot be had or is not safe, or a package is missing.
        """
        dashboard, metrics = self._options.dashboard, self._options.metrics
        host, port = "", 0
        if dashboard is not None:
            text = page()

            async def front() -> tuple[str, bytes]:
                return _HTML, text.encode()

            paths: dict[str, _Answer] = {"/": front, "/job.json": self._job}
            if metrics == dashboard:
                paths["/metrics"] = self._render_metrics
            host, port = await self._listen("--dashboard", dashboard, paths, _policy(text))
            self._say(f"the job is shown at http://{join_host_port(host, port)}/")
        if metrics is not None:
            try:
                from resilient_run.output.metrics import Metrics
            except ImportError:
                raise ConfigError(
                    "--metrics needs prometheus-client: pip install prometheus-client"
                ) from None
            self._metrics = Metrics(self._options.run_id, self._options.node)
            if metrics != dashboard:
                paths = {"/metrics": self._render_metrics}
                host, port = await self._listen("--metrics", metrics, paths)
            self._say(f"metrics for Prometheus are at http://{join_host_port(host, port)}/metrics")
            threading.Thread(target=self._follow, name="resilient-web", daemon=True).start()

    async def _listen(
        self, option: str, address: tuple[str, int], paths: Mapping[str, _Answer], policy: str = ""
    ) -> tuple[str, int]:
        """Return the address and the port. With port 0, the system chooses the port."""
        loop = asyncio.get_running_loop()
        try:
            server = await loop.create_server(
                lambda: _Connection(self._connections, paths, policy, self._say),
                *address,
                backlog=ACCEPTED_AT_ONCE,
            )
        except OSError as error:
            # The text of asyncio's own error is long. A name that does not resolve has no errno.
            number = error.errno or 0
            why = os.strerror(number) if number > 0 else error.strerror
            raise ConfigError(
                f"{option}: cannot listen on {join_host_port(*address)}: {why}"
            ) from None
        meeting = self._options.rendezvous
        is_public = not all(
            _is_loopback(listening.getsockname()[0]) for listening in server.sockets
        )
        if is_public and meeting.backend == "c10d" and not meeting.secret:
            server.close()
            # The id is a label of the metrics, and a part of paths that the page may name.
            raise ConfigError(
                f"{option} can show the id of the job to everybody who can connect, and without a "
                "secret, the id is enough to join the job. Remove secret=none, or use "
                "127.0.0.1"
            )
        lengthen_queue(server)
        self._servers.append(server)
        name: tuple[str, int] = server.sockets[0].getsockname()[:2]
        return name

    async def end(self) -> None:
        """Stop listening, and end every connection. A page that is open first gets the outcome."""
        self._is_over.set()
        if time.monotonic() - self._asked_s < LINGER_S:
            await asyncio.sleep(LINGER_S)
        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()

    # ------------------------------------------------------------ in threads

    def _follow(self) -> None:
        is_over = False
        while not is_over:
            is_over = self._is_over.wait(READ_EVERY_S)  # then, this is the last time
            try:
                self._summary = self._follower.read(time.monotonic())
            except Exception as error:  # the training must not suffer from it
                self._tell_failure(error)

    def _read_history(self) -> bytes | None:
        try:
            self._history = self._history or History(self._journal, ends_here=True)
            summary = self._history.read(time.monotonic() - self._history.header.now_s)
            return msgspec.json.encode(page_data(summary, MAX_SHOWN))
        except Exception as error:
            self._tell_failure(error)
            return None

    def _read_curves(self) -> bytes | None:
        try:
            self._logged = self._logged or TrainingCurves(self._journal, max_nodes=MAX_CURVE_NODES)
            return msgspec.json.encode(curves_data(self._logged.read()))
        except Exception as error:
            self._tell_failure(error)
            return None

    def _tell_failure(self, error: Exception) -> None:
        if not self._has_failed:
            self._say(f"the dashboard and the metrics could not be updated: {error!r}")
        self._has_failed = True

    # ------------------------------------------------------------ answers

    async def history(self) -> bytes | None:
        """Answer QUESTION with what the page shows of the past, as JSON. None: it is not read."""
        await self._own.renew()
        return None if self._own.is_stale else self._own.newest

    async def _job(self) -> tuple[str, bytes]:
        self._asked_s = time.monotonic()
        follows = self._options.rendezvous.has_peers and not self._describe()["leads"]
        past = self._of_leader if follows else self._own
        await asyncio.gather(past.renew(), self._curves.renew())
        now = self._describe() | self._copies()
        now["step_s"] = self._timer.step_s(now)
        data: dict[str, object] = {"node": self._options.node, "now": now}
        data["curves"] = msgspec.Raw(self._curves.newest or b"[]")
        data |= {"past": msgspec.Raw(past.newest or b"null"), "is_stale": past.is_stale}
        return "application/json", msgspec.json.encode(data)

    async def _render_metrics(self) -> tuple[str, bytes]:
        text: tuple[str, bytes] = self._metrics.render(self._summary, self._describe())
        return text


def _policy(text: str) -> str:
    """Return a content security policy that allows the page's own script and style only."""
    allowed = ["default-src 'none'", "connect-src 'self'", "img-src data:", "base-uri 'none'"]
    allowed += ["form-action 'none'", "frame-ancestors 'none'"]
    for kind in ("script", "style"):
        (inside,) = re.findall(rf"<{kind}>(.*?)</{kind}>", text, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(inside.encode()).digest()).decode()
        allowed.append(f"{kind}-src 'sha256-{digest}'")
    return "; ".join(allowed)


class _Connection(asyncio.Protocol):
    """Answers one request. Then, or after CONNECTION_TIMEOUT_S, it closes the connection."""

    def __init__(
        self,
        others: set[_Connection],
        paths: Mapping[str, _Answer],
        policy: str,
        say: Callable[[str], None],
    ) -> None:
        self._others, self._paths, self._policy, self._say = others, paths, policy, say
        self._request = b""
        self._answering: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CONNECTION_TIMEOUT_S, transport.abort)
        self._others.add(self)
        if len(self._others) > MAX_CONNECTIONS:
            transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        if self._answering is not None:
            self._answering.cancel()
        self._others.discard(self)

    def abort(self) -> None:
        """End the connection at once."""
        self._transport.abort()

    def eof_received(self) -> bool:
        return self._answering is not None  # a client may close its half before the answer

    def data_received(self, data: bytes) -> None:
        if self._answering is not None:
            return
        self._request += data
        head, end, _ = self._request.partition(b"\r\n\r\n")
        if not end and len(self._request) <= MAX_REQUEST_BYTES:
            return
        self._answering = asyncio.create_task(self._send(head, is_complete=bool(end)))

    async def _send(self, head: bytes, *, is_complete: bool) -> None:
        try:
            text = head.decode("latin-1")
            status, kind, body = await self._answer(text) if is_complete else _refuse(400)
        except Exception as error:  # an exception here would end the job
            self._say(f"a request to the dashboard of the job has failed: {error!r}")
            status, kind, body = _refuse(500)
        headers = [
            f"HTTP/1.1 {status} {_STATUS[status]}",
            f"Content-Type: {kind}",
            f"Content-Length: {len(body)}",
            "Cache-Control: no-store",
            "X-Content-Type-Options: nosniff",
            "Referrer-Policy: no-referrer",
            "Cross-Origin-Resource-Policy: same-origin",
            *([f"Content-Security-Policy: {self._policy}"] if self._policy else []),
            "Connection: close",
        ]
        is_head = head.startswith(b"HEAD ")
        self._transport.write("\r\n".join(headers).encode() + b"\r\n\r\n" + body * (not is_head))
        self._transport.close()

    async def _answer(self, head: str) -> tuple[int, str, bytes]:
        first, *lines = head.split("\r\n")
        method, _, rest = first.partition(" ")
        path = rest.partition(" ")[0].partition("?")[0]
        fields = [line.partition(":") for line in lines]
        hosts = [value.strip() for name, _, value in fields if name.strip().lower() == "host"]
        own = self._transport.get_extra_info("sockname")[0]
        if _is_loopback(own) and not (len(hosts) == 1 and _names_this_machine(hosts[0])):
            return _refuse(403, "Open this page by the address 127.0.0.1 or the name localhost.")
        if method not in ("GET", "HEAD"):
            return _refuse(405)
        if path not in self._paths:
            return _refuse(404, f"There is only {' and '.join(self._paths)} here.")
        return 200, *await self._paths[path]()


def _refuse(status: int, text: str = "") -> tuple[int, str, bytes]:
    return status, "text/plain; charset=utf-8", f"{text or _STATUS[status]}\n".encode()


def _names_this_machine(host: str) -> bool:
    """Return whether a Host header has the name that a local client uses.

    A web site can have its own name point to 127.0.0.1 (DNS rebinding). The browser then lets its
    scripts read what is served there, but it sends the name of the site.
    """
    try:
        name, _ = split_host_port(host, 80)
    except ValueError:
        return False
    return name.lower() == "localhost" or _is_loopback(name)


def _is_loopback(text: str) -> bool:
    address = as_address(text)
    return address is not None and address.is_loopback
