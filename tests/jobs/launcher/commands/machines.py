"""Runs a launcher on a machine that is not at hand. It has a module of its own, so that a fork of
the warm server imports no pytest."""

import ctypes
import errno
import os
import struct

from resilient_run.commands import run
from tests.support.torchrun import run_agent

PIDFD_OPEN = 434


def with_two_sockets(launcher: str, arguments: list[str]) -> int | None:
    """Let GPU N be near the Nth core of this process. Torch does all the rest."""
    from torch.numa import binding

    def near(numa_options: object, **gpu: int) -> set[int]:  # the name differs between releases
        return {sorted(os.sched_getaffinity(0))[index] for index in gpu.values()}

    binding._get_validated_logical_cpus_to_bind_to = near
    return run_agent(arguments) if launcher == "torchrun" else run.main(arguments)


def without_pidfd(arguments: list[str]) -> int:
    """Let the kernel answer as Linux 5.2 does, with a filter of seccomp."""
    program = [
        (0x20, 0, 0, 0),  # load the number of the call
        (0x15, 1, 0, PIDFD_OPEN),  # if it is this one, skip the next instruction
        (0x06, 0, 0, 0x7FFF0000),  # allow the call
        (0x06, 0, 0, 0x00050000 | errno.ENOSYS),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *its) for its in program))
    prctl, no_new_privileges, set_seccomp = ctypes.CDLL(None).prctl, 38, 22
    assert prctl(no_new_privileges, 1, 0, 0, 0) == 0
    assert prctl(set_seccomp, 2, struct.pack("HP", len(program), ctypes.addressof(code))) == 0
    return run.main(arguments)
