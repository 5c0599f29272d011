"""The field with which an error names the storage or the connection that has failed."""

from __future__ import annotations

from resilient.core.protocol.model import (
    ErrorExtra,
    ErrorInfo,
)


class OutageInfo(ErrorExtra, frozen=True):
    """The cause of an error outside of the job.

    Attributes:
        outage: the error of a storage or of a connection that has caused this error, as one line
            for people; "" if there is none.
    """

    outage: str = ""

    def is_outage(self, error: ErrorInfo) -> bool:
        return bool(self.outage)
