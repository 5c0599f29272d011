"""The messages about a script with several trainings, each of which runs as a job of its own."""

from msgspec import Struct

from resilient.core.protocol.events import (
    Finish,
    NodeJoined,
    StartWorker,
)
from resilient.core.protocol.messages import Event, Extra, FromAgent, FromWorker
from resilient.core.protocol.model import (
    Config,
    Worker,
)
from resilient.core.protocol.startup import WorkerSettings

FINISHED = ".finished"
"""The file that marks the directory of a finished training. The first training has no such file."""


def place_of_training(place: str, number: int) -> str:
    """Return the directory or the URL of a training, if that of the first one is `place`."""
    return f"{place.rstrip('/')}/training-{number}" if place and number > 1 else place


class Training(Struct, frozen=True):
    """A training of a script, which runs as a job of its own; see ext/trainings/.

    Attributes:
        number: counts the calls of train functions, from 1.
        nodes: the nodes that keep their processes from the previous training, in rank order.
        num_returns: how often in a row the script has started again without a new step.
        unfinished: the number of a training after the first that has begun and not finished, or 0.
        is_unmodified: `--adapt` has found no trainer, so the script goes on without the option.
    """

    number: int = 1
    nodes: tuple[str, ...] = ()
    num_returns: int = 0
    unfinished: int = 0
    is_unmodified: bool = False


class TrainingAsked(Event, FromWorker, frozen=True):
    """The script of a worker has reached a training that this job does not run.

    Attributes:
        number: the number of the next training, or of an earlier one whose result is missing.
        why: the reason why the process lacks this result.
        is_unmodified: see `Training`.
    """

    worker: Worker
    number: int
    why: str = ""
    is_unmodified: bool = False


class NextTraining(FromAgent, frozen=True):
    """The job of the next training has begun. These variables have its `WorkerSettings`."""

    environment: dict[str, str]


class TrainingConfig(Extra[Config], frozen=True):
    """The place of a job among the trainings of its script.

    Attributes:
        training: the training that this job runs.
    """

    training: Training = Training()


class NextJob(Extra[Finish], frozen=True):
    """The job that follows the one which ends.

    Attributes:
        next_training: the agents go on with this job. None: they end.
    """

    next_training: Training | None = None


class NotAdapted(Extra[NodeJoined | StartWorker], frozen=True):
    """Tells a node that joins later that the others have given `--adapt` up.

    Attributes:
        is_unmodified: see `Training`.
    """

    is_unmodified: bool = False


class TrainingSettings(Extra[WorkerSettings], frozen=True):
    """The places with the results of the earlier trainings.

    Attributes:
        results_directory: has the results of the earlier trainings. "": there is none.
        results_copy: the place of `--checkpoint-copy-to` for the first training, or "".
    """

    results_directory: str = ""
    results_copy: str = ""
