"""The results of health checks, and when a node or a slot must not be used any more.

A check is a reading with a verdict. The other modules here read the devices. The
functions here decide from the readings alone, so that a recorded decision can be repeated.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from resilient_run.health.checks import Check, HealthVerdict

_ORDER = tuple(HealthVerdict)


def worst(checks: Iterable[Check]) -> HealthVerdict:
    """Return the most severe verdict; OK if there are no checks."""
    return max((check.verdict for check in checks), key=_ORDER.index, default=HealthVerdict.OK)


def is_fit(checks: Iterable[Check]) -> bool:
    """Return whether a rank may be placed where these checks were made."""
    return worst(checks) is not HealthVerdict.EXCLUDE


def unread(checks: Iterable[Check]) -> list[Check]:
    """Return the last checks of a reader that does not answer now, with the verdict UNKNOWN.

    Without them, its silence would look like a check without findings.
    """
    return [replace(check, verdict=HealthVerdict.UNKNOWN) for check in checks]


NUM_BAD, NUM_CLEAN = 2, 3


@dataclass(frozen=True)
class Standing:
    """Whether a node or a slot may be used, after all of its checks so far.

    A single bad reading may be a mistake, and so may a single good one. So NUM_BAD bad readings in
    a row exclude the node or slot, and NUM_CLEAN good readings in a row admit it again. A check
    without a reading counts as neither.

    Attributes:
        is_out: no rank may be placed there.
        because: the last check with the verdict EXCLUDE.
        run: how many readings in a row, up to the last one, contradict `is_out`.
    """

    is_out: bool = False
    because: Check | None = None
    run: int = 0

    @property
    def reason(self) -> str:
        """The check that excludes the node or slot, in one line. Empty if it may be used."""
        return text_of(self.because) if self.is_out and self.because is not None else ""

    def after(self, checks: Iterable[Check], num_bad: int = NUM_BAD) -> Standing:
        """Return the new standing after one more round of checks of the same node or slot."""
        checks = list(checks)
        bad = next((check for check in checks if check.verdict is HealthVerdict.EXCLUDE), None)
        if bad is None and self.because is not None:
            unknown = {check.name for check in checks if check.verdict is HealthVerdict.UNKNOWN}
            if self.because.name in unknown:
                return self
        because = bad or self.because
        if (bad is not None) is self.is_out:
            return replace(self, because=because, run=0)
        run = self.run + 1
        if run < (NUM_CLEAN if bad is None else num_bad):
            return replace(self, because=because, run=run)
        return Standing(bad is not None, because)


def standings(
    before: Mapping[int | None, Standing], checks: Iterable[Check], num_bad: int = NUM_BAD
) -> dict[int | None, Standing]:
    """Return the standings after one more round of checks: of the node (None), and of each slot
    that any check has named."""
    checks = list(checks)
    places = dict.fromkeys([None, *before, *(check.slot for check in checks)])
    return {
        place: before.get(place, Standing()).after([c for c in checks if c.slot == place], num_bad)
        for place in places
    }


def text_of(check: Check) -> str:
    """Return the check in one line."""
    reason = f": {check.reason}" if check.reason else ""
    return f"{check.name}: {check.reading}{reason}"
