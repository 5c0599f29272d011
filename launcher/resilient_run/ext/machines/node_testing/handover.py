"""The messages between an agent and the process that runs the node test for it.

The agent sends a `NodeTestPart`. Later, it sends the names of the partners that have left the job.
The process sends its whole `NodeResult` after each round, so the agent has an answer at any time.
The socket closes when all processes of the test have ended.
"""

from collections.abc import Iterable, Mapping

import msgspec

from resilient.ext.machines.messages import NodeResult, RunNodeTest

MAX_BYTES = 200_000


class NodeTestPart(msgspec.Struct, frozen=True):
    """The part of a `RunNodeTest` that concerns one node. Its size does not grow with the job.

    Attributes:
        partners: the partner in each round; None if the node has none in this round.
        busy: those of the node and its partners whose ranks train meanwhile.
        slots: the environment variables of each usable slot, by local rank.
        without_device: the environment variables of the process that meets a busy node.
        began_s: when the order has arrived, on the monotonic clock.
        cleans_up: this node deletes the keys of earlier tests from the store.
    """

    node: str
    number: int
    store: tuple[str, int]
    timeout_s: float
    partners: tuple[str | None, ...]
    busy: tuple[str, ...]
    slots: Mapping[int, Mapping[str, str]]
    without_device: Mapping[str, str]
    began_s: float
    cleans_up: bool


def part_of(
    order: RunNodeTest,
    node: str,
    slots: Mapping[int, Mapping[str, str]],
    without_device: Mapping[str, str],
    now_s: float,
) -> NodeTestPart:
    """Return the part of a node. `NodeTestPart` describes the arguments."""
    partners = tuple(order.partners(node))
    busy = tuple(name for name in order.busy if name in (node, *partners))
    head = node, order.number, order.store, order.timeout_s, partners, busy
    return NodeTestPart(*head, slots, without_device, now_s, node == order.rounds[0][0][0])


def encode(message: NodeTestPart | NodeResult | Iterable[str]) -> bytes:
    return msgspec.msgpack.encode(message)


decode_part = msgspec.msgpack.Decoder(NodeTestPart).decode
decode_gone = msgspec.msgpack.Decoder(frozenset[str]).decode
decode_result = msgspec.msgpack.Decoder(NodeResult).decode
