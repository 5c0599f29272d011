"""Keeps the orders to services from one call to the next, and names the service behind an error."""

import functools
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from resilient.core.loop.context import ProcessContext
from resilient.core.process.extension import Failure, Origin, WorkerExtension
from resilient.core.protocol import startup
from resilient.core.protocol.model import ErrorInfo
from resilient.core.transient_errors import wrapped_errors
from resilient.errors import ConfigError
from resilient.ext.services.messages import ServiceInfo, WaitSettings

if TYPE_CHECKING:
    from resilient.ext.services.orders import OrderBook

_SERVICE = "_resilient_service"


class ServicesWorker(WorkerExtension):
    """The services of this process. A script can wait for one without `--service`, too.

    Attributes:
        services: those of `--service`, by name. A rehearsal knows them, too.
        abandoned: the futures that `job.wait` has given up, with their services.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.services = WaitSettings.of(startup.read_settings()).services
        self.abandoned: WeakKeyDictionary[Future[Any], str] = WeakKeyDictionary()

    @functools.cached_property
    def orders(self) -> OrderBook:
        """The orders of `job.service`, with their answers."""
        from resilient.ext.services.orders import OrderBook

        return OrderBook(WaitSettings.of(self.context.settings).desk_path, self.services)

    def origin_of(self, error: BaseException) -> Origin:
        return Origin.OTHER_PROGRAM if service_of(error) else Origin.PROCESS

    def describe_error(self, info: ErrorInfo, failed: Failure) -> ErrorInfo:
        return ServiceInfo.update(info, service=service_of(failed.error))


def blame_service(error: BaseException, name: str) -> None:
    """Note that an error has come from the service with this name."""
    vars(error)[_SERVICE] = name


def service_of(error: BaseException) -> str:
    """Return the service that has caused the error, or ""."""
    if isinstance(error, ConfigError):
        return ""
    names = (vars(cause).get(_SERVICE) for cause in wrapped_errors(error))
    return next(filter(None, names), "")
