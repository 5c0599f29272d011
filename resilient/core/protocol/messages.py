"""The base classes through which the kernel and the extensions define what processes exchange.

An extension defines its messages in ext/NAME/messages.py, as subclasses of the classes here. It
adds fields to a struct of the kernel with a subclass of `Extra`. Every process that decodes a
message imports these modules, even if the extension is off. So they contain only data, and import
only this package.
"""

import enum
import functools
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Protocol, Self, get_args

from msgspec import Struct
from msgspec.structs import replace


class Message(Struct, frozen=True, tag=True):
    """Base class of all messages. The name of the class is the `type` of the encoded message."""


class Event(Message, frozen=True):
    """Something that an agent has observed, and that the coordinator receives."""

    is_advice: ClassVar[bool] = False
    """Whether it is sent only once. Losing it must change no decision, or its source repeats it."""
    is_measurement: ClassVar[bool] = False
    """Whether only an `Analysis` of the leader takes it, so that it is not in the journal."""


class Remark(Message, frozen=True):
    """Something that an agent only writes to its journal. No decision depends on it."""


class Audience(enum.Enum):
    """The agents that get an effect.

    Attributes:
        LEADER: it stays with the leader, for the journal, the console or a service of its agent.
        SHARES: each node that `Effect.shares` names carries out its share.
        ANNOUNCEMENT: the policies of all nodes read it, and so do all later leaders.
        SIGNAL: all nodes carry it out. It takes the place of the last one of its class in the
            rendezvous, so a healthy job may send any number.
    """

    LEADER = enum.auto()
    SHARES = enum.auto()
    ANNOUNCEMENT = enum.auto()
    SIGNAL = enum.auto()


class Effect(Message, frozen=True):
    """Something that the coordinator asks the agents to do."""

    audience: ClassVar[Audience] = Audience.SHARES
    needs_lease: ClassVar[bool] = False
    """Whether a node without a lease must hold it back. The leader believes that such a node is
    gone, or soon will, and then it decides again."""

    def shares(self) -> Iterable[tuple[str, Effect]]:
        """Return each node that the effect concerns, with its share of the effect."""
        return ()

    def contacts(self) -> Sequence[str]:
        """Return the nodes whose agents a receiver of this effect must be able to reach."""
        return ()


class FromWorker(Message, frozen=True):
    """A message that a worker may send to its agent. It may be an `Event`, too."""


class FromAgent(Message, frozen=True):
    """A message that an agent may send to a worker. It may be an `Effect`, too."""


class Notice(FromAgent, frozen=True):
    """A fact that holds until the next message of its class, or until the job ends. Unlike an
    order, it reaches a worker also while that trains. Each field needs a default."""


class HasExtras(Protocol):
    """A frozen struct to which extensions may add fields."""

    @property
    def extras(self) -> tuple[Extra[Any], ...]: ...


class Extra[Holder: HasExtras](Struct, frozen=True, tag=True, omit_defaults=True):
    """The fields that one extension adds to a struct of the kernel, which is called the *holder*.

    Each field needs a default, so a holder has a value of every such class:

        class Limits(Extra[Config], frozen=True):
            max_skips: int = 10

        config = Limits.update(config, max_skips=3)
        assert Limits.of(config).max_skips == 3

    A holder keeps only the values that differ from their defaults, sorted by the names of their
    classes. So holders with equal values are equal, in whatever order these were set.
    """

    @classmethod
    def of(cls, holder: Holder) -> Self:
        """Return the value that the holder has."""
        return cls.among(holder.extras)

    @classmethod
    def among(cls, values: Iterable[Extra[Any]]) -> Self:
        """Return the value of this class, for a struct that only passes on those of a holder."""
        for extra in values:
            if type(extra) is cls:
                return extra
        return _default(cls)  # type: ignore[no-any-return]

    @classmethod
    def update[Same: HasExtras](cls, holder: Same, /, **changes: object) -> Same:
        """Return the holder with other values for some fields of this class."""
        return replace(cls.among(holder.extras), **changes).into(holder)

    def into[Same: HasExtras](self, holder: Same) -> Same:
        """Return the holder with this value in place of the one that it has."""
        return replace(holder, extras=extras(*holder.extras, self))  # type: ignore[type-var]

    @classmethod
    def holders(cls) -> tuple[type, ...]:
        """Return the structs to which this class adds fields, as in `Extra[Plan | Start]`."""
        (holder,) = get_args(cls.__orig_bases__[0])  # type: ignore[attr-defined]
        return get_args(holder) or (holder,)


def extras(*values: Extra[Any]) -> tuple[Extra[Any], ...]:
    """Return the field `extras` of a holder with these values. The last one of each class wins."""
    by_name = {type(value).__name__: value for value in values}
    ordered = (by_name[name] for name in sorted(by_name))
    return tuple(value for value in ordered if value != _default(type(value)))


@functools.cache
def _default(kind: type) -> Any:
    return kind()
