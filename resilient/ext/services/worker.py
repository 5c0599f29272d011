"""Keeps the orders to services from one call to the next, and names the service behind an error."""

from __future__ import annotations

from msgspec.structs import replace

from resilient.ext.services.waiting import service_of
from resilient.loop.context import ProcessContext
from resilient.process.extension import Failure, Origin, WorkerExtension
from resilient.protocol.model import (
    ErrorInfo,
)


class ServicesWorker(WorkerExtension):
    """The services of this process.

    Attributes:
        orders: those of `job.service`, with their answers.
        abandoned: the futures that `job.wait` has given up, with their services.
        wait_timeout_s: the default limit of `job.wait`. 0: there is none.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.orders, self.abandoned = context.orders, context.abandoned
        self.wait_timeout_s = context.wait_timeout_s

    def origin_of(self, error: BaseException) -> Origin:
        return Origin.OTHER_PROGRAM if service_of(error) else Origin.PROCESS

    def describe_error(self, info: ErrorInfo, failed: Failure) -> ErrorInfo:
        return replace(info, service=service_of(failed.error))
