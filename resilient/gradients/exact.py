"""Averages gradients for `exact=True`: the result has the same bits for any number of ranks.

The result of a floating-point sum depends on the order of the additions. So the gradients of the
microbatches are added in the order of a fixed binary tree, see `core.sum_tree`. With n_p samples in
microbatch p, and N samples in the global batch, the leaves of the tree are (n_p / N) * grad_p.

A *bucket* is a group of gradients that the ranks exchange together during the backward pass.
Each rank adds up the subtrees that consist of its own microbatches only. After its last microbatch,
the ranks exchange the subtrees of each bucket in three steps:

1. Each rank owns a slice of the bucket, and gets this slice of all subtrees (all-to-all).
2. It adds up the rest of the tree in its slice.
3. All ranks get the sums of all slices (all-gather).

If each rank has one subtree, this moves as many bytes as a ring all-reduce: 2 * (W - 1) / W times
the size of the bucket, for W ranks. The order of the collectives depends only on the module: first
the all-to-all of a bucket, then the all-gather of the bucket before it.

A microbatch without samples is a leaf of zeros. The padding after the run of a rank is no leaf.

If the script calls `backward()` several times for each microbatch, the n-th calls of all
microbatches form a *round*. Each round has a sum of its own. Gradients from before the round are
set aside, and added to the sum at the end.

Each microbatch begins with the module buffers from before the step, such as the statistics of
BatchNorm. Before the optimizer steps, all ranks get the buffers as microbatch 0 has left them.
"""

from __future__ import annotations

import functools
import itertools
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn

from resilient.core.batches import GlobalBatch
from resilient.core.sum_tree import TreeNode, merges_after, nodes_of_run
from resilient.devices.step_clock import StepClock
from resilient.errors import ConfigError
from resilient.gradients.backward import BackwardHooks
from resilient.gradients.buckets import (
    Bucket,
    assign,
    broadcast_copies,
    copy_buffers,
    write_buffers,
)

_FIRST_TAG = 0x72650000
"""The tag of a message between two ranks is this number plus the number of the bucket. The script
is not likely to use the same tags."""


class _ReducePlan:
    """The additions of one rank, if the ranks have runs of microbatches with these lengths.

    Attributes:
        num_here: number of microbatches on this rank.
        merges: for each of them, the number of additions after it. See `merges_after`.
        num_nodes: number of subtrees that each rank sends.
        owner_merges: for each subtree of all ranks, the number of additions after it, in the slice
            of this rank.
    """

    def __init__(self, lengths: tuple[int, ...], rank: int) -> None:
        runs = list(itertools.pairwise([0, *itertools.accumulate(lengths)]))
        num_microbatches = sum(lengths)
        nodes = [nodes_of_run(*run, num_microbatches) for run in runs]
        leaves = [TreeNode(microbatch, microbatch + 1) for microbatch in range(*runs[rank])]
        self.num_here = len(leaves)
        self.merges = merges_after(leaves, num_microbatches)
        self.num_nodes = [len(of_rank) for of_rank in nodes]
        everything = [node for of_rank in nodes for node in of_rank]
        self.owner_merges = merges_after(everything, num_microbatches)


_plan = functools.lru_cache(maxsize=8)(_ReducePlan)


class _Stack:
    """The sums of neighbouring subtrees of one bucket, on a stack.

    Attributes:
        rows: the sum of each subtree.
        num_pushed: number of calls of `push`.
    """

    def __init__(self) -> None:
        self.rows: list[Tensor] = []
        self.num_pushed = 0

    def push(self, row: Tensor, merges: tuple[int, ...]) -> None:
        """Push the next subtree, and make the additions that are possible now.

        Args:
            merges: the number of additions after each subtree. See `merges_after`.
        """
        self.rows.append(row)
        for _ in range(merges[self.num_pushed]):
            last = self.rows.pop()
            self.rows[-1].add_(last)
        self.num_pushed += 1


class _InFlight(NamedTuple):
    """A tensor that is complete when these collectives or messages have ended."""

    tensor: Tensor
    works: list[Any]

    def wait(self) -> Tensor:
        for work in self.works:
            work.wait()
        return self.tensor


class DeterministicReducer(BackwardHooks):
    """Averages the gradients of one module, with the same bits for any number of ranks.

    `backward()`, `begin_microbatch`, `flush` and `settle` raise ConfigError if the result cannot be
    exact, and the error of the collective if it fails. After an error, only `detach` may be called.

    Args:
        replica: this rank, and the number of ranks in the default group.
        clock: measures how long this rank waits for the other ranks.
    """

    def __init__(
        self,
        module: nn.Module,
        before_sending: Callable[[], None],
        replica: tuple[int, int],
        clock: StepClock,
    ) -> None:
        for name, child in module.named_modules():
            if isinstance(child, nn.SyncBatchNorm):
                raise ConfigError(
                    f"{name} is a SyncBatchNorm, whose statistics are sums over the ranks of this "
                    "world: with exact=True use BatchNorm, which takes those of each microbatch"
                )
        for name, param in module.named_parameters():
            if param.is_complex():
                raise ConfigError(
                    f"{name} is complex, which exact=True does not sum: keep real and imaginary "
                    "parts in one real parameter (torch.view_as_complex), or leave exact out"
                )
        super().__init__(module, before_sending)
        (self._rank, self._world_size), self._clock = replica, clock
        self._frozen = [its for its in module.named_parameters() if not its[1].requires_grad]
        self._buckets = assign(self._params)
        self._buckets[-1].num_flags = len(self._params)
        self._bucket_of = {index: bucket for bucket in self._buckets for index in bucket.indices}
        self._next = 0  # the next bucket to exchange
        self._plan: _ReducePlan | None = None  # for the newest step
        self._microbatch = -1  # number of the microbatch on this rank; -1: the last one has ended
        self._is_last = False  # it is the last microbatch of this rank
        self._weight = 0.0
        self._round = 0  # number of complete backward passes of this microbatch
        self._num_rounds = 0  # number of backward passes of each earlier microbatch
        self._num_finished = 0  # number of rounds in this step that were exchanged
        self._stacks: dict[tuple[int, Bucket], _Stack] = defaultdict(_Stack)  # by round and bucket
        self._scattered: deque[_InFlight] = deque()  # the slices of buckets that are not added yet
        self._sums: list[_InFlight] = []  # the rows of the first buckets, with the whole tree
        self._base: dict[int, Tensor | None] = {}  # older gradients; None: zeros
        self._is_base_due = False  # the current gradients are older, and must be set aside
        self._start: list[Tensor] = []  # the buffers before the step
        self._kept: list[Tensor] | None = None  # the buffers after microbatch 0
        # Hooks of the parameters would also run in torch.autograd.grad, which changes no `grad`.
        self._accumulators = [torch.autograd.graph.get_gradient_edge(p).node for p in self._params]
        self._handles += [
            node.register_prehook(functools.partial(self._set_aside, index))
            for index, node in enumerate(self._accumulators)
        ]

    def named_params(self) -> list[tuple[str, nn.Parameter]]:
        """Return the parameters whose gradients are exchanged, with their names."""
        return list(zip(self._names, self._params, strict=True))

    # ------------------------------------------------------------ in a step

    def _begin_step(self, batch: GlobalBatch) -> None:
        for name, param in self._frozen:
            if param.requires_grad:
                raise ConfigError(
                    f"{name} was frozen when the module was wrapped, and requires a gradient now: "
                    "set requires_grad before DistributedDataParallel"
                )
        self.settle()
        self._plan = _plan(batch.runs, self._rank)
        self._is_open = False  # an exception may have interrupted the last backward pass
        self._microbatch, self._num_rounds, self._num_finished = -1, 0, 0
        self._forget_step()
        self._is_base_due = True
        if len(batch.microbatches) > 1:
            self._start = copy_buffers(self.module)

    def _forget_step(self) -> None:
        """Release the tensors of the last step, which an exception may have interrupted."""
        self._stacks.clear()
        self._scattered.clear()
        self._sums, self._base, self._start, self._kept = [], {}, [], None

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        if not index:
            self._begin_step(batch)
        if self._is_open:
            raise ConfigError(
                "a backward() of the last batch was broken off: with exact=True let its error "
                "leave the train function"
            )
        if index:
            self._keep_buffers()
            write_buffers(self.module, self._start)
            self._num_rounds = max(self._num_rounds, self._round)
        self._microbatch, self._round = index, 0
        self._is_last = index == len(batch.microbatches) - 1
        self._weight = batch.microbatches[index].num_samples / batch.num_samples

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        if self._microbatch >= 0 and not self._is_last:
            raise ConfigError(
                "an optimizer stepped between two batches of one step: write `if loader.step_due:` "
                "before optimizer.step()"
            )
        self._end_microbatches(is_stepped=self.has_any_of(optimizer))

    def settle(self) -> None:
        self._end_microbatches(is_stepped=False)
        super().settle()

    def _end_microbatches(self, *, is_stepped: bool) -> None:
        """Make the exchanges that no backward pass has made, and take the buffers of microbatch 0.

        Args:
            is_stepped: an optimizer needs the gradients, which other ranks may have.
        """
        if self._microbatch < 0:
            return
        assert self._plan is not None
        if not self._num_finished:
            if self._is_last and (is_stepped or self._num_rounds):
                self._microbatch = self._plan.num_here  # the remaining leaves are zeros
                self._begin()
                self._take_base()
                self._finish()
            elif self._world_size > 1:
                broadcast_copies(self._keep_buffers())
        self._microbatch = -1
        write_buffers(self.module, self._keep_buffers())
        if self._is_last and self._num_rounds > max(1, self._num_finished):
            self._refuse_rounds()

    def detach(self) -> None:
        super().detach()
        self._plan, self._microbatch, self._accumulators = None, -1, []
        self._forget_step()

    # ------------------------------------------------------------ in the backward pass

    def _set_aside(self, index: int, _: Any) -> None:
        """Set older gradients aside before autograd adds a new gradient to them.

        Raises:
            ConfigError: the script has set a gradient between two microbatches.
        """
        if self._is_base_due:
            self._take_base()
        elif self._params[index].grad is not None and not (self._is_open and self._seen[index]):
            raise ConfigError(
                f"the gradient of {self._names[index]} was set between two batches of one step: "
                "change gradients only if loader.step_due"
            )

    def _take_base(self) -> None:
        """Set the gradients of earlier batches aside. They are added to the sum at the end."""
        if not self._is_base_due:
            return
        self._is_base_due = False
        for index, param in enumerate(self._params):
            grad, param.grad = param.grad, None
            if grad is not None:  # zeros, which zero_grad(set_to_none=False) leaves, are not added
                self._base[index] = grad if bool(grad.any()) else None

    def _begin(self) -> None:
        if self._is_last and 0 < self._num_rounds <= self._round:
            self._refuse_rounds()
        super()._begin()
        self._next, self.has_exchanged = 0, False
        for bucket in self._buckets:
            bucket.pending = len(bucket.params)

    @staticmethod
    def _refuse_rounds() -> NoReturn:
        """Raise ConfigError because the microbatches have different numbers of backward passes."""
        raise ConfigError(
            "backward() was not called equally often for each batch of a step, so the ranks cannot "
            "know how many sums there are: call it equally often for each, also for padding"
        )

    def _counts(self) -> bool:
        if self._microbatch < 0:
            raise ConfigError(
                "with exact=True, each backward() must come between a batch of job.loader() and "
                "the first optimizer.step() after it: step the optimizers together, or in turns"
            )
        return True

    def _receive(self, index: int) -> None:
        """Launch the next buckets as long as they are complete. Their order never changes."""
        if self._seen[index]:
            raise ConfigError(
                f"the gradient of {self._names[index]} arrived twice in one backward: with "
                "torch.utils.checkpoint pass use_reentrant=False"
            )
        super()._receive(index)
        self._bucket_of[index].pending -= 1
        while self._next < len(self._buckets) and self._buckets[self._next].pending == 0:
            self._launch(self._buckets[self._next])

    @torch.no_grad()
    def _launch(self, bucket: Bucket) -> None:
        """Add the gradients of the next bucket to its subtrees, and send these if they are due."""
        plan, stack = self._plan, self._stacks[self._round, bucket]
        assert plan is not None
        self._next += 1
        while stack.num_pushed < min(self._microbatch + 1, plan.num_here):
            row = bucket.new_row(self._world_size)
            if stack.num_pushed == self._microbatch and self._weight:
                self._fill(bucket, row)
            else:  # the microbatch has no samples, or has had no backward pass
                row.zero_()
            stack.push(row, plan.merges)
        for param in bucket.params:
            param.grad = None
        if not self._is_last:
            return
        if self._next == len(self._buckets):
            self._before_sending()
        rows = self._stacks.pop((self._round, bucket)).rows
        if self._world_size == 1:
            self._sums.append(_InFlight(rows[0], []))
            return
        self._scattered.append(self._scatter(bucket, rows))
        if len(self._scattered) > 1:
            self._reduce()

    def _fill(self, bucket: Bucket, row: Tensor) -> None:
        """Copy the weighted gradients of this microbatch into a row."""
        views, flags = bucket.split(row)
        for index, param, view in zip(bucket.indices, bucket.params, views, strict=True):
            if param.grad is None:
                view.zero_()
            elif param.grad.layout is torch.strided:
                torch.mul(param.grad, self._weight, out=view)
            else:
                raise ConfigError(
                    f"the gradient of {self._names[index]} is sparse, which exact=True does not "
                    "sum: build the embedding with sparse=False"
                )
        if bucket.num_flags:
            flags.copy_(torch.tensor(list(self._seen), dtype=row.dtype))

    # ------------------------------------------------------------ between the ranks

    def _scatter(self, bucket: Bucket, rows: list[Tensor]) -> _InFlight:
        """Begin to send each rank its slice of the subtrees of this rank.

        Returns:
            The slice of this rank from the subtrees of all ranks, one in each row.
        """
        assert self._plan is not None
        world_size, num_nodes = self._world_size, self._plan.num_nodes
        # A rank without a microbatch sends nothing, but it needs the width of a slice.
        slices = [row.view(world_size, 1, -1) for row in rows or [bucket.new_row(world_size)]]
        by_rank = torch.cat(slices, dim=1) if len(rows) > 1 else slices[0][:, : len(rows)]
        leaving = by_rank.flatten(0, 1)
        arriving = leaving.new_empty(sum(num_nodes), leaving.shape[1])
        work = dist.all_to_all_single(
            arriving, leaving, num_nodes, [len(rows)] * world_size, async_op=True
        )
        return _InFlight(arriving, [work])

    @torch.no_grad()
    def _reduce(self) -> None:
        """Add up the rest of the tree in the slice of this rank, for the oldest scattered bucket.
        Begin to send the sum to all ranks."""
        assert self._plan is not None
        self._clock.begin_wait()
        stack = _Stack()
        for subtree in self._scattered.popleft().wait():
            stack.push(subtree, self._plan.owner_merges)
        [mine] = stack.rows
        self._sums.append(self._gather(mine, tag=_FIRST_TAG + len(self._sums)))

    def _gather(self, mine: Tensor, tag: int) -> _InFlight:
        """Begin to send the slice of each rank to all ranks, and return the row of all slices.

        On the CPU, the ranks send their slices directly to each other, because the all-gather of
        gloo takes twice as long.
        """
        row = mine.new_empty(self._world_size * len(mine))
        if not mine.is_cpu:
            return _InFlight(row, [dist.all_gather_single(row, mine, async_op=True)])
        slices = row.view(self._world_size, -1)
        others = [(self._rank + i) % self._world_size for i in range(1, self._world_size)]
        works = [dist.irecv(slices[rank], rank, tag=tag) for rank in others]
        works += [dist.isend(mine, rank, tag=tag) for rank in others]
        slices[self._rank].copy_(mine)
        return _InFlight(row, works)

    def _finish(self) -> None:
        while self._next < len(self._buckets):
            self._launch(self._buckets[self._next])
        self._is_open = False
        if self._microbatch == 0:
            self._kept = copy_buffers(self.module)
        self._round += 1
        if not self._is_last:
            return
        while self._scattered:
            self._reduce()
        if self._world_size > 1:
            broadcast_copies(self._keep_buffers())
        rows, self._sums = [its.wait() for its in self._sums], []
        self._num_finished += 1
        self._is_base_due = self.has_exchanged = True
        self._place(rows)
        self._clock.end_exchange()

    def _keep_buffers(self) -> list[Tensor]:
        """Copy the buffers as microbatch 0 has left them, unless its backward pass has done so.

        Returns:
            The copies. Later, all ranks get the values that these have on rank 0.
        """
        if self._kept is None:
            self._kept = copy_buffers(self.module)
        return self._kept

    @torch.no_grad()
    def _place(self, rows: list[Tensor]) -> None:
        """Make the sums the gradients of the parameters, and add the older gradients again.

        If no microbatch had a gradient for a parameter, its older gradient does not change.
        """
        totals, flags = zip(*map(Bucket.split, self._buckets, rows), strict=True)
        used = flags[-1].tolist()
        for bucket, views in zip(self._buckets, totals, strict=True):
            for index, param, total in zip(bucket.indices, bucket.params, views, strict=True):
                had_any = index in self._base
                base = self._base.pop(index, None)
                if used[index]:
                    param.grad = total if base is None else total.add_(base)
                elif had_any:
                    param.grad = torch.zeros_like(param) if base is None else base
