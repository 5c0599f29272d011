"""Keeps the buckets of DDP as they would be in a process that has never been interrupted.

DDP begins with provisional buckets. After its first backward pass, it fills them again, in the
order in which the gradients have arrived on rank 0. The place of a gradient in its bucket decides
in which order the ranks add it up, and a communication hook may mix the values of a bucket. So this
order is a part of the state. Otherwise the step after each recovery would be rounded differently.
"""

from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from resilient.core.torch_private import ddp

_AFTER_ONE_PASS = "after one pass"
"""With `static_graph=True`, DDP takes the order from its second pass."""


class BucketOrder:
    """The order of the parameters in the buckets of one DDP module.

    Attributes:
        saved: the indices of the parameters as text, or `_AFTER_ONE_PASS`. It is empty before the
            first pass, and if no result depends on the order.
    """

    def __init__(self, module: DistributedDataParallel) -> None:
        self.module, self.saved = module, ""
        self._is_final = False
        self._arrivals: list[int] = []
        self._hooks: list[RemovableHandle] = []

    def read(self) -> None:
        """Let DDP fill its buckets again now, and not in the next forward pass, so that the commit
        has the order. This is a collective if the backward pass before it has been the first."""
        if self._is_final or not self._matters():
            return
        if self._arrivals:
            self._use(self._order_of_rank_0())
        elif order := ddp.rebuild_buckets(self.module):
            self.saved, self._is_final = _text_of(order), True
        elif ddp.has_traced_static_graph(self.module):
            self.saved = _AFTER_ONE_PASS

    def _matters(self) -> bool:
        """Return False if DDP keeps its first buckets, or only adds two numbers at a time."""
        module = self.module
        if module.find_unused_parameters and not module.static_graph:
            return False
        return module.process_group.size() > 2 or bool(ddp.comm_hooks_of(module))

    def restore(self, saved: str) -> None:
        """Give the module the buckets of this state. Collective, unless it has them."""
        if saved in ("", self.saved) or not self._matters():
            return
        params = ddp.reduced_parameters(self.module)
        if saved == _AFTER_ONE_PASS:
            # The new reducer takes the second pass for its first one, and notes no order.
            self.saved = saved
            self._hooks = [
                param.register_post_accumulate_grad_hook(partial(self._note_arrival, index))
                for index, param in enumerate(params)
                if param.requires_grad
            ]
        elif len(order := list(map(int, saved.split()))) == len(params):  # else the script is new
            self._use(order)

    def _note_arrival(self, index: int, _: torch.Tensor) -> None:
        self._arrivals.append(index)

    def _order_of_rank_0(self) -> list[int]:
        """Return the order of the last arrivals, followed by the unused parameters. Collective."""
        params, last = ddp.reduced_parameters(self.module), dict.fromkeys(reversed(self._arrivals))
        own = [*reversed(last), *(index for index in range(len(params)) if index not in last)]
        order = torch.tensor(own, device=params[0].device)
        dist.broadcast(order, group=self.module.process_group, group_src=0)
        found: list[int] = order.tolist()
        return found

    def _use(self, order: list[int]) -> None:
        self.close()
        # A CUDA graph of the set-up may use the buckets that its warm-up has filled.
        if order != ddp.rebuild_buckets(self.module):
            ddp.fill_buckets(self.module, order)
        self.saved, self._is_final = _text_of(order), True

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()
        self._hooks, self._arrivals = [], []


def _text_of(order: list[int]) -> str:
    return " ".join(map(str, order))
