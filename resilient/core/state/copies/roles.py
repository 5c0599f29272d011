"""Says which rank copies which shard to which slot, and how many faults a checkpoint survives."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from msgspec.structs import astuple

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.images import (
    MAX_SHARDS,
    MAX_SHARES,
    slots_of,
)
from resilient.core.protocol.ranks import full
from resilient.core.protocol.resume_point import in_runs
from resilient.core.state.encoding import decode, encode

Places: TypeAlias = Sequence[tuple[int, Sequence[int]]]
"""The node and the shards of each rank. A node is given by its position in `Plan.ring`."""


class CopyTask(NamedTuple):
    """A shard that a rank copies for its node.

    Attributes:
        pair: the position of the shard among the shards of the node.
        own, durable, extra: the slots to which the rank copies; see `ShardSlots`.
        sends: the shard is sent to the next node.
        share, num_shares: the position of the rank among the replicas that divide the copy.
    """

    pair: int
    own: range
    durable: range
    extra: range
    sends: bool
    share: int
    num_shares: int

    @property
    def pool(self) -> tuple[int, ...]:
        """The slots for memory checkpoints."""
        return *self.own, *self.extra

    def slots_for(self, *, is_durable: bool) -> tuple[int, ...]:
        """Return the slots for a copy. Without shards, that for the disk is a memory checkpoint."""
        return tuple(self.durable) if is_durable and self.durable != self.own else self.pool


class CopyRole(NamedTuple):
    """The part that a rank plays in the memory checkpoints of a generation.

    Attributes:
        tasks: for the shards of which this rank is the first holder on its node. It looks after
            their slots, and publishes their checkpoints.
        shares: for the shards of which it only copies a share.
        num_pairs: the number of shards on its node.
        used: all slots that its node uses.
        is_needed: a single fault would lose a shard without these checkpoints.
        has_replicas: each shard has a replica that a single fault would spare.
        has_peers: some node sends a shard to the next one.
    """

    tasks: Mapping[int, CopyTask] = {}
    shares: Mapping[int, CopyTask] = {}
    num_pairs: int = 1
    used: frozenset[int] = frozenset()
    is_sharded: bool = False
    is_needed: bool = False
    has_replicas: bool = False
    has_peers: bool = False

    @property
    def all_tasks(self) -> dict[int, CopyTask]:
        return {**self.tasks, **self.shares}

    @property
    def leads(self) -> bool:
        """Whether the rank does the work that its node needs only once."""
        return any(task.pair == 0 for task in self.tasks.values())

    @property
    def own(self) -> set[int]:
        """The slots for the memory checkpoints of all tasks."""
        return {slot for task in self.tasks.values() for slot in task.pool}

    @property
    def slots(self) -> list[tuple[range, range, int]]:
        """The slots that the rank maps, and its share of them."""
        return [(task.own, task.durable, task.share) for task in self.all_tasks.values()]


def role_of(rank: int, places: Places, racks: Sequence[int], *, has_copies: bool) -> CopyRole:
    """Return the role of a rank.

    Args:
        racks: the rack of each rank. If it is empty, each node is a rack of its own.
        has_copies: the user wants copies of shards that a single fault would lose.
    """
    node, _ = places[rank]
    nodes = sorted({other for other, _ in places})
    node_before = nodes[nodes.index(node) - 1]
    copiers = defaultdict[int, list[int]](list)  # the ranks of this node that have each shard
    previous: set[int] = set()
    for holder, (other, shards) in enumerate(places):
        for shard in shards if other == node else ():
            copiers[shard].append(holder)
        if other == node_before:
            previous.update(shards)
    writing_node = {
        shard: other for other, shards in reversed(places) for shard in shards if shard in copiers
    }
    is_sharded = len(copiers) > 1 or any(one not in copiers for _, own in places for one in own)
    without_replica = _exposed_shards(places, racks)
    exposed = without_replica if is_sharded and has_copies else set()
    sent = exposed if len(nodes) > 1 else set()
    used: set[int] = set()
    tasks: dict[int, CopyTask] = {}
    shares: dict[int, CopyTask] = {}
    for index, shard in enumerate(sorted(copiers)):
        own, _, durable, extra = slots_of(index)
        if not is_sharded:
            durable = own
        elif writing_node[shard] != node:
            durable = range(0)
        used.update(own, durable, extra)
        ranks = copiers[shard][: MAX_SHARES if len(copiers) <= MAX_SHARDS else 1]
        if rank in ranks:
            share = ranks.index(rank)
            task = CopyTask(index, own, durable, extra, shard in sent, share, len(ranks))
            (shares if share else tasks)[shard] = task
    for index, shard in enumerate(sorted(previous)):
        if shard in sent:
            used.update(slots_of(index).received)
    flags = is_sharded, bool(exposed), not without_replica, bool(sent)
    return CopyRole(tasks, shares, len(copiers), frozenset(used), *flags)


def _exposed_shards(places: Places, racks: Sequence[int]) -> Collection[int]:
    """Return the shards that only one rack has, or only one rank if there is a single node."""
    nodes = [node for node, _ in places]
    holders = (racks or nodes) if len(set(nodes)) > 1 else range(len(places))
    first_holders: dict[int, int] = {}
    replicated = set()
    for holder, (_, shards) in zip(holders, places, strict=True):
        for shard in shards:
            if first_holders.setdefault(shard, holder) != holder:
                replicated.add(shard)
    for shard in replicated:
        del first_holders[shard]
    return first_holders.keys()


def encode_labels(labels: Iterable[StateCopy]) -> bytes:
    """Return the message about the checkpoints of a node, for `MemoryCheckpoints.keep_best`."""
    return encode(sorted(map(astuple, in_runs(labels))))


def redundancy_of(racks: Sequence[int], messages: Sequence[bytes]) -> dict[StateCopy, list[int]]:
    """Return how many nodes and how many racks have each shard of a checkpoint at least, up to 2.

    Args:
        racks, messages: the rack of each rank, and its result of `encode_labels`.

    Returns:
        These two numbers, by the label of the first shard of each checkpoint.
    """
    by_rack: dict[int, list[bytes]] = {}
    nothing = encode_labels(())
    for rack, data in zip(racks, messages, strict=True):
        if data != nothing:
            by_rack.setdefault(rack, []).append(data)
    # The sets of shards are bits of an integer, like sets of ranks.
    once, on_two_nodes, in_two_racks = (defaultdict[StateCopy, int](int) for _ in range(3))
    for of_rack in by_rack.values():
        before: dict[StateCopy, int] = {}  # the shards in the earlier racks
        for run in (StateCopy(*fields) for data in of_rack for fields in decode(data)):
            label, shards = run.of_shard(0), full(run.length) << run.shard
            in_two_racks[label] |= shards & before.setdefault(label, once[label])
            on_two_nodes[label] |= shards & once[label]
            once[label] |= shards
    found = {}
    for label, shards in once.items():
        every = full(label.num_shards)
        twice = on_two_nodes[label], in_two_racks[label]
        found[label] = [(shards == every) + (some == every) for some in twice]
    return found
