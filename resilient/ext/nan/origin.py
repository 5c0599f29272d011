"""Decides on which ranks a value began that is not finite, from what each rank has seen in a step.

Within one step, such a value reaches nearly all ranks. But replicas share only their averaged
gradients. So a replica whose own gradients were finite has only received the value. Within a
replica, the value began on the stage of the pipeline that has seen it first. The ranks of a
tensor-parallel group exchange values in each layer, so they are named together.
"""

from collections.abc import Sequence
from typing import NamedTuple

from resilient.core.protocol.ranks import from_ranks, spans
from resilient.ext.nan.messages import WrongStep


class Sighting(NamedTuple):
    """The values that were not finite on one rank in one step.

    Attributes:
        first: the first such input, output or gradient of a module in words, or "".
        samples: the batch of this rank at that time, in words.
        turn: is smaller than that of each rank to which this one has passed the value on.
        in_gradient: a gradient was not finite before the average.
        in_state: the name of a poisoned tensor after the step, or "".
    """

    first: str = ""
    samples: str = ""
    turn: int = 0
    in_gradient: bool = False
    in_state: str = ""


def find_origin(step: int, seen: Sequence[Sighting], mesh: tuple[int, int, int]) -> WrongStep:
    """Return the step that has poisoned the state of at least one of these ranks.

    Args:
        mesh: the sizes (pp, dp, tp). Rank (p * dp + d) * tp + t belongs to replica d.
    """
    _, dp, tp = mesh
    replicas = {rank // tp % dp for rank, report in enumerate(seen) if report.in_gradient}
    if not replicas:  # the value began in the optimizer, or in code that changes the gradients
        ranks = [rank for rank, report in enumerate(seen) if report.in_state]
        return WrongStep(step, spans(from_ranks(ranks)), seen[ranks[0]].in_state)
    earliest: dict[int, int] = {}
    for _, rank in sorted((report.turn, rank) for rank, report in enumerate(seen) if report.first):
        earliest.setdefault(rank // tp % dp, rank)
    groups = {earliest[replica] // tp for replica in replicas}
    ranks = [rank for rank, report in enumerate(seen) if rank // tp in groups and report.first]
    first = seen[ranks[0]]
    return WrongStep(step, spans(from_ranks(ranks)), first.first, samples=first.samples)
