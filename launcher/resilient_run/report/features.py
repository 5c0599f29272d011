"""The messages of the extensions that the report and the console describe.

The report must also work if an extension was deleted. No message of this extension can occur then.
So each of its classes has a stand-in that matches no value, and whose fields are all None.
"""

from typing import TYPE_CHECKING, Any

from resilient.core import extensions
from resilient.core.protocol.model import Fault


class _Absent:
    """The stand-in for a class of a deleted extension."""

    @classmethod
    def of(cls, holder: object) -> _Absent:
        return cls()

    among = of

    def __getattr__(self, field: str) -> None:
        return None


class _AbsentModule:
    def __getattr__(self, name: str) -> type[_Absent]:
        return _Absent


def _messages_of(name: str, package: str = extensions.LIBRARY) -> Any:
    found = extensions.modules(package, "messages")
    wanted = f"{package}.{name}.messages"
    return next((module for module in found if module.__name__ == wanted), _AbsentModule())


if TYPE_CHECKING:
    from resilient.ext.machines import messages as machines
    from resilient.ext.nan import messages as nan
    from resilient.ext.outages import messages as outages
    from resilient.ext.services import messages as services
    from resilient.ext.trainings import messages as trainings
    from resilient.ext.updates import messages as updates
    from resilient.ext.verify import messages as verify
    from resilient_run.ext.updates import messages as update_history
else:
    update_history = _messages_of("updates", extensions.LAUNCHER)
    machines = _messages_of("machines")
    nan = _messages_of("nan")
    outages = _messages_of("outages")
    services = _messages_of("services")
    trainings = _messages_of("trainings")
    updates = _messages_of("updates")
    verify = _messages_of("verify")

__all__ = [
    "machines",
    "nan",
    "outages",
    "services",
    "trainings",
    "update_history",
    "updates",
    "verify",
]


def anomaly_of(fault: Fault) -> nan.Anomaly | None:
    return None if fault.error is None else nan.NanInfo.of(fault.error).anomaly
