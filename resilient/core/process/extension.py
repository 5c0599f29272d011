"""The interface through which an extension takes part in the life of a worker.

The factory `worker_extension(context)` of each extension creates its `WorkerExtension`. The hooks
are listed in the order in which a worker reaches them, and each does nothing by default. Only a
worker with an agent calls them. The order is that of `resilient.ext.ORDER`, and is reversed for the
hooks that end something.
"""

import enum
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch.distributed as dist

from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process.agent_client import Order
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import ErrorInfo, Harm
from resilient.core.state.small_state.rng import Generators


class Origin(enum.IntEnum):
    """Where an error has come from. Of several answers, the last one in this list counts."""

    PROCESS = enum.auto()
    """This process, or one of its collectives."""
    ENVIRONMENT = enum.auto()
    """A file system or a connection outside of the job. A new process would meet it, too."""
    OTHER_PROGRAM = enum.auto()
    """A program outside of the job. The error may name its device and its process groups, and says
    nothing about those of this rank."""


@dataclass(frozen=True)
class Failure:
    """An error that has ended a generation on this rank.

    Attributes:
        call: None if the train function was not called.
        is_joining: the error came while the rank connected to the other ranks.
    """

    error: BaseException
    call: TrainCall | None
    harm: Harm
    origin: Origin
    is_joining: bool


@dataclass
class Successor:
    """What the new process of a worker begins with, besides the training state.

    Attributes:
        generators: their state before the first call. None: the new process keeps its own.
    """

    environment: dict[str, str]
    generators: Generators | None


class WorkerExtension:
    """The part of an extension that lives as long as one training in a worker process."""

    def __init__(self, context: ProcessContext) -> None:
        self.context = context

    # ------------------------------------------------------------ between generations

    def open(self) -> None:
        """The worker begins to take orders."""

    def describe_worker(self, report: ev.WorkerReady) -> ev.WorkerReady:
        """Return the report that the worker is ready, with what this extension knows."""
        return report

    def carry_out(self, order: Order) -> None:
        """Carry out an order if it is meant for this extension. This includes `wire.Import`, when
        its modules are imported."""

    def switch_to(self, start: wire.Start) -> bool:
        """Prepare the process for this generation. Return False if only a new one can take part.

        This also comes when the preamble has waited for its rank. That answer is not used.
        """
        return True

    def prepare_successor(self, start: wire.Start, successor: Successor) -> None:
        """Change what the new process begins with."""

    # ------------------------------------------------------------ one generation

    def enter(self, start: wire.Start) -> None:
        """From now on, an abort of this generation reaches the worker."""

    def prepare(self, start: wire.Start) -> None:
        """The process has the variables of its rank. An error ends the generation."""

    def before_groups(self, store: dist.Store) -> None:
        """All ranks come here before they create the default process group."""

    def after_groups(self, store: dist.Store, start: wire.Start) -> None:
        """All ranks come here when that group exists."""

    def begin_call(self, call: TrainCall) -> None:
        """The generators are seeded, and the train function is about to be called."""

    def calling(self, call: TrainCall) -> AbstractContextManager[object]:
        """Return a context manager in which the train function runs."""
        return nullcontext()

    def finishing(self, call: TrainCall) -> AbstractContextManager[object]:
        """Return a context manager in which the call ends after the function has returned."""
        return nullcontext()

    def reached(self, point: str) -> None:
        """The worker has come to a named point: "joining" (before it connects), "stopping" (before
        it reports a fault) or "waiting" (after the generation)."""

    # ------------------------------------------------------------ after an error

    def origin_of(self, error: BaseException) -> Origin:
        """Return where the error has come from, as far as this extension knows."""
        return Origin.PROCESS

    def describe_error(self, info: ErrorInfo, failed: Failure) -> ErrorInfo:
        """Return the description of an error for the leader, with what this extension knows."""
        return info

    # ------------------------------------------------------------ the end

    def close(self, rank: int, *, has_finished: bool) -> None:
        """The job is over.

        Args:
            rank: that of the newest generation, or -1.
            has_finished: the train function has returned on all ranks.
        """
