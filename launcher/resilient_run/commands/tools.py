"""The `resilient` command. It runs programs, checks scripts, and reads the files of jobs.

    resilient adapt -- COMMAND      run a program that starts torchrun itself, with recovery
    resilient check SCRIPT [ARGS]   test whether a script trains the same model with faults
    resilient report LOGDIR         show the incidents of a training, and the time lost
    resilient status [LOGDIR]       the same for a running job, with the step of each rank
    resilient drain NODE [LOGDIR]   take a node out of a running job, without losing a step
    resilient save [LOGDIR]         write a checkpoint of a running job now, and print its path
    resilient update [LOGDIR]       give a running job the code that is on disk now
    resilient plan --nodes N        estimate what failures will cost a job, and how to set it up
    resilient doctor                check whether this node can train, and say what to do if not
    resilient doctor --node-test    the same for several nodes, with the links between them
    resilient excluded FILE         print the machines that the next start should avoid
    resilient checkpoints DIR       list the checkpoints in a directory, and check them
    resilient export CHECKPOINT OUT write the trained module to a .safetensors or .pt file

The exit code is 0, or 1 if a run differs, if a checkpoint is damaged, if the node should not train,
if it cannot leave, or if the job cannot save or keeps its old code. It is 2 after a mistake of the
user, which one line describes. It is 3 if the result of a save or an update is not known.
`resilient adapt` has the exit code of its job or its program.
"""

import argparse
import dataclasses
import json
import os
import sys
import time
from collections.abc import Callable, Sequence

from resilient import __version__
from resilient.core.places import Place, place_of
from resilient.core.state.disk.checkpoint_catalog import CheckpointSummary, FolderStatus, summaries
from resilient.core.state.disk.checkpoint_files import check_files
from resilient.core.stderr import printable, say
from resilient.errors import ConfigError
from resilient_run import values
from resilient_run.commands import control, doctor, plan, report
from resilient_run.commands.adapt import command as adapt_command
from resilient_run.commands.check import command as check_command
from resilient_run.ext.machines.health import machine_file

INTERRUPTED = 130  # the exit code of shells after Ctrl-C
_CHECKPOINT_ROW = "{:>10}  {:>8}  {:>10}  {:>5}  {}"


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command, and return the exit code."""
    code = 0
    try:
        code = _run(list(sys.argv[1:] if argv is None else argv))
        sys.stdout.flush()
    except ConfigError as error:
        say(str(error))
        return 2
    except BrokenPipeError:  # `resilient report ... | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except KeyboardInterrupt:
        return INTERRUPTED
    return code


def _run(words: list[str]) -> int:
    if words[:1] == ["adapt"] and words[1:2] not in (["-h"], ["--help"]):
        return adapt_command.main(words[1:])
    arguments = _parser().parse_args(words)
    arguments.words = words
    command: Callable[[argparse.Namespace], int] = arguments.command
    return command(arguments)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="resilient",
        description="Runs programs, checks scripts, and reports on the jobs of resilient-run.",
    )
    parser.add_argument("--version", action="version", version=f"resilient {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    adapt_command.add_commands(commands)
    check_command.add_commands(commands)
    report.add_commands(commands)
    control.add_commands(commands)
    plan.add_commands(commands)
    doctor.add_commands(commands)
    machine_file.add_commands(commands)
    checkpoints = commands.add_parser(
        "checkpoints",
        help="list the checkpoints in a directory, and check them",
        description="List the checkpoints in a directory, latest first.",
        epilog="Exit code: 0 if there are checkpoints; 1 if --verify finds a damaged one; 2 if "
        "there is no checkpoint, or if the command line is wrong.",
    )
    checkpoints.add_argument(
        "directory",
        type=values.path,
        metavar="DIR",
        help="the --checkpoint-dir or --checkpoint-copy-to of a job",
    )
    checkpoints.add_argument(
        "--verify", action="store_true", help="read every byte, and compare the checksums"
    )
    checkpoints.add_argument("--json", action="store_true", help="print a JSON list")
    checkpoints.set_defaults(command=_checkpoints)
    export = commands.add_parser(
        "export",
        help="write the trained module, or another protected object, to a .safetensors or .pt file",
        description="Write a protected object in a checkpoint to one file, which its "
        "load_state_dict() accepts. By default, this is the only module. A model of transformers "
        "or PEFT can also become a directory for from_pretrained().",
    )
    export.add_argument(
        "checkpoint",
        type=values.path,
        metavar="CHECKPOINT",
        help="a --checkpoint-dir, of which the latest step is used, or a step-* directory in it",
    )
    export.add_argument(
        "out",
        type=values.path,
        metavar="OUT",
        help="a .safetensors, .pt or .pth file, or a directory",
    )
    export.add_argument(
        "--object",
        default="",
        metavar="NAME",
        help="the name that the object has in job.protect(); needed unless it is the only module",
    )
    export.add_argument(
        "--allow-incomplete",
        action="store_true",
        help="write the file even if it lacks a part of the state, such as the result of a hook",
    )
    export.set_defaults(command=_export)
    return parser


def _checkpoints(arguments: argparse.Namespace) -> int:
    check: Callable[[Place], object] = check_files
    if arguments.verify:
        from resilient.core.state.disk.checkpoint_reader import check  # imports torch

    found: list[CheckpointSummary] = []
    for summary in summaries(arguments.directory, check):
        if not arguments.json:
            if not found:
                print(_CHECKPOINT_ROW.format("step", "age", "size", "ranks", "state"))
            print(_row_of(summary), flush=True)  # to read the next one can take minutes
        found.append(summary)
    if not found:
        why = "has no checkpoint" if place_of(arguments.directory).exists() else "does not exist"
        raise ConfigError(f"{arguments.directory!r} {why}: give the --checkpoint-dir of a job")
    if arguments.json:
        print(json.dumps([dataclasses.asdict(summary) for summary in found], indent=1))
    elif not arguments.verify:
        print("Only the sizes of the files were checked. --verify also checks their contents.")
    if arguments.verify and not all(summary.is_supported for summary in found):
        return 2
    is_damaged = any(
        summary.problem not in {status.value for status in FolderStatus} for summary in found
    )
    return 1 if arguments.verify and is_damaged else 0


def _row_of(summary: CheckpointSummary) -> str:
    written_unix_s = summary.written_unix_s
    row = _CHECKPOINT_ROW.format(
        summary.step,
        "?" if written_unix_s is None else _age_text(time.time() - written_unix_s),
        "?" if summary.num_bytes is None else _size_text(summary.num_bytes),
        "?" if summary.num_ranks is None else summary.num_ranks,
        summary.problem or "complete",
    )
    return printable(row)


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
    from resilient_run.commands.export import export  # the other commands do not need torch

    paths = arguments.checkpoint, arguments.out
    print(export(*paths, arguments.object, allow_incomplete=arguments.allow_incomplete))
    return 0


if __name__ == "__main__":
    sys.exit(main())
