"""Replays an optimizer step with stored gradients, so that a rank reaches the step of the other
ranks.

This is needed if only one rank has some shard of the state, because no other rank can send it the
newer step. The ranks then vote before each step, and a rank votes only when its gradients are
complete. So if any rank may have made the step, every rank has its gradients for it.

Each rank keeps these gradients by reference until the step is committed. Their version counters
show whether somebody has changed them. It also keeps its random number generators and its buffers
from the time of the vote. After a fault, a rank that has not completed the step restores the state
from before the step, and runs its optimizers again.

A rank cannot compute the values that all shards share in this way, such as the position in the
data. A rank that has committed the step sends them.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from resilient.state.encoding import Node, encode
from resilient.state.optimizers import groups_of
from resilient.state.registry import ProtectedObjects
from resilient.state.snapshot import StateSnapshot, Tensors, versions_of


class Voted:
    """The optimizer steps that this rank has voted for since the last commit.

    Attributes:
        step: the number of committed steps to which they lead.
        buffers: copies of the buffers from the time of the vote.
        rng: the random number generators from the time of the vote.
    """

    def __init__(self, step: int, buffers: Tensors, rng: bytes) -> None:
        self.step, self.buffers, self.rng = step, buffers, rng
        self._steps: list[tuple[str, dict[int, Tensor], list[int]]] = []
        self._repeatable = True

    def add(self, name: str | None, optimizer: Any, unsound: bool) -> None:
        """Keep the gradients of an optimizer that is about to step.

        Args:
            name: the name of the protected optimizer. None: it has a state format of its own, so
                the step cannot be replayed.
            unsound: the gradients may be incomplete, or the step depends on more than the
                gradients. Then it cannot be replayed either.
        """
        # With a GradScaler, a fused optimizer also uses the scale, which is not kept.
        if name is None or unsound or getattr(optimizer, "grad_scale", None) is not None:
            self._repeatable = False
            return
        params = [p for group in optimizer.param_groups for p in group["params"]]
        grads = {i: p.grad for i, p in enumerate(params) if p.grad is not None}
        self._steps.append((name, grads, versions_of(grads.values())))

    def is_intact(self) -> bool:
        """Return whether the steps can be replayed."""
        return self._repeatable and all(
            versions_of(grads.values()) == versions for _, grads, versions in self._steps
        )

    def apply(self, registry: ProtectedObjects) -> None:
        """Replay the steps.

        Args:
            registry: the objects, which have the state from before the step.
        """
        by_name = {entry.name: entry for entry in registry.optimizers}
        for name, grads, _ in self._steps:
            entry = by_name[name]
            for index, grad in grads.items():
                entry.params[index].grad = grad
            entry.optimizer.step()
            for param in entry.params:
                param.grad = None


def what_cannot_be_derived(registry: ProtectedObjects, shared: frozenset[str]) -> str:
    """Return the first protected object that a rank cannot compute when it replays a step, or "".

    Args:
        shared: names of objects that are equal on all ranks, such as the batches.
    """
    trained = {id(param) for entry in registry.optimizers for param in entry.params}
    for key, param in registry.parameters.items():
        if id(param) not in trained and key not in registry.static:
            return key
    if registry.has_extra_state:
        return "a module's extra state"
    for name, value in registry.others:
        if name not in shared and not _is_shared(value):
            return name
    return ""


def _is_shared(value: Any) -> bool:
    """Return whether all shards have this object in common."""
    return isinstance(value, (LRScheduler, torch.amp.GradScaler))


def digest_of(tree: Mapping[str, Node], others: Tensors, registry: ProtectedObjects) -> int:
    """Return a checksum of the values that all shards must share: hyperparameters, schedulers,
    gradient scalers and the position in the data."""
    shared = [[key, _shared_node(node, key, registry)] for key, node in sorted(tree.items())]
    values = [[key, tensor.tolist()] for key, tensor in sorted(others.items())]
    return zlib.crc32(encode([shared, values]))


def rest_of(snapshot: StateSnapshot, digest: int | None) -> StateSnapshot:
    """Return the values of a step that a rank with another shard needs to replay it.

    Args:
        digest: `digest_of` the step before, so that the receiver can check that it had the same
            values. None: it is not known.
    """
    return StateSnapshot(
        snapshot.step, {".digest": digest, **snapshot.tree}, others=snapshot.others
    )


def adopt_rest(registry: ProtectedObjects, rest: StateSnapshot, voted: Voted) -> None:
    """Complete the replay of a step with the values that the rank cannot compute.

    Schedulers, gradient scalers, learning rates and the position in the data come from another
    rank. The buffers come from the time of the vote.

    Args:
        registry: the objects, whose optimizers have already stepped.
        rest: the result of `rest_of` on the other rank.
    """
    snapshot = StateSnapshot(
        rest.step,
        {key: node for key, node in rest.tree.items() if key != ".digest"},
        parameters=registry.parameters,
        buffers=voted.buffers,
        others=rest.others,
    )
    registry.restore_rest(snapshot)


def _shared_node(node: Node, key: str, registry: ProtectedObjects) -> Node:
    """Return the part of an object's metadata that all shards share. For an optimizer, these are
    only the hyperparameters."""
    is_optimizer = any(entry.name == key for entry in registry.optimizers)
    return groups_of(node) if is_optimizer else node
