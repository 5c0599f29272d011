"""The waits for nodes: for enough of them, and for those that are cut off.

These are questions about the state. Each returns the wait that is due, and changes nothing.
"""

from collections.abc import Iterable

from resilient.core.protocol.model import Outcome, Wait, WaitKind
from resilient.core.protocol.ranks import full
from resilient_run.core.decisions.state import Ending, JobState

MAX_NAMED_NODES = 3
KEEPS_SIZE = " (the loader of the script allows no other size)"


def for_nodes(
    state: JobState, now_s: float, shortage: str, outcome: Outcome = Outcome.UNRECOVERABLE
) -> Wait | Ending:
    """Return the wait for more nodes, during which the job keeps its state. Return the end of the
    job if no others can come, or if they have not come in time.

    Args:
        shortage: says why there are too few nodes or ranks.
        outcome: how the job ends if no others can come.
    """
    if not state.may_grow:
        return Ending(outcome, shortage)
    timeout_s = state.config.min_nodes_timeout_s
    until_s = state.deadline_s if state.waits_for(WaitKind.NODES) else None
    if until_s is None:
        until_s = now_s + timeout_s
    elif now_s >= until_s:
        return Ending(
            Outcome.NODE_LOST,
            f"{shortage}, and no others joined within {timeout_s:g} s. Start resilient-run on the "
            "other nodes, too, with the same --rdzv-id and --rdzv-endpoint",
        )
    return Wait(WaitKind.NODES, f"more nodes, because {shortage}", until_s)


def hint(state: JobState) -> str:
    """Name the options that allow fewer ranks, as the end of a sentence."""
    if state.keeps_size:
        return KEEPS_SIZE
    if state.sizes.min_ranks:
        return " (the script has failed on fewer ranks)"
    if state.config.min_world_size is not None or not state.config.replace:
        return ""
    return " (--min-world-size, --nnodes MIN:MAX or --replace no would allow fewer ranks)"


def for_newer_step(state: JobState, now_s: float, step: int, until_s: float) -> Wait | None:
    """Return the wait for the unreachable nodes, or None if the time for it is over.

    Args:
        step: the newest step that the job has without them.
    """
    if now_s >= until_s:
        return None
    known = state.committed_step
    newer = f"step {known}" if known > step else f"a step after {step}"
    return Wait(WaitKind.NEWER_STEP, f"{_absent(state)}, which may hold {newer}", until_s)


def for_orphans(state: JobState, now_s: float) -> Wait | None:
    """Return the wait until the last generation cannot train any more on nodes that are cut off
    together. Return None if it cannot do so now.

    A node that trains alone stops before its lease would end. But the leader may have ended this
    lease early, and the node may not know it.
    """
    config = state.config
    is_alone = state.plan is not None and state.plan.num_nodes == 1
    timeout_s = config.lease_s if is_alone else config.orphan_timeout_s + config.kill_timeout_s
    until_s = state.cut_off_s + timeout_s
    if now_s >= until_s or not is_out_of_reach(state):
        return None
    text = f"{_absent(state)}, on which ranks may still train"
    return Wait(WaitKind.ORPHANS, text, until_s)


def is_out_of_reach(state: JobState) -> bool:
    """Return whether every rank of the last generation may still be in it, on unreachable nodes.

    The generation cannot train if one of its ranks is known to have left it, because no step is
    complete without this rank.
    """
    plan = state.plan
    if plan is None:
        return False
    return not full(plan.world_size) & ~state.generation.ranks_possibly_training


def _absent(state: JobState) -> str:
    """Name the unreachable nodes."""
    nodes = state.records.unreachable
    return describe_nodes(nodes) if nodes else "the nodes that have just returned"


def describe_nodes(nodes: Iterable[str]) -> str:
    """Return a text like "node b" or "nodes a, b, c and 5 more"."""
    nodes = sorted(nodes)
    more = f" and {len(nodes) - MAX_NAMED_NODES} more" * (len(nodes) > MAX_NAMED_NODES)
    return f"node{'s' * (len(nodes) > 1)} {', '.join(nodes[:MAX_NAMED_NODES])}{more}"
