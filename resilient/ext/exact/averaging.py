"""Averages gradients for `exact=True`: the result has the same bits for any number of ranks.

The result of a floating-point sum depends on the order of the additions. So the gradients of the
microbatches are added in the order of a fixed binary tree, see `sum_tree`. With n_p samples in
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

import functools
import itertools
from collections import deque
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.gradients.backward import BackwardHooks
from resilient.core.gradients.batches import GlobalBatch
from resilient.errors import ConfigError
from resilient.ext.exact.buckets import Bucket, Buffers, Flat, assign, async_options
from resilient.ext.exact.sum_tree import TreeNode, merges_after, nodes_of_run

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
    """The subtrees of one bucket in one round, on a stack.

    Attributes:
        rows: memory for the subtrees. At the end, row 0 gets the sum of the whole tree.
        depth: number of subtrees on the stack.
        num_leaves: number of microbatches in these subtrees.
        has_all: one of these microbatches had a gradient for each parameter of the module.
    """

    def __init__(self) -> None:
        self.rows: list[Flat] = []
        self.depth = 0
        self.num_leaves = 0
        self.has_all = False


class DeterministicReducer(BackwardHooks):
    """Averages the gradients of one module, with the same bits for any number of ranks.

    `backward()`, `begin_microbatch`, `flush` and `settle` raise ConfigError if the result cannot be
    exact, and the error of the collective if it fails. After an error, only `detach` may be called.

    Args:
        replica: this rank, and the number of ranks in the default group.
    """

    def __init__(self, module: nn.Module, replica: tuple[int, int]) -> None:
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
        super().__init__(module)
        self._rank, self._world_size = replica
        self._group: Any = dist.group.WORLD if self._world_size > 1 else None
        self._frozen = [named for named in module.named_parameters() if not named[1].requires_grad]
        self._buckets = assign(self._params)
        self._buckets[-1].num_flags = len(self._params)
        self._bucket_of = {index: bucket for bucket in self._buckets for index in bucket.indices}
        self._next = 0  # the next bucket to exchange
        self._buffers = Buffers(module)
        self._plan: _ReducePlan | None = None  # for the newest step
        self._microbatch = -1  # number of the microbatch on this rank; -1: the last one has ended
        self._is_last = False  # it is the last microbatch of this rank
        self._weight = 0.0
        self._round = 0  # number of complete backward passes of this microbatch
        self._num_rounds = 0  # number of backward passes of each earlier microbatch
        self._num_finished = 0  # number of rounds in this step that were exchanged
        self._stacks: list[list[_Stack]] = []  # for each round, one for each bucket
        self._reducing: deque[_InFlight] = deque()
        self._scratch: dict[tuple[int, str], torch.Tensor] = {}
        self._base: dict[int, torch.Tensor | None] = {}  # older gradients; None: zeros
        self._has_kept = False  # rank 0 has copied the buffers after microbatch 0
        self._is_base_due = False  # the current gradients are older, and must be set aside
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
        self._base, self._is_base_due, self._has_kept = {}, True, False
        self._reducing.clear()
        for stacks in self._stacks:
            for stack in stacks:
                stack.depth, stack.num_leaves, stack.has_all = 0, 0, False
        if len(batch.microbatches) > 1:
            self._buffers.keep_start()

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
            self._buffers.go_to_start()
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
            self._keep_buffers()  # microbatch 0 may have had no backward pass
            if self._is_last and (is_stepped or self._num_rounds):
                self._microbatch = self._plan.num_here  # the remaining leaves are zeros
                self._begin()
                self._take_base()
                self._finish()
            elif self._world_size > 1:
                self._buffers.broadcast_kept(self._group)
        self._microbatch = -1
        self._buffers.take_kept()
        if self._is_last and self._num_rounds > max(1, self._num_finished):
            self._refuse_rounds()

    def detach(self) -> None:
        super().detach()
        self._plan, self._microbatch, self._group = None, -1, None
        for bucket in self._buckets:
            bucket.work = None
        self._stacks, self._scratch, self._base, self._accumulators = [], {}, {}, []
        self._reducing.clear()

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
            bucket.pending, bucket.work = len(bucket.params), None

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

    def _stack(self, number: int) -> _Stack:
        """Return the stack of this bucket in the current round."""
        while len(self._stacks) <= self._round:
            self._stacks.append([_Stack() for _ in self._buckets])
        return self._stacks[self._round][number]

    def _launch(self, bucket: Bucket) -> None:
        number = self._next
        self._next += 1
        stack = self._stack(number)
        assert self._plan is not None
        with torch.no_grad():
            while stack.num_leaves < min(self._microbatch, self._plan.num_here):
                self._push(bucket, stack, is_absent=True)  # an earlier one had no backward pass
            if self._microbatch < self._plan.num_here:
                self._push(bucket, stack, is_absent=not self._weight)
            for param in bucket.params:
                param.grad = None
            if self._is_last and self._world_size > 1:
                self._scatter(number, bucket, stack)
                if len(self._reducing) > 1:
                    self._reduce()

    def _push(self, bucket: Bucket, stack: _Stack, *, is_absent: bool = False) -> None:
        """Push the gradients of a microbatch, and make the additions that are possible now.

        Args:
            is_absent: the microbatch has no gradients, so push zeros.
        """
        assert self._plan is not None
        row = self._row(bucket, stack)
        if is_absent:
            row.flat.zero_()
        else:
            self._fill(bucket, row)
            stack.has_all |= all(self._seen)
        stack.depth += 1
        for _ in range(self._plan.merges[stack.num_leaves]):
            stack.depth -= 1
            stack.rows[stack.depth - 1].flat.add_(stack.rows[stack.depth].flat)
        stack.num_leaves += 1

    def _row(self, bucket: Bucket, stack: _Stack) -> Flat:
        """Return memory for one more subtree."""
        number, rows = stack.depth, stack.rows
        if number == len(rows):
            rows.append(Flat(bucket, self._world_size))
        elif number == 0 and rows[0].is_held_elsewhere():
            rows[0] = Flat(bucket, self._world_size)  # the script still uses the last gradients
        return rows[number]

    def _fill(self, bucket: Bucket, row: Flat) -> None:
        """Copy the weighted gradients of this microbatch into a row."""
        views, grads = [], []
        for index, param, view in zip(bucket.indices, bucket.params, row.views, strict=True):
            if param.grad is None:
                view.zero_()
            elif param.grad.layout is torch.strided:
                views.append(view)
                grads.append(param.grad)
            else:
                raise ConfigError(
                    f"the gradient of {self._names[index]} is sparse, which exact=True does not "
                    "sum: build the embedding with sparse=False"
                )
        # Both ways give the same bits. The first one saves a pass over the memory, but needs a call
        # for each tensor. So it is faster for large tensors on the CPU.
        if row.data.is_cpu and row.data.numel() >= len(bucket.params) << 14:
            for view, grad in zip(views, grads, strict=True):
                torch.mul(grad, self._weight, out=view)
        elif grads:
            torch._foreach_copy_(views, grads)
            row.data.mul_(self._weight)
        if bucket.num_flags and all(self._seen):
            row.flags.fill_(1)  # a copy from the host would wait for the device
        elif bucket.num_flags:
            row.flags.copy_(torch.tensor(list(self._seen), dtype=row.flat.dtype))

    # ------------------------------------------------------------ between the ranks

    def _scatter(self, number: int, bucket: Bucket, stack: _Stack) -> None:
        """Begin to send each rank its slice of the subtrees of this rank."""
        plan, world_size = self._plan, self._world_size
        assert plan is not None
        width = self._width(bucket)
        like = bucket.params[0]

        def scratch(use: str, num_slices: int) -> torch.Tensor:
            found = self._scratch.get((number, use))
            if found is None or found.numel() != num_slices * width:
                found = torch.empty(num_slices * width, dtype=like.dtype, device=like.device)
                self._scratch[number, use] = found
            return found

        arriving = scratch("arriving", sum(plan.num_nodes))
        if stack.depth == 1:
            leaving = stack.rows[0].flat
        else:
            leaving = scratch("leaving", world_size * stack.depth)
            by_rank = leaving.view(world_size, stack.depth, width)
            for i in range(stack.depth):
                by_rank[:, i].copy_(stack.rows[i].flat.view(world_size, width))
        is_even = plan.num_nodes == [1] * world_size
        bucket.work = self._group.alltoall_base(
            arriving,
            leaving,
            [] if is_even else [count * width for count in plan.num_nodes],
            [] if is_even else [stack.depth * width] * world_size,
            async_options(dist.AllToAllOptions),
        )
        self._reducing.append(_InFlight(bucket, stack, arriving.view(-1, width)))

    def _width(self, bucket: Bucket) -> int:
        """Return the number of elements in the slice of one rank, with padding."""
        size = sum(param.numel() for param in bucket.params) + bucket.num_flags
        return -(-size // self._world_size)

    def _reduce(self) -> None:
        """Add up the rest of the tree in the slice of this rank, and begin to send the sum to all
        ranks."""
        bucket, stack, subtrees = self._reducing.popleft()
        assert self._plan is not None
        bucket.work.wait()
        indices: list[int] = []  # a stack of sums, as indices in `subtrees`
        for index, merges in enumerate(self._plan.owner_merges):
            indices.append(index)
            for _ in range(merges):
                last = indices.pop()
                subtrees[indices[-1]].add_(subtrees[last])
        assert len(indices) == 1
        stack.depth = 0
        row = stack.rows[0] if self._plan.num_here else self._row(bucket, stack)
        bucket.work = self._gather(row.flat, subtrees[indices[0]], self._buckets.index(bucket))

    def _gather(self, everything: torch.Tensor, mine: torch.Tensor, number: int) -> Any:
        """Begin to send the slice of each rank to all ranks.

        On the CPU, the ranks send their slices directly to each other, because the all-gather of
        gloo takes twice as long.

        Args:
            everything: gets all slices.
            mine: the slice of this rank.
            number: number of the bucket.
        """
        if mine.device.type != "cpu":
            return dist.all_gather_single(everything, mine, group=self._group, async_op=True)
        slices, tag = everything.view(self._world_size, -1), _FIRST_TAG + number
        others = [(self._rank + i) % self._world_size for i in range(1, self._world_size)]
        works = [self._group.recv([slices[rank]], rank, tag) for rank in others]
        works += [self._group.send([mine], rank, tag) for rank in others]
        slices[self._rank].copy_(mine)
        return _CombinedWork(works)

    def _finish(self) -> None:
        assert self._plan is not None
        while self._next < len(self._buckets):
            self._launch(self._buckets[self._next])
        self._is_open = False
        if self._microbatch == 0:
            self._has_kept = False
            self._keep_buffers()
        stacks = self._stacks[self._round]
        self._round += 1
        if not self._is_last:
            return
        if self._world_size > 1:
            while self._reducing:
                with torch.no_grad():
                    self._reduce()
            self._buffers.broadcast_kept(self._group)
            for bucket in self._buckets:
                bucket.work.wait()
                bucket.work = None
        self._num_finished += 1
        self._is_base_due = self.has_exchanged = True
        self._place(stacks)

    def _keep_buffers(self) -> None:
        """Copy the buffers on rank 0, as microbatch 0 has left them. All ranks get this copy."""
        if self._rank == 0 and not self._has_kept:
            self._buffers.keep()
            self._has_kept = True

    def _place(self, stacks: list[_Stack]) -> None:
        """Make the sums the gradients of the parameters, and add the older gradients again.

        If no microbatch had a gradient for a parameter, its older gradient does not change.
        """
        has_all = stacks[-1].has_all
        used = [] if has_all else stacks[-1].rows[0].flags.tolist()  # this waits for the device
        with torch.no_grad():
            for bucket, stack in zip(self._buckets, stacks, strict=True):
                for i, index in enumerate(bucket.indices):
                    param, total = bucket.params[i], stack.rows[0].views[i]
                    had_any = index in self._base
                    base = self._base.pop(index, None)
                    if has_all or used[index]:
                        param.grad = total if base is None else total.add_(base)
                    elif had_any:
                        param.grad = torch.zeros_like(param) if base is None else base


class _InFlight(NamedTuple):
    """A bucket whose subtrees are being exchanged.

    Attributes:
        subtrees: receives the slice of this rank from all subtrees, one in each row.
    """

    bucket: Bucket
    stack: _Stack
    subtrees: torch.Tensor


class _CombinedWork(NamedTuple):
    """Several collectives or messages that `wait` waits for together."""

    works: list[Any]

    def wait(self) -> None:
        for work in self.works:
            work.wait()
