"""The field with which an error names the storage or the connection that has failed."""

from resilient.core.protocol.model import (
    ErrorExtra,
    ErrorInfo,
)

# The names of the waits that the policy begins.
OUTAGE_WAIT = "outage"  # something outside the job fails, and the job tries again soon
NEXT_START_WAIT = "next start"  # the job trains, and an outage has ended workers without a rank


class OutageInfo(ErrorExtra, frozen=True):
    """The cause of an error outside of the job.

    Attributes:
        outage: the error of a storage or of a connection that has caused this error, as one line
            for people; "" if there is none.
    """

    outage: str = ""

    def is_transient(self, error: ErrorInfo) -> bool:
        return bool(self.outage)
