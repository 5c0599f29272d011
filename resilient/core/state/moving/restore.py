"""Restores the objects of a new generation from the parts that its ranks have of the old state.

Every job takes this one path, whatever its layout, and wherever its state comes from:

1. **Describe.** Each rank tells all others which parts it can give: its own, those of idle
   processes, and those in the memory of its node. If the job continues from disk, one rank has read
   each part first. From their labels, each rank computes the same `choose_copies`.
2. **Move.** If the tensors are divided as before, nothing has to be cut. A rank that has one of its
   parts keeps the memory, and any other rank receives a copy. Replicas never need a cut. On a new
   mesh, each rank assembles its state from boxes of the old parts; see assembly.py. It does the
   same if only one of the two jobs has a mesh.
3. **Load.** The state goes into the objects, and each rank gets its own small state.

On a new mesh, a rank frees each old tensor as soon as the tensor has moved. So the rank never has
two parts on its device. A further fault during such a change returns the job to a memory
checkpoint.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import starmap
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from resilient.core import on_demand
from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.model import DISTANCES, Copies, Group, StateCopy
from resilient.core.protocol.resume_point import (
    choose_copies,
    groups_of,
    in_runs,
    lost_shards,
    lost_text,
)
from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.gather import gather, gather_distinct, gather_words
from resilient.core.state.manifest import Manifest, Mesh, Placement, StateDivision
from resilient.core.state.moving import holders
from resilient.core.state.moving.holders import ShardMap, pieces_of
from resilient.core.state.moving.routes import (
    Givers,
    Need,
    Route,
    inherit,
    rounds_of,
)
from resilient.core.state.moving.transfer import Link, Memory, copy_parts, new_memory
from resilient.core.state.objects.optimizers import OTHER_ORDER
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import Owners, object_of, only, origins_of, without
from resilient.core.state.parts import Hashes, Part, as_part
from resilient.core.state.small_state.rank_state import RankState
from resilient.core.state.small_state.record import (
    as_amended,
    num_sections_in,
    outline_of,
    without_generators,
)
from resilient.core.state.snapshot import StateSnapshot, on_device
from resilient.core.state.tensor_memory import allocate, is_own_memory
from resilient.errors import CheckpointMissing, ConfigError

if TYPE_CHECKING:
    from resilient.core.state.moving import assembly, format_5, shard_checks, sharding, spreading
else:
    assembly = on_demand.module("resilient.core.state.moving.assembly")
    format_5 = on_demand.module("resilient.core.state.moving.format_5")
    shard_checks = on_demand.module("resilient.core.state.moving.shard_checks")
    sharding = on_demand.module("resilient.core.state.moving.sharding")
    spreading = on_demand.module("resilient.core.state.moving.spreading")

OTHER_DIVISION = (
    "the state was divided in another way, and the shards of this framework cannot be cut again: "
    "use the same model, parallelism, number of ranks and options that allow fewer ranks, or load "
    "a checkpoint of the framework with a new --checkpoint-dir"
)


class RankOptions(NamedTuple):
    """The options with which a rank enters a generation. The nodes of a job may have other ones.

    Attributes:
        node, rack: see `wire.Start`.
        checkpoint_every, copy_every: see `every` and `copy_every` of `MemoryCheckpoints.enter`.
        needs_first_weights: a set-up has needed the weights that DDP broadcasts.
        of_extensions: the result of `StateExtensions.reports`.
    """

    node: int
    rack: int
    checkpoint_every: int
    copy_every: int
    needs_first_weights: bool = False
    of_extensions: tuple[tuple[str, bytes], ...] = ()


class _OldDivision(NamedTuple):
    """The facts of an old `Placement` that the ranks cannot see in their objects."""

    division: StateDivision
    owned_names: tuple[str, ...]
    divided_step: int


class _Report(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The report that a rank sends to all other ranks before the state is moved.

    It has nothing that names the rank. So the ranks of a node mostly send the same bytes, and each
    receiver keeps one object for all of them.

    Attributes:
        orders: for each optimizer, a checksum of the order of its parameters.
        old: what the new placement takes from its parts. None: it has none, or they do not matter.
        mesh: the mesh for which its record was made. None: it has no record.
        is_same_rank: this record was made for the rank that the process has now.
        version: the `Outline.version` of this record.
    """

    options: RankOptions
    num_optimizers: int
    orders: list[int]
    old: _OldDivision | None
    mesh: tuple[int, ...] | None = None
    is_same_rank: bool = False
    version: tuple[int, int] = (-1, -1)


class _OwnParts(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The message about its parts that a rank sends after its `_Report`.

    Attributes:
        shard: see `Holdings`.
        labels: the fields of the labels of its copies, in runs.
    """

    shard: int
    labels: tuple[tuple[Any, ...], ...]


@dataclass
class Holdings:
    """The parts of the resume point that a process can give.

    Attributes:
        give_up: makes the process forget all parts that it has, so that their memory can be freed.
        give_up_own: does so only for the part with which the process has trained.
        copies: for the label of each part, a function that returns the part.
        shard: the main shard with which the process has trained, even if it is gone, or -1.
        record: the small state of the resume point that was made in the place of this process.
    """

    give_up: Callable[[], None]
    give_up_own: Callable[[], None]
    copies: dict[StateCopy, Callable[[], Part]] = field(default_factory=dict)
    shard: int = -1
    record: bytes | None = None


class Restoration:
    """The restore of one generation, on one rank. Creating it is a collective, as are its methods.

    Attributes:
        shard_map: the shard map of the new generation, after `describe`.
        layouts: the layouts of the new modules, if they are on a mesh.
        options: the options of each rank, after `describe`.
        reads_memory: the state comes from a memory checkpoint, after `load`.
        hashes: those that the restored tensors had at their checkpoint, after `load`.
        had_no_replicas: the state comes from a single rank or from a mesh, after `describe`. So it
            does not show whether the ranks of a job without a mesh stay equal.

    Args:
        place: a placement with only the new mesh, the new generation and the owners.
        old_id: the `Placement.sharding_id` of the old state. None: the job begins at step 0.
        group: the process group of all ranks, or None if there is only one rank.
        local_group: see `RankContext`.

    Raises:
        ConfigError: an object cannot be sharded.
    """

    def __init__(
        self,
        registry: ProtectedObjects,
        place: Placement,
        old_id: int | None,
        rank: int,
        group: Any,
        link: Link,
        local_group: int | None = None,
    ) -> None:
        self._registry, self._old_id, self._rank, self._link = registry, old_id, rank, link
        self._group, self._has_peers = group, group is not None and place.world_size > 1
        self._place, self._size = place, place.world_size
        self.layouts: sharding.Layouts | None = None
        self.shard_map = holders.whole(place.mesh, self._size, {})
        if registry.is_sharded:
            self._divide_by_layouts()
        elif registry.shards:
            self._divide_as_declared()
        elif local_group is not None:
            self.shard_map = holders.by_group(place.mesh, pieces_of(self._gather_word(local_group)))
        self._has_groups = local_group is not None
        self._old_division: StateDivision | None = None  # see `_Report`
        self._old = Placement()  # of any old part, after `load`
        self.options: list[RankOptions] = []
        self.had_no_replicas = self.reads_memory = False
        self.hashes: Hashes = {}
        self._reports: list[_Report] = []  # by rank
        self._had = array("i")  # the `Holdings.shard` of each rank
        self._held: list[Group] = []  # the copies of all ranks
        self._records: list[bytes] = []  # of the ranks that have made the parts that this one has

    def _divide_by_layouts(self) -> None:
        """Take the shards that follow from the placements of the tensors. Collective."""
        on_demand.load(assembly)  # any fault may change the mesh
        registry = self._registry
        shard_checks.check_protectable(registry)
        self.layouts = sharding.exchange(
            {self._rank: self._modules().manifest}, self._group, self._orders
        )
        unfit = set(shard_checks.undivided_declared(registry, self.layouts.entries))
        self.shard_map = self.layouts.shard_map(self._place.mesh, unfit)
        # The holders of a common component may have turned out to differ; see replicas.py.
        joined = self.shard_map.without_common()
        if self._old_id not in (None, self.shard_map.sharding_id, joined.sharding_id):
            self._migrate_id(joined, self.layouts.tables)
        if joined.sharding_id == self._old_id:
            self.shard_map = joined

    def _divide_as_declared(self) -> None:
        """Take the shards that a framework has made. Collective."""
        registry, rank = self._registry, self._rank
        declared = registry.shards.values()
        numbers = [-1 - rank if shard.number is None else shard.number for shard in declared]
        entries = ((key, registry.entries[key]) for key in registry.parameters)
        form = (
            [shard.layout for shard in declared],
            [(k, entry.shape, entry.axes) for k, entry in entries],
        )
        digests = self._gather_word(digest_of(encode([numbers, form])))
        pieces, digest = pieces_of(digests), digest_of(encode(digests))
        self.shard_map = ShardMap.of(self._place.mesh, StateDivision.FIXED, pieces, digest)
        if is_flat := all(shard.can_reshard for shard in declared):
            on_demand.load(assembly)
            self._place = msgspec.structs.replace(self._place, is_flat=True)
        if self._old_id not in (None, self.shard_map.sharding_id):
            digests = self._gather_word(format_5.declared_digest_in_5(registry, numbers))
            self._migrate_id(self.shard_map, encode(digests))
            if not (self.is_divided_alike or is_flat):
                raise ConfigError(OTHER_DIVISION)

    def _gather_word(self, own: int) -> list[int]:
        return [word for (word,) in gather_words([own], self._group)] if self._has_peers else [own]

    def _migrate_id(self, shard_map: ShardMap, facts: bytes) -> None:
        """Take the old state for one with these shards, if an earlier release has divided it so."""
        main, *further = shard_map.components
        known = format_5.sharding_id_in_5(main.division, shard_map.mesh, facts)
        if self._old_id == known and not further:
            self._old_id = shard_map.sharding_id

    @property
    def placements(self) -> tuple[Placement, ...]:
        """The placement of each shard of this rank, after `describe`."""
        return self.shard_map.placements(self._place, self._rank)

    @property
    def _division(self) -> StateDivision:
        return self.shard_map.components[0].division

    @property
    def _is_cut(self) -> bool:
        """Whether a mesh or a framework says which shard each rank must have."""
        return self._division in (StateDivision.MESH, StateDivision.FIXED)

    @property
    def is_divided_alike(self) -> bool:
        """Whether the old state has the shards of the new generation, after `describe`."""
        return self._old_id == self.shard_map.sharding_id

    @property
    def _orders(self) -> list[int]:
        return [entry.order for entry in self._registry.optimizers]

    @property
    def _nodes(self) -> list[int]:
        return [of_rank.node for of_rank in self.options]

    @property
    def _has_new_boxes(self) -> bool:
        has_mesh = StateDivision.MESH in (self._old_division, self._division)
        return (has_mesh or self._place.is_flat) and not self.is_divided_alike

    @property
    def old_size(self) -> int:
        """The number of ranks that have made the state, after `load`."""
        return self._old.world_size

    @property
    def origins(self) -> dict[int, int]:
        """The result of `origins_of`, after `load`. It applies only on another number of ranks."""
        return origins_of(self._old.owners, self._place.owners)

    def shards_to_read(self, num_shards: int) -> set[int]:
        """Return the shards of a checkpoint on disk that this rank must read. Not a collective.

        One rank reads each shard, and its replicas receive it from there.
        """
        if self.is_divided_alike:
            own = self.shard_map.shards_of(self._rank)
            return {shard for shard in own if self.shard_map.holders[shard][0] == self._rank}
        return set(range(self._rank, num_shards, self._size))

    # ------------------------------------------------------------ describing

    def describe(
        self,
        options: RankOptions,
        holdings: Holdings,
        agree: Callable[[Sequence[RankOptions]], None],
    ) -> None:
        """Exchange the options and the labels of all ranks.

        Args:
            agree: gets the options of all ranks before anything else is compared.

        Raises:
            ConfigError: replicas have other optimizers.
        """
        optimizers = len(self._registry.hooked), self._orders
        old = None
        if self._old_id and not (self._is_cut or self._has_groups) and holdings.copies:
            placement = next(iter(holdings.copies.values()))().manifest.placement
            old = _OldDivision(
                placement.main.division, placement.owned_names, placement.divided_step
            )
        own = _Report(options, *optimizers, old)
        if holdings.record:
            record = outline_of(holdings.record)
            own = msgspec.structs.replace(
                own,
                mesh=record.layout,
                is_same_rank=record.rank == self._rank,
                version=record.version,
            )
        self._exchange_reports(own)
        runs = in_runs(holdings.copies)  # each rank offers all shards in the memory of its node
        offer = _OwnParts(holdings.shard, tuple(map(msgspec.structs.astuple, runs)))
        self._held = groups_of(enumerate(self._exchange_offers(offer)))
        self.options = [report.options for report in self._reports]
        agree(self.options)
        if old := next((report.old for report in self._reports if report.old), None):
            self._continue_division(old)
        was_alone = any(report.mesh == (1, 1, 1) for report in self._reports)
        self.had_no_replicas = was_alone or self._old_division is StateDivision.MESH
        first = self._reports[0]
        for rank, other in enumerate(() if self._is_cut else self._reports):
            if other.num_optimizers != first.num_optimizers:
                raise ConfigError(
                    f"the number of protected optimizers is {first.num_optimizers} on rank 0 and "
                    f"{other.num_optimizers} on rank {rank}: protect the same objects on every rank"
                )
            if other.orders != first.orders:
                raise ConfigError(f"an optimizer {OTHER_ORDER}")

    def _gather(self, own: _Report | _OwnParts) -> list[bytes]:
        data = msgspec.msgpack.encode(own)
        return gather(data, self._group) if self._has_peers else [data] * self._size

    def _exchange_reports(self, own: _Report) -> None:
        gathered, decoder = self._gather(own), msgspec.msgpack.Decoder(_Report)
        reports = {data: decoder.decode(data) for data in set(gathered)}
        self._reports = [reports[data] for data in gathered]

    def _exchange_offers(self, own: _OwnParts) -> Iterator[Copies]:
        """Note the shard of each rank, and yield its labels, which are too many to keep."""
        for offer in map(msgspec.msgpack.Decoder(_OwnParts).decode, self._gather(own)):
            self._had.append(offer.shard)
            yield tuple(starmap(StateCopy, offer.labels))

    def _continue_division(self, old: _OldDivision) -> None:
        """Keep the components that earlier comparisons of the ranks have found."""
        place, self._old_division = self._place, old.division
        self._place = msgspec.structs.replace(place, divided_step=old.divided_step)
        if old.division is StateDivision.BY_RANK:
            self.shard_map = holders.by_rank(place.mesh, self._size)
        elif old.division is StateDivision.WHOLE:
            owners = {name: place.owners[name] for name in place.owners.keys() & old.owned_names}
            self.shard_map = holders.whole(place.mesh, self._size, owners)

    # ------------------------------------------------------------ moving

    def begin(self, *, equalizes: bool) -> None:
        """Begin at step 0. On a mesh, all replicas take the values of the first one.

        Without a mesh, DDP has already made the modules equal that the script wants to be equal.

        Args:
            equalizes: False: the replicas must be equal already.
        """
        if self.layouts is None:
            return
        registry = self._registry
        shard_checks.check_groups(registry, self._group)
        if not equalizes:
            shard_checks.check_replicas(registry, self.layouts, self._place.mesh, self._group)
            return
        shard_map, rank, parts = self.shard_map, self._rank, {}
        firsts = {shard: ranks[:1] for shard, ranks in shard_map.holders.items()}
        for placement in self.placements:
            if firsts[placement.shard] == [rank]:
                parts[placement.shard] = self._modules(placement).of_component()
        self._copy(parts, Need(firsts, shard_map.shards), registry.memory_for)
        self._check(StateSnapshot(0))

    def _modules(self, placement: Placement = Placement()) -> Part:  # noqa: B008
        """Return the current parameters and buffers."""
        state = self._registry.read_tensors(with_optimizers=False)
        return as_part(state, Manifest(placement=placement, aliases=self._registry.aliases))

    def _check(self, loaded: StateSnapshot) -> None:
        """Compare the state of the ranks, if they have a mesh. Collective."""
        if self.layouts is not None:
            mesh = self._place.mesh
            shard_checks.check_restored(self._registry, self.layouts, mesh, loaded, self._group)

    def load(
        self, step: int, holdings: Holdings, note: Callable[[str], None], *, is_start: bool
    ) -> StateSnapshot:
        """Give this rank its share of the old state, load it into the objects, and return it.

        Args:
            is_start: the state is that of an earlier start, which may have had fewer objects.

        Raises:
            CheckpointMissing: no rank has some shard any more.
            CheckpointCorrupt: the restored state is not complete, or differs between replicas.
            ConfigError: the objects differ from those that were saved.
        """
        chosen = self._choose(step)
        mine = chosen.of_rank(self._rank)
        if not any(label.is_live for label in mine.values()):
            holdings.give_up_own()
        parts = {shard: holdings.copies[label]() for shard, label in mine.items()}
        holdings.copies.clear()
        self._records = [
            parts[label.shard].metadata.record for label in mine.values() if not label.is_live
        ]
        if not self.is_divided_alike:
            self._share_old(parts)
        if self._has_new_boxes:
            source = max(max(chosen[shard]) for shard in range(self._old.main.num_shards))
            part = self._assemble(parts, source, holdings.give_up, note)
        else:
            part = self._get_whole(parts, chosen, holdings)
            self._take_old(part.manifest.placement)
        part = without(part, self._registry.of_some - self._registry.objects.keys())
        if is_start:
            self._name_lost_modules(part, note)
        snapshot = self._load(part, may_lack=is_start or not step)
        if self._division is StateDivision.BY_RANK and not self._has_groups:
            self._spread(part.manifest.placement, parts, note)
        # Another division or a framework may give a tensor other values on purpose.
        if self.is_divided_alike and not self._registry.shards:
            self.hashes = part.hashes
        return snapshot

    def _name_lost_modules(self, part: Part, note: Callable[[str], None]) -> None:
        """Name the modules of this rank that the checkpoint has only in the shard of another."""
        modules = self._old.owners.keys() & map(object_of, self._registry.parameters)
        if lost := sorted(modules.difference(map(object_of, part.tensors))):
            note(f"rank {self._rank}: {', '.join(lost)} begins again, because another rank had it")

    def changed_owners(self, snapshot: StateSnapshot) -> list[str]:
        """Return in words which objects of some ranks are new or gone, given the result of `load`.
        This rank knows only of its own new objects."""
        registry, old, new = self._registry, self._old.owners.keys(), self._place.owners.keys()
        fresh = (new & registry.of_rank.keys()) - old - snapshot.metadata.names
        gone = old - new - registry.objects.keys()
        changes = [f"{name} is new" for name in sorted(fresh)]
        return changes + [f"{name} is not protected any more" for name in sorted(gone)]

    def _take_old(self, old: Placement) -> None:
        self._old = old
        self._registry.of_some.update(old.owners)
        if self._size == 1:  # the job may grow again
            owners: Owners = {name: (0,) for name in old.owners if name in self._registry.objects}
            self._place = msgspec.structs.replace(self._place, owners=owners)

    def _share_old(self, parts: Mapping[int, Part]) -> None:
        """Learn the old components and their owners before any part has moved. Collective."""
        placements = [part.manifest.placement for part in parts.values()][:1]
        found = [
            encode(Placement(old.mesh, old.components, owners=old.owners)) for old in placements
        ]
        if self._has_peers:
            (found,) = gather_distinct([b"".join(found)], self._group)
        self._take_old(decode(next(filter(None, found)), Placement))

    def _assemble(
        self,
        parts: dict[int, Part],
        source: int,
        give_up: Callable[[], None],
        note: Callable[[str], None],
    ) -> Part:
        """Return the state of this rank if it has other boxes than before; see `assemble`.

        The layouts list the modules of the owners, but not their large values. These move whole.
        """
        registry, rank = self._registry, self._rank
        entries = (pair for part in parts.values() for pair in part.manifest.entries.items())
        in_modules = {object_of(key) for key, entry in entries if entry.kind != "others"}
        names = registry.of_some - in_modules
        owned = (only(part, names) for part in parts.values())
        large = {outline_of(one.metadata.record).rank: one for one in owned if one.metadata.fields}
        for shard in parts:
            parts[shard] = without(parts[shard], names)
        if not registry.is_sharded:
            for param in registry.parameters.values():
                allocate(param)  # a survivor without a mesh expects to keep its old memory
        world = self._group, self._link, self._nodes
        place = self.placements[0]
        part = as_part(assembly.assemble(registry, parts, source, *world, give_up, note, place))
        if not self._old.owners:
            return part
        having: dict[int, list[int]] = {}
        for holder, data in enumerate(gather(encode(list(large)), self._group)):
            for old in decode(data):
                having.setdefault(old, []).append(holder)
        origins = self.origins
        for old, ranks in sorted(having.items()):
            if lacking := sorted({new for new in origins if origins[new] == old}.difference(ranks)):
                large |= copy_parts(large, {old: Route(ranks[:1], lacking)}, self._link)
        self._link.confirm()
        mine = large.get(origins.get(rank, -1))
        return part if mine is None else part.together_with(mine)

    def _get_whole(
        self,
        parts: dict[int, Part],
        chosen: Givers,
        holdings: Holdings,
    ) -> Part:
        """Return the old state with which this rank continues, if nothing has to be cut."""
        rank, memory_for = self._rank, self._registry.memory_for
        wanted = self.shard_map.shards if self.is_divided_alike else self._inherited_shards()
        own = [shards[rank] for shards in wanted if shards[rank] >= 0]
        offers = [chosen[shard].get(rank) for shard in own]
        # If this rank sends one of its own parts, the new parameters may still have its memory.
        sends_own = any(chosen[shard][rank].is_live for shard in parts)
        memory = new_memory if sends_own else memory_for
        found = self._copy(parts, chosen.need_of(wanted), memory)
        if sends_own and not all(offer and offer.is_live for offer in offers):
            holdings.give_up_own()
            if self.is_divided_alike or self._division is not StateDivision.BY_RANK:
                parts.clear()  # else see `_spread`
        main, *further = (
            self._with_own_states(found[shard]) if offer and not offer.is_live else found[shard]
            for shard, offer in zip(own, offers, strict=True)
        )
        if not self.is_divided_alike:
            further = self._inherited_objects(found, wanted[1:])
        return reduce(Part.together_with, map(Part.of_component, [main, *further]))

    def _inherited_shards(self) -> list[list[int]]:
        """Return the old shards with which the ranks continue, if these have other holders now.

        Returns:
            For the main component and for each of `owned_names`, the shard of each rank, or -1.
        """
        old, ranks, had = self._old, range(self._size), self._had
        if self._has_groups:  # the moments of two groups do not fit together
            members = self.shard_map.holders.values()
            of_groups = [
                next((had[rank] for rank in ranks if had[rank] >= 0), -1) for ranks in members
            ]
            of_groups = inherit(of_groups, old.main.num_shards, {})
            return [[of_groups[group] for group in self.shard_map.shards[0]]]
        origins = self.origins if old.world_size != self._size else {rank: rank for rank in ranks}
        found = [inherit(had, old.main.num_shards, origins)]
        if old.owned_names:
            owners = {name: old.owners[name] for name in old.owned_names}
            _, shards = holders.whole(old.mesh, old.world_size, owners).shards
            for name, having in owners.items():
                # After a shrink, one rank may own the objects of several former ranks.
                sources = dict.fromkeys(self._place.owners.get(name, ()), having[0])
                sources |= {rank: one for rank, one in origins.items() if one in having}
                found.append([shards[sources[rank]] if rank in sources else -1 for rank in ranks])
        return found

    def _inherited_objects(
        self, parts: Mapping[int, Part], wanted: Sequence[Sequence[int]]
    ) -> list[Part]:
        """Return a part for each of `owned_names` that this rank gets, given its old shards."""
        pairs = zip(self._old.owned_names, (shards[self._rank] for shards in wanted), strict=True)
        return [only(parts[shard], [name]) for name, shard in pairs if shard >= 0]

    def _with_own_states(self, part: Part) -> Part:
        """Return a part with copies of its optimizer state, so no step writes to a checkpoint."""
        entries, states = part.manifest.entries, part.snapshot().states.items()
        foreign = ((key, tensor) for key, tensor in states if not is_own_memory(tensor))
        memory_for = self._registry.memory_for
        copies = {key: memory_for(key, entries[key]).copy_(tensor) for key, tensor in foreign}
        return part._replace(tensors=part.tensors | copies)

    def _choose(self, step: int) -> Givers:
        """Return the ranks that give each shard, with the labels of their copies."""
        if not (held := self._held):
            raise CheckpointMissing(
                f"the state of step {step} was written after its checkpoint. If the train function "
                "has changed it before job.protect(): create modules with job.build(), and "
                "initialise them in its factory",
                step=step,
            )
        if (choice := choose_copies(held)) is None:
            raise CheckpointMissing(lost_text(*lost_shards(held)), step=step)
        self.reads_memory = choice.distance == DISTANCES["memory"]
        return Givers(choice)

    def _copy(self, parts: Mapping[int, Part], need: Need, memory: Memory) -> dict[int, Part]:
        """Give each rank the whole parts that it wants, and return all parts of this rank.

        Args:
            parts: those that this rank has, by shard.
        """
        parts, rounds = dict(parts), rounds_of(need, self._nodes)
        for routes in rounds:
            parts |= copy_parts(parts, routes, self._link, memory, self._nodes)
        if rounds:
            self._link.confirm()
        return parts

    # ------------------------------------------------------------ loading

    def _load(self, part: Part, *, may_lack: bool) -> StateSnapshot:
        """Load a part into the objects, and return it as a snapshot.

        Args:
            may_lack: the part may lack modules that only some ranks have.
        """
        registry, snapshot = self._registry, part.snapshot()
        if may_lack:
            snapshot = registry.with_first_values(snapshot)
        # The modules cannot say on which device a buffer belongs that they have not created yet.
        for key in snapshot.buffers.keys() - registry.read_buffers().keys():
            snapshot.buffers[key] = on_device(snapshot.buffers[key], snapshot.entries[key].device)
        registry.restore(snapshot)
        self._check(snapshot)
        return snapshot

    def _spread(
        self, old: Placement, parts: Mapping[int, Part], note: Callable[[str], None]
    ) -> None:
        """Complete the state of this rank, if the old shards were those of more or fewer ranks."""
        if is_resized := old.num_shards != self._size:
            ranks = self._group, self._link, self._nodes
            spreading.spread(self._registry, parts, old.num_shards, *ranks, note)
        was_resized = old.was_resized or is_resized
        self._place = msgspec.structs.replace(self._place, was_resized=was_resized)

    def restore_rank(
        self,
        state: RankState,
        snapshot: StateSnapshot,
        own: bytes | None,
        others: list[bytes],
        own_axes: Axes | None,
    ) -> None:
        """Restore the small state of this rank.

        A rank continues with the newest record that was made for its place on this mesh, whoever
        has it. On another mesh, it continues with its own record, except for `origins`. The ranks
        with the same samples and the same stage then get the random number generators of the first
        of them, because they must draw the same numbers for the values that they compute together.

        Args:
            snapshot: the result of `load`.
            own: see `Holdings.record`.
            others: the result of `RecordLog.offer`.
            own_axes: see `RankContext`.
        """
        mesh, rank = self._place.mesh, self._rank
        num_sections = num_sections_in(snapshot.metadata)  # later sections have not ended
        others = [data for data in others if outline_of(data).num_sections <= num_sections]
        found = [*self._records, *([own] if own else []), *others]
        if self._has_peers:
            found += self._exchange_records(_newest_by_rank(found, mesh), self._inherited(found))
        data = _newest_by_rank(found, mesh).get(rank) or self._of_other_mesh(found, own)
        data = data and as_amended(data, found)
        generators_of = None
        axes = own_axes or Axes.usual(mesh)
        has_groups = axes.first_of_group(self._size - 1) < self._size - 1
        if has_groups and outline_of(snapshot.metadata.record).layout != mesh:
            first = axes.first_of_group(rank)
            of_first = gather(data if data and rank == first else b"", self._group)[first]
            generators_of = first, of_first
        is_shard = not self._old.is_whole
        state.restore(snapshot, data, generators_of, self._old.owned_names, is_shard=is_shard)

    def _inherited(self, records: Iterable[bytes]) -> dict[int, bytes]:
        """Return the newest record from another mesh for each old rank that has a successor."""
        wanted, mesh = set(self.origins.values()), self._place.mesh
        found = sorted(
            ((outline_of(data), data) for data in records), key=lambda pair: pair[0].version
        )
        return {
            record.rank: data
            for record, data in found
            if record.layout != mesh and record.rank in wanted
        }

    def _of_other_mesh(self, records: list[bytes], own: bytes | None) -> bytes | None:
        """Return the record from another mesh with which this rank continues, or None.

        Two ranks must not continue with the same random numbers.
        """
        origins, inherited = self.origins, self._inherited(records)
        if data := inherited.get(old := origins.get(self._rank, -1)):
            is_first = self._rank == min(rank for rank in origins if origins[rank] == old)
            return data if is_first else without_generators(data)
        if not own or outline_of(own).layout == self._place.mesh:
            return None
        return None if outline_of(own).rank in inherited else own

    def _exchange_records(
        self, by_rank: dict[int, bytes], inherited: dict[int, bytes]
    ) -> list[bytes]:
        """Send the records that are newer than those of their ranks, and those of the `origins`.
        Return those of all senders.

        Usually only the node after a lost one sends anything.
        """
        newer = list(inherited.values())
        for rank, data in sorted(by_rank.items()):
            report, record = self._reports[rank], outline_of(data)
            has_own = report.is_same_rank and report.mesh == record.layout
            if rank != self._rank and not (has_own and report.version >= record.version):
                newer.append(data)
        blobs = gather_distinct([encode(newer)], self._group)[0]
        return [data for blob in dict.fromkeys(blobs) for data in decode(blob)]


def _newest_by_rank(records: Iterable[bytes], mesh: Mesh) -> dict[int, bytes]:
    """Return the newest record for each rank of a mesh. Of equal versions, the first one counts."""
    found = [(outline_of(data), data) for data in records]
    found.sort(key=lambda pair: pair[0].version, reverse=True)
    return {record.rank: data for record, data in reversed(found) if record.layout == mesh}
