"""The order with which a waiting worker rehearses the train function."""

import msgspec

from resilient.core.protocol.events import (
    WorkerExited,
)
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.wire import Import


class Rehearsal(msgspec.Struct, frozen=True):
    """The rank that a waiting worker pretends to be. Most attributes are those of `Start`.

    may_use_device: no rank uses the device of `local_rank`. Otherwise the job trains on CPUs.
    """

    generation: int
    rank: int
    local_rank: int
    world_size: int
    first_world_size: int
    environment: dict[str, str]
    mesh: tuple[int, int, int] | None = None
    may_use_device: bool = False


class RehearsalOrder(Extra[Import], frozen=True):
    """The order to rehearse after the imports."""

    rehearsal: Rehearsal | None = None


class RehearsalExit(Extra[WorkerExited], frozen=True):
    """The activity in which a worker has ended.

    Attributes:
        in_rehearsal: it was in a rehearsal.
    """

    in_rehearsal: bool = False


class RehearsalSettings(Extra[WorkerSettings], frozen=True):
    """Whether the node has `--rehearse`."""

    is_on: bool = False
