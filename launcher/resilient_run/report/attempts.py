"""Counts the steps of an unmodified script over its restarts.

Each attempt counts its optimizer steps from 0, and the job does not know what the script has saved.
So the step from which an attempt continues is inferred at its first step:

* Most optimizers count their steps, and a restored count is exact.
* Otherwise the time at which the loaded file was written shows the step, if all steps of the
  attempt before have taken about equally long.
"""

from dataclasses import dataclass

from resilient.core.protocol.events import ScriptStepped


@dataclass
class ScriptAttempt:
    """One run of the script that has made a step.

    Attributes:
        first_step: the number of steps that the training had before.
        stepped_s: the time of its first step.
        newest: the newest step whose time is known, and this time.
    """

    first_step: int
    stepped_s: float
    newest: tuple[int, float] = 0, 0.0

    @property
    def step_s(self) -> float:
        """The mean time of its steps, or 0."""
        step, at_s = self.newest
        num_steps = step - self.first_step - 1
        return max(0.0, at_s - self.stepped_s) / num_steps if num_steps > 0 else 0.0


def resumed_step(
    event: ScriptStepped, now_s: float, last: ScriptAttempt, last_step: int
) -> int | None:
    """Return the step from which the script has continued, or None if nothing shows it.

    Args:
        last, last_step: the newest attempt before, and the step at which it has ended.
    """
    if event.restored_steps:
        return event.restored_steps
    if event.checkpoint_age_s is None:
        return None
    since_s = now_s - event.checkpoint_age_s - last.stepped_s
    if since_s < -last.step_s:
        return last.first_step
    made = 1 + round(since_s / last.step_s) if last.step_s else 1
    return min(last.first_step + made, last_step)
