"""The resources that belong to the process of the agent, which may run one job after another."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import cast

from resilient.core.stderr import write
from resilient_run.core.waits import Reminder
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote import scratch


class AgentHost:
    """All that outlasts a job. Each job creates its other resources again.

    Args:
        directory: the temporary directory of the workers, or "".

    Attributes:
        goes_on: another job follows the present one. A service sets this in `stop`.
        logs: closes the logs. A worker writes to the logs of the job that has started it.
        cleanup: is closed last, after the zygote has ended.
    """

    def __init__(self, zygote: ZygoteChannel, directory: str) -> None:
        self.zygote, self._directory = zygote, directory
        self.goes_on = False
        self.logs, self.cleanup = ExitStack(), ExitStack()
        self._kept: dict[type[object], object] = {}

    def keep[T](self, kind: type[T], create: Callable[[], T]) -> T:
        """Return the one object of this class for all jobs. The first call creates it."""
        if kind not in self._kept:
            self._kept[kind] = create()
        return cast(T, self._kept[kind])

    def close(self) -> None:
        """End the zygote, and with it all processes that are left."""
        what = "the temporary files to be removed, and the logs to be closed"
        with self.cleanup, closing(Reminder(what, lambda line: write(f"resilient-run: {line}"))):
            self.zygote.close()
            scratch.remove(self._directory)  # if the zygote could not
            self.logs.close()
