"""Keeps the training state of a process, so that the training can continue after a fault.

There is one `Protected` object in each process. After a fault, the train function is called again,
and creates new modules and optimizers. `Protected` restores the state of a checkpoint into
them.

The classes in training/ do the work. This module has the sequences in which several of them
take part: entering a generation, reading a checkpoint, and leaving the generation. For
everything else, callers use a part directly, such as `context`, `sources` or `records`.
"""

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace
from torch import Tensor, nn

from resilient.core import on_demand
from resilient.core.extensions import LIBRARY, create
from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.node_memory.loose import LooseImages
from resilient.core.protocol.page import Page
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.storage import StorageSettings
from resilient.core.state.checkpoint_state import KnownWrites
from resilient.core.state.copies.held_image import ImageHolder
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.part_files import estimate_bytes
from resilient.core.state.manifest import Mesh, Placement, StateDivision
from resilient.core.state.moving.restore import OTHER_DIVISION, Restoration
from resilient.core.state.moving.transfer import Link
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.small_state.rank_state import (
    RankState,
    RecordsLost,
)
from resilient.core.state.small_state.record import num_sections_in
from resilient.core.state.training import resumption
from resilient.core.state.training.changes import ScriptChanges
from resilient.core.state.training.closures import before_update
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.core.state.training.memory import MemorySaver
from resilient.core.state.training.replay import Replay
from resilient.core.state.training.replicas import Replicas
from resilient.core.state.training.result import KeptResult
from resilient.core.state.training.sources import Sources
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.state.training import disk
else:
    disk = on_demand.module("resilient.core.state.training.disk")


class Protected:
    """The state of one process. Its methods are called from the training thread.

    Each of its parts has one job, which its class describes.

    Attributes:
        disk: None if the job has no checkpoint directory.

    Args:
        page: the progress page, or None if the process has no agent.
        note: is called with each line that the user should read.
        derived_random: the random numbers are a function of the seed, the step and the microbatch,
            so the generators need not be kept.
        memory_checkpoints: the memory checkpoints of this process, or None if there are none.
        settings: say which extensions are on. None: the defaults of a job without an agent.
        temporary_directory: see `ImageHolder`.
    """

    def __init__(
        self,
        page: Page | None = None,
        *,
        note: Callable[[str], None] | None = None,
        derived_random: bool = False,
        memory_checkpoints: MemoryCheckpoints | None = None,
        settings: WorkerSettings | None = None,
        temporary_directory: str = "",
    ) -> None:
        note = note or (lambda line: None)
        memory = None if memory_checkpoints is None else memory_checkpoints.memory
        self.image_holder = holder = ImageHolder(memory, temporary_directory, note)
        self.context = context = RankContext(page, note, memory_checkpoints, holder)
        self.extensions = context.extensions
        store = None if memory is None else LooseImages(memory)
        self.rank_state = RankState(note, has_derived_random=derived_random, store=store)
        self.records, self.fields = self.rank_state.records, self.rank_state.fields
        self.records.may_publish = context.may_publish
        self.live = live = LiveState(context, self.rank_state)
        self.fields.step = lambda: live.step
        self.changes = ScriptChanges(live)
        self.replay = Replay(context, live, self.changes)
        self.result = KeptResult(context, live, self.replay)
        self.memory = MemorySaver(context, live)
        self.sources = Sources(context, live)
        self.replicas = Replicas(context, live, self.memory)
        self._loaded = 0, 0  # the version of the checkpoint that was loaded from disk
        self.disk: disk.DiskSaver | None = None
        settings = settings or WorkerSettings()
        if (options := StorageSettings.of(settings).checkpoints) is not None:
            context.checkpoint_directory = options.directory
            self.disk = disk.DiskSaver(context, live, self.memory, self.sources)
        self._hooks: list[Any] = []
        self._with_gradient: set[str] | None = None  # the parameters after the first set-up
        for of_package in create(LIBRARY, "state_extension", self, settings):
            self.extensions.add(of_package)

    @property
    def own_objects(self) -> dict[str, Any]:
        """The objects that each state has besides those of the script, by name."""
        objects: dict[str, Any] = {KnownWrites.NAME: self.live.known_writes}
        for extension in self.extensions.each:
            objects |= extension.own_objects()
        return objects

    def protect(
        self,
        objects: Mapping[str, Any],
        *,
        resume_point: ResumePoint,
        rank: int,
        world_size: int,
        local_rank: int | None = None,
        generation: int = -1,
        group: Any = None,
        mesh: Mesh | None = None,
        copy_every: int | None = None,
        confirm: Callable[[], None] = lambda: None,
        needs_first_weights: bool = False,
        handled: Collection[str] = (),
        own_axes: Axes | None = None,
    ) -> int:
        """Restore the objects to the resume point of a new generation. All ranks of the group call
        this.

        Args:
            objects: the protected objects by name.
            resume_point: the resume point.
            local_rank: the place of this rank on its node. None: it is equal to the rank.
            generation: the new generation. The state that is kept from now on belongs to it.
            group: the process group of all ranks, or None if there is only one rank.
            mesh: the sizes of the new mesh, or None if the job has no mesh.
            copy_every: see `Parallel`.
            confirm: see `Link`.
            needs_first_weights: see `RankOptions`.
            handled: see `RankState.settle`.
            own_axes: see `RankContext`.

        Returns:
            The number of steps.

        Raises:
            ConfigError: an object cannot be protected, or differs from the one that was saved.
            CheckpointMissing, CheckpointCorrupt: the state of the resume point is missing or
                damaged.
        """
        point, context, live, rank_state = resume_point, self.context, self.live, self.rank_state
        is_initial = point.kind is ResumeKind.INITIAL

        # Leave the last generation, and take the new objects.
        registry = ProtectedObjects({**objects, **self.own_objects}, sharded=mesh is not None)
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.stop()  # the tensors are about to be overwritten
        self.release()
        self.context.enter(resume_point, rank, world_size, group)
        self.context.own_axes = own_axes
        if not registry.shards:  # a framework may keep buffers there
            self._reset_gradients(registry.parameters, resume_point)
        modules = {name: value for name, value in objects.items() if isinstance(value, nn.Module)}
        place = Placement(mesh or (1, world_size, 1), generation=generation)
        self.records.local_rank = rank if local_rank is None else local_rank
        self.rank_state.attach(
            modules | registry.of_rank,
            registry.replicated(),
            rank,
            place.mesh,
            generation,
            registry.objects,
            registry.optimizers,
        )
        options = context.own_options(copy_every, needs_first_weights)
        self._loaded = 0, 0
        self.changes.clear()

        # Find out how the state was divided, and how it will be.
        stored = resumption.stored_placement(context)
        if stored and stored.main.division is StateDivision.FIXED and not registry.shards:
            raise ConfigError(OTHER_DIVISION)
        if point.kind is not ResumeKind.MEMORY:
            self.sources.give_up()
        if is_initial:  # other ranks have step 0 after the next collective
            rank_state.begin(point.step)
        registry, owners = resumption.with_owners(context, registry, stored)
        rank_state.set_of_some(registry.of_some)  # the restore adds the names of the old state
        link = Link(None) if group is None else Link.of(group)
        link = link._replace(confirm=confirm, progress=context.progress)
        old_id = None if is_initial else (stored or point).sharding_id
        place = replace(place, owners=owners)
        restoration = Restoration(registry, place, old_id, rank, group, link, context.local_group)

        # Tell the other ranks what this one has, in memory or from disk.
        holdings = self.sources.holdings(point)
        if stored is not None:
            if registry.shards and not (restoration.is_divided_alike or stored.is_flat):
                raise ConfigError(OTHER_DIVISION)
            shards = sorted(restoration.shards_to_read(stored.num_shards))
            holdings.copies = resumption.read_shards(context, shards)
        if point.may_lack_objects:
            holdings.copies = resumption.fitted(holdings.copies, registry, self.changes)
        holdings.record = resumption.own_record(context, self.records)
        restoration.describe(options, holdings, context.agree)
        context.divide(restoration.shard_map)

        # Forget the steps that the job has given up.
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.memory.erase_if(lambda label: label.version > point.version)
        self.memory.enter(generation, point.step)
        self.records.enter(point.version, generation)

        # Move the state, and load it into the objects.
        if is_initial:
            restoration.begin(equalizes=own_axes is None)
        else:
            state = restoration.load(point.step, holdings, context.note, is_start=point.is_start)
            if stored is not None:
                self._loaded = point.step, num_sections_in(state.metadata)
            others = resumption.other_records(context, self.records, restoration.origins)
            if point.may_lack_objects:
                self.changes.note([f"{key} is new" for key in rank_state.find_new_fields(state)])
                self.changes.note(restoration.changed_owners(state))
            restoration.restore_rank(rank_state, state, holdings.record, others, own_axes)
            resumption.derive(registry, state, confirm, handled)
            del state, others
        del holdings  # the checks need the memory of what was loaded
        self.sources.give_up()

        # The tensors are the first checkpoint of the generation.
        hashes = {} if point.may_lack_objects else restoration.hashes
        live.adopt(registry, restoration.placements, point.step, hashes)
        if not live.keeps_copy:
            self._hook_into(registry)
        if self.disk is not None:
            self.disk.remove_stale_files(point)
        if point.is_start:
            self.changes.read_restored()

        # Check the result on all ranks, and only then copy it.
        self.replicas.plan_comparison(registry, restoration)
        if is_initial:
            rank_state.rewind_buffers()  # DDP has made them equal, if it should
        else:
            self._settle_records(handled)
        self.replicas.check_restored(restoration)
        for extension in self.extensions.each:
            extension.restored(point)
        self.memory.copy_restored(point if restoration.reads_memory else None, restoration.old_size)
        self.replicas.compare_owners()
        return point.step

    def _settle_records(self, handled: Collection[str]) -> None:
        """Complete the restore of the small state, when every rank has the step. Collective.

        Raises:
            RecordsLost, CheckpointCorrupt: the job must return to an earlier step.
            ConfigError: the disk has none.
        """
        assert self.live.checkpoint is not None
        context, snapshot = self.context, self.live.checkpoint.snapshot
        try:
            record = self.rank_state.settle(context.peers(), handled=handled)
        except RecordsLost as lost:
            self.sources.give_up()
            if context.resume_point.kind is ResumeKind.MEMORY:
                raise
            raise resumption.error_of_checkpoint(context.checkpoint_directory, lost) from None
        snapshot.metadata = replace(snapshot.metadata, record=record)

    def _hook_into(self, registry: ProtectedObjects) -> None:
        """Let the optimizers tell when they change the state."""
        for optimizer in registry.hooked:
            self._hooks.append(optimizer.register_step_pre_hook(before_update(self.begin_change)))
            self._hooks.append(optimizer.register_step_post_hook(self.live.note_update))

    def _reset_gradients(self, params: Mapping[str, Tensor], resume_point: ResumePoint) -> None:
        """Drop what an interrupted step has left in the gradients, but keep those of the set-up.

        The script may have made them views of one buffer, or have captured them in a CUDA graph.
        """
        found = {name: param.grad for name, param in params.items() if param.grad is not None}
        if self._with_gradient is None:
            self._with_gradient = set(found)
        for name, grad in found.items():
            is_old, vars(grad)["_was_protected"] = "_was_protected" in vars(grad), True
            if name not in self._with_gradient:
                params[name].grad = None
            elif is_old or resume_point.kind is not ResumeKind.INITIAL:
                grad.detach().zero_()

    def begin_change(self, *_: Any) -> None:
        """Note that the step in progress is about to change the state."""
        self.live.begin_change()
        if not self.result.is_returning:
            self.result.forget()  # the training goes on

    def count_step(self, step: int) -> None:
        """Note that this step has ended. Nothing of it is read.

        Raises:
            ConfigError: nothing is protected.
        """
        if self.live.registry is None:
            raise ConfigError("nothing is protected: call job.protect() before the first step")
        self.begin_change()  # a gradient scaler may have skipped the optimizer step
        self.replay.begin_batches()  # an epoch may have no batches
        self.live.count_step(step)
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.keep_budget(step)

    def read_state(self) -> None:
        """Read the state of the newest step for a checkpoint, in place of an unconfirmed one.

        Raises:
            ConfigError: a value cannot be kept, or cannot follow a mesh. The message names it.
        """
        self.memory.discard()
        self.replicas.drop_unused()
        self.replay.begin_batches()
        state = self.live.read_step(is_last=self.result.is_returning)
        self.live.checkpoint = self.result.in_place_of(state)
        self.replicas.check_mesh(state.snapshot)

    def confirm(self) -> None:
        """Let the checkpoint count, because all ranks have voted for it."""
        assert self.live.checkpoint is not None
        self.live.checkpoint.is_confirmed = True
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.confirm()

    @property
    def num_bytes(self) -> int:
        """Roughly the size of the checkpoint. This walks through all tensors."""
        return 0 if self.live.checkpoint is None else estimate_bytes(self.live.checkpoint.snapshot)

    def state_copies(self) -> tuple[StateCopy, ...]:
        """Return the copies that this process can give, and leave the generation.

        It also releases the user's objects, which may keep the process groups of the generation
        open.
        """
        self.memory.end_training()
        if self.live.checkpoint is not None and not self.context.may_publish(
            self.live.checkpoint.step
        ):
            self.sources.give_up()
        if (checkpoint := self.live.checkpoint) is not None:
            self.replay.undo_writes(checkpoint)
        copies, in_memory = self.sources.describe()
        if (copies or in_memory) and self.disk is not None:
            self.disk.leave_records(in_memory, self._loaded)
        self.release()
        return copies

    def release(self) -> None:
        """Release the user's objects at the end of a generation. The checkpoint is kept."""
        self.memory.end_training()
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        for part in self.replay, self.replicas, self.live, self.context, self.result, self.changes:
            part.release()

    def free(self) -> None:
        """Let go of all copies when the job has finished. The script may need their memory."""
        self.sources.give_up()
        self.rank_state.free()
        if self.context.memory_checkpoints is not None:
            self.context.memory_checkpoints.unmap()
            self.context.memory_checkpoints.memory.close_when_unused()

    def finish_copies(self) -> None:
        """Complete the copies in progress, because the train function has returned."""
        if self.memory_checkpoints is not None:
            self.memory_checkpoints.finish()

    @property
    def placement(self) -> Placement:
        """The placement of the main shard, which also has all facts about the whole state."""
        return self.live.placement

    @property
    def registry(self) -> ProtectedObjects | None:
        """The objects of the current generation. It is None between two generations."""
        return self.live.registry

    @property
    def memory_checkpoints(self) -> MemoryCheckpoints | None:
        return self.context.memory_checkpoints


for _hook in (Protected.begin_change, LiveState.note_update):  # `optimizer.step` may be compiled
    never_compile(_hook, with_callees=True)
