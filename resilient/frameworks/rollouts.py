"""TRL's `GRPOTrainer` and `RLOOTrainer`, which generate the data on which they train.

Each batch of their loader has the prompts of a whole *generation*, and comes several times. The
first time, the trainer generates *rollouts*, which are completions with their advantages. It cuts
them into `steps_per_generation` parts, and trains `num_iterations` times on each part.

Rollouts that outlive an optimizer step are a part of the state. All ranks keep those of all ranks,
so that the loss of a node loses none. On another number of ranks, they are divided anew.
"""

import math
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from resilient.adapter import ConfigError, Loop, Replicated, dump, gather, load, patch, require
from resilient.adapter.data import FrameworkLoader, is_stream
from resilient.frameworks.names import ADAPTIVE_ENTROPY, ROLLOUTS
from resilient.frameworks.vllm_server import GuardedGeneration

_VALUES = ("_step", "entropy_coef", "_last_world_entropy")
"""The number of backward passes, and the state of GRPO's adaptive entropy bonus."""


def has_rollouts(trainer: Any) -> bool:
    """Return whether a trainer generates its data.

    The trainers that do so share no base class, and some of them keep no rollouts. But each of
    their configurations has a temperature. That of the script's own subclass means nothing.

    Raises:
        ConfigError: this release of TRL keeps the rollouts under other names.
    """
    for kind in filter(_is_of_trl, type(trainer).__mro__):
        require(ROLLOUTS.get(kind.__name__, {}))
        if getattr(trainer.args, "use_adaptive_entropy", False):
            require(ADAPTIVE_ENTROPY)
    configurations = (kind for kind in type(trainer.args).__mro__ if _is_of_trl(kind))
    samples = any(hasattr(kind, "temperature") for kind in configurations)
    return samples or hasattr(trainer, "_buffered_inputs")


def _is_of_trl(kind: type) -> bool:
    return kind.__module__.startswith("trl.")


class Rollouts(Replicated):
    """The rollouts of a trainer, and its position in them.

    Raises:
        ConfigError: the trainer or one of its options is not supported.
    """

    def __init__(self, job: Loop, trainer: Any) -> None:
        args, kinds = trainer.args, [kind.__name__ for kind in type(trainer).__mro__]
        if "GRPOTrainer" not in kinds and "RLOOTrainer" not in kinds:
            raise ConfigError(
                f"job.adapt() does not support {kinds[0]}: of the trainers that generate their "
                "data, it supports GRPOTrainer and RLOOTrainer"
            )
        if args.use_vllm:
            GuardedGeneration(job, trainer)
        self._trainer, self._world_size = trainer, job.world_size
        self._period = args.steps_per_generation * args.num_iterations  # in backward passes
        self._of_ranks: list[bytes] = []
        # TRL computes this from the current number of ranks, and fewer ranks would drop prompts.
        args.generation_batch_size = (
            args.generation_batch_size // job.world_size * job.first_world_size
        )
        self._sizes = [args.generation_batch_size, args.steps_per_generation]
        self._prepare_inputs = patch(trainer, "_prepare_inputs", lambda _: self.prepare_inputs)

    def divide(self, loader: FrameworkLoader) -> None:
        """Give all ranks equally many rows, which make whole parts, and together whole groups.

        If the number of ranks does not allow this, the first prompts of a generation come twice.
        """
        if is_stream(loader.dataset):
            raise ConfigError("job.adapt() cannot divide iterable prompts: remove rebuild=True")
        args = self._trainer.args
        for_groups = args.num_generations // math.gcd(args.num_generations, self._world_size)
        multiple = math.lcm(args.steps_per_generation, for_groups)
        division = loader.source.division
        loader.source.division = replace(division, equal_batches=True, size_multiple=multiple)

    def prepare_inputs(self, batch: Any) -> Any:
        """Replaces `Trainer._prepare_inputs`. Shares new rollouts if a later step needs them."""
        trainer, before = self._trainer, self._trainer._buffered_inputs
        inputs = self._prepare_inputs(batch)
        is_new = trainer._buffered_inputs is not before
        if is_new and trainer.args.gradient_accumulation_steps % self._period:
            own = dump(trainer._buffered_inputs, "rollouts")
            self._of_ranks = gather(own, None) if self._world_size > 1 else [own]
        return inputs

    def state_dict(self) -> dict[str, Any]:
        values = {name: value for name, value in vars(self._trainer).items() if name in _VALUES}
        of_ranks = self._of_ranks if values["_step"] % self._period else []
        return {"values": values, "sizes": self._sizes, "of_ranks": of_ranks}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["sizes"] != self._sizes:
            raise ConfigError(
                f"generation_batch_size and steps_per_generation were {state['sizes']}, and would "
                f"now be {self._sizes}: set only steps_per_generation, and compute no batch size "
                "from job.world_size"
            )
        trainer, self._of_ranks = self._trainer, state["of_ranks"]
        vars(trainer).update(state["values"])
        rank = trainer.accelerator.process_index
        if len(self._of_ranks) == self._world_size:
            trainer._buffered_inputs = load(self._of_ranks[rank])
        elif self._of_ranks:
            of_ranks = [load(data) for data in self._of_ranks]
            # Images have no rows. TRL generates again without rollouts, as after a restart.
            has_rows = not any(key.endswith(("pixel_values", "type_ids")) for key in of_ranks[0][0])
            shares = (
                _share(parts, rank, self._world_size) for parts in zip(*of_ranks, strict=True)
            )
            trainer._buffered_inputs = list(shares) if has_rows else None
        elif trainer._step and not trainer._step % self._period:
            trainer._buffered_inputs = []  # with None, TRL would compute `_step` anew


def _share(parts: tuple[dict[str, Tensor], ...], rank: int, world_size: int) -> dict[str, Tensor]:
    """Return the rows of a rank, from the parts that all old ranks had for one backward pass.

    TRL needs equally many rows on all ranks, so the first rows may come twice. Prompts are padded
    on the left, and everything else on the right. A tensor without dimensions counts all ranks.
    """
    share = {}
    for key, first in parts[0].items():
        share[key] = first
        if first.dim():
            rows = [row for part in parts for row in part[key]]
            size = -(-len(rows) // world_size)
            own = [rows[index % len(rows)] for index in range(rank * size, (rank + 1) * size)]
            side = "left" if key.startswith("prompt_") else "right"
            is_flat = first.dim() == 1
            share[key] = torch.stack(own) if is_flat else pad_sequence(own, True, padding_side=side)
    return share
