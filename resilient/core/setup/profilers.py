"""Lets a script record several steps with `torch.profiler`, although a fault comes between them.

A script may start its profiler in one step, and stop it in a later one. A call of the train
function that begins between these steps stops a profiler that it has not started, and torch raises
an error. Each further attempt and each later start would fail in the same way.
"""

from collections.abc import Callable
from contextlib import ExitStack

from torch.profiler import ProfilerAction, profile

from resilient.core.patches import around, patch
from resilient.core.stderr import say


def allow_missed_starts(step: int, until: ExitStack) -> None:
    """Give an empty trace to each profiler that is only stopped in a call from this step on."""

    def stop(below: Callable[[profile], None], profiler: profile) -> None:
        if profiler.profiler is None and profiler.current_action is not ProfilerAction.NONE:
            say(
                "the trace of a profiler is empty, because the script has not started it since the "
                f"job continued from step {step}"
            )
            profiler.start()
        below(profiler)

    patch(profile, "stop", around(stop), until=until)
