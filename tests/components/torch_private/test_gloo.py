"""A thread blocked in a collective, or in making groups, comes out; nothing else is touched.

The peer that blocks the others is always a stopped process: its sockets stay open, so nothing but
severing can end the wait (gloo's own timeout here is 30 minutes).
"""

import gc
import socket
import time
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from resilient.core.protocol import events as ev
from resilient.core.protocol.storage import Persisted
from resilient.core.torch_private import gloo
from tests.components.harness import Agent, Worker
from tests.components.ranks import run_ranks
from tests.support.warm import WarmServer

OUT_S = 3.0

WORKER = """
import os, signal, sys, time
from concurrent.futures import ThreadPoolExecutor
import torch, torch.distributed as dist
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.errors import Interrupted
from resilient.core.torch_private import gloo, lazy_gloo
from resilient.core.devices import groups
from resilient.core.process.agent_client import AgentClient
from resilient.core.protocol.storage import Persisted

client = AgentClient.from_environment()
client.open()
client.send(ev.WorkerReady(wire.SELF))
start = client.next_order()
mode = os.environ["MODE"]
gloo.leave_lost_operations(client.is_aborting)
if mode == "lazy":
    os.environ[lazy_gloo.VARIABLE] = "1"
lazy_gloo.prepare(start.world_size)
if mode == "lost operation":  # nothing ever ends the wait of gloo's own thread
    gloo.Aborted.shut_down = gloo.Aborted.provoke = lambda *_: 0

def join():
    store = groups.connect(start.store_host, start.store_port, lambda: None)
    groups.join(store, start.rank, start.world_size, torch.device("cpu"))

def stop():
    os.kill(os.getpid(), signal.SIGSTOP)

class StoppingStore(dist.Store):
    '''Stops this process once it has published its address: the others wait for its connection.'''
    def __init__(self, store):
        super().__init__()
        self.store, self.published = store, False
    def set(self, key, value):
        self.store.set(key, value)
        self.published = True
    def get(self, key):
        if self.published:
            stop()
        return self.store.get(key)
    def wait(self, keys, timeout=None):
        if self.published:
            stop()
        self.store.wait(keys)
    def add(self, key, number):
        return self.store.add(key, number)
    def set_timeout(self, timeout):
        pass

client.enter(start.generation, (start.store_host, start.store_port), start.world_size)
where = "joining"
try:
    if start.rank == 2 and mode == "store":
        stop()
    if start.rank == 2 and mode == "connect":
        store = StoppingStore(dist.TCPStore(start.store_host, start.store_port, is_master=False))
        dist.init_process_group("gloo", store=store, rank=2, world_size=4)
    join()
    client.send(ev.WorkerJoined(wire.SELF, 0))
    where = "new group"
    if mode == "new group":
        if start.rank == 2:
            stop()
        group = dist.new_group([0, 1, 2, 3])
    if mode == "lazy":  # the ports decide who waits for a connection, so this needs several groups
        unused = [dist.new_group() for _ in range(6)]
        if start.rank == 2:
            stop()
        with ThreadPoolExecutor(len(unused)) as pool:
            list(pool.map(lambda group: dist.recv(torch.ones(1), 2, group), unused))
    where = "collective"
    for _ in range(5):
        dist.all_reduce(torch.ones(1000))
    if start.rank == 2:
        stop()
    client.send(ev.WorkerStepped(wire.SELF, 0, 5))
    while True:
        dist.all_reduce(torch.ones(1000))
except (RuntimeError, Interrupted):
    seen = client.wait_abort(0, 0.0)
    client.abort_connections()
    open_fds, rounds = os.listdir("/proc/self/fd"), client._num_rounds
    while client._num_rounds < rounds + 10:
        time.sleep(0.001)
    grown = len(os.listdir("/proc/self/fd")) > len(open_fds) + 5
    client.send(Persisted(wire.SELF, 0 if seen else 1, "grown" if grown else where))
    groups.leave()
    client.leave()
start = client.next_order()  # the same process makes the next generation's groups
client.enter(start.generation, (start.store_host, start.store_port), start.world_size)
join()
total = torch.ones(1)
dist.all_reduce(total)
client.send(ev.WorkerStepped(wire.SELF, 1, int(total)))
groups.leave()
client.next_order()
"""


def is_stopped(worker: Worker) -> bool:
    status = Path(f"/proc/{worker.pid}/stat").read_text().rpartition(")")[2]
    return status.split()[0] == "T"


@pytest.mark.parametrize(
    "mode", ["collective", "lost operation", "store", "connect", "new group", "lazy"]
)
def test_blocked_threads_come_out_and_form_a_new_world(
    tmp_path: Path, warm: WarmServer, mode: str
) -> None:
    script = tmp_path / "script.py"
    script.write_text(WORKER)
    with Agent(tmp_path, warm) as agent:
        workers = agent.launch(script, 4, MODE=mode)
        others = [workers[0], workers[1], workers[3]]
        agent.start(0, workers)
        agent.wait(lambda: is_stopped(workers[2]), "rank 2 to stop itself")
        if mode in ("collective", "lost operation"):
            agent.wait_all(ev.WorkerStepped, 0, others)
        agent.wait(lambda: all(is_waiting(worker) for worker in others), "the others to block")
        agent.abort(0, *others)
        agent.wait(lambda: all(w.of(Persisted) for w in others), "them to come out", OUT_S)
        for worker in others:
            _, answer = worker.messages[-1]
            assert answer.step == 0, "it came out before the abort: nothing was shown"
            assert answer.note != "grown", "it still connects to itself, which delays the end"
        agent.start(1, others)
        assert [said.step for said in agent.wait_all(ev.WorkerStepped, 1, others)] == [3, 3, 3]
        agent.kill(workers[2])
        agent.close()


BUSY = """
import os, time
import torch, torch.distributed as dist
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.devices import groups
from resilient.core.process.agent_client import AgentClient
from resilient.core.protocol.storage import Persisted

client = AgentClient.from_environment()
client.open()
client.send(ev.WorkerReady(wire.SELF))
start = client.next_order()
client.enter(start.generation, (start.store_host, start.store_port), start.world_size)
store = groups.connect(start.store_host, start.store_port, lambda: None)
groups.join(store, start.rank, start.world_size, torch.device("cpu"))
dist.all_reduce(torch.ones(1000))
num_before = len(os.listdir("/proc/self/fd"))
client.send(ev.WorkerStepped(wire.SELF, 0, 1))
# The train function computes something, and does not notice the abort.
while client._num_rounds < 50:
    time.sleep(0.001)
client.send(Persisted(wire.SELF, len(os.listdir("/proc/self/fd")) - num_before, ""))
client.abort_connections()
groups.leave()
client.leave()
client.next_order()
"""


def test_a_busy_train_function_does_not_use_up_the_descriptors(
    tmp_path: Path, warm: WarmServer
) -> None:
    script = tmp_path / "script.py"
    script.write_text(BUSY)
    with Agent(tmp_path, warm) as agent:
        workers = agent.launch(script, 2)
        agent.start(0, workers)
        agent.wait_all(ev.WorkerStepped, 0, workers)
        agent.abort(0, *workers)
        agent.wait(lambda: all(w.of(Persisted) for w in workers), "the ranks to leave")
        assert [w.messages[-1][1].step < 20 for w in workers] == [True, True]
        agent.close()


def is_waiting(worker: Worker) -> bool:
    """Its main thread has slept through a while, without using the CPU."""

    def used() -> list[str]:
        fields = Path(f"/proc/{worker.pid}/task/{worker.pid}/stat").read_text().rpartition(")")[2]
        return [fields.split()[0], *fields.split()[11:13]]

    before = used()
    time.sleep(0.05)
    return before[0] == "S" and used() == before


def test_the_connections_are_found_quickly(two_ranks: list[Any]) -> None:
    """This is looked for at the start of each job."""
    before_s = time.thread_time()
    assert gloo.can_find_connections()
    assert time.thread_time() - before_s < 0.05


@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "register_pre_hook"), reason="needs torch 2.14")
def test_a_provocation_calls_no_hook_of_a_group(tmp_path: Path) -> None:
    """Another thread may remove a hook meanwhile, for which torch has no lock."""

    def provoke(rank: int) -> tuple[int, int]:
        calls, aborted = [], gloo.Aborted()
        dist.group.WORLD.register_pre_hook(1, calls.append)
        aborted.provoke()
        num_calls = len(calls)
        dist.recv(torch.ones(1, dtype=torch.uint8), 1 - rank)
        dist.barrier()
        return num_calls, len(calls)

    assert run_ranks(tmp_path, 2, provoke) == [(0, 2)] * 2


def test_the_sockets_of_the_user_are_left_alone() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client, listener.accept()[0] as peer:
            assert gloo.Aborted().shut_down(range(4)) == 0
            assert gloo.shut_down_store("127.0.0.1", port + 1 if port < 65535 else 1) == 0
            client.sendall(b"x")
            assert peer.recv(1) == b"x"


def test_only_the_connection_to_the_store_is_shut_down() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client, listener.accept()[0] as peer:
            assert gloo.shut_down_store("127.0.0.2", port) == 0
            assert gloo.shut_down_store("127.0.0.1", port) == 1
            assert client.recv(1) == b""
            assert peer.recv(1) == b""
            with socket.create_connection(("127.0.0.1", port)):
                listener.accept()[0].close()  # the listening socket still accepts


def test_a_forked_child_does_not_destroy_an_inherited_group(tmp_path: Path) -> None:
    """Each iteration triggers the first automatic garbage collection at a different point,
    including inside the fork hooks."""
    gloo.freeze_gc_in_forked_children()

    def collect(rank: int) -> bool:
        gc.collect()
        return gc.isenabled()

    for num_allocations_left in range(4, 40, 4):
        gc.collect()
        cycle: list[Any] = [dist.ProcessGroupGloo(dist.HashStore(), 0, 1)]
        cycle.append(cycle)
        del cycle
        num_padding_objects = gc.get_threshold()[0] - gc.get_count()[0] - num_allocations_left
        padding: list[Any] = [[] for _ in range(num_padding_objects)]
        assert run_ranks(tmp_path, 1, collect) == [True]
        assert gc.isenabled()
        del padding
