"""The place of this process among the ranks, and the options under which it keeps its state."""

import math
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.model import RankFinding, ResumeKind, ResumePoint
from resilient.core.protocol.page import Page
from resilient.core.state.copies.held_image import ImageHolder
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.schedule import AUTOMATIC
from resilient.core.state.extension import StateExtensions
from resilient.core.state.gather import Combine, distinct_words, maxima, reduce_words
from resilient.core.state.moving.holders import ShardMap, whole
from resilient.core.state.moving.restore import RankOptions

if TYPE_CHECKING:
    from resilient.core.state.training.names import FindModels


def _nothing() -> None:
    return None


@dataclass(eq=False)
class RankContext:
    """The rank, the peers and the options of this process, for all parts of `Protected`.

    Attributes:
        page, note, memory_checkpoints: see `Protected`.
        holder: writes the result of a training, and the state for a new process.
        checkpoint_directory: has the checkpoints on disk. "": the job has none.
        extensions: those of the state.
        needs_first_weights: whether a set-up of any rank has needed the weights that DDP
            broadcasts. It is None before the first call of `protect`.
        local_group: is set if groups of ranks train on their own between two steps. It is a
            number that the ranks with the same optimizer state share.
        verify_every: the value of `--verify-every`, or 0. Only its multiples may be copied, and a
            difference between replicas counts as a fault.
        find_models: see `Adapter.find_models`.
        group: returns the process group of all ranks, or None. It is a weak reference, because the
            group must not outlive its generation.
        node, rack: see `wire.Start`.
        options: of each rank.
        shard_map: the holders of each shard.
        places: the node and the shards of each rank.
        lone_shard: the shard that no other rank than this one holds, or None.
        own_axes: the axes of `mesh=`, on which the script keeps its replicas equal by itself.
            None: the job keeps them equal, if it has a mesh.
        first_public_step: nothing of an earlier step may leave this process.
        refused_copy: what has kept a copy of this generation from becoming a checkpoint. The thread
            that makes the copy sets it.
    """

    page: Page | None
    note: Callable[[str], None]
    memory_checkpoints: MemoryCheckpoints | None
    holder: ImageHolder
    checkpoint_directory: str = ""
    extensions: StateExtensions = field(default_factory=StateExtensions)
    needs_first_weights: bool | None = None
    local_group: int | None = None
    verify_every: int = 0
    find_models: FindModels = lambda module, keys: {}
    # The current generation.
    resume_point: ResumePoint = field(default=ResumePoint(ResumeKind.INITIAL, 0))
    rank: int = 0
    world_size: int = 1
    node: int = 0
    rack: int = 0
    group: Callable[[], Any] = _nothing
    options: Sequence[RankOptions] = ()
    shard_map: ShardMap = whole((1, 1, 1), 1, {})  # noqa: RUF009
    places: Sequence[tuple[int, tuple[int, ...]]] = ()
    lone_shard: int | None = 0
    own_axes: Axes | None = None
    first_public_step: int = 0
    refused_copy: RankFinding | None = None

    def enter(self, resume_point: ResumePoint, rank: int, world_size: int, group: Any) -> None:
        """Take a place in a new generation."""
        self.resume_point, self.rank, self.world_size = resume_point, rank, world_size
        self.group = _nothing if group is None else weakref.ref(group)
        self.first_public_step = resume_point.first_public_step

    def may_publish(self, step: int) -> bool:
        """Return whether anything of this step may leave the process, as a record or as a copy.

        The leader may let the ranks make some steps on trial. If these could become a resume point,
        the job could not return to its last good state.
        """
        return step >= self.first_public_step

    def may_copy(self, step: int) -> bool:
        """Return whether a checkpoint of this step may be copied. All ranks agree.

        After a mismatch, `--verify-every` returns to a verified step, whose copy must stay.
        """
        return self.may_publish(step) and step % (self.verify_every or 1) == 0

    def release(self) -> None:
        self.group = _nothing

    def own_options(self, copy_every: int | None, needs_first_weights: bool) -> RankOptions:
        """Return the options of this process, for the other ranks."""
        place, checkpoints = (self.node, self.rack), self.memory_checkpoints
        intervals = 0, 0
        if checkpoints is not None:
            intervals = checkpoints.every, AUTOMATIC if copy_every is None else copy_every
        needs_first_weights |= bool(self.needs_first_weights)
        return RankOptions(*place, *intervals, needs_first_weights, self.extensions.reports())

    def agree(self, options: Sequence[RankOptions]) -> None:
        """Take the options of all ranks, whose nodes may have been started with different ones."""
        self.options = options
        self.needs_first_weights = any(of_rank.needs_first_weights for of_rank in options)
        self.extensions.agree(of_rank.of_extensions for of_rank in options)

    def divide(self, shard_map: ShardMap) -> None:
        """Note the shards of each rank."""
        self.shard_map, nodes = shard_map, [options.node for options in self.options]
        self.places = list(zip(nodes, shard_map.shards_by_rank(), strict=True))
        own = shard_map.shards_of(self.rank)
        self.lone_shard = next((one for one in own if len(shard_map.holders[one]) == 1), None)

    def peers(self) -> Any:
        """Return the process group of all ranks, or None if this rank is alone."""
        return self.group() if self.world_size > 1 else None

    def distinct(self, words: list[int]) -> set[tuple[int, ...]]:
        """Return the different numbers that the ranks have passed. Collective."""
        group = self.peers()
        return {tuple(words)} if group is None else distinct_words(words, group)

    def reduce(self, words: Sequence[int], combine: Combine = maxima) -> Sequence[int]:
        """Return the combination of the numbers of all ranks; see `reduce_words`. Collective."""
        group = self.peers()
        return words if group is None else reduce_words(words, combine, group)

    def wait_for_copies(self) -> None:
        """Wait for copies that are still being made, because the state is about to change."""
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.wait_for_copies()

    def wait_for_writer(self, timeout_s: float = math.inf) -> None:
        """Wait for the checkpoints that the writer process of this node is writing."""
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.wait_for_writer(timeout_s)

    def progress(self) -> None:
        """Tell the agent that this rank still makes progress."""
        if self.page is not None:
            self.page.progress()
