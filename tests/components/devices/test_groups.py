"""Groups of a generation: what is left of an old one is unusable, and not taken for a new one."""

import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from resilient.core.devices import groups
from resilient.core.resolver import _state_of_thread, without_name_servers
from resilient.core.torch_private import gloo
from resilient.errors import StaleGeneration
from tests.support.waiting import wait_at_most

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def left() -> Iterator[None]:
    yield
    groups.leave()


def test_an_old_mesh_is_refused_and_unequal_to_a_new_one() -> None:
    groups.join_alone(CPU)
    old = init_device_mesh("cpu", (1,), mesh_dim_names=("dp",))
    sub = old["dp"]
    tensor = distribute_tensor(torch.arange(4.0), old, [Shard(0)])
    assert torch.equal((tensor + 1).full_tensor(), torch.arange(4.0) + 1)  # fills torch's caches
    groups.leave()
    groups.join_alone(CPU)
    new = init_device_mesh("cpu", (1,), mesh_dim_names=("dp",))
    again = distribute_tensor(torch.arange(4.0), new, [Shard(0)])
    assert torch.equal((again + 1).full_tensor(), torch.arange(4.0) + 1)
    assert old != new and new != old
    assert torch.equal(tensor.to_local(), torch.arange(4.0))
    for use in (
        lambda: old.size(),
        lambda: old["dp"],
        lambda: sub.get_group(),
        lambda: old.get_rank(),
        tensor.full_tensor,
    ):
        with pytest.raises(StaleGeneration, match="earlier call"):
            use()


def test_leaving_twice_and_without_a_group_is_harmless() -> None:
    groups.leave()
    groups.join_alone(CPU)
    dist.new_group([0])
    groups.leave()
    groups.leave()
    assert not dist.is_initialized()


def test_an_interrupted_join_leaves_nothing_behind() -> None:
    """Group names are part of the store's keys: a count that went on would part the ranks."""
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    store = groups.connect("127.0.0.1", server.port, lambda: None)
    num_aborted = []

    def abort_when_it_waits() -> None:
        wait_at_most(20, lambda: server.check(["0//cpu//0/0"]))  # it has published its address
        num_aborted.append(gloo.shut_down_store("127.0.0.1", server.port))

    thread = threading.Thread(target=abort_when_it_waits)
    thread.start()
    with pytest.raises(RuntimeError):
        groups.join(store, 0, 2, CPU)
    thread.join()
    assert num_aborted == [2]  # the server's own client is the other one
    groups.leave()
    assert dist.distributed_c10d._world.group_count == 0
    assert not dist.distributed_c10d._world.pg_names


class Gone(Exception):
    pass


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_store_whose_host_is_cut_off_is_waited_for_no_longer_than_need_be(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full backlog loses what comes, as a cable does that was pulled."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    monkeypatch.setattr(groups, "_CONNECT_TRY_S", 1000.0)  # the end of a try is not waited for
    num_checks = 0
    try:
        listener = socket.create_server((host, 0), family=family, backlog=0)
    except OSError:
        pytest.skip("no IPv6 here")
    with listener, contextlib.ExitStack() as stack:
        for _ in range(4):
            caller = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
            caller.setblocking(False)
            caller.connect_ex(listener.getsockname())

        def check() -> None:
            nonlocal num_checks
            num_checks += 1
            if num_checks == 10:
                raise Gone

        with pytest.raises(Gone):
            groups.connect(host, listener.getsockname()[1], check)


def test_a_store_that_is_not_there_yet() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    servers = []
    num_checks = 0

    def check() -> None:
        nonlocal num_checks
        num_checks += 1
        if num_checks == 5:
            servers.append(dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False))

    groups.connect("127.0.0.1", port, check).set("a", "1")
    assert servers[0].get("a") == b"1"


def test_the_resolver_is_what_it_was_afterwards() -> None:
    state = _state_of_thread()
    if state is None:
        pytest.skip("not glibc")
    before = state.retrans, state.retry, state.nscount
    with without_name_servers():
        assert state.nscount == 0
    assert (state.retrans, state.retry, state.nscount) == before
