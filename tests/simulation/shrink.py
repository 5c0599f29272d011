"""Searches for the fewest faults with which a simulated job still breaks the same promise.

This is delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input",
IEEE TSE 28(2), 2002, algorithm ddmin). The list of faults is cut into n pieces. If the job still
fails with one piece, or with all but one piece, the search continues with these faults. Otherwise,
the pieces become smaller. At the end, no single fault can be left out, unless the search has
reached its maximum number of runs.

A run depends only on its seed and its faults, so the same input always gives the same result.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence

from tests.simulation.run import Result

MAX_RUNS = 200


def shrink(
    run: Callable[..., Result], seed: int, result: Result, *, max_runs: int = MAX_RUNS
) -> Result:
    """Return the run with the fewest faults that breaks the same promise.

    Args:
        run: `run(seed, faults=[...])`, which must always give the same result.
        result: the result of the failing run, with its faults.
        max_runs: the maximum number of calls of `run`.

    Returns:
        A result of `run`, or `result` itself if no smaller set of faults fails.

    Raises:
        ValueError: the result breaks no promise.
    """
    if result.violation is None:
        raise ValueError(f"seed {seed} breaks no promise: there is nothing to shrink")
    checker = result.violation.checker
    tried: set[tuple[int, ...]] = set()

    def fails(indexes: Sequence[int]) -> Result | None:
        """Return the result with these faults only, if it fails in the same way and was not tried
        before."""
        key = tuple(indexes)
        if key in tried or len(tried) >= max_runs:
            return None
        tried.add(key)
        again = run(seed, faults=[result.faults[index] for index in key])
        same = again.violation is not None and again.violation.checker == checker
        return again if same else None

    nothing = fails(())
    if nothing is not None:
        return nothing  # the job fails without any fault
    best, kept, num_pieces = result, list(range(len(result.faults))), 2
    while len(kept) >= 2 and len(tried) < max_runs:
        for candidate, next_num_pieces in _candidates(kept, num_pieces):
            smaller = fails(candidate)
            if smaller is not None:
                best, kept, num_pieces = smaller, candidate, next_num_pieces
                break
        else:
            if num_pieces >= len(kept):
                break
            num_pieces = min(2 * num_pieces, len(kept))
    return best


def _candidates(kept: Sequence[int], num_pieces: int) -> Iterator[tuple[list[int], int]]:
    """Yield each piece, and then all faults without each piece. Each comes with the number of
    pieces for the next round if the job still fails."""
    bounds = [len(kept) * piece // num_pieces for piece in range(num_pieces + 1)]
    pieces = list(itertools.pairwise(bounds))
    for first, end in pieces:
        yield list(kept[first:end]), 2
    if num_pieces > 2:  # with two pieces, one is what remains without the other
        for first, end in pieces:
            yield [*kept[:first], *kept[end:]], max(num_pieces - 1, 2)
