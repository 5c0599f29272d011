"""Keeps the state in the memory of the nodes, so that new processes can continue with it."""

from __future__ import annotations

import time

from resilient.state.committed_step.memory import POLL_S
from resilient.state.protect import Protected


def keep_for_update(protected: Protected) -> bool:
    """Make the committed step a memory checkpoint, and wait until the next nodes have it.

    Returns:
        Whether each node has all of its shards. This is a collective.
    """
    context, live, memory = protected.context, protected.live, protected.memory
    memory.end_training()
    memory.checkpoint_now()
    checkpoints = context.memory_checkpoints
    if checkpoints is None or live.committed is None or not memory.is_on:
        return False
    while any(context.reduce([checkpoints.is_sending()])):
        context.progress()
        time.sleep(POLL_S)
    labels = live.labels_of(live.committed.snapshot, "memory").values()
    is_here = set(labels).issubset(checkpoints.labels())
    return not any(context.reduce([not is_here]))
