"""Sets of steps, which are kept as their unbroken runs."""

from bisect import bisect
from collections.abc import Iterable
from typing import TypeAlias

StepSpans: TypeAlias = tuple[tuple[int, int], ...]
"""A set of steps: its unbroken runs as (first, last), ascending. A step is named by the value that
`job.step` has in it."""


def joined_steps(*sets: Iterable[tuple[int, int]]) -> StepSpans:
    """Return the union of these runs of steps, which may overlap and may have any order."""
    runs: list[tuple[int, int]] = []
    for first, last in sorted((first, last) for steps in sets for first, last in steps):
        if runs and first <= runs[-1][1] + 1:
            runs[-1] = runs[-1][0], max(runs[-1][1], last)
        else:
            runs.append((first, last))
    return tuple(runs)


def has_step(steps: StepSpans, step: int) -> bool:
    index = bisect(steps, step, key=lambda run: run[0])
    return index > 0 and step <= steps[index - 1][1]


def next_run(steps: StepSpans, step: int) -> range:
    """Return the distances from `step` to the steps of the next run. It may have begun already."""
    index = bisect(steps, step - 1, key=lambda run: run[1])
    if index == len(steps):
        return range(0)
    return range(max(steps[index][0] - step, 0), steps[index][1] + 1 - step)


def has_steps(steps: StepSpans, others: StepSpans) -> bool:
    return joined_steps(steps, others) == steps


def describe_steps(steps: StepSpans) -> str:
    """Return "step 7" or "steps 7,20-24". The option `--skip-steps` takes the same form."""
    text = ",".join(str(first) if first == last else f"{first}-{last}" for first, last in steps)
    return f"{'step' if text.isdigit() else 'steps'} {text}"
