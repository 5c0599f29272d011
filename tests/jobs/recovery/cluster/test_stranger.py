"""A stranger at the ports of a job neither ends an agent nor passes for one."""

import asyncio
import os
import re
import resource
import signal
import socket
import urllib.request
from contextlib import ExitStack
from datetime import timedelta

import psutil
import pytest
import torch.distributed as dist

from resilient_run.core.network import peers
from resilient_run.core.rendezvous.tcp.handshake import job_key
from tests.jobs.launcher.harness import Run, store_processes
from tests.jobs.recovery.nodes import Nodes
from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S, WAIT_S, wait_for, wait_until

MAX_FILES = 256
MIB = 2**20


def passes_handshake(agent: Run) -> bool:
    """Return whether the labels of the metrics open the liveness port of this agent."""
    (url,) = re.findall(r"Prometheus .*?(http\S+)", agent.stderr)
    with wait_result(urllib.request.urlopen, url, timeout_s=WAIT_S) as answer:
        run_id, node = re.findall(r'job="(.*?)".*?node="(.*?)"', answer.read().decode())[0]
    sockets = psutil.Process(agent.pid).net_connections("tcp")
    (own,) = (s.laddr for s in sockets if s.status == "LISTEN" and f":{s.laddr.port}/" not in url)
    key, hello = job_key(b"", run_id, peers.PURPOSE), peers.AgentHello("stranger")
    return asyncio.run(wait_for(peers.reaches(node, f"{own.ip}:{own.port}", hello, key, ENDLESS_S)))


@pytest.mark.security
def test_the_job_recovers_after_an_attack(launcher, etcd, unbroken, tmp_path):
    """Both stores get more connections than their process or the agent may have files."""
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--steps=0", max_nodes=2, is_gated=True,
        options=("--metrics=0", "--local-addr=127.0.0.1"),
    )  # fmt: skip
    agents = [nodes.start(), nodes.start()]
    nodes.wait_world(2)
    nodes.wait_steps(2)
    leader, other = sorted(agents, key=lambda agent: "this node leads" not in agent.stderr)
    assert not passes_handshake(other)

    wait_until(lambda: len(store_processes(leader.pid)) == 2, "two stores", nodes.seen)
    stores = store_processes(leader.pid)
    for pid in (leader.pid, *stores.values()):
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (MAX_FILES, MAX_FILES))
    before_bytes = psutil.Process(leader.pid).memory_info().data

    def fill(port: int) -> None:
        store = dist.TCPStore("127.0.0.1", port, timeout=timedelta(seconds=ENDLESS_S))
        for number in range(32):
            store.set(str(number), bytes(MIB))
        store.num_keys()

    with ExitStack() as held:
        for port in stores:
            wait_result(fill, port, timeout_s=WAIT_S)
        assert psutil.Process(leader.pid).memory_info().data < before_bytes + 32 * MIB
        for port in [*stores] * (MAX_FILES + 10):
            held.enter_context(socket.create_connection(("127.0.0.1", port)))
        wait_until(lambda: "too many connections" in leader.stderr, "a line", nodes.seen)
        nodes.wait_steps(2)
        assert nodes.signal_worker(other, signal.SIGKILL)
        nodes.wait_steps(4)
    assert leader.stderr.count("too many connections") == 1, "the ranks keep their store"

    wait_until(
        lambda: len(now := store_processes(leader.pid)) == 2 and now.keys() != stores.keys(),
        "the stores of the next two generations",
    )
    for pid in store_processes(leader.pid).values():
        os.kill(pid, signal.SIGKILL)
    assert nodes.signal_worker(leader, signal.SIGKILL)
    nodes.wait_steps(4)
    nodes.assert_ends_like(unbroken)
    assert len(leader.effects("PublishPlan")) == 3, nodes.seen()
