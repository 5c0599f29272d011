"""Peer checkpoints use the interface of the training, unless it does not deliver them."""

import asyncio
from contextlib import closing

import pytest

from resilient.core.protocol.node_memory.images import NodeMemory
from resilient_run.core.agent.next_node import QUESTION, CopyLinks
from resilient_run.core.decisions.cluster.log import NodeArrived
from resilient_run.core.network import addresses, peers
from tests.support.waiting import ENDLESS_S

OF_AGENTS, OF_TRAINING = "127.0.0.1", "127.0.0.2"


@pytest.mark.parametrize("fault", ["stall", "firewall"])
def test_copies_fall_back_to_the_network_of_the_agents(monkeypatch, fault):
    monkeypatch.setattr(peers, "DIAL_TIMEOUT_S", ENDLESS_S)
    identity, lines = (lambda: peers.AgentHello("n1"), lambda: b"key"), []

    async def check(memory: NodeMemory) -> None:
        second = peers.Listener(*identity)
        links = CopyLinks(memory, *identity, lines.append, lambda: OF_TRAINING, second.start)
        first = peers.Listener(*identity, answers={QUESTION: links.own_address})
        other = NodeArrived("n1", 1, 1, await first.start(OF_AGENTS))

        async def host_for(rank: int | None) -> str:
            with closing(await links.connect(other, rank)) as connection:
                return connection.writer.get_extra_info("peername")[0]

        with closing(first), closing(second):
            assert [await host_for(None), await host_for(3)] == [OF_TRAINING, OF_AGENTS]
            assert not lines
            (memory.note_stall if fault == "stall" else second.close)()
            assert await host_for(None) == await host_for(None) == OF_AGENTS and len(lines) == 1
            memory.enter(1)
            assert await host_for(None) == (OF_TRAINING if fault == "stall" else OF_AGENTS)

    with closing(NodeMemory.create()) as memory:
        asyncio.run(check(memory))


def test_the_interface_of_nccl_comes_first_even_if_it_is_that_of_the_agents(monkeypatch):
    monkeypatch.setattr(addresses, "is_reachable", lambda address: True)
    monkeypatch.setattr(addresses, "interface_of_nccl", lambda setting: setting)
    given = {"GLOO_SOCKET_IFNAME": "lo"}
    assert addresses.address_of_training(given, "ib0") == "127.0.0.1"
    assert addresses.address_of_training(given | {"NCCL_SOCKET_IFNAME": "ib0"}, "ib0") == ""
