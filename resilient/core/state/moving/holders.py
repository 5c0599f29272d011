"""Decides which ranks hold which shard. No other module divides the state.

**A state consists of components, and each component has its own holders.** The ranks that have the
same values of a component hold the same *shard* of it. Each shard has its own label, and the shards
of all components have consecutive numbers. So the choice of the resume point, the checkpoints and
the transfers need no rule for components: a version is whole if each shard has a copy.

The first component is the *main* one. It has everything that no other component names, and each
rank holds one of its shards. There are two kinds of further components:

* The *owned* one has the large objects that only some ranks protect, such as an average of the
  weights on rank 0. Without it, these ranks would be no replicas of the other ones.
* A *common* one has parameters that more ranks share than the rest of their state, with their
  optimizer state. The dense weights beside the experts of a rank are an example. Without it, each
  shard would have a copy of these weights.

At most one shard of a rank has no replica.

All ranks compute the same result from the same arguments.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from resilient.core.protocol.page import MAX_OWN_SHARDS
from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import id_of
from resilient.core.state.manifest import Component, Mesh, Placement, StateDivision
from resilient.core.state.moving.multimap import MultiMap

MIN_COMMON_BYTES, MIN_COMMON_SHARE = 1 << 20, 1 / 8
"""A common component takes at least so much of the parameters of a rank. Each component needs its
own slots and files, which would not pay for a few norms."""

Pieces: TypeAlias = tuple[int, ...]
"""A number for each rank, which is equal if the ranks have the same values. The numbers begin at 0,
in the order of the ranks. A rank that has none of the values has the number -1."""


def pieces_of(values: Iterable[Hashable]) -> Pieces:
    """Number the different values that the ranks have. None stands for a rank without a value."""
    numbers: dict[Hashable, int] = {}
    return tuple(-1 if one is None else numbers.setdefault(one, len(numbers)) for one in values)


@dataclass(frozen=True)
class ShardMap:
    """The components of a state, and the holders of their shards.

    Attributes:
        pieces: the `Pieces` of each component.
        digest: a hash of all facts besides the holders that say which elements a shard has.
    """

    mesh: Mesh
    components: tuple[Component, ...]
    pieces: tuple[Pieces, ...]
    digest: int = 0

    @classmethod
    def of(cls, mesh: Mesh, division: StateDivision, pieces: Pieces, digest: int = 0) -> ShardMap:
        """Return the map of a state that has only the main component."""
        return cls(mesh, (Component(division, max(pieces) + 1),), (pieces,), digest)

    def adding(self, component: Component, pieces: Pieces) -> ShardMap:
        """Return this map with a further component."""
        component = replace(component, num_shards=max(pieces) + 1)
        components = *self.components, component
        return ShardMap(self.mesh, components, (*self.pieces, pieces), self.digest)

    def without_common(self) -> ShardMap:
        """Return the map in which the main shards have the parameters of the common components."""
        pairs = zip(self.components, self.pieces, strict=True)
        components, pieces = zip(*(pair for pair in pairs if not pair[0].is_common), strict=True)
        return ShardMap(self.mesh, components, pieces, self.digest)

    @cached_property
    def sharding_id(self) -> int:
        """The `StateCopy.sharding_id` of each shard."""
        if self.components == (Component(),):
            return 0
        return id_of(encode([self.mesh, self.components, self.pieces, self.digest]))

    @cached_property
    def shards(self) -> list[list[int]]:
        """For each component, the shard of each rank, or -1."""
        found, first = [], 0
        for component, pieces in zip(self.components, self.pieces, strict=True):
            found.append([-1 if piece < 0 else first + piece for piece in pieces])
            first += component.num_shards
        return found

    @cached_property
    def holders(self) -> Mapping[int, list[int]]:
        """The ranks that hold each shard, ascending."""
        pairs = (pair for shards in self.shards for pair in enumerate(shards))
        return MultiMap((shard, rank) for rank, shard in pairs if shard >= 0)

    def shards_by_rank(self) -> Iterable[tuple[int, ...]]:
        """Return the result of `shards_of` for each rank."""
        rows = zip(*self.shards, strict=True)
        return (tuple(one for one in row if one >= 0) if -1 in row else row for row in rows)

    def shards_of(self, rank: int) -> tuple[int, ...]:
        """Return the shards that a rank holds. Its main shard comes first."""
        return tuple(shards[rank] for shards in self.shards if shards[rank] >= 0)

    def placements(self, place: Placement, rank: int) -> tuple[Placement, ...]:
        """Return the placement of each of `shards_of`.

        Args:
            place: has the fields that do not depend on the shard.
        """
        place = replace(place, components=self.components, sharding_id=self.sharding_id)
        _, dp, tp = self.mesh
        found = []
        for shards in (shards for shards in self.shards if shards[rank] >= 0):
            stages = (shards[first : first + dp * tp] for first in range(0, len(shards), dp * tp))
            leading = {next((shard for shard in stage if shard >= 0), -1) for stage in stages}
            found.append(replace(place, shard=shards[rank], is_leading=shards[rank] in leading))
        return tuple(found)


def whole(mesh: Mesh, world_size: int, owners: Mapping[str, Collection[int]]) -> ShardMap:
    """Return the map of ranks that are replicas of each other, as with DDP.

    Args:
        owners: the ranks of each large object that only some ranks protect. Nothing says that these
            ranks have the same values, so each of them holds a shard of its own.
    """
    found = ShardMap.of(mesh, StateDivision.WHOLE, (0,) * world_size)
    if not owners or world_size == 1:
        return found
    ranks = {rank for ranks in owners.values() for rank in ranks}
    pieces = pieces_of(rank if rank in ranks else None for rank in range(world_size))
    return found.adding(Component(StateDivision.BY_RANK, names=tuple(sorted(owners))), pieces)


def by_rank(mesh: Mesh, world_size: int) -> ShardMap:
    """Return the map of ranks whose whole tensors differ; see rank_shards.py."""
    return ShardMap.of(mesh, StateDivision.BY_RANK, tuple(range(world_size)))


def by_group(mesh: Mesh, groups: Pieces) -> ShardMap:
    """Return the map in which each group of ranks has its own optimizer state."""
    if not max(groups):
        return whole(mesh, len(groups), {})
    return ShardMap.of(mesh, StateDivision.BY_RANK, groups)


class TensorHolders(NamedTuple):
    """The ranks that have the same elements of a parameter or of a buffer.

    Attributes:
        pieces: tensors that are divided alike share this object.
        num_bytes: the size of the whole tensor, if it may become common. Otherwise it is 0.
    """

    pieces: Pieces
    num_bytes: int


def on_mesh(
    mesh: Mesh, tensors: Mapping[str, TensorHolders], optimizers: Sequence[Hashable], digest: int
) -> ShardMap:
    """Return the map that follows from the placements of the tensors.

    Args:
        optimizers: for each rank, a value that is equal if the optimizers have the same parameters.
    """
    owned = _objects_of_some(tensors, len(optimizers) // mesh[0])
    others = {key: held for key, held in tensors.items() if key.partition(".")[0] not in owned}
    main = _common_pieces(others.values(), optimizers)
    of_owners = _common_pieces(held for key, held in tensors.items() if key not in others)
    sizes = Counter(main)
    if any(sizes[main[rank]] == 1 for rank, piece in enumerate(of_owners) if piece >= 0):
        main, owned = _common_pieces(tensors.values(), optimizers), set()  # no replica is gained
    found = ShardMap.of(mesh, StateDivision.MESH, main, digest)
    if owned:
        found = found.adding(Component(StateDivision.MESH, names=tuple(sorted(owned))), of_owners)
    for pieces, names in _candidates(others, main):
        held = zip(pieces, *found.pieces, strict=True)
        if all(sum(piece >= 0 for piece in of_rank) <= MAX_OWN_SHARDS for of_rank in held):
            found = found.adding(Component(StateDivision.MESH, names=names, is_common=True), pieces)
    return found


def _distinct(tensors: Iterable[TensorHolders]) -> list[Pieces]:
    """Return each division of these tensors once."""
    return list(dict.fromkeys({id(held.pieces): held.pieces for held in tensors}.values()))


def _common_pieces(tensors: Iterable[TensorHolders], more: Sequence[Hashable] = ()) -> Pieces:
    """Return the pieces of ranks that agree in all of these tensors, and in a further value."""
    divisions = _distinct(tensors)
    if more:
        return pieces_of(zip(more, *divisions, strict=True))
    return pieces_of(row if max(row) >= 0 else None for row in zip(*divisions, strict=True))


def _objects_of_some(tensors: Mapping[str, TensorHolders], stage_size: int) -> set[str]:
    """Return the objects that only some of the ranks of a pipeline stage have."""
    by_object: dict[str, list[TensorHolders]] = {}
    for key, held in tensors.items():
        by_object.setdefault(key.partition(".")[0], []).append(held)
    found = set()
    for name, of_object in by_object.items():
        if any(-1 not in pieces for pieces in _distinct(of_object)):
            continue  # each rank has some of its tensors
        pieces = enumerate(_common_pieces(of_object))
        per_stage = Counter(rank // stage_size for rank, piece in pieces if piece >= 0)
        if min(per_stage.values(), default=stage_size) < stage_size:
            found.add(name)
    return found


def _candidates(
    tensors: Mapping[str, TensorHolders], main: Pieces
) -> list[tuple[Pieces, tuple[str, ...]]]:
    """Return the groups of parameters that are worth a common component, the largest one first."""
    groups: dict[Pieces, list[str]] = {pieces: [] for pieces in _distinct(tensors.values())}
    by_id = {id(held.pieces): held.pieces for held in tensors.values()}
    names_by_id = {key: groups[pieces] for key, pieces in by_id.items()}
    for key, held in sorted(tensors.items()):
        if held.num_bytes:
            names_by_id[id(held.pieces)].append(key)
    local_bytes = {
        pieces: sum(tensors[key].num_bytes for key in names) // (max(pieces) + 1)
        for pieces, names in groups.items()
        if names
    }
    found = []
    for pieces, num_bytes in sorted(local_bytes.items(), key=lambda item: (-item[1], item[0])):
        pairs = {pair for pair in zip(pieces, main, strict=True) if pair[0] >= 0}
        is_wider = min(Counter(piece for piece, _ in pairs).values()) > 1
        first = pieces.index(0)
        of_rank = sum(size for other, size in local_bytes.items() if other[first] >= 0)
        if is_wider and num_bytes >= max(MIN_COMMON_BYTES, MIN_COMMON_SHARE * of_rank):
            found.append((pieces, tuple(groups[pieces])))
    return found
