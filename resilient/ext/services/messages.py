"""The messages about the waits of the ranks for services."""

from collections.abc import Collection
from typing import NamedTuple

import msgspec
from msgspec import Struct

from resilient.core.protocol.messages import Audience, Effect, Event, Extra
from resilient.core.protocol.model import (
    ErrorExtra,
    ErrorInfo,
)
from resilient.core.protocol.startup import WorkerSettings

BUGS = {
    *("builtins.NameError", "builtins.UnboundLocalError", "builtins.SyntaxError"),
    *("builtins.TypeError", "builtins.AttributeError", "builtins.ZeroDivisionError"),
    *("builtins.KeyError", "builtins.IndexError", "builtins.NotImplementedError"),
    *("builtins.ImportError", "builtins.ModuleNotFoundError"),
}
"""The errors of a request to a service that come from its code, and so do not pass with time."""


class ServiceInfo(ErrorExtra, frozen=True):
    """The service that has caused an error.

    Attributes:
        service: the name of the service from which the error came; "" if it came from none.
    """

    service: str = ""

    @property
    def other_program(self) -> str:
        return self.service

    def is_transient(self, error: ErrorInfo) -> bool:
        return bool(self.service) and error.type_name not in BUGS


class ServiceUse(NamedTuple):
    """The calls of `job.wait` with one name so far, and the restarts of its instances."""

    num_waits: int = 0
    num_errors: int = 0
    waited_s: float = 0.0
    num_restarts: int = 0

    @classmethod
    def of_all(cls, uses: Collection[ServiceUse]) -> ServiceUse:
        """Combine several ranks. They wait side by side, so the longest time counts."""
        num_waits, num_errors, times_s, num_restarts = zip(*uses, strict=True)
        return cls(sum(num_waits), sum(num_errors), max(times_s), sum(num_restarts))


class ServiceWait(NamedTuple):
    """A call of `job.wait` that is in progress."""

    name: str
    waited_s: float
    limit_s: float


class ServiceAwaited(Event, frozen=True):
    """A rank has waited for a service, and its step takes long. The node repeats this until
    ExcuseRanks answers it."""

    is_advice = True

    generation: int


class ServicesUsed(Event, frozen=True):
    """The sums of `job.wait` on one node, by name. They are only written to the journal.

    source: identifies the agent. The event takes the place of the earlier ones from this source.
    """

    is_advice = True

    source: str
    uses: tuple[tuple[str, ServiceUse], ...]


class ExcuseRanks(Effect, frozen=True):
    """Let all nodes count the time without progress from now, because a service has taken it."""

    audience = Audience.SIGNAL

    generation: int


class ServiceSetting(Struct, frozen=True):
    """Tells a worker where the instances of a service of `--service` listen.

    Attributes:
        addresses: of all instances, such as "http://127.0.0.1:8000".
        is_listed: a scheduler runs the instances, so the desk cannot see each restart.
    """

    addresses: tuple[str, ...]
    is_listed: bool


class WaitSettings(Extra[WorkerSettings], frozen=True):
    """The options for `job.wait` and `job.service`.

    Attributes:
        wait_timeout_s: the default limit of `job.wait`. 0: there is none.
        desk_path, services: the socket of the desk, and the services of `--service` by name.
    """

    wait_timeout_s: float = 0.0
    desk_path: str = ""
    services: dict[str, ServiceSetting] = msgspec.field(default_factory=dict)
