"""Continues the order of a training whose script uses a `DistributedSampler` only on several ranks.

Such a script gives a single rank a `RandomSampler` or a `SequentialSampler`. Their orders differ
from that of the other branch, so a change within an epoch would skip and repeat samples. Therefore
**a training keeps the sampler with which it began.** All three are torch's own, and the state of
the loader has all their arguments. So the job can create the sampler of the other branch itself.
"""

from collections.abc import Mapping
from typing import Any

from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler

from resilient.core.data.interfaces import Division
from resilient.core.data.kinds import DROPS_LAST, is_single_sampler, variant_of
from resilient.core.data.sampling import EpochSampler


def first_sampler(
    state: Mapping[str, Any], variant: bytes, given: Any, dataset: Any, division: Division
) -> Any:
    """Return the sampler of a saved state, if the given one is that of the other branch.

    Any other change of the sampler is the user's own, and gives None.

    Args:
        variant: see `variant_of`. It is that of the saved sampler.
    """
    name, size, rank = state["sampler_class"], division.num_replicas, division.replica
    if size == 1 < division.num_shards and is_single_sampler(given, dataset):
        if name != DistributedSampler.__name__ or variant not in (b"", DROPS_LAST):
            return None
        # This branch of the script calls no `set_epoch`, so the sampler follows the job.
        return EpochSampler(dataset, 1, 0, state["shuffle"], state["seed"], variant == DROPS_LAST)
    has_grown_from_one = division.num_shards == 1 < size
    if not has_grown_from_one or variant or type(given) is not DistributedSampler:
        return None
    is_usual = variant_of(given, dataset) in (b"", DROPS_LAST)
    if not is_usual or (given.rank, given.num_replicas) != (rank, size):
        return None
    kinds = (kind for kind in (RandomSampler, SequentialSampler) if kind.__name__ == name)
    return next((kind(dataset) for kind in kinds), None)
