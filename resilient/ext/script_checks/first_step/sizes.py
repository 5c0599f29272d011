"""Finds a learning rate that follows the size of the job, where no original step would show it.

A planned resize or a stop comes before the next step, so the old size has left no original. And a
script may set its rate only once in each epoch. So three further pairs of rates are compared:

* the rate of the new step, and that at which the last two steps have pointed;
* the rates that the code before the batches has set in its first run and in its repetition;
* the newest rate of a `LambdaLR`, and the value of its new function for the same step.

These may differ for other reasons. So only a factor counts that follows from the sizes.
"""

import math
import numbers
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from resilient.core.state.objects.values import load
from resilient.ext.script_checks.first_step.originals import Changes, CheckpointNotes, Settings
from resilient.ext.script_checks.first_step.readings import path_of, read_settings, wait_for

_POWERS = 1, 0.5, -0.5, -1  # of the number of ranks, in the usual rules for the learning rate
_POWER_TOLERANCE = 0.1
_MAX_ACCELERATION = 1.5  # of a smooth schedule, from one step to the next


class RatesOnNewSize:
    """The learning rates in the first step on another size. Create this just after the restore."""

    def __init__(
        self,
        notes: CheckpointNotes,
        mesh: tuple[int, int, int],
        optimizers: Mapping[str, Optimizer],
        objects: Iterable[Any],
    ) -> None:
        self._ratios = math.prod(mesh) / math.prod(notes.mesh), mesh[1] / notes.mesh[1]
        self._restored = wait_for(read_settings(optimizers, only_rates=True))
        self._earlier = [self._restored | rates for rates in notes.last_rates]
        names = {id(optimizer): name for name, optimizer in optimizers.items()}
        self._schedulers = [
            (names[id(one.optimizer)], one)
            for one in objects
            if isinstance(one, LRScheduler) and id(one.optimizer) in names
        ]
        of_functions = {
            path_of(name, index, "lr"): float(base * function(one.last_epoch))
            for name, one in self._schedulers
            if type(one) is LambdaLR
            for index, (base, function) in enumerate(
                zip(one.base_lrs, one.lr_lambdas, strict=False)
            )
        }
        self._of_functions = scaled_rates([self._scheduled()], of_functions, self._ratios)

    def _scheduled(self) -> Settings:
        """Return the rates that the protected schedulers have set last."""
        return {
            path_of(name, index, "lr"): float(rate)
            for name, scheduler in self._schedulers
            for index, rate in enumerate(_last_rates_of(scheduler))
        }

    def before_batches(self, first: Mapping[str, bytes], repeated: Mapping[str, bytes]) -> Changes:
        """Return the scaled rates that a later step would get; see `Epochs.repeated_rates`."""
        before, now = (
            {name: load(data) for name, data in some.items() if name.endswith(".lr")}
            for some in (first, repeated)
        )
        now = {name: rate for name, rate in now.items() if isinstance(rate, numbers.Real)}
        return self._of_functions | scaled_rates([before], now, self._ratios)

    def in_step(self, settings: Settings, at_optimizer: Settings | None = None) -> Changes:
        """Return the scaled rates among those that the script itself has just set.

        Args:
            at_optimizer: the settings that this step has used, if it has come to its end.
        """
        began, scheduled = at_optimizer or self._restored, self._scheduled()
        rates = {
            name: settings[name]
            for name in self._restored
            if name in settings and settings[name] not in (began.get(name), scheduled.get(name))
        }
        return scaled_rates([*self._earlier, *filter(None, [at_optimizer])], rates, self._ratios)


def _last_rates_of(scheduler: LRScheduler) -> Sequence[Any]:
    try:
        return scheduler.get_last_lr()
    except AttributeError:  # a subclass has its own `step`
        return ()


def scaled_rates(earlier: Sequence[Settings], rates: Settings, ratios: Sequence[float]) -> Changes:
    """Return the learning rates that have left their pace by a power of a ratio of the sizes.

    Args:
        earlier: the rates so far, oldest first.
    """
    jumps = [power * math.log(ratio) for ratio in ratios if ratio != 1 for power in _POWERS]
    found = {}
    for name, rate in rates.items():
        if not (known := [some[name] for some in earlier if name in some][-2:]):
            continue
        last, pace = known[-1], known[-1] - known[0]
        if rate <= 0 or rate == last or (pace and 0 < (rate - last) / pace < _MAX_ACCELERATION):
            continue
        seen = [math.log(rate / expected) for expected in (last, last + pace) if expected > 0]
        if any(abs(one / jump - 1) < _POWER_TOLERANCE for one in seen for jump in jumps):
            found[name] = last, rate
    return found
