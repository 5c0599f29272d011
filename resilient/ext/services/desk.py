"""The messages between a rank and the *desk* of its node, which runs the services.

Each connection has one conversation, in lines of JSON. No prompt and no answer passes through it.

    rank                        desk
    AskTurn           ->        (TurnWithdrawn may follow, and ends the conversation)
                      <-        TurnGiven, or TurnRefused
    VersionLoaded     ->        (only if the rank had to load)
    TurnEnded         ->
                      <-        TurnJudged, which may also come at any earlier time

    BeginChange       ->
                      <-        TurnJudged
    TurnEnded         ->

The end of a connection gives the turn back. Within a load or a change, it restarts the instance.
If a turn is judged within its load, the rank keeps the connection while this load can do harm.
"""

from msgspec import Struct


class AskTurn(Struct, frozen=True, tag=True):
    """A rank needs an instance for one order.

    Attributes:
        version: the name of the version that the instance must have. "": any will do.
        version_step: the step of this version. The oldest version is loaded first.
        step: the step of the rank, for `--inject`.
        timeout_s: an instance that ends none of its turns in this time has hung.
    """

    service: str
    version: str
    version_step: int
    step: int
    timeout_s: float


class BeginChange(Struct, frozen=True, tag=True):
    """A framework begins to send weights to the instance at this port, by its own means."""

    port: int


class VersionLoaded(Struct, frozen=True, tag=True):
    """The instance has the ordered version now."""


class TurnWithdrawn(Struct, frozen=True, tag=True):
    """The rank has not touched the instance, and will not, even if its turn is on the way."""


class TurnEnded(Struct, frozen=True, tag=True):
    """The rank has its answer, or an error.

    Attributes:
        has_other_version: the instance itself says that it lacks the version.
        error: its class and the beginning of its text, or "".
    """

    has_other_version: bool = False
    error: str = ""


class TurnGiven(Struct, frozen=True, tag=True):
    """The rank may use the instance at this address. If it must load, it is the only user."""

    address: str
    must_load: bool


class TurnRefused(Struct, frozen=True, tag=True):
    """No instance can serve this order, for this reason."""

    reason: str


class TurnJudged(Struct, frozen=True, tag=True):
    """Whether the answer or the error counts, because the instance has lived through the turn."""

    counts: bool


ToDesk = AskTurn | BeginChange | VersionLoaded | TurnWithdrawn | TurnEnded
FromDesk = TurnGiven | TurnRefused | TurnJudged
