"""Notices that a script uses symmetric memory, in which a kernel waits for other GPUs directly."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from resilient.core.patches import around, patch


def at_first_use(call: Callable[[], None]) -> None:
    """Make this call once, before torch first allocates or registers symmetric memory.

    FSDP2, asynchronous tensor parallelism and the code of Inductor all come through these methods.
    """
    patches = ExitStack()

    def use(below: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        patches.close()
        call()
        return below(*args, **kwargs)

    def register(below: Callable[..., Any], backend: Any, pool: Any, symm: bool = False) -> Any:
        return use(below, backend, pool, symm) if symm else below(backend, pool, symm)

    c10d: Any = torch._C._distributed_c10d
    for name in ("empty_strided_p2p", "get_mempool_allocator", "rendezvous"):
        patch(c10d._SymmetricMemory, name, around(use), until=patches)
    if hasattr(c10d.ProcessGroup, "new_window"):
        patch(c10d.ProcessGroup, "new_window", around(use), until=patches)
    for kind in {getattr(c10d, name, None) for name in ("ProcessGroupNCCL", "ProcessGroupNCCL2")}:
        if hasattr(kind, "register_mem_pool"):
            patch(kind, "register_mem_pool", around(register), until=patches)
