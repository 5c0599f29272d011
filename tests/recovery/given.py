"""What the ranks of a job were given, part by part, and whether it is what they should have got."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from resilient.core.batches import run_of


class Given(NamedTuple):
    """One part, given to one rank once. items: as the script writes them."""

    step: int
    generation: int
    rank: int
    world_size: int
    microbatch: int
    items: tuple[str, ...]


Microbatches = dict[int, list[tuple[int, tuple[str, ...]]]]
"""By step: (part, items) in order; of the newest generation that made it."""


def read(*outs: Path) -> list[Given]:
    """Everything that was written; a line that a kill tore is not complete."""
    found = []
    for out in outs:
        for path in out.glob("parts-*.txt"):
            for line in path.read_text().split("\n")[:-1]:
                numbers, items = line.split(" ")[:5], line.split(" ")[5:]
                found.append(Given(*map(int, numbers), tuple(items)))
    return found


def microbatches_of(given: Iterable[Given]) -> Microbatches:
    """Of runs that go on from one another: a later one's steps count. Checks on the way that

    * no part was given twice in one generation;
    * every attempt at a part was given the same items, in the same order;
    * each rank had a run of neighbouring parts, the one that its rank says.
    """
    attempts: dict[tuple[int, int], dict[int, Given]] = {}
    items_of: dict[tuple[int, int], tuple[str, ...]] = {}
    for one in given:
        microbatches = attempts.setdefault((one.step, one.generation), {})
        assert one.microbatch not in microbatches, (
            f"given twice: {one} and {microbatches[one.microbatch]}"
        )
        microbatches[one.microbatch] = one
        known = items_of.setdefault((one.step, one.microbatch), one.items)
        assert known == one.items, f"another part than before: {one}, before {known}"
    found: Microbatches = {}
    for (step, _), microbatches in sorted(
        attempts.items()
    ):  # the newest generation of a step is the last
        found[step] = [(number, microbatches[number].items) for number in sorted(microbatches)]
    for microbatches in attempts.values():
        worlds = {one.world_size for one in microbatches.values()}
        assert len(worlds) == 1, microbatches
    return found


def assert_assigned_in_runs(given: Iterable[Given], num_microbatches: int) -> None:
    """Whole batches (of a stream: every batch, by shard)."""
    for one in given:
        assert one.microbatch in range(*run_of(one.rank, one.world_size, num_microbatches)), one


def assert_each_once(
    microbatches: Microbatches, steps: Iterable[int], everything: Iterable[str]
) -> None:
    """The items of these steps, say of one epoch, without what was drawn for them."""
    seen = Counter(
        item.partition("/")[0]
        for step in steps
        for _, items in microbatches[step]
        for item in items
    )
    assert seen == Counter(everything)
