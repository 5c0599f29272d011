"""Finds the cores of each local rank for `--numa-binding`, and binds a process to them.

As under torchrun, the cores are chosen outside of the workers. The choice initialises CUDA and
needs all GPUs, while a worker may see only its own, or may not run Python at all.
"""

import json
import os
from collections.abc import Collection
from contextlib import suppress

import psutil

from resilient.errors import ConfigError
from resilient_run.core.zygote.zygote import die_with_parent


def cores_by_local_rank(mode: str, num_slots: int) -> tuple[tuple[int, ...], ...]:
    """Ask torch in another process, because a process that has initialised CUDA cannot fork.

    Raises:
        ConfigError: torch cannot bind one of the ranks.
    """
    read_fd, write_fd = os.pipe()
    parent_pid = os.getpid()
    if (pid := os.fork()) == 0:
        try:
            die_with_parent(parent_pid)  # the driver may hang
            with open(write_fd, "w") as pipe:
                json.dump(_ask_torch(mode, num_slots), pipe)
        finally:
            os._exit(0)
    os.close(write_fd)
    with open(read_fd) as pipe:
        answer = json.loads(pipe.read() or '"torch gave no answer"')
    os.waitpid(pid, 0)
    if isinstance(answer, str):
        raise ConfigError(f"--numa-binding {mode}: {answer}")
    return tuple(map(tuple, answer))


def _ask_torch(mode: str, num_slots: int) -> list[list[int]] | str:
    """Return the cores of each local rank, or why torch has found none."""
    from resilient.core.torch_private.elastic import bind_to_numa_node

    allowed, found = os.sched_getaffinity(0), []
    for local_rank in range(num_slots):
        try:
            bind_to_numa_node(mode, local_rank)
        except Exception as error:
            return f"local rank {local_rank} cannot be bound: {error}"
        found.append(sorted(os.sched_getaffinity(0)))
        os.sched_setaffinity(0, allowed)  # torch chooses among the cores that the process has
    return found


def bind(pid: int, cores: Collection[int]) -> None:
    """Bind all threads of a running process and of its descendants. Any of them may just end."""
    with suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.Error):
                for thread in process.threads():
                    with suppress(OSError):
                        os.sched_setaffinity(thread.id, cores)
