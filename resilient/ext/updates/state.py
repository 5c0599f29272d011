"""Compares the code of the ranks at each restore, and keeps the state for an update."""

import time
from collections.abc import Set

from resilient.core.state.encoding import encode
from resilient.core.state.extension import StateExtension
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.gather import gather_distinct
from resilient.core.state.protect import Protected
from resilient.core.state.training.memory import POLL_S
from resilient.ext.updates import comparison


class CodeComparison(StateExtension):
    """Raises ConfigError in a restore if the ranks run different code."""

    def __init__(self, protected: Protected) -> None:
        self._peers = protected.context.peers
        self._description = b""

    def report(self) -> bytes:
        self._description = comparison.own_description()
        return encode(digest_of(self._description))

    def agree(self, reports: Set[bytes]) -> None:
        if len(reports) > 1:
            comparison.compare(gather_distinct([self._description], self._peers())[0])


def keep_for_update(protected: Protected) -> bool:
    """Make the committed step a memory checkpoint, and wait until the next nodes have it.

    Returns:
        Whether each node has all of its shards. This is a collective.
    """
    context, live, memory = protected.context, protected.live, protected.memory
    memory.end_training()
    memory.copy(is_wanted=True, waits=True)
    checkpoints = context.memory_checkpoints
    if checkpoints is None or live.checkpoint is None or not memory.is_on:
        return False
    while any(context.reduce([checkpoints.is_sending()])):
        context.progress()
        time.sleep(POLL_S)
    labels = live.labels_of(live.checkpoint.snapshot, "memory").values()
    is_here = set(labels).issubset(checkpoints.memory.labels())
    return not any(context.reduce([not is_here]))
