"""The tasks of `job.every`.

The protected state records which tasks are done. So after a fault or a stop, the job knows which
tasks it still has to run after the restored step.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from resilient.core.state.objects.protectable import Replicated
from resilient.errors import ConfigError

NAME = "job.every"
"""Name of the `Recurring` object among the protected objects."""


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
