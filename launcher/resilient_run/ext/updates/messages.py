"""What the nodes say about the code of the job, and what a new leader inherits of it."""

from collections.abc import Mapping, Sequence

from resilient.core.protocol.messages import Extra
from resilient.ext.updates.messages import AnnounceUpdate, Update
from resilient_run.core.decisions.job.failover import FailoverInputs
from resilient_run.core.decisions.state import DurablePart

NO_ANSWER, NOWHERE = "no node that has this code answers", "no node has this code"
"""The reasons for which a node lacks a code version, although it could run it."""
RETRY_S = 0.5
"""The pause before a node asks for a version again."""


class CodeHistory(DurablePart, frozen=True):
    """The code version of the job, and its changes.

    Attributes:
        code: the digest of the job's code version. The first plan chooses it.
        newest: the newest update, even if it is over.
        obtained: the token, the incarnation and the problem of each node's `CodeObtained`.
        updated_step: older code has made the steps up to this one; 0 without an update.
    """

    code: str = ""
    newest: Update | None = None
    obtained: Mapping[str, tuple[int, int, str]] = {}
    updated_step: int = 0

    @property
    def announcements(self) -> Sequence[AnnounceUpdate]:
        return [AnnounceUpdate(self.newest)] if self.newest else []


class AnnouncedUpdates(Extra[FailoverInputs], frozen=True):
    """The revisions of updates that older leaders have announced, in order."""

    announced: tuple[Update, ...] = ()
