"""What the ranks of a job were given, batch by batch, and whether they should have got it."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from resilient.core.gradients.batches import run_of


class Given(NamedTuple):
    """One local batch, given to one rank once.

    Attributes:
        attempt: the number of the run, and the generation in this run.
        items: as the script writes them.
    """

    step: int
    attempt: tuple[int, int]
    rank: int
    world_size: int
    items: tuple[str, ...]


GlobalBatches = dict[int, list[str]]
"""By step: the items of all ranks in order, in the newest attempt."""


def read(*outs: Path) -> list[Given]:
    """Return the complete lines of runs that continue from one another. A kill can tear a line."""
    found = []
    for run, out in enumerate(outs):
        for path in out.glob("parts-*.txt"):
            for line in path.read_text().split("\n")[:-1]:
                words = line.split(" ")
                step, generation, rank, world_size = map(int, words[:4])
                found.append(Given(step, (run, generation), rank, world_size, tuple(words[4:])))
    return found


def global_batches_of(given: Iterable[Given], num_replicas: int) -> GlobalBatches:
    """Return the global batches, and check all attempts at a step, including the interrupted ones.

    Each rank must have got its own run of the same global batch, from the beginning of this run.
    """
    attempts: dict[tuple[int, tuple[int, int]], dict[tuple[int, int], list[str]]] = {}
    for one in given:
        shares = attempts.setdefault((one.step, one.attempt), {})
        shares.setdefault((one.rank, one.world_size), []).extend(one.items)
    found = {
        step: [item for _, items in sorted(shares.items()) for item in items]
        for (step, _), shares in sorted(attempts.items())  # the newest attempt is the last one
    }
    for (step, attempt), shares in attempts.items():
        assert len({world_size for _, world_size in shares}) == 1, shares
        for (rank, world_size), items in shares.items():
            expected = share_of(found[step], rank, world_size, num_replicas)
            assert items == expected[: len(items)], (step, attempt, rank, items, expected)
    return found


def share_of(items: list[str], rank: int, world_size: int, num_replicas: int) -> list[str]:
    """Return the items of a global batch that belong to a rank.

    A rank has a run of the shards of a stream, or a run of the samples of a map-style data set.
    """
    if ":" in items[0]:
        shards = range(*run_of(rank, world_size, num_replicas))
        return [item for item in items if int(item.partition(":")[0]) in shards]
    return items[slice(*run_of(rank, world_size, len(items)))]


def assert_each_once(
    batches: GlobalBatches, steps: Iterable[int], everything: Iterable[str]
) -> None:
    """The items of these steps, say of one epoch, without what was drawn for them."""
    seen = Counter(item.partition("/")[0] for step in steps for item in batches[step])
    assert seen == Counter(everything)
