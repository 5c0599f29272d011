"""`torchrun --rdzv-backend etcd3` with a real etcd."""

import os
import pickle
import signal
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S, wait_until
from tests.support.warm import WarmServer

pytest.importorskip("grpc")

from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousParameters,
    RendezvousStateError,
)

from resilient.core.torch_private.torchrun_handler import NodeDesc, RendezvousState
from resilient_run.core.rendezvous.etcd.client import EtcdClient, OutcomeUnknown
from resilient_run.core.rendezvous.etcd.torchrun_backend import EtcdBackend, create_handler
from tests.components.rendezvous.etcd import etcd_server

KEY = "/resilient/torchrun/x"
WAIT_S = 120.0
pytestmark = [
    pytest.mark.skipif(etcd_server.any_binary() is None, reason="no etcd is installed"),
    pytest.mark.timeout(2 * WAIT_S),
]

TRAIN = """
import os, pathlib, signal, sys, time
rank, directory = os.environ["RANK"], pathlib.Path(sys.argv[0]).parent
if not (directory / rank).exists():  # Rank 1 is killed in the first round.
    (directory / rank).touch()
    while not (directory / "0").exists():
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL) if rank == "1" else signal.pause()

import torch
import torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model(torch.tensor([[float(rank)]])).sum().backward()
print("mean gradient", model.module.weight.grad.item())
dist.destroy_process_group()
"""

CONNECT = """
import os, socket, sys
with socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))) as store:
    print("rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"], flush=True)
    store.recv(1)
sys.exit("the node that serves the store is lost")
"""


@pytest.fixture(scope="module")
def shared_etcd() -> Iterator[etcd_server.EtcdCluster]:
    with etcd_server.etcd_cluster() as cluster:
        yield cluster


@pytest.fixture
def etcd(shared_etcd: etcd_server.EtcdCluster) -> Iterator[etcd_server.EtcdCluster]:
    """An etcd that the test may stop."""
    yield shared_etcd
    shared_etcd.revive()


@pytest.fixture
def client(etcd: etcd_server.EtcdCluster) -> Iterator[EtcdClient]:
    client = etcd.client()
    yield client
    client.delete(KEY.encode())
    client.close()


class Agent:
    """A torchrun with one worker. It is forked, so that only the worker has to import torch."""

    def __init__(self, warm: WarmServer, script: Path, *options: str) -> None:
        self._warm = warm
        self.output = script.with_name(f"{script.stem}-{time.monotonic_ns()}")
        arguments = [
            "--rdzv-backend", "etcd3", "--max-restarts", "2", "--monitor-interval", "0.1",
            "--local-addr", "127.0.0.1", *options, str(script),
        ]  # fmt: skip
        with self.output.open("ab") as file:
            fds, env = [file.fileno()] * 2, {"GLOO_SOCKET_IFNAME": "lo"}
            self.pid = warm.fork("torch.distributed.run:main", [arguments], fds, script.parent, env)

    def has_ended(self) -> bool:
        return self._warm.status_of(self.pid) is not None

    def wait(self) -> str:
        """Return what the agent and its worker have written when they have ended well."""
        wait_until(self.has_ended, "the end of torchrun", self.output.read_text, WAIT_S, self._warm)
        assert self._warm.status_of(self.pid) == 0, self.output.read_text()
        return self.output.read_text()

    def wait_for(self, text: str) -> None:
        wait_until(
            lambda: text in self.output.read_text() or self.has_ended(),
            repr(text), self.output.read_text, WAIT_S,
        )  # fmt: skip
        assert text in self.output.read_text()


@pytest.fixture
def start(
    etcd: etcd_server.EtcdCluster, warm: WarmServer, tmp_path: Path
) -> Iterator[Callable[..., Agent]]:
    agents = []

    def start(run_id: str, nnodes: str, script: str, keep_alive_s: int = 5) -> Agent:
        path = tmp_path / f"{run_id}.py"
        if not path.exists():  # the worker of another agent may be reading it
            path.write_text(script)
        options = f"--rdzv-endpoint={etcd.endpoint}", f"--rdzv-id={run_id}", f"--nnodes={nnodes}"
        conf = f"--rdzv-conf=last_call_timeout=1,keep_alive_interval={keep_alive_s}"
        agents.append(Agent(warm, path, *options, conf))
        return agents[-1]

    yield start
    for agent in agents:
        if not agent.has_ended():  # torchrun ends its worker, which has a session of its own.
            os.kill(agent.pid, signal.SIGTERM)
    wait_until(lambda: all(its.has_ended() for its in agents), "all agents end", timeout_s=WAIT_S)


@pytest.mark.slow
def test_two_agents_train_after_a_worker_was_killed_beside_another_job(start) -> None:
    agents = [start("a", "2", TRAIN) for _ in range(2)]
    other = start("b", "1", "import os; print('alone of', os.environ['WORLD_SIZE'])")
    assert "alone of 1" in other.wait()
    for agent in agents:
        assert "mean gradient 0.5" in agent.wait()


@pytest.mark.slow
def test_a_job_survives_the_node_that_serves_its_stores(start) -> None:
    agents = [start("c", "1:2", CONNECT, keep_alive_s=1) for _ in range(2)]
    for agent in agents:
        agent.wait_for("of 2")
    first, second = sorted(agents, key=lambda agent: "rank 0 of 2" not in agent.output.read_text())
    second.output.write_text("")  # It may have trained alone before the other agent came.
    children = Path(f"/proc/{first.pid}/task/{first.pid}/children").read_text()
    for pid in (first.pid, *map(int, children.split())):
        os.kill(pid, signal.SIGKILL)
    second.wait_for("rank 0 of 1")


def test_a_state_is_only_replaced_by_an_agent_that_has_read_it(client, monkeypatch) -> None:
    backend = EtcdBackend(client, KEY, timeout_s=ENDLESS_S)
    assert backend.get_state() is None
    agents = [NodeDesc("host", 1, port) for port in (2, 3)]
    state = RendezvousState()
    state.participants = {agents[0]: 0}
    state.wait_list = {agents[1]}
    state.deadline = datetime.now(UTC)
    state.last_heartbeats = dict.fromkeys(agents, state.deadline)
    _, token, was_set = backend.set_state(pickle.dumps(state))
    assert was_set

    other = pickle.dumps(RendezvousState())
    for stale in (None, token - 1):
        found, same_token, was_set = backend.set_state(other, stale)
        assert vars(pickle.loads(found)) == vars(state) and same_token == token and not was_set

    def lose_answer(*args, txn=client.txn, **details):
        txn(*args, **details)
        raise OutcomeUnknown("the answer was lost")

    monkeypatch.setattr(client, "txn", lose_answer)
    found, _, was_set = backend.set_state(other, token)
    assert vars(pickle.loads(found)) == vars(RendezvousState()) and was_set


class Evil:
    """An object that creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


@pytest.mark.security
@pytest.mark.parametrize("kind", ["a pickle", "torch's pickle", "wrong type", "unknown field"])
def test_a_state_of_another_form_is_refused_and_never_unpickled(client, tmp_path, kind) -> None:
    backend = EtcdBackend(client, KEY, timeout_s=ENDLESS_S)
    state = pickle.dumps(RendezvousState())
    _, token, _ = backend.set_state(state)
    (stored,) = client.get(KEY.encode(), timeout_s=ENDLESS_S).kvs
    value = {
        "a pickle": pickle.dumps(Evil(tmp_path / "ran")),
        "torch's pickle": state,
        "wrong type": stored.value.replace(b'"round":0', b'"round":"0"'),
        "unknown field": stored.value.replace(b'"round":0', b'"round":0,"code":0'),
    }[kind]
    client.put(KEY.encode(), value)
    for call in (backend.get_state, lambda: backend.set_state(state, token)):
        with pytest.raises(RendezvousStateError, match=f"the key {KEY} in etcd"):
            call()
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("is_frozen", [True, False])
def test_an_agent_ends_if_etcd_does_not_answer(etcd, is_frozen) -> None:
    options = {"endpoint": etcd.endpoint, "local_addr": "localhost", "read_timeout": 2}
    run_id = f"frozen-{is_frozen}"
    params = RendezvousParameters("etcd3", run_id=run_id, min_nodes=1, max_nodes=1, **options)
    running, starting = create_handler(params), create_handler(params)
    running.next_rendezvous()
    if is_frozen:
        etcd.signal(0, signal.SIGSTOP)
    else:
        etcd.kill()
    for handler in (running, starting):
        with pytest.raises(RendezvousConnectionError, match=etcd.endpoint):
            wait_result(handler.next_rendezvous, timeout_s=20)
    assert not running.shutdown()
