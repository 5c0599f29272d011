"""What the job keeps of the first step after a checkpoint, and the rules for comparing with it."""

import math
from collections.abc import Sequence

from msgspec import Struct

Settings = dict[str, float]
"""Numbers in the parameter groups, by names such as "optimizer.param_groups.0.lr"."""

Changes = dict[str, tuple[float, float]]
"""The old and the new value of some settings."""

SETTINGS_TOLERANCE = 1e-6
"""The relative change of a setting that another library of mathematical functions may explain."""

_SMALL_LOSS = 1e-3  # below this, a loss may be the sum of larger terms that cancel out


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


def differing_settings(original: Settings, repeated: Settings) -> Changes:
    """Return the settings that have another value in the repetition."""
    return {
        name: (value, repeated[name])
        for name, value in original.items()
        if math.isfinite(value)
        and not math.isclose(value, repeated.get(name, value), rel_tol=SETTINGS_TOLERANCE)
    }
