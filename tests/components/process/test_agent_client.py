"""The connection of a worker to its agent."""

import os
import socket

import pytest

from resilient.core.process.agent_client import AgentClient
from resilient.core.protocol import startup, wire
from resilient.core.protocol.page import Page


def test_a_worker_that_hands_over_its_connection_has_seen_the_abort(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it would restart, and nobody would report that it has left the generation."""
    monkeypatch.setattr(AgentClient, "_control", lambda client: None)  # it ends without reading
    monkeypatch.setattr(AgentClient, "_install_handlers", lambda client: None)
    agent, worker = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    page = Page.create()
    client = AgentClient(startup.Handover(worker.detach(), os.dup(page.fd)))
    with agent, client._socket:
        client.open()
        agent.send(wire.encode(wire.Abort(3, "a rank has died")))
        client.stop()
    for its in (page, client.page):
        its.close()
    for fd in (client._wake_read, client._wake_write):
        os.close(fd)
    assert client.is_aborted(3)
