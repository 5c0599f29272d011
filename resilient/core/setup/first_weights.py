"""Decides which tensors the constructor of `DistributedDataParallel` (DDP) broadcasts.

At the beginning of a job, DDP gives all ranks the weights of rank 0. After a fault, `job.protect`
overwrites them, so the broadcast would only cost time and memory. But the ranks may have different
seeds, and the set-up may use the weights after DDP, for example to copy a reference model. This
copy must come out as it did the first time. So there are two rules:

1. The broadcast is left out unless a set-up has needed it: it has changed a tensor on some rank,
   and this rank has then used the tensor or has not protected it.
2. A tensor is left out if any rank keeps its trained state in it.
"""

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.protect import Protected
from resilient.core.state.tensor_memory import allocate
from resilient.core.torch_private.ddp import Send


def to_broadcast_again(tensors: list[Tensor], group: Any, protected: Protected) -> list[Tensor]:
    """Return the tensors that DDP broadcasts after a fault. All ranks of the group call this."""
    if not tensors:
        return []
    is_needless = protected.context.needs_first_weights is False  # a new process does not know
    live = protected.live
    here = [True] * len(tensors) if is_needless else live.keeps(tensors)
    anywhere = torch.tensor(here, dtype=torch.int32, device=tensors[0].device)
    dist.all_reduce(anywhere, dist.ReduceOp.MAX, group)
    # An aborted NCCL collective returns wrong values, which must not cost this rank its state.
    answers = zip(tensors, here, anywhere.tolist(), strict=True)
    return [tensor for tensor, *left_out in answers if not any(left_out)]


def broadcast(tensors: list[Tensor], group: Any, send: Send) -> list[Tensor]:
    """Broadcast the tensors, and return those that this has changed on this rank.

    A single rank returns all of them, because ranks with other seeds may join it later.
    """
    named = {str(index): allocate(tensor) for index, tensor in enumerate(tensors)}
    if group.size() == 1:
        return tensors
    before = checksums_of(named)
    send(tensors)
    return [named[name] for name, after in checksums_of(named).items() if after != before[name]]
