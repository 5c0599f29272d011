"""What a new leader inherits about the code of the job."""

from __future__ import annotations

from collections.abc import Mapping

from resilient.protocol.model import Update
from resilient_run.decisions.state import DurablePart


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
