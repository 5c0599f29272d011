"""The copies that the waiting workers have or can read, whether or not they get a rank again."""

from collections.abc import Iterable

from resilient.core.protocol.model import Copies, Group, Status, Worker
from resilient.core.protocol.resume_point import alone, newest_step
from resilient_run.core.decisions.members.placement import needs_mesh
from resilient_run.core.decisions.state import JobState


def newest_held(state: JobState) -> int:
    """Return the newest whole step that waiting workers have, or 0. With a mesh, a lost shard may
    be in the memory of their nodes."""
    in_memory = map(state.memory_of, readers_by_node(state) if needs_mesh(state) else ())
    return max(newest_step(held_by_waiting(state, waiting_outside(state), in_memory)), 0)


def held_by_waiting(
    state: JobState, outside: list[Worker], in_memory: Iterable[Copies]
) -> list[Group]:
    """Return the copies of the waiting ranks and of further holders, as groups of ranks.

    A group names its holders by numbers. So the further holders get the numbers after the last
    rank, in the order of the arguments.

    Args:
        outside: waiting workers without a rank.
        in_memory: the memory checkpoints of some nodes. Each node is one holder.
    """
    others = *(state.unranked[worker].state_copies for worker in outside), *in_memory
    return state.held() + [alone(*pair) for pair in enumerate(others, num_ranks(state))]


def waiting_outside(state: JobState) -> list[Worker]:
    return [
        worker
        for worker, known in sorted(state.unranked.items())
        if not known.killed and known.status in (Status.READY, Status.FINISHED)
    ]


def readers_by_node(state: JobState) -> dict[str, Worker]:
    """Return a waiting worker for each node that has one. It can read the memory of its node."""
    waiting = state.workers_of(state.roster.waiting & ~state.roster.killed)
    return {worker.node: worker for worker in (*waiting_outside(state), *waiting)}


def num_ranks(state: JobState) -> int:
    return state.plan.world_size if state.plan is not None else 0
