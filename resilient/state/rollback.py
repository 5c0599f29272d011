"""Keeps the parameters and the optimizer state of the last committed step, and a rollback copy of
them if one may be needed.

The state is kept by reference. It is *clean* from a commit until a protected optimizer steps, and
*dirty* from then until the next commit. If a fault finds it dirty, the process returns to the
*rollback copy*, which was taken just before the optimizer step. The copy needs memory, and time in
each step. So it is taken only if it may be needed:

* in the first steps of a generation, until it is known what the script does,
* if a collective or an evaluation may run between the optimizer step and the commit, because a rank
  can be interrupted there when another rank fails,
* if the state is sharded, because a step is then useful only if all other shards of it exist, and
  other ranks may not have completed it,
* before the code after an epoch, and before any other section, because this code may load the best
  weights or evaluate averaged ones.

Some scripts change parameters before the optimizer steps. Examples are a moving average that the
forward pass updates, and the ascent step of SAM. Other scripts have no torch optimizer at all. Then
a copy before the optimizer step is too late. Version counters do not always show this, because a
write through `.data` does not change them. So in the first steps of a generation, the copy is taken
at the commit, and compared with the state when the optimizer steps. If they differ, the state is
copied at each commit from then on, and only the copy is used after a fault.

A process that has read its state from a memory checkpoint already has a copy of it. If the state is
on the CPU, the process *borrows* this checkpoint as the rollback copy of its first step, because
allocating host memory takes up to one second per GiB.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from resilient.state.registry import ProtectedObjects
from resilient.state.snapshot import (
    Copies,
    StateSnapshot,
    Tensors,
    checksum,
    local_of,
    same_bits,
    versions_of,
)
from resilient.torch_private.tensors import version_of

STEPS_WITH_ROLLBACK = 2
"""The number of steps at the start of a generation that get a rollback copy. After them, it is
known whether the script runs collectives between its optimizer step and the commit, and whether it
changes parameters before the optimizer step. A process that borrows its copy needs only one."""


class TensorState(NamedTuple):
    """The parameters and the optimizer state of a step, by reference or as copies.

    Attributes:
        generation: the generation that restored or committed this state.
        tensors: the tensors that must not change. A rollback copy has only the parameters here that
            it does not copy, because nothing trains them.
        versions: the version counters of `tensors` when the state was recorded.
    """

    step: int
    generation: int
    parameters: Tensors
    states: Tensors
    tensors: list[Tensor]
    versions: list[int]

    def is_unchanged(self) -> bool:
        """Return whether the version counters show no write to `tensors`."""
        return versions_of(self.tensors) == self.versions

    def has_same_parameters(self) -> bool:
        """Return whether the version counters show no write to the parameters.

        This is for states by reference, whose parameters come first in `tensors`. The optimizer
        state is not checked, because only the optimizer writes to it.
        """
        return versions_of(self.parameters.values()) == self.versions[: len(self.parameters)]


class RollbackState:
    """The tensor state of a process, and what is known about when the script changes it.

    Attributes:
        live: the state of the last commit, by reference.
        rollback: the rollback copy, of the same step or of the one before.
        is_dirty: an optimizer has begun to step since the commit.
        num_commits: the number of commits in this generation.
        is_sharded: the state is sharded, so a step is useful only if other ranks have it, too.
        is_split: a collective or an evaluation may come between the first optimizer step and the
            commit. Once this was found, it stays set in later generations. The same is true for the
            next two attributes.
        is_moved_early: parameters change before an optimizer steps, or without one.
        is_static_moved: parameters that no optimizer trains change, too.
    """

    def __init__(self) -> None:
        self.live: TensorState | None = None
        self.rollback: TensorState | None = None
        self.is_dirty = False
        self.num_commits = 0
        self.is_sharded = False
        self.is_split = False
        self.is_moved_early = False
        self.is_static_moved = False
        self._checksums: dict[str, int] = {}  # of parameters that nothing trains
        self._memory = Copies()
        self._num_early_steps = STEPS_WITH_ROLLBACK
        self._borrowed: TensorState | None = None
        # The state before the sections since the last step, if one of them has changed parameters.
        self._before_sections: TensorState | None = None

    # ------------------------------------------------------------ when it is copied

    @property
    def is_early(self) -> bool:
        """Whether the generation is too new to know what the script does."""
        return self.num_commits < self._num_early_steps

    @property
    def is_copied_each_step(self) -> bool:
        """Whether a rollback copy is taken before each step, also after the first ones."""
        return self.is_split or self.is_sharded

    @property
    def is_amended(self) -> bool:
        """Whether a section has changed parameters since the last step."""
        return self._before_sections is not None

    @property
    def may_be_moved_early(self) -> bool:
        """Whether the script may change parameters before an optimizer steps."""
        return self.is_early or self.is_moved_early or self.is_static_moved

    def before_step(self, registry: ProtectedObjects, *, may_wait: bool) -> bool:
        """Handle the first optimizer step after a commit, and take a rollback copy if one is
        needed.

        Args:
            may_wait: a collective comes before the commit, for example in the backward pass of a
                closure, between two updates of the parameters.

        Returns:
            False if the state was changed since the commit, so that no copy can be taken.
        """
        self._before_sections = None  # gradients are complete, so every rank has ended the section
        live = self.live
        is_clean = live is None or self.is_moved_early
        if live is not None and not is_clean:
            is_clean = (
                self._is_clean(live) if self._has_copy_of(live) else live.has_same_parameters()
            )
        is_wanted = self.is_copied_each_step or may_wait or self.is_early
        if is_clean and is_wanted and not self._has_copy_of(live):
            self._take_rollback(registry)
        self.is_dirty = True
        return is_clean

    def record(
        self, live: TensorState, registry: ProtectedObjects, checkpoint: StateSnapshot | None = None
    ) -> None:
        """Record the state of a step that was committed, or restored (then num_commits is 0).

        Args:
            checkpoint: the memory checkpoint from which the state was restored. It must not change
                before the next call of this method or of `stop_borrowing`.
        """
        if self.rollback is self._borrowed:
            self.rollback = None
        self._borrowed = None
        if checkpoint is not None and self._can_borrow(checkpoint, live):
            parameters, states = checkpoint.parameters, checkpoint.states
            self._borrowed = TensorState(live.step, live.generation, parameters, states, [], [])
        if self.num_commits == 0:
            # The checkpoint records what is known about the script, so one step is enough.
            self._num_early_steps = STEPS_WITH_ROLLBACK if self._borrowed is None else 1
        if self.is_sharded and self.num_commits and not (self.is_dirty or self.is_moved_early):
            # No optimizer has stepped, but a rank that is behind still needs the previous step.
            self._take_rollback(registry)
        self.live = live
        self.is_dirty = False
        self._before_sections = None
        if self.is_early:
            static = [] if self.is_static_moved else registry.static
            self._checksums = {key: checksum(live.parameters[key]) for key in static}
        # If the state is sharded, other ranks may not have committed this step. Then the copy of
        # the step before may still be needed, and must not be replaced now.
        copies_at_commit = self.num_commits < (1 if self.is_sharded else self._num_early_steps)
        if self._borrowed is not None:
            self.rollback, self._memory = self._borrowed, Copies()
        elif self.is_moved_early or copies_at_commit:
            self._take_rollback(registry)
        if self.rollback is not None and self.rollback.step < live.step - 1:
            self.drop_rollback()

    def _can_borrow(self, checkpoint: StateSnapshot, live: TensorState) -> bool:
        """Return whether the checkpoint can be the rollback copy of this state."""
        is_on_cpu = all(tensor.is_cpu for tensor in live.tensors)
        return is_on_cpu and checkpoint.states.keys() == live.states.keys()

    def stop_borrowing(self) -> None:
        """Drop or clone the borrowed tensors, because other ranks may soon overwrite them."""
        borrowed, self._borrowed = self._borrowed, None
        if borrowed is None:
            return
        if borrowed is self.rollback and self.held(borrowed.step) is not borrowed:
            self.rollback = None  # the live state is intact
        if borrowed is self.rollback or borrowed is self._before_sections:
            for tensors in (borrowed.parameters, borrowed.states):
                tensors.update({key: tensor.clone() for key, tensor in tensors.items()})

    def _take_rollback(self, registry: ProtectedObjects, static: Set[str] | None = None) -> None:
        """Take a rollback copy of the live state, unless this state was already changed.

        Args:
            static: the parameters to keep by reference, because nothing changes them. None: those
                that nothing trains.
        """
        live = self.live
        self.rollback = None  # the new copy uses its memory
        if live is None or not live.is_unchanged():
            return
        has_new = any(entry.has_new_groups() for entry in registry.optimizers)
        if static is None:
            static = registry.static
        if has_new or self.is_static_moved:
            static = frozenset()
        copied = {key: t for key, t in live.parameters.items() if key not in static}
        uncopied = {key: t for key, t in live.parameters.items() if key in static}
        copies = self._memory.take([*copied.values(), *live.states.values()])
        parameters = dict(zip(copied, copies, strict=False))
        states = dict(zip(live.states, copies[len(copied) :], strict=True))
        watched = list(uncopied.values())
        kept = {**parameters, **uncopied}
        versions = versions_of(watched)
        self.rollback = TensorState(live.step, live.generation, kept, states, watched, versions)

    # ------------------------------------------------------------ sections

    def begin_section(self, registry: ProtectedObjects) -> None:
        """Copy the state, because the section may change parameters and then be interrupted."""
        live = self.live
        if self.is_sharded:
            return  # the copy of the step before may still be needed
        if live is None or self.is_dirty or not live.is_unchanged():
            return
        static: Set[str] = registry.static
        num_bytes = sum(live.parameters[key].nbytes for key in static)
        # A frozen module that is as small as the trained one may be an average or a target network,
        # which the section updates. A larger one is a pretrained model, and a copy would cost too
        # much memory.
        if self.is_static_moved or 2 * num_bytes <= sum(p.nbytes for p in live.parameters.values()):
            static = frozenset()
        if self._has_copy_of(live) and self.rollback and len(self.rollback.tensors) <= len(static):
            return
        # The checksums of an early step stay, because `watch_static` needs them at its commit.
        self._checksums |= {key: checksum(live.parameters[key]) for key in static}
        self._take_rollback(registry, static)

    def end_section(self, registry: ProtectedObjects) -> None:
        """Add the changes of the section to the step.

        `drop_sections` removes them again, if another rank has not ended the section.
        """
        live = self.live
        if live is None or self.is_dirty or not self._has_copy_of(live) or self._is_clean(live):
            return
        if self._has_copied_bits(live) and self._is_static_still(live):
            # The section has put the old values back, so the copy is still right.
            self.live = live._replace(versions=versions_of(live.tensors))
            if self.rollback is not None and self.rollback.is_unchanged():
                return
        if self._before_sections is None:  # else an earlier section has changed them, too
            self._before_sections = self.rollback
        self.rollback, self._memory = None, Copies()
        self.live = live._replace(versions=versions_of(live.tensors))
        checksums = {key: checksum(live.parameters[key]) for key in self._checksums}
        self.is_static_moved |= checksums != self._checksums
        self._checksums = checksums
        if self.is_moved_early:
            self._take_rollback(registry)

    def drop_sections(self) -> None:
        """Return to the state before the first section since the last step."""
        if self._before_sections is not None:
            self.live, self.rollback, self._before_sections = None, self._before_sections, None

    def discard_changes(self) -> None:
        """Write the rollback copy back, if the tensors were changed since the commit."""
        live, rollback = self.live, self.rollback
        if live is None or rollback is None or not self._has_copy_of(live) or self._is_clean(live):
            return
        for tensors, copies in (
            (live.parameters, rollback.parameters),
            (live.states, rollback.states),
        ):
            for key, copy in copies.items():
                if tensors[key] is not copy:
                    tensors[key].detach().copy_(copy)
        self.live = live._replace(versions=versions_of(live.tensors))

    def accept_changes(self, registry: ProtectedObjects) -> None:
        """Add all changes of the parameters since the commit to the step, wherever they come
        from."""
        live = self.live
        if live is not None and not self.is_dirty:
            if self._has_copy_of(live):
                self.drop_rollback()
            self.live = live._replace(versions=versions_of(live.tensors))
            self._checksums = {}
            if self.is_moved_early:
                self._take_rollback(registry)

    # ------------------------------------------------------------ using the state

    def held(self, step: int) -> TensorState | None:
        """Return the state of a step, by reference or as a copy. Return None if there is none, or
        if it was changed."""
        live, rollback = self.live, self.rollback
        is_live = live is not None and live.step == step and not self.is_dirty
        if live is not None and is_live and not self.is_moved_early and self._is_clean(live):
            return live
        if rollback is None or rollback.step != step or not self._is_static_still(rollback):
            return None
        # Loading the best weights also writes to frozen parameters, but with the same values. So if
        # there are checksums, they decide, and not the version counters.
        return rollback if rollback.is_unchanged() or self._checksums else None

    def is_untouched(self) -> bool:
        """Return whether the trained parameters and the optimizer state still have the committed
        values.

        If there is a copy, the values are compared. So it does no harm if somebody has written the
        same values, for example by a broadcast between replicas. Without a copy, the version
        counters decide.
        """
        live = self.live
        if live is None or not self._has_copy_of(live):
            return live is None or live.is_unchanged()
        return self._has_copied_bits(live)

    def distrust(self, storages: Set[StorageWeakRef]) -> None:
        """Give up each state with one of these storages, which an aborted collective may have
        written."""

        def is_hit(state: TensorState | None) -> bool:
            tensors = map(local_of, state.tensors if state and storages else ())
            return any(StorageWeakRef(t.untyped_storage()) in storages for t in tensors)

        self.is_dirty |= is_hit(self.live)
        if is_hit(self.rollback):
            self.rollback = None

    def drop_rollback(self) -> None:
        """Forget the rollback copy, and free its memory."""
        self.rollback, self._memory = None, Copies()

    def drop(self) -> None:
        """Forget the state and the rollback copy."""
        self.live = self.rollback = None

    def _has_copy_of(self, live: TensorState | None) -> bool:
        """Return whether the rollback copy is a copy of this state."""
        rollback = self.rollback
        if rollback is None or live is None:
            return False
        return rollback.step == live.step and rollback.generation == live.generation

    def _is_clean(self, live: TensorState) -> bool:
        """Return whether nobody has changed the state. If there is a copy of it, compare the
        values, too."""
        if not live.is_unchanged():
            return False
        if not self._has_copy_of(live):
            return True
        return self._has_copied_bits(live) and self._is_static_still(live)

    def _has_copied_bits(self, live: TensorState) -> bool:
        """Return whether the state is equal to the rollback copy, bit by bit."""
        assert self.rollback is not None
        pairs = [(live.parameters[key], copy) for key, copy in self.rollback.parameters.items()]
        pairs += [(live.states[key], copy) for key, copy in self.rollback.states.items()]
        return all(mine is copy or same_bits(mine, copy) for mine, copy in pairs)

    # ------------------------------------------------------------ parameters that nothing trains

    def _is_static_still(self, state: TensorState) -> bool:
        """Return whether the parameters that nothing trains still have their checksums."""
        return all(checksum(state.parameters[key]) == old for key, old in self._checksums.items())

    def watch_static(self, static: Set[str]) -> None:
        """Find out, at a commit, whether the script changes parameters that no optimizer trains.
        Until it does, these parameters are not copied.

        In the first steps, their checksums are compared, too. They also show a write through
        `.data`.

        Args:
            static: names of the parameters.
        """
        live = self.live
        if live is not None and static and not self.is_static_moved:
            seen = dict(zip(map(id, live.tensors), live.versions, strict=True))
            moved = any(
                seen.get(id(tensor), version_of(tensor)) != version_of(tensor)
                for tensor in map(live.parameters.get, static)
                if tensor is not None
            )
            if moved or not self._is_static_still(live):
                self.is_static_moved = True
                self.rollback = None  # it has these parameters by reference
        self._checksums = {}
