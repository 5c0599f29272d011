"""DiLoCo and LocalSGD: groups of ranks train on their own, and meet only after each round.

The method is that of Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language
Models" (arXiv 2311.08105). In a *round*, each group makes some *inner steps* with DDP and with the
optimizer of the script. Then all ranks average how far their parameters have moved. An *outer
optimizer* takes this average as the gradient of the parameters with which the round began.

**One round is one step.** The parameters are equal on all ranks after each round, so they can be
restored like those of DDP. But the inner steps overwrite them. Therefore, the state of a
round is a copy in host memory (`LiveState.keeps_copy`), which also gives the beginning of a round.

The state of the inner optimizer differs between the groups, so each group has a shard of its own.
A new rank gets it from its group. If a whole group is lost, the job returns to a checkpoint, as
with any shard. The copies for the next node travel during a round, while the slow links are idle.
"""

import os
from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from resilient.core.state.gather import gather_words
from resilient.core.state.objects.optimizers import keeper_of
from resilient.core.state.protect import Protected
from resilient.errors import ConfigError
from resilient.ext.diloco.options import DiLoCo

BUCKET_BYTES = 32 << 20
"""The parameters are exchanged in parts of about this size, which bounds the additional memory."""


class Rounds:
    """The rounds of one call of the train function. Creating this object is a collective.

    Attributes:
        group: the process group in which DDP averages the gradients.
        num_batches: the global batches that the loop has received in the round in progress.
    """

    NAME = "job.outer_optimizer"

    def __init__(self, options: DiLoCo, protected: Protected) -> None:
        self._options, self._protected = options, protected
        self._live = self._protected.live
        self.num_batches = 0
        self._error: RuntimeError | None = None
        node, rank = int(os.environ.get("GROUP_RANK", "0")), dist.get_rank()
        ranks = [other for other, words in enumerate(gather_words([node], None)) if words == [node]]
        size = options.group_size or len(ranks)
        first = ranks.index(rank) // size * size
        protected.context.local_group = ranks[first]
        group = dist.new_group(ranks[first : first + size], use_local_synchronization=True)
        assert isinstance(group, dist.ProcessGroup)  # this rank is a member
        self.group = group

    def make_outer_optimizer(self, objects: Mapping[str, Any], params: list[Tensor]) -> Optimizer:
        """Return the outer optimizer for these parameters of the protected objects.

        Raises:
            ConfigError: there is nothing to train, or an optimizer has collectives of its own.
        """
        inner = [value for value in objects.values() if isinstance(value, Optimizer)]
        if not inner or any(keeper_of(optimizer) is not optimizer for optimizer in inner):
            raise ConfigError("diloco= needs a protected optimizer, and does not support ZeRO")
        self._inner = inner
        self._first_trained = self._trained()
        lr, momentum = self._options.lr, self._options.momentum
        self._outer = torch.optim.SGD(params, lr, momentum, nesterov=momentum > 0)
        return self._outer

    def _trained(self) -> set[Tensor]:
        groups = [group for optimizer in self._inner for group in optimizer.param_groups]
        return {param for group in groups for param in group["params"] if param.requires_grad}

    @property
    def is_due(self) -> bool:
        """Whether the round has all its batches. The optimizer steps are not counted, because a
        group may leave one out, for example after a gradient that is not finite."""
        return self.num_batches >= self._options.inner_steps

    def refuse_within(self, call: str) -> None:
        """Raise ConfigError if a round is in progress, because this call would commit a step."""
        if self.num_batches:
            raise ConfigError(
                f"with diloco=, {call} cannot be called within a round: use `continue` to leave "
                "out a batch, and job.every() for work between two rounds"
            )

    def end(self, *, has_stepped: bool) -> None:
        """End the round in progress. All ranks have the same parameters then.

        Collective. Each rank has the same weight, so a group counts for its number of ranks.

        Args:
            has_stepped: an inner optimizer has used the last batch.

        Raises:
            ConfigError: the script trains a parameter that the groups do not exchange.
            RuntimeError: the exchange has failed, in this call or in an earlier one. It cannot be
                repeated, because it has changed some of the parameters.
        """
        if self._error is not None:
            raise self._error
        if self._trained() - self._first_trained:
            raise ConfigError(
                "with diloco=, a parameter that was frozen or missing in job.protect() is never "
                "averaged: let it require a gradient from the start, and freeze it afterwards"
            )
        if not has_stepped:
            _refuse_accumulation(self._outer.param_groups[0]["params"])
        try:
            self._exchange()
        except RuntimeError as error:  # it is lost if a `break` has ended the round
            self._error = error
            raise
        self.num_batches = 0

    @torch.no_grad()
    def _exchange(self) -> None:
        params = self._outer.param_groups[0]["params"]
        before = self._live.checkpoint_parameters()
        inner_gradients = [param.grad for param in params]
        self._outer.zero_grad()
        for bucket in _buckets(params):
            moved = torch.cat([param.flatten() for param in bucket])
            for param in bucket:
                param.copy_(before[param])
            moved.neg_().add_(torch.cat([param.flatten() for param in bucket]))
            dist.all_reduce(moved)
            parts = moved.div_(dist.get_world_size()).split([param.numel() for param in bucket])
            for param, part in zip(bucket, parts, strict=True):
                if param.requires_grad or part.any():  # momentum must not move a frozen parameter
                    param.grad = part.view(param.shape).to(param.dtype)
            self._outer.step()  # it leaves out the parameters without a gradient
            self._outer.zero_grad()
            self._protected.context.progress()
        for param, gradient in zip(params, inner_gradients, strict=True):
            param.grad = gradient


def _refuse_accumulation(params: list[Tensor]) -> None:
    """Let the next backward pass fail if it adds to the gradients of the round that has ended.

    A fault would lose them, although their samples count as trained. Only that pass can tell,
    because a script may also leave out a step, and clear its gradients later.
    """
    param = next(
        (param for param in params if param.requires_grad and param.grad is not None), None
    )
    if param is None:
        return

    def check(_: Tensor) -> None:
        hook.remove()
        if param.grad is not None and param.grad.any():
            raise ConfigError(
                "with diloco=, gradients cannot be kept from one round to the next: use "
                "job.loader(accumulate=...) and `if loader.step_due:` to accumulate them"
            )

    hook = param.register_hook(check)


def _buckets(params: list[Tensor]) -> Iterator[list[Tensor]]:
    bucket, num_bytes = [], 0
    for param in params:
        bucket.append(param)
        num_bytes += param.nbytes
        if num_bytes >= BUCKET_BYTES or param is params[-1]:
            yield bucket
            bucket, num_bytes = [], 0
