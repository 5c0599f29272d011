"""The program of a zygote that takes the place of a lost one, in a fresh interpreter."""

import socket
import sys

import msgspec

from resilient_run.core.zygote import scratch
from resilient_run.core.zygote.zygote import Launch, run_zygote, without_threads


def run_again() -> int:
    """Be the zygote of `start_again`. In each of its workers, return the code of the script."""
    fd, agent_pid, encoded = sys.argv[1:4]
    launch = msgspec.msgpack.decode(bytes.fromhex(encoded), type=Launch)
    scratch.keep(launch.scratch)
    with without_threads():
        from resilient_run.core.zygote import bootstrap

    handover = run_zygote(socket.socket(fileno=int(fd)), launch, int(agent_pid), is_first=False)
    return bootstrap.run(launch, handover)
