"""Which variables carry something from one step to the next."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from resilient.training.liveness import live_variables


class Items:
    """Notes what is live in the function that asks for the next item."""

    def __init__(self, num_items: int) -> None:
        self.num_left = num_items
        self.live: list[set[str]] = []

    def __iter__(self) -> Iterator[int]:
        return self

    def __next__(self) -> int:
        self.num_left -= 1
        frame = sys._getframe(1)
        self.live.append(set(live_variables(frame, ends_loop=self.num_left < 0)))
        if self.num_left < 0:
            raise StopIteration
        return self.num_left


def commit() -> set[str]:
    return set(live_variables(sys._getframe(1)))


def test_a_loop_over_batches() -> None:
    def train(loader: Items) -> None:
        best, total, early, last = None, 0, 1, 0
        for batch in loader:
            outputs = early + batch
            early = batch
            for part in range(2):
                loss = outputs * part
            if best is None or loss < best:
                best = loss
            total += loss
            try:
                last = total
            except ValueError:
                print(handled)  # noqa: F821
        print(total, outputs, last)

    items = Items(2)
    train(items)
    assert items.live == [{"best", "early", "total"}] * 2 + [{"last", "outputs", "total"}]


def test_a_call_in_a_loop() -> None:
    captured = 0
    early, live, inputs = 1, set(), 0
    for step in range(2):
        inputs = early + step
        early = inputs
        live = commit()
        print((lambda: captured)())
    assert live == {"early", "captured"}


def test_a_long_loop() -> None:
    """The jump to its beginning does not fit into one instruction."""
    names = [f"value{number}" for number in range(300)]
    body = "\n        ".join(f"{name} = batch + {number}" for number, name in enumerate(names))
    code = f"""
def train(loader):
    best = 0
    for batch in loader:
        {body}
        if value299 > 7:
            best = batch
    return best
"""
    functions: dict[str, Any] = {}
    exec(code, functions)
    items = Items(2)
    functions["train"](items)
    assert items.live == [{"best"}] * 3
