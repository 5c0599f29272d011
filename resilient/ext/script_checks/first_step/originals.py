"""What the job keeps of the first step after a checkpoint, and the rules for comparing with it."""

import math
from collections.abc import Mapping, Sequence

from msgspec import Struct

Settings = dict[str, float]
"""Numbers in the parameter groups, by names such as "optimizer.param_groups.0.lr"."""

SETTINGS_TOLERANCE = 1e-6
"""The relative change of a setting that another library of mathematical functions may explain."""

_SMALL_LOSS = 1e-3  # below this, a loss may be the sum of larger terms that cancel out
_POWERS = 1, 0.5, -0.5, -1  # of the number of ranks, in the usual rules for the learning rate
_POWER_TOLERANCE = 0.1
_MAX_ACCELERATION = 1.5  # of a smooth schedule, from one step to the next


class Original(Struct, frozen=True):
    """The first step after a checkpoint on one rank, as far as the rank has made it.

    Attributes:
        script: identifies the code and its arguments.
        device: the kind of the device, and the release of torch.
        losses: the values at which the backward passes began, up to the first optimizer step.
        settings: those at this optimizer step.
        rates: the learning rates at the end of the step, which a scheduler may have set.
    """

    script: str
    device: str
    rank: int
    mesh: tuple[int, int, int]
    losses: tuple[float, ...] = ()
    settings: Settings = {}
    rates: Settings = {}


class CheckpointNotes(Struct, frozen=True):
    """The content of `RankRecord.next_step`.

    Attributes:
        checkpoint: tells this checkpoint from any other one of the same step.
        code, mesh: those with which the last step was made.
        last_rates: the learning rates of the last two steps, oldest first.
        inconclusive: the kinds of values that this code does not repeat, because they are noisy, or
            because the user has accepted the loss.
        original: None until the rank has made the next step.
    """

    checkpoint: str = ""
    code: str = ""
    mesh: tuple[int, int, int] = (1, 1, 1)
    last_rates: tuple[Settings, ...] = ()
    inconclusive: frozenset[str] = frozenset()
    original: Original | None = None


class StoredOriginals(Struct, frozen=True):
    """The file beside a checkpoint on disk, which was written before these values existed.

    Attributes:
        checkpoint: see `CheckpointNotes`.
        originals: one for each rank. Only that of rank 0 has settings.
    """

    checkpoint: str
    originals: tuple[Original | None, ...]


def differing_loss(
    original: Sequence[float], repeated: Sequence[float], tolerance: float
) -> tuple[float, float] | None:
    """Return an original loss and the repeated one that differs from it, or None.

    A fault may have cut the original short, and the first step of a process may have further
    backward passes to warm up. So the shorter list only has to be a part of the longer one.
    """

    def is_same(one: float, other: float) -> bool:
        if not (math.isfinite(one) and math.isfinite(other)):
            return True  # this is left to the search for NaNs
        return math.isclose(one, other, rel_tol=tolerance, abs_tol=tolerance * _SMALL_LOSS)

    shorter, longer = sorted((original, repeated), key=len)
    rest = iter(longer)
    if all(any(is_same(loss, other) for other in rest) for loss in shorter):
        return None
    return next(pair for pair in zip(original, repeated, strict=False) if not is_same(*pair))


def differing_settings(original: Settings, repeated: Settings) -> dict[str, float]:
    """Return the original value of each setting that has another one in the repetition."""
    return {
        name: value
        for name, value in original.items()
        if math.isfinite(value)
        and not math.isclose(value, repeated.get(name, value), rel_tol=SETTINGS_TOLERANCE)
    }


def scaled_rates(
    earlier: Sequence[Mapping[str, float]], rates: Settings, size_ratios: Sequence[float]
) -> dict[str, float]:
    """Return the last value of each learning rate that has jumped as the size of the job has.

    A planned resize or a stop comes before the next step, so the old size has left no original. But
    a schedule continues at its pace, or jumps by a factor that does not follow from the size.

    Args:
        earlier: the rates so far, oldest first.
        size_ratios: the new size divided by the old one, in ranks and in replicas.
    """
    jumps = [power * math.log(ratio) for ratio in size_ratios if ratio != 1 for power in _POWERS]
    found = {}
    for name, rate in rates.items():
        if not (known := [some[name] for some in earlier if name in some][-2:]):
            continue
        last, pace = known[-1], known[-1] - known[0]
        if rate <= 0 or rate == last or (pace and 0 < (rate - last) / pace < _MAX_ACCELERATION):
            continue
        seen = [math.log(rate / expected) for expected in (last, last + pace) if expected > 0]
        if any(abs(one / jump - 1) < _POWER_TOLERANCE for one in seen for jump in jumps):
            found[name] = last
    return found
