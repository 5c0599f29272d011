"""The bookkeeping of one rank in a restore of FSDP2, with the messages of all other ranks.

The model has the 291 tensors of Llama 3 8B, and no memory. The job returns to a memory
checkpoint, of which each rank offers the shards on its node. Each node has two checkpoints of its
own shards, and of those of the node before it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from msgspec.structs import astuple

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.resume_point import in_runs
from resilient.core.state import gather
from resilient.core.state.boxes import MeshAxis
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.roles import encode_labels
from resilient.core.state.copies.schedule import AUTOMATIC
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Entry, Manifest, Placement, Scope
from resilient.core.state.moving import restore, shard_checks
from resilient.core.state.moving.transfer import Link
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.memory import MemorySaver

NUM_SLOTS, STEP, GENERATION = 8, 490, 3
CHECKPOINT_STEPS = 480, 490
_SHARDING_ID = 2**60
_ATTENTION = [(4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096)]
_BLOCK = [*_ATTENTION, (14336, 4096), (14336, 4096), (4096, 14336), (4096,), (4096,)]
SHAPES = [(128256, 4096), *_BLOCK * 32, (4096,), (128256, 4096)]


def messages_to_first(of_ranks: Sequence[bytes]) -> list[bytes]:
    """Return what rank 0 receives in each round of a gather of these bytes."""
    size, found = len(of_ranks), []
    for distance in (1 << number for number in range((size - 1).bit_length())):
        end = size - distance + 1
        found.append(gather._encode_window(of_ranks[end - min(distance, size - distance) : end]))
    return found


@contextmanager
def receiving(messages: Sequence[bytes | None]) -> Iterator[None]:
    """Give rank 0 a copy of each of these messages. None: the sender has the same as rank 0."""
    rest = iter(messages)
    with patch.object(gather, "_pass_on", lambda own, *_: bytes(memoryview(next(rest) or own))):
        yield
    assert not [*rest]


class LargeRestore:
    """Makes the messages. Each of the `parts` then does some work of rank 0, in their order."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._group = SimpleNamespace(size=lambda: size, rank=lambda: 0)
        axes = (MeshAxis(0, size, 0),)
        entries = (Entry("parameters", "float32", s, s, Scope.SHARED, axes) for s in SHAPES)
        self._manifest = Manifest(entries={f"model.t{i}": one for i, one in enumerate(entries)})
        ranks = range(size)
        self._tags = messages_to_first([encode([(0, (rank, [(rank,)]))]) for rank in ranks])
        self._reports = messages_to_first([self._report(rank) for rank in ranks])
        self._offers = messages_to_first([self._offer(rank) for rank in ranks])
        self._checkpoints = messages_to_first([self._in_memory(rank) for rank in ranks])
        memory: Any = SimpleNamespace(checkpoints=list, labels=list, images=lambda slots: [])
        self._memory = MemoryCheckpoints(memory, AUTOMATIC, print)
        self._context = RankContext(None, print, self._memory, None)  # type: ignore[arg-type]

    def _options(self, rank: int) -> restore.RankOptions:
        node = rank // NUM_SLOTS
        return restore.RankOptions(
            node, node, AUTOMATIC, AUTOMATIC, False, (("CodeComparison", bytes(19)),)
        )

    def _copies(self, rank: int) -> list[StateCopy]:
        first = rank - rank % NUM_SLOTS
        shards = range(first - NUM_SLOTS, first + NUM_SLOTS)
        return [self._label(STEP, "memory", shard) for shard in shards]

    def _label(self, step: int, source: Any, shard: int) -> StateCopy:
        return StateCopy(step, source, GENERATION, shard % self.size, self.size, _SHARDING_ID)

    def _report(self, rank: int) -> bytes:
        record = (1, self.size, 1), True, (0, GENERATION)
        own = 1, [2**31], None
        return encode(restore._Report(self._options(rank), *own, *record))

    def _offer(self, rank: int) -> bytes:
        return encode(restore._OwnParts(rank, tuple(map(astuple, in_runs(self._copies(rank))))))

    def _in_memory(self, rank: int) -> bytes:
        shards = () if rank % NUM_SLOTS else range(rank - NUM_SLOTS, rank + NUM_SLOTS)
        labels = [self._label(step, "memory", one) for step in CHECKPOINT_STEPS for one in shards]
        return encode_labels(labels)

    def join_layouts(self) -> None:
        optimizers = [SimpleNamespace(order=2**31)]
        self._registry: Any = SimpleNamespace(
            is_sharded=True, optimizers=optimizers, hooked=optimizers, declared=()
        )
        place = Placement((1, self.size, 1), generation=GENERATION + 1)
        modules = SimpleNamespace(manifest=self._manifest)
        with (
            receiving([None] * len(self._tags) + self._tags),
            patch.object(shard_checks, "check_protectable"),
            patch.object(restore.Restoration, "_modules", lambda _: modules),
        ):
            self._restoration = restore.Restoration(
                self._registry, place, _SHARDING_ID, 0, self._group, Link(None)
            )

    def read_reports(self) -> None:
        holdings: Any = SimpleNamespace(copies=self._copies(0), shard=0, record=None)
        with receiving(self._reports + self._offers):
            self._restoration.describe(self._options(0), holdings, self._context.agree)

    def assign_roles(self) -> None:
        self._context.divide(self._restoration.shard_map)
        MemorySaver(self._context, None).enter(GENERATION + 1, STEP)  # type: ignore[arg-type]
        assert [placement.shard for placement in self._restoration.placements] == [0]
        assert self._memory.shards == [0] and self._context.lone_shard == 0

    def choose_copies(self) -> None:
        restoration = self._restoration
        chosen = restoration._choose(STEP)
        assert 0 in chosen[0] and 0 in chosen.of_rank(0)
        need = chosen.need_of(restoration.shard_map.shards)
        assert restoration.reads_memory and not restore.rounds_of(need, restoration._nodes)

    def check_layouts(self) -> None:
        layouts, self._registry.parameters = self._restoration.layouts, self._manifest.entries
        assert layouts is not None and not shard_checks._find_gap(layouts)
        assert [*layouts.tensors["model.t0"].grid.holders.cells_of(0)] == [0]
        shard_checks._check_stages(self._registry, layouts, (1, self.size, 1))

    def keep_best_checkpoint(self) -> None:
        with receiving(self._checkpoints):
            own = self._in_memory(0)
            self._memory.keep_best(lambda _: gather.gather(own, self._group), None, _SHARDING_ID)
        assert self._memory.schedule.whole == (GENERATION, CHECKPOINT_STEPS[-1])

    @property
    def parts(self) -> list[Callable[[], None]]:
        before_moving = [self.join_layouts, self.read_reports, self.assign_roles]
        return [*before_moving, self.choose_copies, self.check_layouts, self.keep_best_checkpoint]
