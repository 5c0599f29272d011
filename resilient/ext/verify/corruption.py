"""Decides from the checksums of all ranks which ranks have a wrong state (`--verify-every`).

The majority of the ranks decides. Without a majority, the job repeats the steps and compares after
each of them. A fault that occurs again is then found in the step that it has damaged. The ranks
compute this step once more, and the result shows which rank was wrong.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from resilient.ext.verify.messages import Mismatch

MAX_SUSPECTS = 64
"""If more ranks than this differ, the cause is the script or a mix of device types."""


def find_mismatch(
    step: int, checksums: tuple[int, ...], earlier: Mismatch | None, *, is_first: bool
) -> Mismatch | None:
    """Return which ranks are wrong, or None if the job may continue.

    If the checksums differ, the caller must still find the name of the tensor.

    Args:
        checksums: the checksum of each rank after this step.
        earlier: the mismatch that made the job return to a checkpoint, if any.
        is_first: this is the first comparison since a rank may have sent its state to others.
    """
    usual, num_usual = Counter(checksums).most_common(1)[0]
    if num_usual == len(checksums):
        if earlier is not None and earlier.step == step and usual in earlier.checksums:
            return Mismatch(step, earlier.tensor, _differing_ranks(usual, earlier.checksums))
        return None
    if is_first:
        # In the recovery, the wrong rank may have sent its state to other ranks. So a majority
        # proves nothing.
        return Mismatch(step, "")
    if 2 * num_usual > len(checksums):
        return Mismatch(step, "", _differing_ranks(usual, checksums))
    return Mismatch(step, "", checksums=checksums if len(checksums) <= MAX_SUSPECTS else ())


def is_caused_by_script(mismatch: Mismatch, earlier: Mismatch | None) -> bool:
    """Return whether the same ranks differ at the same step and tensor, now on other devices."""
    return (
        earlier is not None
        and (mismatch.step, mismatch.tensor) == (earlier.step, earlier.tensor)
        and mismatch.wrong_ranks == earlier.wrong_ranks != ()
    )


class PartnerVerdict(NamedTuple):
    """The conclusion from the results of all partners; see repetition.py.

    Attributes:
        ranks: those that no majority of the devices supports.
        has_half: among the ranks that hold the same part of the model, at least half agree.
    """

    ranks: frozenset[int]
    has_half: bool


def judge_partners(batches: Sequence[Sequence[Sequence[int]]], num_replicas: int) -> PartnerVerdict:
    """Return which ranks have computed wrongly.

    Two devices with the same mistake could outvote a healthy one for one batch. So ranks that agree
    for any batch form a *camp*, and only the votes of a camp with most replicas count.

    Args:
        batches: for each batch, the ranks that have computed it, in groups with equal results.
    """
    camp_of = {rank: {rank} for groups in batches for group in groups for rank in group}
    for group in (group for groups in batches for group in groups):
        largest = max((camp_of[rank] for rank in group), key=len)
        for rank in group:
            if (camp := camp_of[rank]) is not largest:
                largest |= camp
                camp_of.update(dict.fromkeys(camp, largest))
    wrong = {rank for rank, camp in camp_of.items() if 2 * len(camp) <= num_replicas}
    outvoted: set[int] = set()
    for groups in batches:
        voters = [set(group) - wrong for group in groups]
        outvoted.update(*(group for group in voters if 2 * len(group) <= sum(map(len, voters))))
    # A sum of the script over all ranks can round differently in one run. Each rank of a camp is
    # then outvoted once, which no bad devices explain. With two replicas, one bad device does.
    unsound = outvoted if num_replicas > 2 else set()
    sound = (camp - unsound for camp in _distinct(camp_of.values()))
    num_halves = sum(2 * len(camp) >= num_replicas for camp in sound)
    return PartnerVerdict(frozenset(wrong | outvoted), num_halves * num_replicas >= len(camp_of))


def _distinct(camps: Iterable[set[int]]) -> Iterable[set[int]]:
    return {id(camp): camp for camp in camps}.values()


def _differing_ranks(right: int, checksums: tuple[int, ...]) -> tuple[int, ...]:
    """Return the ranks whose checksum is not `right`, or () if there are too many."""
    ranks = tuple(rank for rank, checksum in enumerate(checksums) if checksum != right)
    return ranks if len(ranks) <= MAX_SUSPECTS else ()
