"""Finds out whether the holders of a shard are equal, so that each of them can replace another one.

If they are not, the state is divided again; see moving/holders.py. Large objects of only some ranks
become a component of their own. The parameters of a common component return to the main one. After
any other difference, the state of each rank becomes a shard; see rank_shards.py.

The ranks compare their tensors only from time to time, and a script may let them differ in any
step. So each checkpoint puts a *digest* of these tensors into the record of its rank, and the ranks
compare their digests before they copy the state. The replicas of a mesh cannot become shards, so
their digests are compared only after a restore.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from resilient.core import on_demand
from resilient.core.protocol.model import ResumeKind
from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import checksums_of, digest_of, id_of, with_checksums
from resilient.core.state.gather import gather_merged, is_sum_zero
from resilient.core.state.manifest import StateDivision
from resilient.core.state.moving import holders, rank_shards
from resilient.core.state.moving.holders import ShardMap
from resilient.core.state.moving.restore import Restoration
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import object_of
from resilient.core.state.parts import in_component
from resilient.core.state.small_state.buffers import PREFIX
from resilient.core.state.small_state.record import StateDigest, record_of
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import FIRST_STEPS, LiveState
from resilient.core.state.training.memory import MemorySaver
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.state.disk import checkpoint_writer
    from resilient.core.state.moving import shard_checks, spreading
    from resilient.core.state.moving.sharding import Layouts
else:
    checkpoint_writer = on_demand.module("resilient.core.state.disk.checkpoint_writer")
    shard_checks = on_demand.module("resilient.core.state.moving.shard_checks")
    spreading = on_demand.module("resilient.core.state.moving.spreading")


class _DigestReport(NamedTuple):
    """The report that a rank sends to the other ranks after a restore.

    Attributes:
        has_own: its state has come neither from a copy nor from another rank.
        digests: see `RankState.restored_digests`.
    """

    has_own: bool
    shard: int
    digests: list[tuple[StateDigest, ...]]


class Replicas:
    """The comparisons between the ranks.

    Attributes:
        must_compare: the tensors of the ranks may begin to differ in this step, so the ranks
            compare them at its end.
    """

    def __init__(self, context: RankContext, live: LiveState, memory: MemorySaver) -> None:
        self._context = context
        self._live = live
        self._memory = memory
        self.must_compare = False
        self._unused: rank_shards.UnusedStates | None = None
        self._layouts: Layouts | None = None  # of a mesh whose replicas the script keeps equal
        self._said: set[str] = set()

    def release(self) -> None:
        self._unused, self._layouts, self.must_compare = None, None, False

    @property
    def _is_whole(self) -> bool:
        """Whether each rank is taken to have all of the main component."""
        return self._live.placement.is_whole

    @property
    def _has_common(self) -> bool:
        return any(component.is_common for component in self._live.placement.components)

    def plan_comparison(self, registry: ProtectedObjects, restoration: Restoration) -> None:
        """Compare the ranks in the next step if the restored one had no replicas that could
        differ."""
        if self._live.placement.main.division is StateDivision.BY_RANK:
            on_demand.load(spreading)  # any fault may change the number of ranks
        has_peers = self._context.world_size > 1
        self._layouts = restoration.layouts if self._context.own_axes else None
        self.must_compare = restoration.had_no_replicas and has_peers and self._is_whole
        if self.must_compare or self._live.placement.was_resized:
            self._unused = rank_shards.UnusedStates(registry)
        self.must_compare |= self._has_common and not restoration.is_divided_alike

    def check_restored(self, restoration: Restoration) -> None:
        """Find out whether the ranks that this restore takes for replicas were equal. Collective.

        Raises:
            ConfigError: they were not, and a rank has lost its own values.
        """
        context, live, point = self._context, self._live, self._context.resume_point
        if (group := context.peers()) is None or not live.takes_digests or live.checkpoint is None:
            return
        is_restored = point.step > 0 and point.kind is not ResumeKind.INITIAL
        records = live.rank_state.restored_digests() if is_restored else []
        first_step = live.placement.divided_step + 1  # earlier digests cover other components
        own = [tuple(one for one in digests if one.step >= first_step) for digests in records]
        is_live = point.kind is ResumeKind.MEMORY and not restoration.reads_memory
        has_own = is_live and context.rank in point.source_ranks
        data = encode(_DigestReport(has_own, live.placement.shard, own))
        reports = [decode(other, _DigestReport) for other in gather_merged(data, group)]
        by_shard: dict[int, list[tuple[StateDigest, ...]]] = {}
        for report in reports:
            by_shard.setdefault(report.shard, []).extend(report.digests)
        if any(map(_differ, by_shard.values())) and not all(one.has_own for one in reports):
            live.checkpoint.is_dirty = True  # no later start may continue with this state
            raise ConfigError(
                f"the replicas have begun to differ shortly before step {point.step}, and a rank "
                "has lost its own values. Keep the replicas equal. If they are meant to differ, "
                "use no mesh for them"
            )

    def digests_differ(self) -> bool:
        """Return whether the checkpoint differs between ranks that could become shards.
        Collective, if they could."""
        live = self._live
        if self._has_common and live.registry is not None:
            return self._common_differs(live.registry)
        if not self._is_whole or not live.takes_digests:
            return False
        assert live.checkpoint is not None
        digests = record_of(live.checkpoint.snapshot.metadata.record).digests
        own = digests[-1].value if digests else 0
        highest, inverted_lowest = self._context.reduce([own, ~own] if own else [-(1 << 63)] * 2)
        return highest > ~inverted_lowest

    def drop_unused(self) -> None:
        """Free the optimizer state that only other ranks need; see `UnusedStates`."""
        if self._unused is not None and not self._is_whole:
            self._unused.drop()

    def check_mesh(self, snapshot: StateSnapshot) -> None:
        """Raise a `ConfigError` if the state that was just read cannot follow a mesh."""
        live = self._live
        registry, placement = live.registry, live.placement
        if registry is None or not placement.has_mesh:
            return
        # The large values of an owner are in its shard, unless a replica could replace it.
        own = placement.owners if self._context.lone_shard == placement.shard else ()
        others = snapshot.others.items()
        shard_checks.check_others(
            {key: tensor for key, tensor in others if object_of(key) not in own}, registry.objects
        )
        if live.num_steps <= FIRST_STEPS:  # optimizers create their state in these steps
            self._say(shard_checks.check_states(registry))

    def _say(self, lines: list[str]) -> None:
        """Say each line once. The other ranks run the same script."""
        if self._context.rank != 0:
            return
        for line in lines:
            if line not in self._said:
                self._said.add(line)
                self._context.note(line)

    def compare_owners(self) -> None:
        """Divide the state again now, if the restore has given an owner large state that no other
        rank could give. Collective."""
        live = self._live
        is_initial = self._context.resume_point.kind is ResumeKind.INITIAL
        small = live.placement.owners.keys() - live.placement.owned_names
        if is_initial or not self._is_whole or not small:
            return
        must_compare = self.must_compare
        self.must_compare, unused = False, self._unused
        self.compare_tensors(has_ddp=True)
        self.compare_ranks()
        if self._is_whole:
            self.must_compare, self._unused = must_compare, unused

    def compare_ranks(self) -> None:
        """Compare the values of all ranks, and share their known writes. Collective."""
        for key in self._live.rank_state.compare(self._context.peers()):
            self._keep_apart(key)
        known, registry = self._live.known_writes, self._live.registry
        declared = sorted(registry.declared.items()) if registry else []
        digest = digest_of(encode([with_checksums(value.state_dict(), k) for k, value in declared]))
        for *words, other in self._context.distinct([known.early, known.before_batches, digest]):
            known.learn(*words)
            if other != digest and declared:
                raise ConfigError(
                    f"{' or '.join(f'{name}.state_dict()' for name, _ in declared)} differs "
                    "between the ranks: protect a Protectable on all ranks, and keep the values of "
                    "one rank in a resilient.State"
                )
        if registry is not None and declared and self._live.placement.has_mesh:
            shard_checks.check_declared(registry, self._context.peers())

    def _keep_apart(self, key: str) -> None:
        """Give a large value that differs between the ranks its own shards. Collective."""
        context, live = self._context, self._live
        placement, registry = live.placement, live.registry
        name = object_of(key.removeprefix(PREFIX))
        is_apart = placement.main.num_shards == context.world_size or name in placement.owned_names
        if registry is None or live.checkpoint is None or is_apart:
            return
        may_divide = self._is_whole and not live.keeps_copy
        if may_divide and name in placement.owners:
            self._set_owned({*placement.owned_names, name})
        elif may_divide and not context.verify_every:
            self._become_shards(rank_shards.shard_line(key, registry.of_some), None)
        elif object_of(key) in registry.of_some and not placement.has_mesh:
            raise _unshardable(object_of(key))  # on a mesh, `check_mesh` looks for a replica
        elif live.keeps_copy and not key.startswith(PREFIX):
            live.rank_state.refuse_large(key)
        # Any other case is no error: a device may be faulty, or only different shards may differ.

    def compare_tensors(self, *, has_ddp: bool) -> None:
        """Compare the tensors of all replicas, and make them shards if they differ. Collective.

        Args:
            has_ddp: the script has a DDP module.

        Raises:
            ConfigError: the script has forgotten DDP.
        """
        live = self._live
        registry, checkpoint, group = live.registry, live.checkpoint, self._context.peers()
        is_first, self.must_compare = self.must_compare, False
        if registry is None or checkpoint is None or group is None:
            return
        if self._layouts is not None:  # no checkpoint could have the values of all replicas
            shard_checks.check_replicas(registry, self._layouts, live.placement.mesh, group)
        if live.keeps_copy:
            if names := registry.of_some.intersection(map(object_of, registry.parameters)):
                raise _unshardable(min(names))
            return
        if not self._is_whole:
            if self._has_common and self._common_differs(registry):
                self._divide_again(self._context.shard_map.without_common())
            return
        owned = self._find_owned(registry)
        # `--verify-every` takes a later difference for a fault.
        if not (checkpoint.step and self._context.verify_every):
            unused, self._unused = self._unused, None
            is_first, is_start = is_first or checkpoint.step == 0, live.has_step(0)
            flags = {"is_first": is_first, "is_start": is_start, "has_ddp": has_ddp}
            if line := rank_shards.find_difference(registry, group, unused, owned, **flags):
                self._become_shards(line, unused)
                return
        if owned.difference(live.placement.owned_names):
            self._set_owned(owned)

    def _find_owned(self, registry: ProtectedObjects) -> set[str]:
        """Return the objects of some ranks that do not fit into their records. Collective."""
        placement = self._live.placement
        found = set(placement.owned_names)
        if small := placement.owners.keys() - found:
            own = small.intersection(map(object_of, [*registry.parameters, *registry.extra_states]))
            of_ranks = gather_merged(encode(sorted(own)), self._context.peers())
            found.update(*(decode(data, list[str]) for data in of_ranks))
        return found

    def _common_differs(self, registry: ProtectedObjects) -> bool:
        """Return whether the holders of a common shard differ. Collective.

        An optimizer may keep the state of a parameter on only one of them, for example.
        """
        context, state, total = self._context, registry.read_tensors(), 0
        for placement in (one for one in self._live.placements if one.component.is_common):
            belongs = in_component(placement, state.entries)
            tensors = {key: one for key, one in state.tensors().items() if belongs(key)}
            digest = id_of(encode([placement.shard, sorted(checksums_of(tensors).items())]))
            first, *others = context.shard_map.holders[placement.shard]
            total += (-len(others) if context.rank == first else 1) * digest
        return not is_sum_zero(total, context.peers())

    def _set_owned(self, names: set[str]) -> None:
        """Give these objects of some ranks a component of their own, and say so. Collective."""
        context, placement = self._context, self._live.placement
        owners = {name: placement.owners[name] for name in names}
        if context.rank == 0:
            context.note(
                f"only some ranks have {min(names.difference(placement.owned_names))}, so it has "
                "no replica. If such a rank is lost with its memory, the job repeats the steps "
                "since its latest memory checkpoint. To avoid this, keep it on all ranks"
            )
        self._divide_again(holders.whole(placement.mesh, context.world_size, owners))

    def _become_shards(self, line: str, unused: rank_shards.UnusedStates | None) -> None:
        """Make the state of each rank a shard, and say so with this line. Collective."""
        context = self._context
        on_demand.load(spreading)  # any fault may change the number of ranks
        self._unused = unused or self._unused
        if context.rank == 0:
            context.note(line)
        shard_map = holders.by_rank(self._live.placement.mesh, context.world_size)
        self._divide_again(shard_map, was_resized=self._unused is not None)

    def _divide_again(self, shard_map: ShardMap, *, was_resized: bool = False) -> None:
        """Continue with other shards, and begin their checkpoints. Collective."""
        context, live = self._context, self._live
        assert live.checkpoint is not None
        step, old = live.step, live.placement
        if (checkpoints := context.memory_checkpoints) and context.may_publish(step):
            checkpoints.stop()  # these checkpoints would give all ranks the state of one
            checkpoints.memory.erase_if(lambda label: label.sharding_id == old.sharding_id)
        place = msgspec.structs.replace(old, was_resized=was_resized, divided_step=step)
        live.placements = shard_map.placements(place, context.rank)
        live.show_shards()
        context.divide(shard_map)
        if context.checkpoint_directory:
            checkpoint_writer.forget_records(context.checkpoint_directory, context.rank, step)
        # If the step in progress has overwritten the checkpoint, the copies begin after it.
        (first,) = max(context.distinct([step if live.has_step(step) else step + 1]))
        self._memory.enter(place.generation, first)
        if first == step and live.checkpoint.is_confirmed:  # else a checkpoint is being taken
            live.store_record()
            self._memory.copy(is_wanted=False)


def _differ(records: Iterable[Sequence[StateDigest]]) -> bool:
    """Return whether the newest digest of a record differs from that of its version in another."""
    found = [{digest[:2]: digest.value for digest in record} for record in records if record]
    newest = {max(digests) for digests in found}
    return any(len({d[version] for d in found if version in d}) > 1 for version in newest)


def _unshardable(name: str) -> ConfigError:
    return ConfigError(
        f"only some ranks have {name}, whose tensors could not be restored, because this job "
        "cannot give them a shard of their own: keep and update it on all ranks"
    )
