"""The command `python -m tests.simulation`, which simulates one job for each seed and checks its
promises.

A run depends only on its seed, so the line about a failure names the command that repeats it. Only
this module uses a real clock, to print how long the simulation took, and several processes
(`--jobs`). Neither can influence a run.
"""

import argparse
import functools
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing import get_context
from random import Random
from typing import Any

from resilient.core.stderr import say
from resilient.errors import ConfigError
from tests.simulation.faults.families import FAMILIES
from tests.simulation.run import Result, run
from tests.simulation.show import show
from tests.simulation.shrink import shrink

DEFAULT_SEEDS = "0:100"
DEFAULT_NUM_NODES = 8
MAX_SEEDS_AT_ONCE = 16
MAX_SEEDS = 10_000_000
MAX_JOBS = 256
MIXED_NUM_NODES = (1, 2, 2, 3, 3, 3, 4, 4, 5, 8)
"""Small clusters are fast, and more often lose their last copy or their only leader."""

Simulate = Callable[..., Result]
"""`run.run` for a cluster of some size. It takes the seed, and optionally `faults=`."""


@dataclass(frozen=True)
class RunSummary:
    """What is printed about one run. It is small, because it may come from another process.

    Attributes:
        outcome: the outcome of the job, or "not ended".
        checker: the check whose promise was broken; None if all promises were kept.
        text: one line about it.
        trace: everything that happened, if it was requested.
    """

    seed: int
    outcome: str
    sim_s: float
    trace_hash: str
    checker: str | None = None
    text: str = ""
    trace: tuple[str, ...] = ()


def main(argv: Sequence[str] | None = None) -> int:
    try:
        return _run(_parser().parse_args(argv))
    except ConfigError as error:
        say(str(error))
        return 2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation",
        description="Simulate one job for each seed, and print those in which a check fails. A job "
        "may end if its faults leave no other way, so this is no failure.",
        epilog="Exit code: 0 if no check failed, 1 if one did or after Ctrl-C, 2 if the command "
        "line is wrong.",
    )
    seeds = parser.add_mutually_exclusive_group()
    seeds.add_argument(
        "--seeds",
        metavar="FIRST:END",
        type=_seeds,
        default=_seeds(DEFAULT_SEEDS),
        help=f"the seeds FIRST to END-1, or a single seed (default: {DEFAULT_SEEDS})",
    )
    seeds.add_argument(
        "--seed", metavar="N", type=_seeds, dest="seeds", help="simulate only this seed"
    )
    parser.add_argument(
        "--nodes",
        metavar="N",
        type=int,
        default=DEFAULT_NUM_NODES,
        help=f"number of nodes of the simulated cluster (default: {DEFAULT_NUM_NODES})",
    )
    families = parser.add_mutually_exclusive_group()
    families.add_argument(
        "--mixed", action="store_true", help="let each seed choose its family and number of nodes"
    )
    for name, (_, added) in FAMILIES.items():
        families.add_argument(
            f"--{name}", dest="family", action="store_const", const=name, help=f"add {added}"
        )
    parser.add_argument(
        "--jobs", metavar="N", type=int, default=1, help="number of processes (default: 1)"
    )
    parser.add_argument(
        "--trace", action="store_true", help="print everything that happens; needs a single seed"
    )
    parser.add_argument("--hash", action="store_true", help="print the hash of each trace")
    parser.add_argument(
        "--shrink",
        action="store_true",
        help="search for the fewest faults with which a job still fails",
    )
    return parser


def _seeds(text: str) -> range:
    """Parse a text like "7" or "0:500"."""
    first, colon, end = text.partition(":")
    try:
        seeds = range(int(first), int(end) if colon else int(first) + 1)
    except ValueError:
        seeds = range(0)
    if not seeds or seeds[0] < 0:
        raise argparse.ArgumentTypeError(f"no seeds in {text!r}: give N, or FIRST:END")
    if seeds[-1] - seeds[0] >= MAX_SEEDS:
        raise argparse.ArgumentTypeError(f"{text!r} is more than {MAX_SEEDS} seeds")
    return seeds


def _run(arguments: argparse.Namespace) -> int:
    seeds: range = arguments.seeds
    if arguments.nodes < 1 or arguments.jobs < 1:
        raise ConfigError("--nodes and --jobs must be at least 1")
    if arguments.trace and len(seeds) > 1:
        raise ConfigError("--trace needs a single seed: use --seed N")
    if arguments.family == "machines" and arguments.nodes < 3:
        raise ConfigError("--machines needs at least 3 nodes")
    given = None if arguments.mixed else (arguments.nodes, arguments.family)
    simulate = functools.partial(_simulate, given)
    began_s = time.monotonic()
    summaries: list[RunSummary] = []
    try:
        with suppress(KeyboardInterrupt):
            for summary in _summaries(simulate, seeds, arguments.jobs, arguments.trace):
                summaries.append(summary)
                if arguments.trace:
                    print("\n".join(summary.trace))
                if arguments.hash:
                    print(f"{summary.seed} {summary.trace_hash}", flush=True)
                if summary.checker is not None:
                    print(_failure_text(summary, *(given or _mixed(summary.seed))), flush=True)
                    if arguments.shrink:
                        print(_shrunk_text(simulate, summary.seed), flush=True)
        if arguments.shrink and not _num_failed(summaries):
            print("every promise was kept: there is nothing to shrink")
        print(_totals_text(summaries, time.monotonic() - began_s))
        if num_left := len(seeds) - len(summaries):
            print(f"{num_left} seeds have not run, from {seeds[len(summaries)]} on")
            return 1
    except BrokenPipeError:
        pass  # nobody reads the output any more, so stop here
    return 1 if _num_failed(summaries) else 0


def _mixed(seed: int) -> tuple[int, str]:
    """Return the number of nodes and the family of a seed. Every fourth seed has no family."""
    rng = Random(f"{seed}/mixed")
    family = "" if rng.random() < 0.25 else rng.choice(list(FAMILIES))
    return max(rng.choice(MIXED_NUM_NODES), 3 * (family == "machines")), family


def _simulate(given: tuple[int, str] | None, seed: int, **options: Any) -> Result:
    num_nodes, family = given or _mixed(seed)
    return run(seed, num_nodes=num_nodes, family=family or "", **options)


def _num_failed(summaries: Sequence[RunSummary]) -> int:
    return sum(summary.checker is not None for summary in summaries)


def _summaries(
    simulate: Simulate, seeds: range, num_jobs: int, trace: bool
) -> Iterator[RunSummary]:
    """Yield the results in the order of the seeds, whichever run ends first."""
    summarize = functools.partial(_summarize, simulate, trace=trace)
    if num_jobs == 1 or len(seeds) == 1:
        yield from map(summarize, seeds)
        return
    at_once = max(1, min(MAX_SEEDS_AT_ONCE, len(seeds) // (4 * num_jobs)))
    with ProcessPoolExecutor(min(num_jobs, MAX_JOBS, len(seeds)), get_context("fork")) as pool:
        yield from pool.map(summarize, seeds, chunksize=at_once)


def _summarize(simulate: Simulate, seed: int, *, trace: bool) -> RunSummary:
    result = simulate(seed)
    outcome = "not ended" if result.outcome is None else result.outcome.value
    shown = tuple(result.trace) if trace else ()
    summary = RunSummary(seed, outcome, result.sim_s, result.trace_hash, trace=shown)
    if result.violation is None:
        return summary
    seen = result.violation.text.strip().splitlines() or [""]
    # The last line of a traceback names the error.
    text = f"{seen[-1]}, at {result.violation.time_s:.3f} s"
    return replace(summary, checker=result.violation.checker, text=text)


# ---------------------------------------------------------------- texts


def _failure_text(summary: RunSummary, num_nodes: int, family: str) -> str:
    option = f" --{family}" if family else ""
    return (
        f"seed {summary.seed}: {summary.checker}: {summary.text}; "
        f"repeat: {repeat_command(summary.seed, num_nodes)}{option}"
    )


def repeat_command(seed: int, num_nodes: int) -> str:
    return f"python -m tests.simulation --seed {seed} --nodes {num_nodes} --trace"


def _shrunk_text(simulate: Simulate, seed: int) -> str:
    whole = simulate(seed)
    shrunk = shrink(simulate, seed, whole)
    head = f"fewest faults found: {len(shrunk.faults)} of {len(whole.faults)}"
    faults = [f"  {show(fault)}" for fault in shrunk.faults]
    return "\n".join([head, *faults, "trace with these:", *(f"  {t}" for t in shrunk.trace)])


def _totals_text(summaries: Sequence[RunSummary], wall_s: float) -> str:
    outcomes = Counter(summary.outcome for summary in summaries)
    listing = ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items()))
    sim_s = sum(summary.sim_s for summary in summaries)
    return (
        f"{len(summaries)} {'seed' if len(summaries) == 1 else 'seeds'}: "
        f"{_num_failed(summaries)} failed; "
        f"{sim_s:.0f} s simulated in {wall_s:.1f} s; {listing}"
    )
