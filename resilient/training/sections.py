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

from resilient.control.model import ResumeKind
from resilient.devices.generation import GenerationContext
from resilient.errors import ConfigError
from resilient.gradients.batches import mix
from resilient.ipc.page import Activity, Page
from resilient.state.gather import gather_words
from resilient.state.objects import Replicated
from resilient.state.rank_state import record_of
from resilient.state.rng import set_seed
from resilient.stderr import say
from resilient.training.context import ProcessContext
from resilient.training.votes import Votes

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
    """Runs the sections and tasks of one generation."""

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, votes: Votes
    ) -> None:
        self.recurring = Recurring()
        self._context, self._generation_context = context, generation_context
        self._votes = votes

    def agree(self) -> None:
        """Discard the changes of sections that not every rank has completed.

        All ranks call this method before the state is restored, because it uses collectives.
        """
        context, generation_context = self._context, self._generation_context
        was_interrupted, context.interrupted_section_step = (
            context.interrupted_section_step == generation_context.resume_point.step,
            -1,
        )
        if (
            generation_context.resume_point.kind is not ResumeKind.MEMORY
            or not generation_context.has_peers
        ):
            return
        step = generation_context.resume_point.step
        number = -1  # not known
        if generation_context.rank in generation_context.resume_point.source_ranks:
            number = context.protected.num_sections(step)
        else:  # the process with this rank may have died in a section that the others have ended
            page = generation_context.predecessor or context.page
            if data := page.kept(step):
                number = record_of(data).num_sections
            was_interrupted |= self._ended_in_section(page)
        words = [number, int(was_interrupted)]
        numbers, interrupted = zip(*gather_words(words, dist.group.WORLD), strict=True)
        if len({number for number in numbers if number >= 0}) > 1:
            context.protected.drop_sections(step)
        if generation_context.rank == 0 and any(interrupted):
            say(
                f"a fault interrupted the code after step {step}, and this code does "
                "not run again. If it must, pass it to job.every()"
            )

    def _ended_in_section(self, page: Page) -> bool:
        """Return whether the process died in a section that does not run again."""
        seen = page.read()
        runs_again = {AFTER_BATCHES, *(task.name for task in self.recurring.tasks)}
        return (
            seen.activity is Activity.SECTION
            and seen.step == self._generation_context.resume_point.step
            and seen.section not in runs_again
            and page.kept(seen.step + 1) is None  # else the section was a part of a held step
        )

    @contextmanager
    def once(self, name: str, timeout_s: float | None, *, is_repeated: bool) -> Iterator[None]:
        """Run the body of `with job.section(...)`. It does not run again after a fault.

        Args:
            is_repeated: it is a part of code that does run again, so it changes no committed step.
        """
        with Section(self._context, name, timeout_s) as section:
            try:
                with self._votes.in_section():
                    yield
            except BaseException:
                if not is_repeated:
                    self._context.interrupted_section_step = self._context.step
                raise
            if is_repeated:
                section.rewind_random()
            else:
                section.end()

    def do_due(self, step: int) -> None:
        """Run the tasks that are due after this step."""
        for task in self.recurring.due(step):
            with Section(self._context, task.name, task.timeout_s) as section:
                if self._context.exact:  # the task must always draw the same random numbers
                    set_seed(mix(step))
                task.call()
                self._votes.wait_for_all()
                self.recurring.mark(task, step)
                section.end()


class Section(AbstractContextManager["Section"]):
    """A section that runs now. `end` completes it, and `leave` abandons it after an exception.

    The end of a `with` block calls `leave`. So the changes of a block count only if it calls `end`.

    Args:
        name: shown in the report, and in messages about hanging ranks.
        timeout_s: seconds without progress after which a rank counts as hanging. None: the default.
        may_write: the section may change parameters, so their checksums are taken first.
    """

    def __init__(
        self, context: ProcessContext, name: str, timeout_s: float | None, *, may_write: bool = True
    ) -> None:
        self._context = context
        self._outside = context.page.read()
        if may_write and self._outside.activity is not Activity.SECTION:
            context.protected.begin_section()
        self._is_open = True
        context.page.enter_section(name, int(1e9 * timeout_s) if timeout_s is not None else 0)
        self._generators = context.random_state.read()
        context.client.is_interruptible = True

    def __exit__(self, *_: object) -> None:
        self.leave()

    def end(self, *, keeps_random: bool = False) -> None:
        """End the section, and add its changes of protected objects to the last committed step.

        A vote must have confirmed the collectives of the section.

        Args:
            keeps_random: the random numbers that the section has drawn count for the training.
        """
        self._context.client.is_interruptible = False
        if not keeps_random:
            self.rewind_random()
        if self._outside.activity is not Activity.SECTION:  # else the outer section decides
            self._context.protected.end_section()
        self.leave()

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
