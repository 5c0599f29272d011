"""Describes the activity of a training thread. The agent finds hangs from these values."""

from enum import IntEnum
from typing import NamedTuple

from resilient.core.protocol.model import TORCH_TIMEOUT_S

QUANTUM_S = 1.0  # the most that one observation adds to the time without progress


class Activity(IntEnum):
    """Activity of the training thread of a worker, as the progress page shows it."""

    STARTING = 0  # runs the script up to the train function; an unmodified script stays here
    WAITING = 1  # waits to enter a generation
    JOINING = 2  # creates the process groups
    BUILDING = 3  # runs the train function, before job.protect()
    RESTORING = 4  # restores the state, in job.protect()
    TRAINING = 5
    SECTION = 6  # runs a section, such as an evaluation
    FINISHED = 7  # the train function has returned
    PERSISTING = 8  # writes a checkpoint while it waits
    REHEARSING = 9  # runs the train function while it waits (`--rehearse`)


class Sight(NamedTuple):
    """The watcher's observation of a worker's training thread.

    Attributes:
        sampled_s: the time of this sample; 0 if there was none yet.
        waited_s: for how long the thread has been in one wait for other ranks or for its device.
        timeout_s: how long torch would let it wait.
        is_debugged: it is in a debugger.
        is_in_vote: it waits for the other ranks in a vote of the runtime.
        waits_for_data: it waits in a data loader, and runs no code of the script there.
        place: the innermost line of the script, as "validate (train.py:40)", or "".
    """

    sampled_s: float = 0.0
    waited_s: float = 0.0
    timeout_s: float = TORCH_TIMEOUT_S
    is_debugged: bool = False
    place: str = ""
    is_in_vote: bool = False
    waits_for_data: bool = False
