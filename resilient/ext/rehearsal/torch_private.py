"""The private names of torch that a rehearsal needs.

If compiled code uses a DTensor, a mesh or a process group, it has the coordinates of its rank and
the names of its groups as constants. Torch checks neither when it uses the code again, because it
does not expect the rank of a process to change.
"""

import importlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn, Self

import torch
import torch.distributed as dist

from resilient.core.patches import around, patch
from resilient.core.private_names import Feature

REHEARSAL = Feature(
    "--rehearse has no effect",
    {
        "torch/_dynamo/variables/builder": "VariableBuilder",
        "torch/_functorch/config": "enable_autograd_cache",
        "torch/testing/_internal/distributed/fake_pg": "FakeProcessGroup",
    },
)


class _RefusingStore(dist.Store):
    """Lets a new gloo group fail, instead of waiting for other ranks.

    The `FakeStore` of torch 2.16 answers with an empty address, on which gloo crashes.
    """

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise dist.DistStoreError("no other rank can join a new process group")

    set = get = add = wait = check = compare_set = _refuse

    def clone(self) -> Self:
        return self


_STORE = _RefusingStore()  # torch keeps only its part in C++ alive


def join_fake_group(rank: int, world_size: int) -> None:
    """Create a default group whose collectives return at once, without any other rank."""
    importlib.import_module("torch.testing._internal.distributed.fake_pg")  # registers the back end
    dist.init_process_group("fake", store=_STORE, rank=rank, world_size=world_size)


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
