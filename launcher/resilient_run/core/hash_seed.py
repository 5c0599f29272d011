"""Gives all processes of a job the same seed for the hashes of strings, in each of its starts.

The order of a set follows from these hashes. If a script numbers its labels in such an order, a new
process with another seed would continue the training with other labels. A constant needs neither
an agreement among the nodes nor a place in the checkpoint.

Python reads the seed only when it starts, and the workers are forks of the launcher. So the
launcher itself must start with it. All other processes inherit the variable.
"""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

_VARIABLE = "PYTHONHASHSEED"


def with_hash_seed(environment: Mapping[str, str]) -> dict[str, str]:
    """Return these variables with the seed of a job, unless the user has chosen one."""
    return {**environment, _VARIABLE: environment.get(_VARIABLE) or "0"}


def restart_with_hash_seed() -> None:
    """Execute the command of this process again, unless it has begun with a seed."""
    if os.environ.get(_VARIABLE):
        return
    command = [sys.executable, *sys.orig_argv[1:]]
    with suppress(OSError):
        # A script that was executed by its name must keep this name in `ps` and `pkill`.
        if Path("/proc/self/comm").read_text().rstrip() == Path(sys.argv[0]).name:
            command = sys.argv
    os.execve(command[0], command, with_hash_seed(os.environ))
