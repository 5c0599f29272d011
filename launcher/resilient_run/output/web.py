"""Serves the page of the job (`--dashboard`) and its metrics (`--metrics`) over HTTP.

No request makes the agent work: once a second, a thread reads what the job has written, and a
request gets the newest result. The server only reads, and it knows three paths. Everything that a
client sends or fails to send is bounded.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import re
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from resilient.errors import ConfigError
from resilient_run.network.endpoints import join_host_port, split_host_port
from resilient_run.options import Options
from resilient_run.output.console import StepTimer
from resilient_run.rendezvous.tcp.dns import as_address
from resilient_run.rendezvous.tcp.handshake import lengthen_queue
from resilient_run.report.live import Follower, page, page_data
from resilient_run.report.summary import Summary

READ_EVERY_S = 1.0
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
_Answer = Callable[[], tuple[str, bytes]]
"""Returns the type of the content, and the content."""


class Web:
    """The servers of one agent. Without one of the two options, there is none.

    Args:
        journal: the path of the job's journal.
        describe: returns what this node's ranks do now.
        say: writes one line for people.
        copies: returns the `JobCopies` for the page.
    """

    def __init__(
        self,
        options: Options,
        journal: str,
        describe: Callable[[], dict[str, Any]],
        say: Callable[[str], None],
        copies: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        self._options, self._describe, self._say, self._copies = options, describe, say, copies
        self._follower, self._timer = Follower(journal), StepTimer()
        self._summary: Summary | None = None
        self._past = msgspec.Raw(b"null")  # what the page shows of the past, encoded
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
            paths = {"/": lambda: (_HTML, text.encode()), "/job.json": self._job}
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
        if self._servers:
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
        is_public = not all(_is_loopback(its.getsockname()[0]) for its in server.sockets)
        if is_public and meeting.backend == "c10d" and not meeting.secret:
            server.close()
            # The id is a label of the metrics, and a part of paths that the page may name.
            raise ConfigError(
                f"{option} can show the id of the job to everybody who can connect, and without a "
                "secret, the id is enough to join the job. Set RESILIENT_RDZV_SECRET, or use "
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

    # ------------------------------------------------------------ in the thread

    def _follow(self) -> None:
        has_failed = False
        is_over = False
        while not is_over:
            is_over = self._is_over.wait(READ_EVERY_S)  # then, this is the last time
            try:
                summary = self._follower.read(time.monotonic())
                data = page_data(summary, self._follower.curve)
                self._past, self._summary = msgspec.Raw(msgspec.json.encode(data)), summary
            except Exception as error:  # the training must not suffer from it
                if not has_failed:
                    self._say(f"the page and the metrics could not be updated: {error!r}")
                has_failed = True

    # ------------------------------------------------------------ answers

    def _job(self) -> tuple[str, bytes]:
        self._asked_s = time.monotonic()
        now = self._describe() | self._copies()
        now["step_s"] = self._timer.step_s(now)
        data = {"node": self._options.node, "now": now, "past": self._past}
        return "application/json", msgspec.json.encode(data)

    def _render_metrics(self) -> tuple[str, bytes]:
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
        self._has_answered = False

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
        self._others.discard(self)

    def abort(self) -> None:
        """End the connection at once."""
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._has_answered:
            return
        self._request += data
        head, end, _ = self._request.partition(b"\r\n\r\n")
        if not end and len(self._request) <= MAX_REQUEST_BYTES:
            return
        self._has_answered = True
        try:
            status, kind, body = self._answer(head.decode("latin-1")) if end else _refuse(400)
        except Exception as error:  # an exception here would end the job
            self._say(f"a request to the page of the job has failed: {error!r}")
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

    def _answer(self, head: str) -> tuple[int, str, bytes]:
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
        return 200, *self._paths[path]()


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
