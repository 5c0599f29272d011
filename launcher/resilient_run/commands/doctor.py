"""The command `resilient doctor`, which checks whether this node can train, and says what to do if
not."""

import argparse
import json
import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress

import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from resilient.core.places import is_url, place_of
from resilient.core.places.place import try_out
from resilient_run import values
from resilient_run.core.threads import in_thread
from resilient_run.ext.machines.health import custom_checks, plugins
from resilient_run.ext.machines.health.checks import is_fit
from resilient_run.ext.machines.health.gpu import gpu_checks
from resilient_run.ext.machines.health.host import TIMEOUT_S, read_host
from resilient_run.ext.machines.health.host_verdicts import judge
from resilient_run.ext.machines.health.links import Links, read_links
from resilient_run.health.checks import Check, HealthVerdict

_STORAGE_TIMEOUT_S = 120.0
_DAY_S = 86_400.0
_STYLES = {
    HealthVerdict.OK: "green",
    HealthVerdict.UNKNOWN: "dim",
    HealthVerdict.WARN: "yellow",
    HealthVerdict.EXCLUDE: "bold red",
}


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    doctor = commands.add_parser(
        "doctor",
        help="check whether this node can train",
        description="Check the GPUs, the links, the memory and the disks of this node.",
        epilog="Exit code: 0 if the node can train, also with warnings; 1 if it should not; 2 if "
        "the command line is wrong, or if a check of your own cannot run.",
    )
    doctor.add_argument("--json", action="store_true", help="print the checks as a JSON list")
    doctor.add_argument(
        "--checkpoint-dir",
        type=values.path,
        metavar="DIR",
        help="also check that this directory or URL can hold checkpoints",
    )
    doctor.add_argument(
        "--health-check",
        type=custom_checks.read_name,
        action="append",
        default=[],
        metavar="WHAT",
        help="a check of your own: module:function or ./script; may be repeated",
    )
    doctor.add_argument(
        "--long-check",
        type=custom_checks.read_name,
        action="append",
        default=[],
        metavar="WHAT",
        help="the same for a check that takes minutes or needs the GPUs; it may take a day here",
    )
    doctor.add_argument(
        "--node-test",
        nargs=argparse.REMAINDER,
        help="also test the links and the devices together with other nodes. Run the command on "
        "each node. Options of resilient-run may follow, such as --nnodes and --rdzv-endpoint, "
        "which srun makes unnecessary",
    )
    doctor.set_defaults(command=_doctor)


def check_node(
    checkpoint_dir: str, own_checks: Sequence[str], long_checks: Sequence[str]
) -> list[Check]:
    """Run all checks at the same time, and then the long ones.

    Raises:
        ConfigError: one of the user's checks cannot run.
    """
    whats = [*own_checks, *plugins.entry_points()]
    for what in own_checks:
        custom_checks.refuse(what)
    for what in long_checks:
        custom_checks.refuse(what, "--long-check")
    runs = [custom_checks.start(what) for what in whats]
    host = read_host("" if is_url(checkpoint_dir) else checkpoint_dir)
    checks = judge(host) + gpu_checks(host.memory_bytes)
    if checkpoint_dir and is_fit(checks):
        checks += _storage_checks(checkpoint_dir)
    with suppress(OSError):
        checks += Links().checks(in_thread(read_links).result(TIMEOUT_S), os.environ, 0.0)
    checks += [check for run in runs for check in run.result()]
    custom_checks.refuse_failed(checks)
    long_run = custom_checks.LongChecks(long_checks, _DAY_S)
    found = long_run.result.result() or {}
    long_run.stop()
    checks += [check for checks_of_one in found.values() for check in checks_of_one]
    custom_checks.refuse_failed(checks)
    return checks


def _storage_checks(directory: str) -> list[Check]:
    """Try the storage as a job does at its start. A directory that works has its check already."""
    try:
        in_thread(try_out, place_of(directory)).result(_STORAGE_TIMEOUT_S)
    except OSError as error:
        reading = f"{directory}: {getattr(error, 'strerror', '') or 'it does not answer'}"
        why = "checkpoints cannot be written: repair this, or use another --checkpoint-dir"
        return [Check("storage", reading, HealthVerdict.EXCLUDE, why)]
    return [Check("storage", directory, HealthVerdict.OK)] if is_url(directory) else []


def _doctor(arguments: argparse.Namespace) -> int:
    directory = arguments.checkpoint_dir or ""
    if arguments.node_test is not None:
        options = [f"--health-check={what}" for what in arguments.health_check]
        options += [f"--long-check={what}" for what in arguments.long_check]
        options += [f"--checkpoint-dir={directory}"] * bool(directory) + ["--json"] * arguments.json
        command = [
            sys.executable,
            "-m",
            "resilient_run.commands.doctor_nodes",
            *options,
            *arguments.node_test,
        ]
        os.execv(sys.executable, command)
    checks = check_node(directory, arguments.health_check, arguments.long_check)
    last_line = "this node may train" if is_fit(checks) else "this node should not train"
    show(checks, last_line, as_json=arguments.json)
    return 0 if is_fit(checks) else 1


def show(checks: Sequence[Check], last_line: str, *, as_json: bool) -> None:
    """Print the checks as a table with a line below it, or as a JSON list."""
    if as_json:
        print(json.dumps(msgspec.to_builtins(checks), indent=1))
        return
    console = Console(width=shutil.get_terminal_size((120, 24)).columns, highlight=False)
    table = Table(box=None, pad_edge=False)
    for heading in ("check", "verdict", "reading", "what to do"):
        table.add_column(heading, overflow="fold")
    for check in checks:
        name = check.name if check.slot is None else f"{check.name}[{check.slot}]"
        verdict = Text(check.verdict.value, style=_STYLES[check.verdict])
        table.add_row(Text(name), verdict, Text(check.reading), Text(check.reason))
    console.print(table)
    console.print(last_line)
