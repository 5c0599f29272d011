"""Averages the gradients of all modules over the ranks, even if some ranks have no microbatch.

An *exchange* does this for one module, like the reducer of DDP. `Reducers` has one for each module
of a generation, and tells all of them about the microbatches of a batch.

A batch is *uneven* if some ranks have no microbatch. For example, the last batch of an epoch can be
short, or shards of a stream can have ended. The loop over the microbatches is empty on these ranks.
So they do not know which modules the backward passes of the other ranks reach, and in which order.
The first rank with a microbatch is the *announcer*. It announces each exchange in advance, and also
the end of the loop. After their empty loop, the ranks without a microbatch take part in these
exchanges with zeros. So all ranks have the gradients before the code after the loop uses them, for
example to clip them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from resilient.devices.step_clock import StepClock
from resilient.errors import ConfigError
from resilient.gradients.allreduce import AllreduceReducer
from resilient.gradients.backward import BackwardHooks
from resilient.gradients.exact import DeterministicReducer
from resilient.torch_private import gloo

_END = -1  # the announcement that this loop over the microbatches has no more exchanges


class Reducers:
    """The gradient exchanges of all modules in one generation.

    Args:
        group: process group of the ranks. None: the default group.
        rank: rank in this group. Only `exact` needs it.
        exact: whether the sums have the same bits for any number of ranks.
        clock: measures how long this rank waits for the other ranks.
    """

    def __init__(
        self,
        *,
        group: Any,
        world_size: int,
        rank: int = 0,
        exact: bool = False,
        clock: StepClock | None = None,
    ) -> None:
        self._world_size, self._rank, self._exact = world_size, rank, exact
        self._group: Any = dist.group.WORLD if group is None and world_size > 1 else group
        self._exchanges: list[BackwardHooks] = []
        self._is_uneven = False
        self._has_microbatch = True
        self._announcer = 0
        self._announced: set[BackwardHooks] = set()
        self._clock = clock

    def add(
        self, module: nn.Module, on_last_bucket: Callable[[], None] | None = None
    ) -> BackwardHooks:
        """Create the exchange for a module.

        Args:
            on_last_bucket: is called just before this rank sends its last gradients of a step.

        Raises:
            ConfigError: another module has one of its parameters.
        """
        for name, param in module.named_parameters():
            if param.requires_grad and any(id(param) in other.ids for other in self._exchanges):
                raise ConfigError(
                    f"{name} is also in a module that job.data_parallel() was given before, so its "
                    "gradient would be summed twice: give one module that holds both, "
                    "job.data_parallel(nn.ModuleList([a, b]))"
                )
        exchange: BackwardHooks
        if self._exact:
            exchange = DeterministicReducer(
                module, group=self._group, rank=self._rank, world_size=self._world_size
            )
        else:
            exchange = AllreduceReducer(
                module,
                group=self._group,
                world_size=self._world_size,
                on_last_bucket=on_last_bucket,
            )
        exchange.clock = self._clock
        self._exchanges.append(exchange)
        return exchange

    def find_uncovered(self, objects: Mapping[str, Any]) -> str:
        """Return a message if an optimizer trains a parameter whose gradient is not averaged.

        Args:
            objects: the protected objects, by name.

        Returns:
            The message for the user; "" if there is no such parameter.
        """
        names = {
            id(param): f"{name}.{path}"
            for name, value in objects.items()
            if isinstance(value, nn.Module)
            for path, param in value.named_parameters()
        }
        for name, value in objects.items():
            groups = value.param_groups if isinstance(value, torch.optim.Optimizer) else ()
            for param in (param for group in groups for param in group["params"]):
                if param.requires_grad and not any(id(param) in e.ids for e in self._exchanges):
                    what = names.get(id(param), f"a parameter of shape {tuple(param.shape)}")
                    return (
                        f"{name} trains {what}, which is in no module given to "
                        "job.data_parallel(): each rank has another gradient. Give that module "
                        "too, or one that holds all"
                    )
        return ""

    def begin_microbatches(
        self, num_microbatches: int, num_microbatches_here: int, ranks: Sequence[int] | None = None
    ) -> None:
        """Handle the beginning of the loop over the microbatches of a batch.

        Args:
            num_microbatches: number of microbatches in the batch, over all ranks.
            num_microbatches_here: number of microbatches on this rank.
            ranks: the ranks that have a microbatch. None: as many of the first ranks as there are
                microbatches.
        """
        self.end_microbatches()
        if ranks is None:
            ranks = range(min(num_microbatches, self._world_size))
        for exchange in self._exchanges:
            exchange.watched = None
            exchange.begin_microbatches(num_microbatches, len(ranks))
        if len(ranks) == self._world_size or not self._exchanges:
            return
        self._announcer = ranks[0]
        self._is_uneven, self._has_microbatch = True, num_microbatches_here > 0
        self._announced = set()
        for exchange in self._exchanges:
            exchange._announce = self._announce if self._has_microbatch else None
            exchange._end_uneven = self._end_uneven

    def microbatch(
        self, index: int, is_last: bool, num_samples: float, num_global: float, previous: float
    ) -> None:
        """Prepare the next backward pass. The arguments are those of `data.Hooks.microbatch`."""
        for exchange in self._exchanges:
            exchange.microbatch(index, is_last, num_samples, num_global, previous)

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Treat all backward passes in this context as one, which ends with the context."""
        held = [(its, its.hold()) for its in self._exchanges if isinstance(its, AllreduceReducer)]
        yield
        for exchange, was_armed in held:
            exchange.release(was_armed)

    def check_untouched(self) -> None:
        """Check at the end of the loop that the script has not changed the averaged gradients."""
        for exchange in self._exchanges:
            exchange.check_untouched()

    def end_microbatches(self) -> None:
        """Handle the end of the loop over the microbatches."""
        self._end_uneven()
        for exchange in self._exchanges:
            exchange.end_microbatches()

    def _end_uneven(self) -> None:
        """Let the ranks without a microbatch take part in the exchanges of an uneven batch."""
        if not self._is_uneven:
            return
        self._is_uneven = False
        for exchange in self._exchanges:
            exchange._announce = exchange._end_uneven = None
        if self._has_microbatch:
            self._agree_on_next(_END)
        else:
            while (number := self._agree_on_next(None)) != _END:
                self._share_older_gradients(self._exchanges[number])
                self._exchanges[number].exchange_now()
        for exchange in self._exchanges:
            if exchange not in self._announced:
                self._share_older_gradients(exchange)

    def settle(self) -> None:
        """Make the buffers equal on all ranks, before a commit. A loop that the script has left
        early ends here, too."""
        self.end_microbatches()
        for exchange in self._exchanges:
            exchange.settle()

    def flush(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Make the exchanges that are still missing, before an optimizer steps."""
        self._end_uneven()
        for exchange in self._exchanges:
            exchange.flush(optimizer)

    def detach(self) -> None:
        """Remove all hooks, because the generation has ended."""
        for exchange in self._exchanges:
            exchange.detach()
        self._exchanges = []
        self._group = None
        self._is_uneven = False

    def _announce(self, exchange: BackwardHooks) -> None:
        """Announce this exchange to the ranks without a microbatch."""
        self._agree_on_next(self._exchanges.index(exchange))
        self._share_older_gradients(exchange)

    def _share_older_gradients(self, exchange: BackwardHooks) -> None:
        """Tell the ranks without a microbatch which older gradients the script has cleared.

        A script may clear gradients in the loop over the microbatches, which these ranks have not
        run.
        """
        self._announced.add(exchange)
        if self._has_microbatch:
            kinds = torch.tensor(exchange.older(), dtype=torch.uint8)
        else:
            kinds = torch.empty(len(exchange.named_params()), dtype=torch.uint8)
        kinds = self._broadcast(kinds)
        if not self._has_microbatch:
            exchange.take_older(kinds.tolist())

    def _agree_on_next(self, number: int | None) -> int:
        """Return the number of the next exchange, which the announcer sends to every rank.

        Args:
            number: the next exchange of this rank; None if it has no microbatch.

        Raises:
            ConfigError: this rank makes another exchange than the announcer.
        """
        if self._clock is not None:
            self._clock.begin_wait()
        announced = int(self._broadcast(torch.tensor([_END if number is None else number])).item())
        if number is not None and announced != number:
            raise ConfigError(
                "the ranks' backwards reach different modules in a batch that not every rank has a "
                "microbatch of: make them reach the same, or pass drop_last=True"
            )
        return announced

    def _broadcast(self, value: torch.Tensor) -> torch.Tensor:
        """Return the value of the announcer."""
        options = dist.BroadcastOptions()
        options.rootRank = self._announcer
        gloo.wait(self._group.broadcast([value], options))
        return value
