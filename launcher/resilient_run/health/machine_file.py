"""The machine file, which has a line with the record of each machine. Several jobs may share it.

    n2  # 2026-03-14 faults=0 usual=0.33 it has failed the node test with n1 and n3: timed out
    n4  # 2026-03-14 faults=1 usual=0.00 needs=repair the same error came again at step 20
    # n1  # 2026-03-14 faults=1 usual=0.00

Slurm reads this as a list of hosts with comments. So only the line of a listed machine begins with
its name. A person may delete a line, or add one with a name. A job changes no line that a person
has written. decisions/hardware/machine_records.py decides what is recorded.

A writer locks the file, reads it, and renames a new file over it. So a reader needs no lock.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import stat
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import date

from msgspec.structs import replace

from resilient import migration
from resilient.errors import ConfigError
from resilient.protocol import events as ev
from resilient.protocol.model import Machine
from resilient.stderr import one_line
from resilient_run import values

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
NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}"
_RECORD = re.compile(
    rf"(?P<unlisted># )?(?P<name>{NAME})  # (?P<day>\d{{4}}-\d\d-\d\d) "
    r"faults=(?P<faults>\d{1,9}) usual=(?P<usual>\d{1,9}\.\d+)"
    r"(?P<repair> needs=repair)? ?(?P<evidence>.*)"
)
_BY_HAND = re.compile(rf"(?P<name>{NAME})\s*(#\s*(?P<evidence>.*))?")

Records = dict[str, tuple[Machine, date]]
"""The records by the names of their machines, each with the day of its last change."""


def read(path: str) -> dict[str, Machine]:
    """Return the records by the names of their machines. A missing file has none.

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
    for line in filter(None, map(_BY_HAND.fullmatch, other_lines)):
        evidence = _shortened(line["evidence"] or "a person has added it")
        found[line["name"]] = Machine(line["name"], evidence, needs_repair=True)
    return found


def listed(path: str) -> list[str]:
    """Return the names of the listed machines. Raise ConfigError if the file cannot be read."""
    try:
        return sorted(name for name, machine in read(path).items() if machine.evidence)
    except OSError as error:
        raise ConfigError(f"the machine file {path} cannot be read: {error.strerror}") from None


def update(path: str, changes: Iterable[ev.MachineChange]) -> None:
    """Apply these changes to what the file has now. This waits while another job writes it.

    Raises:
        OSError, UnsupportedFormat: the file cannot be written. It is then as it was.
    """
    path = os.path.realpath(path)
    with _locked(path) as (text, mode):
        records, other_lines = _parse(text)
        for change in changes:
            _apply(records, change)
        in_order = sorted(records.values(), key=lambda its: (not its[0].evidence, its[0].name))
        lines = [HEADER, f"# format version {VERSION}", *other_lines]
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


def _apply(records: Records, change: ev.MachineChange) -> None:
    def add(name: str, num_faults: int = 0, usual_faults: float = 0.0, **listing: object) -> None:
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
        case ev.ListMachine(name, evidence, needs_repair):
            add(name, evidence=_shortened(evidence), needs_repair=needs_repair)
        case ev.ClearMachine(name, with_faults):
            machine, day = records.pop(name, (Machine(name), date.today()))
            if (machine.num_faults or machine.usual_faults) and not with_faults:
                records[name] = replace(machine, evidence="", needs_repair=False), day
        case ev.CountFault(name, others, number):
            add(name, num_faults=number)
            for other in others:
                add(other, usual_faults=number / len(others))


def _parse(text: str) -> tuple[Records, list[str]]:
    """Return the records that have not ended, and the lines that a person has written."""
    records: Records = {}
    other_lines = []
    for line in map(str.strip, text.splitlines()):
        if version := _VERSION.fullmatch(line):
            migration.check_version(int(version[1]), VERSION, VERSION, "the machine file")
            continue
        found = _RECORD.fullmatch(line)
        try:
            day = date.fromisoformat(found["day"] if found else "")
        except ValueError:
            other_lines += [line] * (line not in ("", HEADER))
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
