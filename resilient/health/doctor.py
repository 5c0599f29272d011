"""The command `resilient doctor`, which checks whether this node can train, and says what to do if
not."""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import time
from collections.abc import Sequence
from typing import Any

import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from resilient.errors import ConfigError
from resilient.health import custom_checks
from resilient.health.checks import Check, StressResult, Verdict, is_fit, judge_stress, stress_check
from resilient.health.gpu import gpu_checks
from resilient.health.host import read_host
from resilient.health.host_verdicts import judge
from resilient.health.threads import in_thread

_STYLES = {
    Verdict.OK: "green",
    Verdict.UNKNOWN: "dim",
    Verdict.WARN: "yellow",
    Verdict.EXCLUDE: "bold red",
}
WATCH_S = 0.2  # time between the two readings, which shows whether error counters increase
STRESS_PROBE = "resilient.health.probes.stress_probe"
MAX_STRESS_S = 86400
STRESS_MARGIN_S = 120.0
"""The time that a process of the stress test gets to import torch and to set up its device."""


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    doctor = commands.add_parser(
        "doctor",
        help="check whether this node can train",
        description="Check the GPUs, the memory, the disks and the network of this node.",
        epilog="Exit code: 0 if the node can train, also with warnings; 1 if it should not; 2 if "
        "the command line is wrong.",
    )
    doctor.add_argument("--json", action="store_true", help="print the checks as a JSON list")
    doctor.add_argument(
        "--checkpoint-dir",
        default="",
        metavar="DIR",
        help="also check that this directory can be written to",
    )
    doctor.add_argument(
        "--health-check",
        action="append",
        default=[],
        metavar="WHAT",
        help="a check of your own: module:function or ./script; may be repeated",
    )
    doctor.add_argument(
        "--stress",
        type=float,
        metavar="SECONDS",
        help="also multiply matrices for this time on each GPU, or on the processors if there is "
        "no GPU, to find devices that compute wrongly or slowly",
    )
    doctor.set_defaults(command=_doctor)


def check_node(checkpoint_dir: str, own_checks: Sequence[str]) -> list[Check]:
    """Run all checks at the same time. Raise ConfigError if one of `own_checks` cannot be a
    check."""
    whats = [*own_checks, *custom_checks.entry_points()]
    for what in own_checks:
        custom_checks.refuse(what)
    runs = [custom_checks.start(what) for what in whats]
    before = read_host()
    checks = gpu_checks()
    time.sleep(WATCH_S)
    checks = judge(read_host(checkpoint_dir), before) + checks
    checks += [check for run in runs for check in run.result()]
    return checks


def stress_node(seconds: float) -> list[Check]:
    """Run the stress test on all GPUs that torch can see, or else on the processors."""
    devices = _ask_probe([], list[str], 0.0, None)
    return [devices] if isinstance(devices, Check) else stress_devices(devices, seconds)


def stress_devices(devices: Sequence[str], seconds: float) -> list[Check]:
    """Run the stress test on these devices at the same time, with one process for each."""
    slots = {device: None if device == "cpu" else index for index, device in enumerate(devices)}
    runs = {
        device: in_thread(_ask_probe, [device, str(seconds)], StressResult, seconds, slot)
        for device, slot in slots.items()
    }
    answers = {device: run.result() for device, run in runs.items()}
    results = [answer for answer in answers.values() if isinstance(answer, StressResult)]
    checks = []
    for device, slot in slots.items():
        answer = answers[device]
        checks.append(answer if isinstance(answer, Check) else judge_stress(answer, results, slot))
    return checks


def _ask_probe(arguments: list[str], kind: Any, seconds: float, slot: int | None) -> Any:
    """Return the answer of stress_probe.py as this type, or a `Check` that says what has failed."""
    command, timeout_s = [sys.executable, "-m", STRESS_PROBE, *arguments], seconds + STRESS_MARGIN_S
    try:
        answer = custom_checks.run_guarded(command, timeout_s)
        if answer is None:
            why = "the device or its driver hangs: reset the device, or restart the node"
            return stress_check(slot, f"no answer in {timeout_s:g} s", Verdict.EXCLUDE, why)
        code, out, err = answer
        if code:
            why = err.strip().rpartition("\n")[2] or "read the log of the kernel (dmesg)"
            return stress_check(slot, f"exit code {code}", Verdict.EXCLUDE, why)
        result = msgspec.json.decode(out.strip().rpartition("\n")[2], type=kind | None)
    except (OSError, msgspec.DecodeError) as error:
        return stress_check(slot, "not run", Verdict.UNKNOWN, str(error))
    why = "the device has too little free memory: end the programs that use it"
    return result or stress_check(slot, "not run", Verdict.UNKNOWN, why)


def _doctor(arguments: argparse.Namespace) -> int:
    seconds = arguments.stress
    if seconds is not None and not 0 < seconds <= MAX_STRESS_S:
        raise ConfigError(f"--stress {seconds:g}: must be more than 0 and at most {MAX_STRESS_S}")
    checks = check_node(arguments.checkpoint_dir, arguments.health_check)
    if seconds is not None:
        checks += stress_node(seconds)
    if arguments.json:
        print(json.dumps(msgspec.to_builtins(checks), indent=1))
    else:
        _print(checks)
    return 0 if is_fit(checks) else 1


def _print(checks: Sequence[Check]) -> None:
    console = Console(width=shutil.get_terminal_size((120, 24)).columns, highlight=False)
    table = Table(box=None, pad_edge=False)
    for heading in ("check", "verdict", "reading", "what to do"):
        table.add_column(heading, overflow="fold")
    for check in checks:
        name = check.name if check.slot is None else f"{check.name}[{check.slot}]"
        verdict = Text(check.verdict.value, style=_STYLES[check.verdict])
        table.add_row(Text(name), verdict, Text(check.reading), Text(check.reason))
    console.print(table)
    console.print("this node may train" if is_fit(checks) else "this node should not train")
