"""The files through which a worker finds the arenas of its node."""

from resilient.core.protocol.messages import Extra
from resilient.core.protocol.startup import WorkerSettings


class ArenaSettings(Extra[WorkerSettings], frozen=True):
    """The shared memory in which the state of a rank outlives its process.

    Attributes:
        arenas_path: the file of the `NodeArenas`. "": the ranks do not use it.
        keeper_path: see `NodeArenas`.
    """

    arenas_path: str = ""
    keeper_path: str = ""
