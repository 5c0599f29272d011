"""The `resilient` command. It checks scripts, and reads the files of jobs.

    resilient check SCRIPT [ARGS]   test whether a script trains the same model with faults
    resilient report LOGDIR         show the faults and recoveries of a job, and the time lost
    resilient status [LOGDIR]       the same for a running job, with the step of each rank
    resilient doctor                check whether this node can train, and say what to do if not
    resilient checkpoints DIR       list the checkpoints in a directory, and check them
    resilient export CHECKPOINT OUT write the trained module to a .safetensors or .pt file
    resilient replay JOURNAL        repeat the decisions of a job with this release

The exit code is 0, or 1 if a decision or a run differs, if a checkpoint is damaged, or if the node
should not train. It is 2 after a mistake of the user, which one line describes.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib.metadata
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from resilient.check import command as check_command
from resilient.control.events import TimePassed
from resilient.control.model import Config
from resilient.errors import ConfigError
from resilient.health import doctor
from resilient.ipc import wire
from resilient.report import cli as report_cli
from resilient.report import failover_record
from resilient.report.journal import GAVE_UP, IN_BUCKET, Journal, Record, find_journal, read_journal
from resilient.report.replay import Recorded, Replayed, difference_text, fields_of_one, replay
from resilient.state.checkpoint_files import (
    UNFINISHED,
    CheckpointSummary,
    check_files,
    summaries,
)
from resilient.stderr import printable, say

SHOWN_DIFFERENCES = 10
SHOWN_UNREAD = 3
INTERRUPTED = 130  # the exit code of shells after Ctrl-C
_CHECKPOINT_ROW = "{:>10}  {:>8}  {:>10}  {:>5}  {}"


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command, and return the exit code."""
    arguments = _parser().parse_args(argv)
    command: Callable[[argparse.Namespace], int] = arguments.command
    code = 0
    try:
        code = command(arguments)
        sys.stdout.flush()
    except ConfigError as error:
        say(str(error))
        return 2
    except BrokenPipeError:  # `resilient report ... | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except KeyboardInterrupt:
        return INTERRUPTED
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="resilient", description="Checks scripts, and reports on the jobs of resilient-run."
    )
    parser.add_argument("--version", action="version", version=f"resilient {_version()}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    check_command.add_commands(commands)
    report_cli.add_commands(commands)
    doctor.add_commands(commands)
    checkpoints = commands.add_parser(
        "checkpoints",
        help="list the checkpoints in a directory, and check them",
        description="List the checkpoints in a directory, newest first.",
        epilog="Exit code: 0 if there are checkpoints; 1 if --verify finds a damaged one; 2 if "
        "there is no checkpoint, or if the command line is wrong.",
    )
    checkpoints.add_argument("directory", metavar="DIR", help="the --checkpoint-dir of a job")
    checkpoints.add_argument(
        "--verify", action="store_true", help="read every byte, and compare the checksums"
    )
    checkpoints.add_argument("--json", action="store_true", help="print a JSON list")
    checkpoints.set_defaults(command=_checkpoints)
    export = commands.add_parser(
        "export",
        help="write the trained module to a .safetensors or .pt file",
        description="Write the parameters and buffers of the module in a checkpoint to one file, "
        "which load_state_dict() accepts.",
    )
    export.add_argument(
        "checkpoint",
        metavar="CHECKPOINT",
        help="a --checkpoint-dir, of which the newest step is used, or a step-* directory in it",
    )
    export.add_argument("out", metavar="OUT", help="a .safetensors, .pt or .pth file")
    export.add_argument(
        "--object",
        default="",
        metavar="NAME",
        help="the name that the module has in job.protect(); needed if there are several modules",
    )
    export.set_defaults(command=_export)
    again = commands.add_parser(
        "replay",
        help="repeat the decisions of a real job from its journal, and show the differences",
        description="Read the events of a job from its journal, decide again with this release of "
        "resilient, and show where the decisions differ.",
        epilog="Exit code: 0 if every decision is the same, 1 if some differ, 2 if the command "
        "line or the journal is wrong.",
    )
    again.add_argument(
        "journal", metavar="JOURNAL", help="a journal, or the log directory of a job"
    )
    again.add_argument(
        "--all",
        action="store_true",
        help=f"show every difference (default: the first {SHOWN_DIFFERENCES})",
    )
    again.set_defaults(command=_replay)
    return parser


def _checkpoints(arguments: argparse.Namespace) -> int:
    if "://" in arguments.directory:
        raise ConfigError(
            "this command cannot read a URL: give the --checkpoint-dir of the job. A job checks "
            "the copy in object storage when it downloads this copy"
        )
    check: Callable[[Path], object] = check_files
    if arguments.verify:
        from resilient.state.checkpoint_reader import check  # imports torch

    found: list[CheckpointSummary] = []
    for summary in summaries(arguments.directory, check):
        if not arguments.json:
            if not found:
                print(_CHECKPOINT_ROW.format("step", "age", "size", "ranks", "state"))
            row = _CHECKPOINT_ROW.format(
                summary.step,
                _age_text(time.time() - summary.written_unix_s),
                "?" if summary.num_bytes is None else _size_text(summary.num_bytes),
                "?" if summary.num_ranks is None else summary.num_ranks,
                summary.problem or "complete",
            )
            print(printable(row), flush=True)  # to read the next one can take minutes
        found.append(summary)
    if not found:
        raise ConfigError(
            f"{arguments.directory!r} has no checkpoint: give the --checkpoint-dir of a job. This "
            "command cannot read the copies of --checkpoint-copy-to"
        )
    if arguments.json:
        print(json.dumps([dataclasses.asdict(summary) for summary in found], indent=1))
    elif not arguments.verify:
        print("Only the sizes of the files were checked. --verify also checks their contents.")
    is_damaged = any(summary.problem not in ("", UNFINISHED) for summary in found)
    return 1 if arguments.verify and is_damaged else 0


def _age_text(seconds: float) -> str:
    for unit, length_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"


def _size_text(num_bytes: int) -> str:
    for unit, length in (("GiB", 2**30), ("MiB", 2**20)):
        if num_bytes >= length:
            return f"{num_bytes / length:.1f} {unit}"
    return f"{num_bytes / 1024:.1f} KiB"


def _export(arguments: argparse.Namespace) -> int:
    from resilient.state.export import export  # the other commands do not need torch

    print(export(arguments.checkpoint, arguments.out, arguments.object))
    return 0


# ---------------------------------------------------------------- replay


def _replay(arguments: argparse.Namespace) -> int:
    path = find_journal(arguments.journal)
    journal = read_journal(path)
    config, notes = read_config(journal)
    records, of_one, more_notes = read_records(journal)
    replayed = replay(config, records)
    if not records:
        raise ConfigError(_nothing_text(journal))
    if path != arguments.journal:  # the newest journal in this directory
        print(f"journal: {path}")
    of_one += replayed.of_one
    if of_one:
        more_notes.append(
            "these fields exist in only one of the two releases, and are not compared: "
            + ", ".join(f"{name} ({_times(count)})" for name, count in sorted(of_one.items()))
        )
    try:
        for note in [*notes, *more_notes]:
            print(printable(f"note: {note}"))
        _print_differences(replayed, records, arguments.all)
    except BrokenPipeError:
        pass  # the exit code does not depend on the reader
    return 1 if replayed.differences else 0


def _print_differences(replayed: Replayed, records: Sequence[Recorded], every: bool) -> None:
    found = replayed.differences
    shown = found if every else found[:SHOWN_DIFFERENCES]
    for difference in shown:
        print(printable(difference_text(difference, records[0].now_s)))
    decided = f"{len(records)} {'decision' if len(records) == 1 else 'decisions'}"
    if not found:
        print(f"{decided}: this release decides the same")
        return
    if len(found) > len(shown):
        print(f"... and {len(found) - len(shown)} more (--all shows them)")
    later = ". The others may follow from the first one" if len(found) > 1 else ""
    first = found[0].recorded.line
    print(f"{decided}: {len(found)} differ in this release, the first at line {first}{later}")


def _nothing_text(journal: Journal) -> str:
    if journal.records or journal.num_unreadable:
        return f"{journal.path!r} has no decision that this release can read"
    return f"{journal.path!r} has no decision, because the job had not begun"


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


def read_config(journal: Journal) -> tuple[Config, list[str]]:
    """Return the configuration of the job, and notes for the user.

    The notes name fields that only this release or only the release of the job has.

    Raises:
        ConfigError: the journal has no configuration, or a value has the wrong type.
    """
    value = journal.header.get("config")
    if not isinstance(value, dict):
        raise ConfigError(f"{journal.path!r} does not have the configuration of the job")
    known = set(Config.__struct_fields__)
    try:
        config = msgspec.convert({key: value[key] for key in value if key in known}, Config)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the configuration in {journal.path!r} is damaged: {error}") from None
    notes = []
    if unknown := sorted(value.keys() - known):
        notes.append(f"options that this release does not have: {', '.join(unknown)}")
    if missing := sorted(known - value.keys()):
        notes.append(f"new options, which have their defaults: {', '.join(missing)}")
    return config, notes


def read_records(journal: Journal) -> tuple[list[Recorded], Counter[str], list[str]]:
    """Return what the replay needs from the journal.

    Returns:
        The records with decisions, the number of each field that only one of the two releases has,
        and notes for the user about the other records.
    """
    records, unread = [], []
    num_unknown = 0
    of_one: Counter[str] = Counter()
    for record in journal.records:
        if record.event is not None:
            records.append(
                Recorded(record.line, record.now_s, record.event, record.phase, record.effects)
            )
            of_one.update(fields_of_one(record.event_json, msgspec.to_builtins(record.event)))
        elif record.event_json.get("type") == failover_record.TYPE:
            try:
                inputs = failover_record.from_json(record.event_json)
            except wire.WireError as error:
                unread.append(dataclasses.replace(record, unread=str(error)))
                continue
            passed = TimePassed()  # a new leader first does what is due
            records.append(
                Recorded(record.line, record.now_s, passed, record.phase, record.effects, inputs)
            )
        elif record.unread:
            unread.append(record)
        elif record.event_json.get("type") not in (IN_BUCKET, GAVE_UP):
            num_unknown += 1
    notes = []
    if num_unknown:
        notes.append(f"events that this release does not know, and leaves out: {num_unknown}")
    if unread:
        notes.append(f"damaged events, which are left out: {len(unread)}: {_unread_text(unread)}")
    if journal.num_unreadable:
        notes.append(f"damaged lines, which are left out: {journal.num_unreadable}")
    return records, of_one, notes


def _unread_text(records: Sequence[Record]) -> str:
    texts = [f"line {record.line}, {record.unread}" for record in records[:SHOWN_UNREAD]]
    return "; ".join(texts + ["..."] * (len(records) > SHOWN_UNREAD))


def _version() -> str:
    try:
        return importlib.metadata.version("resilient-run")
    except importlib.metadata.PackageNotFoundError:
        return "of a source tree that is not installed"


if __name__ == "__main__":
    sys.exit(main())
