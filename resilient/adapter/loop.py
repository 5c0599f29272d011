"""The interface through which an adapter uses the job."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch.utils.data import DataLoader

if TYPE_CHECKING:
    from resilient.adapter.kept import AnyFrameworkLoader, KeptFrameworkLoader
    from resilient.core.data.loader import FrameworkLoader


class OpenSection(Protocol):
    """Work between two steps that runs now, such as an evaluation."""

    def end(self, *, keeps_random: bool) -> object:
        """Wait for all ranks, and add its changes of protected objects to the last step.

        Args:
            keeps_random: the training continues with the random numbers after this work, as under
                torchrun. The work must then run again if a fault interrupts it.
        """

    def leave(self) -> None:
        """Abandon it, unless it has ended. Call this in a `finally` block."""


class Loop(Protocol):
    """A call of the train function, as a framework with its own training loop sees it.

    An adapter protects the state, and ends each step. It may protect the position of the
    framework's loader by itself. Or it calls `keep_loader` or `make_loader`. After the batches of
    an epoch, it then calls `end_batches`, lets the framework do its work, and calls `end_epoch`.
    All ranks must make the same calls.

    Attributes:
        is_start: an earlier start of the job has made the restored step. The script may have other
            settings now, and these count.
        is_repeated: the train function was called before, also in an earlier start.
        resizing_option: the option with which the number of ranks may change, or "".
        has_mesh: the train function has `mesh=`; see `Adapter.takes_mesh`.
        is_rehearsal: a spare only pretends to be a rank, so it must change nothing outside.
    """

    device: torch.device
    world_size: int
    is_start: bool
    is_repeated: bool
    resizing_option: str
    has_mesh: bool
    is_rehearsal: bool

    @property
    def first_world_size(self) -> int:
        """See `Job.first_world_size`."""

    @property
    def step(self) -> int:
        """The number of steps that have ended."""

    @property
    def num_epochs(self) -> int:
        """The number of epochs that have ended on every rank."""

    @property
    def is_step_made(self) -> bool:
        """Whether an optimizer has stepped since the last step has ended."""

    @property
    def is_after_batches(self) -> bool:
        """Whether `end_batches` was called, and `end_epoch` not yet."""

    @property
    def goes_back(self) -> bool:
        """Whether the user gives up the steps after the restored one, as with `--resume-from`. Ask
        before `protect`."""

    def choose_once(self, name: str, choose: Callable[[Any], Any]) -> Any:
        """Return the same value on all ranks, and in all calls of this start. Collective.

        Call this before `protect`. The result is None if the other ranks cannot answer, as in a
        rehearsal.

        Args:
            choose: makes the value, which must be valid JSON. Only rank 0 calls it, once in each
                start. It gets the value of the earlier start, or None.
        """

    def rebuilds(self, loader: Any, *, is_same: bool = False) -> bool:
        """Return whether a loader needs `make_loader`, and not `keep_loader`; see `Job.adapt`.

        Args:
            is_same: the adapter knows that it can give a rebuilt loader the same batches.
        """

    def keep_loader(
        self, loader: Any, *, accumulate: int, is_divided: bool
    ) -> "KeptFrameworkLoader":
        """Return the object that keeps the position in any iterable of the framework.

        Args:
            is_divided: the framework has divided the data, so equal batches are no mistake.
        """

    def make_loader(self, plain: DataLoader, *, accumulate: int, seed: int) -> "FrameworkLoader":
        """Return the loader that takes the place of the framework's; see `Job.loader`."""

    def skip_to(self, loader: "AnyFrameworkLoader", epoch: int, num_steps: int) -> None:
        """Continue from a checkpoint of the framework, after so many steps of this epoch."""

    def use_checkpoints(self, newest_step: int, load: Callable[[], int]) -> None:
        """Let the job continue from the framework's checkpoints whenever it has nothing newer.

        Call this before `protect`, in each call of the train function.

        Args:
            newest_step: that of the checkpoint which the framework would load, or -1. It must be
                the same on all ranks.
            load: loads this checkpoint if there is one, and returns its step, or 0. It is called
                only if the job needs it. The job then counts its steps from there.
        """

    def copy_to_memory(self) -> None:
        """Take a checkpoint of the newest step, unless the last one is busy. Collective.

        Call this before an evaluation, and before the framework saves. The job prefers its memory,
        so a fault could otherwise repeat more steps than a restart of the framework.
        """

    def protect(self, objects: dict[str, Any]) -> None:
        """See `Job.protect`. An object is `Replicated`, or has the `Fields` of one rank."""

    def leave_out(self, *objects: Any) -> None:
        """Ignore the changes of these objects, such as the timers of the framework.

        Call this before `protect`, for objects on which the training does not depend.
        """

    def keep_size(self, why: str) -> None:
        """Let the job keep its present number of ranks from now on, whatever its options allow.

        Args:
            why: completes the line "the job keeps its size, because".
        """

    def end_at_abort(self, back_end: str) -> None:
        """End this process as soon as another rank has a fault, and let a new one take its rank.

        Call this before the first use of a backend whose kernels wait for other ranks without NCCL.
        No abort ends these kernels, so the process could neither read its state nor go on. The job
        continues from the copies that outlive a process, and blames no GPU. After a planned pause
        or an error of its own, the process hands its state over to a new one.

        Args:
            back_end: its name, for the warning.
        """

    def changing_service(self, port: int) -> AbstractContextManager[None]:
        """Mark a block in which the framework sends weights to a server, by its own means.

        If an instance of `--service` listens at this port of this node, it gets a new process
        unless the block comes to its end. Otherwise it could wait for a dead rank for ever.
        """

    def aborting_too(self, abort: Callable[[], None]) -> AbstractContextManager[None]:
        """Let a fault during the block also abort a communicator of NCCL that torch does not know.

        Args:
            abort: is called in another thread, maybe several times. If it does not return, the
                rank gets a new process.
        """

    def wait(self, future: Future[Any], *, name: str) -> Any:
        """See `Job.wait`."""

    def show_total(self, num_steps: int) -> None:
        """Tell the agent with which step the training will end."""

    def note_changes(self, before: dict[str, Any], now: dict[str, Any]) -> None:
        """Tell the user which of these settings differ from those of the earlier start."""

    def keep_settings(self) -> None:
        """Keep the rates that the script has set since `protect`, if this is a start."""

    def rewind(self) -> None:
        """Undo what the framework has done to the per-rank state since it was restored."""

    def commit(self, *, is_needed: bool = True) -> None:
        """See `Job.commit`.

        Args:
            is_needed: take a checkpoint of this step. Pass False on all ranks, unless long work
                follows, or the training ends after this step without `end_epoch`.
        """

    def check_finite(self) -> None:
        """Leave the generation if the state has NaN. Unlike `verify`, this works in a step."""

    def verify(self) -> None:
        """Check the state as far as the user wants it, because the model may be saved next."""

    def begin_section(self, name: str, *, may_write: bool = True) -> OpenSection:
        """Begin work between two steps. The adapter repeats it after a fault.

        Without `may_write`, it must not change parameters.
        """

    def end_batches(self) -> None:
        """Begin the work after the batches of an epoch. It runs again if a fault interrupts it."""

    def end_epoch(self, loader: "AnyFrameworkLoader", *, is_cut_short: bool) -> None:
        """Wait for all ranks, and add the changes of this work to the last step.

        Args:
            is_cut_short: the training ends within the epoch. A later start continues with it.
        """

    def end_training(self) -> None:
        """Keep the state for the last checkpoint, because other weights may be loaded next."""
