"""The votes with which the ranks confirm that the results of their collectives are right.

An aborted NCCL collective ends without an error, and passes wrong values on to ranks that have not
yet heard of the abort. So no rank can tell by itself whether its results are right.

A *vote* is a barrier over gloo. Before a rank enters it, the rank waits for all work on its device,
and checks that it has not begun an abort. So if a vote ends on any rank, no rank has aborted one of
the collectives before this vote. **A result becomes part of the committed state only after a vote
has confirmed it.** The section "Aborted collectives" in docs/internals/design.md has the whole
argument.

CPUs use the same protocol, although a broken collective raises an error there.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from resilient.devices import nccl
from resilient.errors import ConfigError, Interrupted
from resilient.state.gather import group_of
from resilient.torch_private import gloo, waits
from resilient.torch_private.process_groups import backend_of


class VotePlace(enum.IntEnum):
    """The kind of place at which a rank votes. Rank 0 broadcasts it, so that the other ranks notice
    if they are at another one."""

    OPTIMIZER = enum.auto()
    COMMIT = enum.auto()
    SECTION = enum.auto()
    """This also stands for every other place between two steps."""
    SECTION_END = enum.auto()
    """The end of `job.section`, where the ranks also find out whether all have completed it."""


class _Vote(NamedTuple):
    """A vote that this rank has cast. The tensors have their values when the works have ended."""

    place: VotePlace
    place_of_rank_0: torch.Tensor
    is_complete: torch.Tensor
    works: list[Any]


class Votes:
    """The votes of one generation. All ranks call the same methods in the same order.

    Each method that waits raises Interrupted, or the error of gloo, if the generation is aborted.

    Args:
        check: raises Interrupted if this process may have begun to abort its communicators.
        before_step_vote: is called before the vote after which other ranks may commit the step.
    """

    def __init__(
        self,
        device: torch.device,
        world_size: int,
        check: Callable[[], None],
        before_step_vote: Callable[[], None],
    ) -> None:
        self._device, self._world_size, self._check = device, world_size, check
        self._before_step_vote = before_step_vote
        self._needs_confirmation = device.type != "cpu" and world_size > 1
        self._has_voted_in_step = False
        self._num_confirmed = 0  # `nccl.num_started()` at the last vote
        self._cast_votes: list[_Vote] = []  # not yet waited for

    @waits.reported  # the wait for the device includes the collectives on its other streams
    def wait_for_all(self, place: VotePlace = VotePlace.SECTION) -> bool:
        """Vote, and wait until every rank has voted.

        Returns:
            False if a rank has voted at `SECTION_END` although its section has failed.

        Raises:
            ConfigError: the ranks have voted at different places.
        """
        if self._world_size == 1 or not dist.is_initialized():
            return True
        self._check()
        vote = self._announce(place)
        if self._needs_confirmation:  # the device may wait for a rank that is at another place
            self._compare_places()
        self._wait_for_device()
        self._enter(vote)
        self.wait_for_cast()
        if self._needs_confirmation:
            self._num_confirmed = nccl.num_started()
            nccl.unconfirmed.clear()
        return bool(vote.is_complete)

    def wait_for_cast(self) -> None:
        """Wait until all ranks have cast the votes that this one has cast. After a commit,
        no rank then needs another collective to commit the step, too."""
        self._compare_places()
        votes, self._cast_votes = self._cast_votes, []
        for work in (work for vote in votes for work in vote.works):
            gloo.wait(work)

    def _compare_places(self) -> None:
        """Raise ConfigError if rank 0 has cast one of the open votes at another place."""
        for vote in self._cast_votes:
            gloo.wait(vote.works[0])
            if (other := VotePlace(int(vote.place_of_rank_0))) is not vote.place:
                raise ConfigError(
                    f"the ranks are at different places ({vote.place.name.lower()} here, and "
                    f"{other.name.lower()} on rank 0): all ranks must make the same steps and "
                    "enter the same sections, so put `if job.rank == 0:` inside the section"
                )

    def confirm(self) -> None:
        """Vote if the collectives of this rank can be wrong without an error."""
        if self._needs_confirmation:
            self.wait_for_all()

    def before_optimizer(self) -> None:
        """Confirm the gradients before the first optimizer of a step."""
        if self._world_size > 1 and not self._has_voted_in_step:
            self._before_step_vote()
            self.wait_for_all(VotePlace.OPTIMIZER)
            self._has_voted_in_step = True

    def close(self) -> None:
        """Release the votes, because the generation has ended."""
        self._cast_votes.clear()

    @contextmanager
    def committing(self) -> Iterator[None]:
        """Confirm the collectives since the optimizer step. The block then commits the step.

        Most ranks have started no such collective. They must not wait, because their state is
        already changed, and a failed vote would make it useless. But other ranks may have started
        one in a smaller group, and wait. So every rank votes, and only these ranks wait.
        """
        self.before_optimizer()  # if no optimizer has stepped
        must_wait = self._needs_confirmation and not self._is_confirmed()
        if must_wait:
            self.wait_for_all(VotePlace.COMMIT)
        yield
        self._has_voted_in_step = False
        if not must_wait:
            self._cast(VotePlace.COMMIT)

    @contextmanager
    def in_section(self) -> Iterator[None]:
        """Confirm the collectives of the block. If it has none, the rank votes without waiting."""
        if not self._needs_confirmation:
            yield
            return
        with self.voting_at_error(VotePlace.SECTION):
            yield
        if self._is_confirmed():
            self._cast(VotePlace.SECTION)
        else:
            self.wait_for_all()

    @contextmanager
    def voting_at_error(self, place: VotePlace) -> Iterator[None]:
        """Vote without waiting if the block fails. The script may handle the error, and the other
        ranks need the vote then."""
        try:
            yield
        except Exception:
            with suppress(Interrupted, RuntimeError):
                self._wait_for_device()
                self._cast(place, is_complete=False)
            raise

    def _is_confirmed(self) -> bool:
        """Return whether this rank has started no NCCL operation since it last waited for a
        vote."""
        return not nccl.unconfirmed and nccl.num_started() == self._num_confirmed

    def _wait_for_device(self) -> None:
        """Wait for all streams, and raise Interrupted if their work may have been aborted.

        Another rank may need a collective that this one has not waited for.
        """
        if self._needs_confirmation:
            torch.accelerator.synchronize(self._device)
        self._check()

    def _cast(self, place: VotePlace, *, is_complete: bool = True) -> None:
        """Vote without waiting for other ranks. With N ranks, each sends about log2(N) messages."""
        if self._world_size > 1 and dist.is_initialized():
            self._enter(self._announce(place, is_complete=is_complete))

    def _announce(self, place: VotePlace, *, is_complete: bool = True) -> _Vote:
        """Begin a vote with the broadcast of its place, which confirms nothing."""
        of_rank_0, on_all = (torch.tensor(int(its), device="cpu") for its in (place, is_complete))
        work = backend_of(group_of(None), "cpu").broadcast(of_rank_0, 0)
        self._cast_votes.append(vote := _Vote(place, of_rank_0, on_all, [work]))
        return vote

    def _enter(self, vote: _Vote) -> None:
        """Enter the barrier of a vote that this rank has announced."""
        backend = backend_of(group_of(None), "cpu")
        vote.works.append(backend.barrier())
        if vote.place is VotePlace.SECTION_END:
            vote.works.append(backend.allreduce(vote.is_complete, dist.ReduceOp.MIN))
