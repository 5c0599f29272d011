"""Lets `torch.compile` work in a process that calls the train function more than once.

If compiled code uses a DTensor, a mesh or a process group, it has the coordinates of its rank and
the names of its groups as constants. Torch checks neither when it uses the code again, because it
does not expect the rank of a process to change.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from typing import Any

import torch
import torch.distributed as dist

from resilient.patches import around, patch


@contextmanager
def keeping_only_portable_code() -> Iterator[None]:
    """Forget all compiled code after the block, if some of it may depend on the rank.

    The kernels of Inductor stay on disk, because their keys include all constants.
    """
    from torch._dynamo.variables.builder import VariableBuilder
    from torch._functorch import config
    from torch.distributed.tensor import DTensor

    is_portable = True

    def look(wrap: Any, builder: Any, value: Any) -> Any:
        nonlocal is_portable
        if is_portable and issubclass(type(value), (DTensor, dist.DeviceMesh, dist.ProcessGroup)):
            is_portable = False
            block.callback(torch.compiler.reset)
            # The keys of this cache on disk are made before a DTensor is taken apart.
            block.enter_context(config.patch(enable_autograd_cache=False))
        return wrap(builder, value)

    with ExitStack() as block:
        # Each value that compiled code reads from outside passes this method.
        patch(VariableBuilder, "__call__", around(look), until=block)
        yield


def renew_recompile_limits(until: ExitStack) -> None:
    """Let only the compilations from now on count for the limits of recompilations.

    A class that the train function defines is a new one in each call, so its code is compiled
    again. At the limit, torch raises an error with `fullgraph=True`. Otherwise it stops compiling,
    and this rank would slow down the job and compute other bits. A reset of the compiler would also
    prevent this, but each survivor would lose all its compiled code.
    """
    convert_frame = sys.modules.get("torch._dynamo.convert_frame")
    if convert_frame is None:
        return
    num_earlier: dict[int, int] = {}  # for each compiled function

    def exceeds(below: Any, sizes: Any, compile_id: Any) -> Any:
        frame, number = compile_id.frame_id, compile_id.frame_compile_id
        num_earlier[frame] = min(num_earlier.get(frame, number), number)  # a reset begins at 0
        num_own = number - num_earlier[frame]
        own = {name: min(size, num_own) for name, size in asdict(sizes).items()}
        return below(replace(sizes, **own), replace(compile_id, frame_compile_id=num_own))

    patch(convert_frame, "exceeds_recompile_limit", around(exceeds), until=until)
