"""The machine file, which has a line with the record of each machine. Several jobs may share it.

    n2  # 2026-03-14 faults=0 usual=0.33 it has failed the node test with n1 and n3: timed out
    n4  # 2026-03-14 faults=1 usual=0.00 needs=repair the same error came again at step 20
    # n1  # 2026-03-14 faults=1 usual=0.00

Slurm reads this as a list of hosts with comments. So only the line of a listed machine begins with
its name. A person may delete a line, or add one with a list of names. A job changes no line that a
person has written. As in host names, the letter case does not matter.
ext/machines/machine_records.py decides what is recorded.

A writer locks the file, reads it, and renames a new file over it. So a reader needs no lock.
"""

import argparse
import fcntl
import os
import re
import stat
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import date

from msgspec.structs import replace

from resilient import migration
from resilient.core.stderr import one_line, say
from resilient.errors import ConfigError
from resilient.ext.machines.messages import (
    ClearMachine,
    CountFault,
    ListMachine,
    Machine,
    MachineChange,
)
from resilient_run import values
from resilient_run.ext.machines.health.host_lists import NAME, names_in

FILE_NAME = "machines.txt"
KEEP_DAYS = 14
"""A record ends if no job has changed it for this long. No job sees a machine that the scheduler
avoids, so a repaired one would otherwise stay listed for ever."""
MAX_EVIDENCE_BYTES = 600
"""Slurm takes the rest of a line with more than 1,023 bytes for the name of a node."""
HEADER = "# The machines that resilient-run has excluded. Delete the line of a repaired machine."
VERSION = 1
"""A file without a line for its version has version 1."""
_VERSION = re.compile(r"# format version (\d{1,9})")
_RECORD = re.compile(
    rf"(?P<unlisted># )?(?P<name>{NAME})  # (?P<day>\d{{4}}-\d\d-\d\d) "
    r"faults=(?P<faults>\d{1,9}) usual=(?P<usual>\d{1,9}\.\d+)"
    r"(?P<repair> needs=repair)? ?(?P<evidence>.*)"
)

Records = dict[str, tuple[Machine, date]]
"""The records by the names of their machines, each with the day of its last change."""


def read(path: str, warn: Callable[[str], None] = say) -> dict[str, Machine]:
    """Return the records by the names of their machines. A missing file has none.

    Args:
        warn: gets a message for each line that cannot be read. The other lines still count, because
            a mistake in a shared file must not stop all jobs.

    Raises:
        OSError: the file cannot be read.
        UnsupportedFormat: a later release has written it.
    """
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            records, other_lines = _parse(file.read())
    except FileNotFoundError:
        return {}
    found = {name: machine for name, (machine, _) in records.items()}
    spelled = _speller(found)  # Slurm knows a machine by the name that a job has recorded
    for number, line in other_lines.items():
        hosts, _, comment = line.partition("#")
        evidence = _shortened(comment.strip() or "a person has added it")
        try:
            for name in map(spelled, names_in(hosts)):
                found[name] = Machine(name, evidence, needs_repair=True)
        except ValueError as error:
            warn(f"line {number} of {path} excludes no machine: {line[:60]!r}: {error}")
    return found


def record_of(name: str, found: dict[str, Machine]) -> Machine:
    """Return the record of a machine among those that `read` has found, or an empty one. A list
    may have the name without its domain."""
    records = (found.get(_speller(found)(spelling)) for spelling in (name, name.partition(".")[0]))
    known = sorted(filter(None, records), key=lambda record: not record.evidence)
    return replace(known[0] if known else Machine(name), name=name)


def listed(path: str) -> list[str]:
    """Return the names of the listed machines. Raise ConfigError if the file cannot be read."""
    try:
        return sorted(name for name, machine in read(path).items() if machine.evidence)
    except OSError as error:
        raise ConfigError(f"the machine file {path} cannot be read: {error.strerror}") from None


def update(path: str, changes: Iterable[MachineChange]) -> None:
    """Apply these changes to what the file has now. This waits while another job writes it.

    Raises:
        OSError, UnsupportedFormat: the file cannot be written. It is then as it was.
    """
    path = os.path.realpath(path)
    with _locked(path) as (text, mode):
        records, other_lines = _parse(text)
        for change in changes:
            _apply(records, change)
        in_order = sorted(
            records.values(), key=lambda record: (not record[0].evidence, record[0].name)
        )
        lines = [HEADER, f"# format version {VERSION}", *other_lines.values()]
        lines += (_line(*record) for record in in_order)
        directory, name = os.path.split(path)
        fd, new = tempfile.mkstemp(dir=directory, prefix=f".{name}.")
        try:
            with open(fd, "w", encoding="utf-8") as file:
                os.fchmod(fd, mode)  # other users may share the file
                print(*lines, sep="\n", file=file, flush=True)
                os.fsync(fd)
            os.replace(new, path)
        except OSError:
            os.unlink(new)
            raise


@contextmanager
def _locked(path: str) -> Iterator[tuple[str, int]]:
    """Hold the lock of the file, and yield its text and its permissions."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    while True:
        with open(path, "a+", encoding="utf-8", errors="replace") as file:
            with suppress(OSError):  # this file system has no locks
                fcntl.flock(file, fcntl.LOCK_EX)
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise OSError("it is not a regular file")
            if os.path.samestat(status, os.stat(path)):  # or else another job has replaced it
                file.seek(0)
                yield file.read(), stat.S_IMODE(status.st_mode)
                return


def _apply(records: Records, change: MachineChange) -> None:
    spelled = _speller(records)

    def add(name: str, num_faults: int = 0, usual_faults: float = 0.0, **listing: object) -> None:
        name = spelled(name)
        old, day = records.get(name, (Machine(name), date.today()))
        new = replace(
            old,
            num_faults=max(old.num_faults + num_faults, 0),
            usual_faults=max(old.usual_faults + usual_faults, 0.0),
            **listing,
        )
        if re.fullmatch(NAME, name):  # the name comes from another node, and reaches a shell
            # The faults of other machines must not keep a machine listed.
            records[name] = new, day if old.evidence and usual_faults else date.today()

    match change:
        case ListMachine(name, evidence, needs_repair):
            add(name, evidence=_shortened(evidence), needs_repair=needs_repair)
        case ClearMachine(name, with_faults):
            name = spelled(name)
            machine, day = records.pop(name, (Machine(name), date.today()))
            if (machine.num_faults or machine.usual_faults) and not with_faults:
                records[name] = replace(machine, evidence="", needs_repair=False), day
        case CountFault(name, others, number):
            add(name, num_faults=number)
            for other in others:
                add(other, usual_faults=number / len(others))


def _speller(names: Iterable[str]) -> Callable[[str], str]:
    """Return a function that gives a name the letter case that it has among `names`."""
    known = set(names)
    by_lower = {name.lower(): name for name in sorted(known)}
    return lambda name: name if name in known else by_lower.get(name.lower(), name)


def _parse(text: str) -> tuple[Records, dict[int, str]]:
    """Return the records that have not ended, and the lines of people by their numbers."""
    records: Records = {}
    other_lines = {}
    # A byte order mark is also in the middle of a file after `cat`, or after a write of 0.1.0.
    for number, line in enumerate(map(str.strip, text.replace("\ufeff", "").splitlines()), 1):
        if version := _VERSION.fullmatch(line):
            migration.check_version(int(version[1]), [VERSION], "the machine file")
            continue
        found = _RECORD.fullmatch(line)
        try:
            day = date.fromisoformat(found["day"] if found else "")
        except ValueError:
            if line not in ("", HEADER):
                other_lines[number] = line
            continue
        if found and (date.today() - day).days <= KEEP_DAYS:
            evidence = "" if found["unlisted"] else _shortened(found["evidence"] or "no evidence")
            counts = int(found["faults"]), float(found["usual"])
            machine = Machine(found["name"], evidence, *counts, bool(found["repair"]))
            records[machine.name] = machine, day
    return records, other_lines


def _line(machine: Machine, day: date) -> str:
    counts = f"faults={machine.num_faults} usual={machine.usual_faults:.5f}"
    line = f"{machine.name}  # {day} {counts}" + " needs=repair" * machine.needs_repair
    return f"{line} {machine.evidence}" if machine.evidence else f"# {line}"


def _shortened(evidence: str) -> str:
    return one_line(evidence).encode()[:MAX_EVIDENCE_BYTES].decode(errors="ignore")


# ---------------------------------------------------------------- the command


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    excluded = commands.add_parser(
        "excluded",
        help="print the machines that the next start should avoid",
        description="Print the excluded machines of a machine file, separated by commas, as "
        "--exclude of Slurm takes them. The line is empty if there are none, or no file yet.",
    )
    excluded.add_argument(
        "file", type=values.path, metavar="FILE", help=f"the file, such as LOGDIR/{FILE_NAME}"
    )
    excluded.set_defaults(command=_print_listed)


def _print_listed(arguments: argparse.Namespace) -> int:
    print(",".join(listed(arguments.file)))
    return 0
