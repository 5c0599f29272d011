"""Work between two steps: the sections of `job.section`, and the tasks of `job.every`.

Such work can be an evaluation, for example. It may change protected objects, such as a learning
rate. These changes become a part of the last committed step when every rank has completed the work.
The protected state also records which tasks are done. So after a fault or a stop, the job knows
which tasks it still has to run after the restored step. Nothing records where the script is in the
body of its loop, so the job does not continue from a step whose section was interrupted; see
body.py.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

from resilient.core.devices.streams import side_streams
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import CallExtensions
from resilient.core.loop.votes import VotePlace, Votes
from resilient.core.protocol.activity import Activity
from resilient.core.state.objects.protectable import Replicated
from resilient.errors import ConfigError

NAME = "job.every"
"""Name of the `Recurring` object among the protected objects."""

AFTER_BATCHES = "after the batches of an epoch"
"""The name of the section for this code."""


@dataclass(frozen=True)
class Task:
    """A call of `job.every`, with its arguments."""

    name: str
    num_steps: int
    call: Callable[[], object]
    timeout_s: float | None


class Recurring(Replicated):
    """The tasks of `job.every`, in the order of the calls. This is a protected object."""

    def __init__(self) -> None:
        self.tasks: list[Task] = []
        self._done: dict[str, int] = {}  # name of a task -> the last step after which it was done

    def add(self, task: Task) -> None:
        """Add a task. Raise ConfigError if its name is in use, or its number of steps is wrong."""
        if not isinstance(task.num_steps, int) or task.num_steps < 1:
            raise ConfigError(
                f"job.every({task.num_steps!r}, ...): the number of steps must be a whole number "
                "of at least 1"
            )
        if any(task.name == other.name for other in self.tasks):
            raise ConfigError(f"job.every() has two tasks called {task.name!r}: give each a name=")
        self.tasks.append(task)

    def due(self, step: int) -> Iterator[Task]:
        """Yield the tasks that must still run after this step."""
        for task in self.tasks:
            if step and step % task.num_steps == 0 and self._done.get(task.name) != step:
                yield task

    def mark(self, task: Task, step: int) -> None:
        """Record that the task is done after this step."""
        self._done[task.name] = step

    def state_dict(self) -> dict[str, Any]:
        return dict(self._done)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._done = dict(state)


class Sections:
    """Runs the sections and tasks of one generation.

    Attributes:
        is_of_script: this rank is in a `job.section`, and not in a task.
        is_amending: this section changes the committed step.

    Args:
        after_section: all ranks call it when a `job.section` has changed the step.
    """

    def __init__(
        self,
        context: ProcessContext,
        votes: Votes,
        extensions: CallExtensions,
        after_section: Callable[[], None],
    ) -> None:
        self.recurring = Recurring()
        self._extensions, self._after_section = extensions, after_section
        self.is_of_script = self.is_amending = False
        self._context, self._votes = context, votes
        self._ranks = context.protected.context

    @property
    def is_running(self) -> bool:
        """Whether this rank is in a section or in a task."""
        return self._context.page.read().activity is Activity.SECTION

    def begin(
        self, name: str, timeout_s: float | None = None, *, may_write: bool = True
    ) -> Section:
        """Begin a section; see `Section`."""
        if name != AFTER_BATCHES:  # else `Steps` has done this, before it has changed its phase
            self._ranks.settle()
        return Section(self._context, self._votes, name, timeout_s, may_write=may_write)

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
    def amending(self, name: str, timeout_s: float | None, *, is_copied: bool) -> Iterator[None]:
        """Run a `job.section` whose changes are added to the committed step.

        Args:
            is_copied: see `SectionCommit.end`.
        """
        with self.begin(name, timeout_s) as section:
            self.is_of_script = self.is_amending = True
            try:
                with self._votes.voting_at_error(VotePlace.SECTION_END):
                    yield
                is_complete = section.end(place=VotePlace.SECTION_END, is_copied=is_copied)
            finally:
                self.is_of_script = self.is_amending = False
        if is_complete:
            self._after_section()

    def do_due(self, step: int) -> None:
        """Run the tasks that are due after this step."""
        for task in self.recurring.due(step):
            with self.begin(task.name, task.timeout_s) as section:
                for extension in self._extensions:
                    extension.begin_task(step)
                task.call()
                self.recurring.mark(task, step)
                section.end()


class Section(AbstractContextManager["Section"]):
    """A section that runs now. `end` completes it, and `leave` abandons it after an exception.

    The end of a `with` block calls `leave`. So the changes of a block count only if it calls `end`.

    Args:
        name: shown in the report, and in messages about hanging ranks.
        timeout_s: seconds without progress after which a rank counts as hanging. None: the default.
        may_write: the section may change parameters, so the copies of them must end first.
    """

    def __init__(
        self,
        context: ProcessContext,
        votes: Votes,
        name: str,
        timeout_s: float | None,
        *,
        may_write: bool = True,
    ) -> None:
        self._context, self._votes = context, votes
        self._section_commit = context.protected.sections
        self._outside = context.page.read()
        if may_write and self._outside.activity is not Activity.SECTION:
            self._section_commit.begin()
        self._is_open = True
        context.page.enter_section(name, int(1e9 * timeout_s) if timeout_s is not None else 0)
        self._generators = context.random_state.read()
        context.client.is_interruptible = True

    def __exit__(self, *_: object) -> None:
        self.leave()

    def end(
        self,
        *,
        keeps_random: bool = False,
        place: VotePlace = VotePlace.SECTION,
        is_copied: bool = False,
    ) -> bool:
        """End the section on all ranks, and add its changes of protected objects to the last
        committed step. Collective.

        Args:
            keeps_random: the random numbers that the section has drawn count for the training.
            is_copied: see `SectionCommit.end`.

        Returns:
            The result of `Votes.wait_for_all`.
        """
        self._context.client.is_interruptible = False
        is_outermost = self._outside.activity is not Activity.SECTION  # else that one decides
        with self:
            if not keeps_random:
                self.rewind_random()
            if is_outermost:
                with side_streams.reading():
                    self._section_commit.prepare()
            is_complete = self._votes.wait_for_all(place)
            if is_outermost:
                self._section_commit.end(is_complete=is_complete, is_copied=is_copied)
        return is_complete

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
