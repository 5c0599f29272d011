"""`resilient verify RUN_A [RUN_B]`: finds the first step and value in which two runs differ.

`resilient-run --fingerprint-every=N` records the fingerprints. If a step was repeated after a
fault, the values of the newest generation count. They must be equal on all ranks and in both runs,
also if the runs have different world sizes.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterable
from dataclasses import dataclass, field

from resilient.errors import ConfigError
from resilient.report.journal import UNREADABLE, find_journal, lines_of
from resilient.stderr import printable

DIRECTORY = "fingerprints"
VERSION = 1
SHOWN_NAMES = 10
SHOWN_STEPS = 5


@dataclass
class Step:
    """The fingerprints of one step in one generation.

    Attributes:
        values: fingerprint by name, from the lowest rank that has this name.
        split: names with different fingerprints on different ranks.
    """

    generation: int
    values: dict[str, str] = field(default_factory=dict)
    split: list[str] = field(default_factory=list)
    _ranks: dict[str, int] = field(default_factory=dict)

    def add(self, rank: int, values: dict[str, str]) -> None:
        for name, value in values.items():
            known = self.values.get(name)
            if known is not None and known != value and name not in self.split:
                self.split.append(name)
            if known is None or rank < self._ranks[name]:
                self.values[name], self._ranks[name] = value, rank


@dataclass
class RecordedRun:
    """The fingerprints of one run.

    Attributes:
        steps: by number, from the newest generation.
        changed: names of the values that differed when a step was repeated, by step.
        healed: names of the values that differed between ranks before a step was repeated.
        world_sizes: of the generations in their order. Equal neighbours count once.
    """

    path: str
    steps: dict[int, Step] = field(default_factory=dict)
    changed: dict[int, list[str]] = field(default_factory=dict)
    healed: dict[int, list[str]] = field(default_factory=dict)
    world_sizes: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Parting:
    """The first difference between two runs.

    Attributes:
        names: of the values that differ.
        only_a, only_b: names that only one of the runs has.
    """

    step: int
    names: list[str]
    only_a: list[str] = field(default_factory=list)
    only_b: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Comparison:
    """The result of the comparison of two runs.

    Attributes:
        steps: that both runs have recorded, ascending.
        num_values: compared in each step.
        parting: the first difference. None: the runs are equal.
        cut_apart: the first step at which the runs are sharded differently. Only the steps before
            it were compared. None: there is no such step.
    """

    steps: list[int]
    num_values: int
    parting: Parting | None
    cut_apart: int | None = None


def read_run(directory: str) -> RecordedRun:
    """Return the fingerprints of the newest run in a log directory.

    Args:
        directory: the log directory, or the directory with the fingerprints.

    Raises:
        ConfigError: there are no fingerprints, or they cannot be read.
    """
    place = directory
    if os.path.basename(os.path.normpath(directory)) != DIRECTORY:
        place = os.path.join(os.path.dirname(find_journal(directory)), DIRECTORY)
    try:
        names = sorted(name for name in os.listdir(place) if name.endswith(".jsonl"))
    except OSError:
        names = []
    steps: dict[tuple[int, int], Step] = {}
    sizes: dict[int, int] = {}
    for name in names:
        _read_file(os.path.join(place, name), steps, sizes)
    if not steps:
        raise ConfigError(
            f"no fingerprints were recorded in {directory!r}: run it with "
            "resilient-run --fingerprint-every=1 --log-dir DIR"
        )
    run = RecordedRun(directory)
    for (number, _), step in sorted(steps.items()):
        before = run.steps.get(number)
        if before is not None:
            names = _differing(before.values, step.values)
            if names:
                run.changed[number] = names
            if before.split:
                run.healed[number] = before.split
        run.steps[number] = step
    for _, size in sorted(sizes.items()):
        if run.world_sizes[-1:] != [size]:
            run.world_sizes.append(size)
    return run


def compare(a: RecordedRun, b: RecordedRun) -> Comparison:
    """Compare the steps that both runs have recorded.

    Raises:
        ConfigError: there is no such step, or no value has the same name in both runs.
    """
    steps = sorted(a.steps.keys() & b.steps.keys())
    if not steps:
        raise ConfigError(
            f"no step was recorded in both runs: {a.path!r} has {_spans(a.steps)}, {b.path!r} has "
            f"{_spans(b.steps)}"
        )
    num_values = 0
    for number in steps:
        ours, theirs = a.steps[number].values, b.steps[number].values
        common = ours.keys() & theirs.keys()
        if not ours or not theirs:
            path = (b if ours else a).path
            raise ConfigError(f"nothing to compare in {path!r}: its job protects no state")
        if not common and min(ours).startswith("shard ") and min(theirs).startswith("shard "):
            # Ranks of another mesh hold other pieces of the same tensors.
            before = [step for step in steps if step < number]
            if not before:
                raise ConfigError(
                    f"the runs cut their state into other shards from step {number} on "
                    f"({min(ours)!r}, {min(theirs)!r}): only runs on the same mesh can be compared"
                )
            return Comparison(before, num_values, None, cut_apart=number)
        if not common:
            raise ConfigError(
                f"the runs have no value of the same name at step {number} ({min(ours)!r} in one, "
                f"{min(theirs)!r} in the other): they are not of the same model"
            )
        num_values = max(num_values, len(common))
        names = _differing(ours, theirs)
        only_a = [name for name in ours if name not in theirs]
        only_b = [name for name in theirs if name not in ours]
        if names or only_a or only_b:
            return Comparison(steps, num_values, Parting(number, names, only_a, only_b))
    return Comparison(steps, num_values, None)


def split_of(run: RecordedRun) -> Parting | None:
    """Return the first difference between the ranks of a run, or None."""
    for number in sorted(run.steps):
        if run.steps[number].split:
            return Parting(number, run.steps[number].split)
    return None


def _differing(ours: dict[str, str], theirs: dict[str, str]) -> list[str]:
    return [name for name, value in ours.items() if theirs.get(name, value) != value]


def _read_file(path: str, steps: dict[tuple[int, int], Step], sizes: dict[int, int]) -> None:
    try:
        with open(path, "rb") as file:
            *lines, _ = lines_of(file)  # the last line may be incomplete
    except OSError as error:
        raise ConfigError(f"cannot read {path!r}: {error.strerror}") from None
    heading: tuple[int, int, list[str]] | None = None
    for number, line in enumerate(lines, start=1):
        try:
            entry = json.loads(line)
            if "names" in entry:
                if entry["version"] != VERSION:
                    raise ConfigError(
                        f"{path!r} is of version {entry['version']!r}; this release reads {VERSION}"
                    )
                names = [printable(name) for name in entry["names"]]
                heading = (int(entry["rank"]), int(entry["generation"]), names)
                sizes[heading[1]] = int(entry["world_size"])
                continue
            if heading is None:
                raise ValueError("no line with names before it")
            rank, generation, names = heading
            values = dict(zip(names, entry["values"], strict=True))
            step = int(entry["step"])
        except UNREADABLE as error:
            raise ConfigError(
                f"{path!r}, line {number}, is no record of fingerprints: {error}"
            ) from None
        steps.setdefault((step, generation), Step(generation)).add(rank, values)


# ---------------------------------------------------------------- the command


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    verify = commands.add_parser(
        "verify",
        help="find the first step and tensor in which two runs differ",
        description="Compare the checksums that resilient-run --fingerprint-every N has recorded: "
        "those of the ranks in each run, and those of two runs, step by step.",
        epilog="Exit code: 0 if all bits are equal, 1 if something differs, 2 if there is nothing "
        "to compare.",
    )
    verify.add_argument("run_a", metavar="RUN_A", help="the log directory of a job")
    verify.add_argument(
        "run_b", metavar="RUN_B", nargs="?", help="the log directory of another job"
    )
    verify.set_defaults(command=_verify)


def _verify(arguments: argparse.Namespace) -> int:
    runs = [read_run(path) for path in (arguments.run_a, arguments.run_b) if path is not None]
    is_equal = True
    for run in runs:
        sizes = " then ".join(map(str, run.world_sizes))
        print(f"{run.path}: {_spans(run.steps)}; world size {sizes}")
        split = split_of(run)
        if split is not None:
            is_equal = False
            print(f"  step {split.step}: its ranks differ in {_listed(split.names)}")
        texts = [
            (n, f"step {n}: its ranks differed in {_listed(names)} before it was done again")
            for n, names in run.healed.items()
        ]
        texts += [
            (n, f"step {n} was done again, and differs in {_listed(names)}")
            for n, names in run.changed.items()
        ]
        for _, text in sorted(texts)[:SHOWN_STEPS]:
            print(f"  {text}")
        if len(texts) > SHOWN_STEPS:
            print(f"  and {len(texts) - SHOWN_STEPS} more lines of steps that were done again")
    if len(runs) == 2:
        found = compare(*runs)
        print(f"compared: {len(found.steps)} steps, {found.num_values} values each")
        parting = found.parting
        if parting is not None:
            is_equal = False
            if parting.names:
                print(f"step {parting.step}: the runs part in {_listed(parting.names)}")
                if parting.step == found.steps[0]:
                    print("  did they begin alike? the factory given to job.build() has to seed")
            for path, names in zip((runs[0], runs[1]), (parting.only_a, parting.only_b),
                                   strict=True):  # fmt: skip
                if names:
                    print(f"step {parting.step}: only {path.path} has {_listed(names)}")
        if found.cut_apart is not None:
            print(f"from step {found.cut_apart} on their state is in other shards: not compared")
    print("equal" if is_equal else "not equal")
    return 0 if is_equal else 1


def _listed(names: list[str]) -> str:
    more = len(names) - SHOWN_NAMES
    return ", ".join(names[:SHOWN_NAMES]) + (f" and {more} more" if more > 0 else "")


def _spans(steps: Iterable[int]) -> str:
    numbers = sorted(steps)
    return f"{len(numbers)} steps, {numbers[0]} to {numbers[-1]}"
