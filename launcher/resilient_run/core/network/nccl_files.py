"""Reads the files in which a cluster keeps its settings of NCCL.

NCCL takes a value from these files only if the variable is not set. So each default that a job
puts into the environment would silently replace a setting of the cluster.
"""

import os
import pwd
from contextlib import suppress
from pathlib import Path

SYSTEM_FILE = "/etc/nccl.conf"
OF_THE_JOB = (
    "NCCL_SOCKET_IFNAME",
    "NCCL_NVLS_ENABLE",
    "NCCL_RUNTIME_CONNECT",
    "NCCL_LOCAL_REGISTER",
    "NCCL_CUMEM_ENABLE",
)
"""The variables of NCCL for which a job has a default, or a warning."""


def take_settings() -> None:
    """Copy the values of these variables into the environment, as NCCL will do in each rank.

    From then on, they count like variables of the user. All others are left to NCCL, so that a
    script can still give them a default.
    """
    for name, value in read().items():
        if name in OF_THE_JOB:
            os.environ.setdefault(name, value)


def read() -> dict[str, str]:
    """Return the settings by name. As in NCCL's param.cc, the first value counts, and the file of
    the user comes first."""
    path, settings = os.environ.get("NCCL_CONF_FILE", ""), dict[str, str]()
    with suppress(KeyError):  # a container may have no name for its user
        path = path or os.path.join(pwd.getpwuid(os.getuid()).pw_dir, ".nccl.conf")
    for file in filter(None, (path, SYSTEM_FILE)):
        with suppress(OSError):
            for line in Path(file).read_text(errors="replace").splitlines():
                name, has_value, value = line.partition("=")
                if has_value:
                    settings.setdefault(name, value.strip())
    return settings
