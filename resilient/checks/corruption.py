"""Decides from the checksums of all ranks which ranks have a wrong state (`--verify-every`).

The majority of the ranks decides. Without a majority, the job repeats the steps and compares after
each of them. A fault that occurs again is then found in the step that it has damaged. The ranks
compute this step once more, and the result shows which rank was wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from resilient.protocol.model import Mismatch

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


def outvoted(results: Mapping[int, object]) -> list[int]:
    """Return the ranks whose result for the same inputs is not that of the majority. Without a
    majority, these are all."""
    values = list(results.values())
    return [rank for rank, its in results.items() if 2 * values.count(its) <= len(values)]


def are_few(replicas: Collection[int], num_replicas: int) -> bool:
    """Return whether so few replicas were outvoted that their devices are the likely cause."""
    return 2 * len(replicas) < num_replicas


def _differing_ranks(right: int, checksums: tuple[int, ...]) -> tuple[int, ...]:
    """Return the ranks whose checksum is not `right`, or () if there are too many."""
    ranks = tuple(rank for rank, checksum in enumerate(checksums) if checksum != right)
    return ranks if len(ranks) <= MAX_SUSPECTS else ()
