"""Knows whether the body of the script's loop goes on after the commit of a step.

`job.section` commits the step before it runs, and `job.commit` may have a tail (call_sites.py). If
the job continued from this step, the rest of the body would be skipped. So the step is *open* until
the script asks for its next batch, or comes to its next optimizer step. The rank reports this when
it leaves the generation, and its page shows it to the agent; see decisions/job/completion.py.
"""

import sys

from resilient.core.loop.between_steps.call_sites import (
    CallSite,
    has_tail,
    is_before,
    is_in_loop,
    site_of,
    within,
)
from resilient.core.protocol.page import Page
from resilient.core.state.small_state.record_log import RecordLog


class LoopBody:
    """The place of the script in the body of its loop. Steps are counted as `job.step` does."""

    def __init__(self, page: Page, records: RecordLog) -> None:
        self._page, self._records = page, records
        self._open_step = self._doubted_step = 0  # 0: none
        self._origin = site_of(sys._getframe())  # the loops around it do not train
        self._commit: tuple[int, CallSite] = -1, ()  # of the newest `job.commit`

    @property
    def goes_on(self) -> bool:
        """Whether the body has more code to run for the committed step."""
        return self._open_step > 0

    def go_on(self, step: int) -> None:
        """Note that the body has more code to run after the commit of this step."""
        self._open_step = step
        self._page.set_open_step(step)
        if step:
            self._records.note_open(step)

    def end(self) -> None:
        """Note that the body has ended."""
        if self._open_step and not self._doubted_step:
            self.go_on(0)

    def doubt(self, step: int) -> None:
        """Never finish this step, because its update may be wrong in spite of a good verdict."""
        self._doubted_step = step
        self.go_on(step)

    def note_commit(self, step: int, site: CallSite) -> None:
        """Note that a call of `job.commit` returns to the script."""
        self._commit = step, site
        if self.has_tail(site):
            self.go_on(step)

    def has_tail(self, site: CallSite) -> bool:
        """Return whether more code follows a call in the training loop."""
        return has_tail(within(site, self._origin))

    def is_in_loop(self, site: CallSite) -> bool:
        return is_in_loop(within(site, self._origin))

    def has_committed(self, step: int) -> bool:
        """Return whether the script has called `job.commit` for this step."""
        return self._commit[0] == step

    def follows(self, step: int, site: CallSite) -> bool:
        """Return whether a call after the commit of a step is in the same pass of the loop."""
        return not (self.has_committed(step) and is_before(site, self._commit[1]))

    def is_open(self, step: int, site: CallSite) -> bool:
        """Return whether this rank may not have finished its committed step.

        Args:
            site: the place at which the script has ended. It may be in the next pass of the loop.
        """
        is_in_body = 0 < self._open_step == step and self.follows(step, site)
        return is_in_body or 0 < self._doubted_step == step
