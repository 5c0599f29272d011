"""Keeps the code of `torch.compile` from serving a rank for which it was not made.

If compiled code uses a DTensor, a mesh or a process group, it has the coordinates of its rank and
the names of its groups as constants. Torch checks neither when it uses the code again, because it
does not expect the rank of a process to change.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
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
