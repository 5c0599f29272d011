"""Proposes the tests of a list in tests/gate, from the records of `pytest --reach DIR`.

It takes the test with the most new branches for each second, until the budget is spent. The ids go
to the standard output. A branch says nothing about what a test asserts, so name the killers of the
mutants and the main job of each feature in `--given`.

    python -m tests.support.tools.choose_gate DIR --seconds 600 --given @tests/gate/quick.txt
"""

import argparse
import heapq
import json
import sys
from collections.abc import Iterator
from pathlib import Path

Records = dict[str, tuple[float, frozenset[int]]]
"""The processor time and the branches of each test."""


def read_records(directory: Path) -> Records:
    paths = sorted(directory.iterdir(), key=lambda path: path.stat().st_mtime)
    lines = (json.loads(line) for path in paths for line in path.read_text().splitlines())
    return {test: (max(cost_s, 0.01), frozenset(branches)) for test, cost_s, branches in lines}


def with_cheap_cases_joined(records: Records) -> Records:
    """Let a cheap test stand for all its cases, whose ids change more often than its name."""
    by_name: dict[str, Records] = {}
    for test, record in records.items():
        by_name.setdefault(test.partition("[")[0], {})[test] = record
    joined: Records = {}
    for name, cases in by_name.items():
        costs_s, branches = zip(*cases.values(), strict=True)
        whole = sum(costs_s), frozenset().union(*branches)
        joined |= cases if sum(costs_s) > 1 else {name: whole}
    return joined


def choose(records: Records, reached: set[int], budget_s: float) -> Iterator[str]:
    """Yield the best tests that fit the budget, and add their branches to `reached`."""
    # The merit of a test can only fall, so only that of the best one must be computed again.
    queue = [(-float("inf"), test) for test in sorted(records)]
    while queue:
        _, test = heapq.heappop(queue)
        cost_s, branches = records[test]
        merit = len(branches - reached) / cost_s
        if not merit or cost_s > budget_s:
            continue
        if queue and -merit > queue[0][0]:
            heapq.heappush(queue, (-merit, test))
            continue
        reached |= branches
        budget_s -= cost_s
        yield test


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, fromfile_prefix_chars="@")
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seconds", type=float, required=True, help="the budget of processor time")
    parser.add_argument("--given", nargs="*", default=[], help="the ids or folders that run anyway")
    args = parser.parse_args()
    records = with_cheap_cases_joined(read_records(args.directory))
    given = [its for test, its in records.items() if test.startswith(tuple(args.given))]
    reached = set().union(*(branches for _, branches in given))
    print(*sorted(choose(records, reached, args.seconds)), sep="\n")
    num_all = len(set().union(*(branches for _, branches in records.values())))
    print(f"they reach {len(reached)} of the {num_all} recorded branches", file=sys.stderr)


if __name__ == "__main__":
    main()
