"""Work between two steps: the sections of `job.section`, and the tasks of `job.every`.

Such work can be an evaluation, for example. It may change protected objects, such as a learning
rate. These changes become a part of the last committed step when every rank has completed the work.
The protected state also records which tasks are done. So after a fault or a stop, the job knows
which tasks it still has to run after the restored step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

from resilient.devices.generation import GenerationContext
from resilient.devices.streams import side_streams
from resilient.errors import ConfigError
from resilient.gradients.batches import mix
from resilient.loop.context import ProcessContext
from resilient.loop.votes import VotePlace, Votes
from resilient.protocol.activity import Activity
from resilient.protocol.model import ResumeKind
from resilient.protocol.page import Page
from resilient.state.gather import distinct_words
from resilient.state.objects.protectable import Replicated
from resilient.state.small_state.record import record_of
from resilient.state.small_state.rng import set_seed
from resilient.stderr import say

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
        after_section: functions that all ranks call when a `job.section` has changed the step.
        is_in_once: this rank is in such a section.
        are_repeated: a framework runs the loop, and its adapter repeats an interrupted section.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, votes: Votes
    ) -> None:
        self.recurring = Recurring()
        self.after_section: list[Callable[[], None]] = []
        self.is_in_once = self.are_repeated = False
        self._context, self._generation_context = context, generation_context
        self._votes = votes
        self._has_begun_one = False  # a section or a task, in this generation

    def name_interrupted(self) -> None:
        """Say if a fault has interrupted a section that does not run again. Collective."""
        context, generation_context = self._context, self._generation_context
        point = generation_context.resume_point
        was_interrupted = context.interrupted_section_step == point.step
        context.interrupted_section_step = -1
        if point.kind is not ResumeKind.MEMORY or self.are_repeated:
            return
        if generation_context.predecessor is not None:
            was_interrupted |= self._ended_in_section(generation_context.predecessor)
        if generation_context.has_peers:
            was_interrupted = (1,) in distinct_words([int(was_interrupted)], None)
        if generation_context.rank == 0 and was_interrupted:
            say(interruption_text(point.step, "a fault"))

    def name_repeated(self, name: str) -> None:
        """Say if a section comes before the first step of a call, and the restored step has one.

        Without a loader, the job cannot tell a section at the top of a loop from one at its end.
        """
        point, is_first = self._generation_context.resume_point, not self._has_begun_one
        has_section = self._context.protected.rank_state.num_sections > 0
        if has_section and is_first and self._generation_context.rank == 0:
            say(
                f"the section {name!r} may have run after step {point.step} before. Its changes to "
                "protected objects then count twice: put it after optimizer.step()"
            )

    def name_ranks_behind(self) -> None:
        """Say which ranks skip the end of the restored step. Collective, after the restore."""
        generation_context = self._generation_context
        point = generation_context.resume_point
        if point.kind is ResumeKind.MEMORY and generation_context.has_peers:
            self._context.protected.rank_state.name_ranks_behind(dist.group.WORLD)

    def _ended_in_section(self, page: Page) -> bool:
        """Return whether the process died in a section that does not run again."""
        seen, point = page.read(), self._generation_context.resume_point
        record = page.kept(point.step)
        return (
            seen.activity is Activity.SECTION
            and seen.step == point.step
            and seen.is_once
            and page.kept(seen.step + 1) is None  # else the section was a part of a held step
            # Otherwise it may have died in the vote, and the other ranks have ended the section.
            and not (record and 0 < record_of(record).num_sections == point.num_sections)
        )

    @property
    def is_running(self) -> bool:
        """Whether this rank is in a section or in a task."""
        return self._context.page.read().activity is Activity.SECTION

    def begin(
        self,
        name: str,
        timeout_s: float | None = None,
        *,
        may_write: bool = True,
        is_repeated: bool = False,
    ) -> Section:
        """Begin a section; see `Section`."""
        if name != AFTER_BATCHES:  # else `Steps` has done this, before it has changed its phase
            self._context.protected.context.settle()
        self._has_begun_one = True
        return Section(
            self._context,
            self._votes,
            name,
            timeout_s,
            may_write=may_write,
            is_repeated=is_repeated,
        )

    @contextmanager
    def once(self, name: str, timeout_s: float | None, *, is_repeated: bool) -> Iterator[None]:
        """Run the body of `with job.section(...)`. It does not run again after a fault.

        Args:
            is_repeated: it is a part of code that does run again, so it changes no committed step.
        """
        if is_repeated or self.is_running:  # the code around it decides about its changes
            with self.begin(name, timeout_s) as section, self._votes.in_section():
                yield
                section.rewind_random()
            return
        with self.begin(name, timeout_s) as section:
            self.is_in_once = True
            self._context.page.set_once(True)
            try:
                with self._votes.voting_at_error(VotePlace.SECTION_END):
                    yield
                is_complete = section.end(place=VotePlace.SECTION_END)
            except BaseException:
                self._context.interrupted_section_step = self._context.step
                raise
            finally:
                self.is_in_once = False
                self._context.page.set_once(False)
        for call in self.after_section if is_complete else ():
            call()

    def do_due(self, step: int) -> None:
        """Run the tasks that are due after this step."""
        for task in self.recurring.due(step):
            with self.begin(task.name, task.timeout_s) as section:
                if self._context.exact:  # the task must always draw the same random numbers
                    set_seed(mix(step))
                task.call()
                self.recurring.mark(task, step)
                section.end()


def interruption_text(step: int, cause: str) -> str:
    """Return the line about a section that was interrupted after this step."""
    return (
        f"{cause} interrupted the code after step {step}, and this code does not run again. If it "
        "must, pass it to job.every()"
    )


class Section(AbstractContextManager["Section"]):
    """A section that runs now. `end` completes it, and `leave` abandons it after an exception.

    The end of a `with` block calls `leave`. So the changes of a block count only if it calls `end`.

    Args:
        name: shown in the report, and in messages about hanging ranks.
        timeout_s: seconds without progress after which a rank counts as hanging. None: the default.
        may_write: the section may change parameters, so the copies of them must end first.
        is_repeated: an adapter runs it again if the job returns to a state without its changes.
    """

    def __init__(
        self,
        context: ProcessContext,
        votes: Votes,
        name: str,
        timeout_s: float | None,
        *,
        may_write: bool = True,
        is_repeated: bool = False,
    ) -> None:
        self._context, self._votes, self._is_repeated = context, votes, is_repeated
        self._outside = context.page.read()
        if may_write and self._outside.activity is not Activity.SECTION:
            context.protected.sections.begin()
        self._is_open = True
        context.page.enter_section(name, int(1e9 * timeout_s) if timeout_s is not None else 0)
        self._generators = context.random_state.read()
        context.client.is_interruptible = True

    def __exit__(self, *_: object) -> None:
        self.leave()

    def end(self, *, keeps_random: bool = False, place: VotePlace = VotePlace.SECTION) -> bool:
        """End the section on all ranks, and add its changes of protected objects to the last
        committed step. Collective.

        Args:
            keeps_random: the random numbers that the section has drawn count for the training.

        Returns:
            The result of `Votes.wait_for_all`.
        """
        protected, self._context.client.is_interruptible = self._context.protected, False
        is_outermost = self._outside.activity is not Activity.SECTION  # else that one decides
        with self:
            if not keeps_random:
                self.rewind_random()
            if is_outermost:
                with side_streams.reading():
                    protected.sections.prepare()
            is_complete = self._votes.wait_for_all(place)
            if is_outermost:
                protected.sections.end(is_complete=is_complete, is_repeated=self._is_repeated)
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
