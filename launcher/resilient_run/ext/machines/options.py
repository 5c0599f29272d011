"""Checks the options for the health checks, and finds the name and the file of this machine."""

import argparse
import os
import re
import socket

from resilient.errors import ConfigError
from resilient_run.ext.machines.health import host_lists


def complete(args: argparse.Namespace) -> None:
    """Set `machine` and `machine_file`. A mistake raises a ConfigError."""
    if args.health_check or args.long_check:
        from resilient_run.ext.machines.health import custom_checks

        for what in args.health_check:
            custom_checks.refuse(what)
        for what in args.long_check:
            custom_checks.refuse(what, "--long-check")
    args.machine_file = _machine_file(args)
    args.machine = "" if args.inject else _machine_name()  # a practice must leave no record


def _machine_name() -> str:
    """Return the name of this machine for the scheduler. Slurm may know it by another name than
    its host name, and the host name in a pod is that of the pod."""
    given = os.environ.get("RESILIENT_MACHINE", "")
    if given and not re.fullmatch(host_lists.NAME, given):
        raise ConfigError(f"RESILIENT_MACHINE={given}: must have the form of a host name")
    return given or os.environ.get("SLURMD_NODENAME") or socket.gethostname()


def _machine_file(args: argparse.Namespace) -> str:
    """Return the absolute path of the machine file, or "" if there is none."""
    if not args.machine_file and args.log_dir and args.log_dir != os.devnull:
        from resilient_run.ext.machines.health.machine_file import FILE_NAME

        return os.path.abspath(os.path.join(args.log_dir, FILE_NAME))
    if args.machine_file in ("", os.devnull):
        return ""
    if os.path.exists(args.machine_file) and not os.path.isfile(args.machine_file):
        raise ConfigError(f"--machine-file {args.machine_file}: must be a file")
    return os.path.abspath(args.machine_file)
