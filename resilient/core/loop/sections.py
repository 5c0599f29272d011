"""Work between two steps, such as an evaluation: `job.section`, and the tasks of `job.every`.

A section has a name and a hang timeout of its own, and its random numbers do not count for the
training. It may change protected objects, such as a learning rate. So if its step has a checkpoint
already, the ranks take this checkpoint again when all of them have completed the section.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from resilient.core.loop.context import ProcessContext
from resilient.core.loop.tasks import Recurring
from resilient.core.loop.votes import VotePlace, Votes
from resilient.core.protocol.activity import Activity

AFTER_BATCHES = "after the batches of an epoch"
"""The name of the section for this code."""


class Sections:
    """Runs the sections and tasks of one generation.

    Attributes:
        is_of_script: this rank is in a `job.section`, and not in a task.

    Args:
        after_section: all ranks call it when they have completed a section that follows a step.
    """

    def __init__(
        self, context: ProcessContext, votes: Votes, after_section: Callable[[], None]
    ) -> None:
        self.recurring = Recurring()
        self.is_of_script = False
        self._context, self._votes, self._after_section = context, votes, after_section

    @property
    def is_running(self) -> bool:
        """Whether this rank is in a section or in a task."""
        return self._context.page.read().activity is Activity.SECTION

    def begin(
        self, name: str, timeout_s: float | None = None, *, may_write: bool = True
    ) -> Section:
        """Begin a section.

        Args:
            name, timeout_s: see `Job.section`.
            may_write: the section may change parameters, so the copies of them must end first.
        """
        if name != AFTER_BATCHES:  # else `Steps` has done this, before it has changed its phase
            self._votes.settle()
        if may_write:
            self._context.protected.context.wait_for_copies()
        return Section(self._context, self._votes, name, timeout_s, self._after_section)

    @contextmanager
    def within_step(self, name: str, timeout_s: float | None) -> Iterator[None]:
        """Run a `job.section` whose changes belong to the code around it."""
        before = self.is_of_script
        self.is_of_script = before or not self.is_running
        try:
            with self.begin(name, timeout_s) as section, self._votes.in_section():
                yield
                section.rewind_random()
        finally:
            self.is_of_script = before

    @contextmanager
    def after_step(self, name: str, timeout_s: float | None) -> Iterator[None]:
        """Run a `job.section` whose changes belong to the step that has just ended."""
        with self.begin(name, timeout_s) as section:
            self.is_of_script = True
            try:
                with self._votes.voting_at_error(VotePlace.SECTION_END):
                    yield
            finally:
                self.is_of_script = False
            section.end(place=VotePlace.SECTION_END)


class Section(AbstractContextManager["Section"]):
    """A section that runs now. `end` completes it, and `leave` abandons it after an exception.

    The end of a `with` block calls `leave`.
    """

    def __init__(
        self,
        context: ProcessContext,
        votes: Votes,
        name: str,
        timeout_s: float | None,
        after_section: Callable[[], None],
    ) -> None:
        self._context, self._votes, self._after_section = context, votes, after_section
        self._outside = context.page.read()
        self._is_open = True
        context.page.enter_section(name, int(1e9 * timeout_s) if timeout_s is not None else 0)
        self._generators = context.random_state.read()
        context.client.is_interruptible = True

    def __exit__(self, *_: object) -> None:
        self.leave()

    def end(self, *, keeps_random: bool = False, place: VotePlace = VotePlace.SECTION) -> None:
        """Wait until all ranks have ended the section, and add its changes to the step. Collective.

        If the section has failed on some rank, and the script has handled the error, only a
        later checkpoint has the changes.

        Args:
            keeps_random: the random numbers that the section has drawn count for the training.
        """
        self._context.client.is_interruptible = False
        with self:
            if not keeps_random:
                self.rewind_random()
            is_complete = self._votes.wait_for_all(place)
        if is_complete and self._outside.activity is not Activity.SECTION:  # else that one decides
            self._after_section()

    def rewind_random(self) -> None:
        """Set the random number generators to what they were before the section."""
        self._context.random_state.write(self._generators)

    def leave(self) -> None:
        """Show the agent that the section is over. A second call does nothing."""
        if not self._is_open:
            return
        self._is_open = self._context.client.is_interruptible = False
        page, outside = self._context.page, self._outside
        if outside.activity is Activity.SECTION:
            self._context.client.is_interruptible = True
            page.enter_section(outside.section, outside.section_timeout_ns)
        else:
            page.leave_section(outside.activity)
