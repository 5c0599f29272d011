"""Random numbers for `exact=True`, which do not depend on the rank that computes a microbatch.

The random number generators are set to a new seed at each of these points: at the beginning of a
step, before each microbatch, and after the loop over the microbatches. The seed depends only on the
seed of the batches, the step, the loop and the microbatch. So numbers that are drawn outside of a
microbatch are equal on all ranks.
"""

from __future__ import annotations

from resilient.core.batches import microbatch_seed, stream_seed
from resilient.state.rng import set_seed


class MicrobatchRandom:
    """Sets the seed of all random number generators of the process.

    Args:
        seed: the seed of the batches.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def at_step(self, step: int) -> None:
        """Set the seed at the beginning of a step, before the loop over its microbatches."""
        set_seed(stream_seed(self._seed, step, -1, -1))

    def at_load(self, step: int, microbatch: int) -> None:
        """Set the seed before this process loads a microbatch. A data worker uses the same seed."""
        set_seed(microbatch_seed(self._seed, step, microbatch))

    def at_microbatch(self, step: int, loop: int, microbatch: int) -> None:
        """Set the seed before the script receives a microbatch.

        Args:
            loop: number of the loop over the microbatches of this step.
        """
        set_seed(stream_seed(self._seed, step, loop, microbatch))

    def after_microbatches(self, step: int, loop: int) -> None:
        """Set the seed after a loop over the microbatches."""
        set_seed(stream_seed(self._seed, step, loop, -1))
