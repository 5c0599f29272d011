"""Stops a job with SIGTERM at random moments, and starts it again each time.

The test draws a number of steps and a fraction. After these steps, rank 0 starts a timer for this
fraction of the next steps, which sends the signal. So the signal can come at any place, also in an
evaluation. A few steps later, a gate keeps the job from running ahead on a busy machine.
"""

import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.waiting import wait_at_gate

STEPS_PER_STOP = 6
"""A job needs so many steps for each stop, so that it does not end before the last one."""

_SPAN = 3  # the timer ends within about so many steps


def pass_step(out: Path, step: int) -> None:
    """Call this in each step of the script. Without a test that stops the job, it does nothing."""
    # The times are those of this process, but a job would restore a variable of this module.
    times_s: dict[int, float] = vars(sys).setdefault("step_times_s", {})
    if "STOP_AFTER" not in os.environ or step in times_s:
        return
    num_steps, fraction = json.loads(os.environ["STOP_AFTER"])
    times_s[step] = time.monotonic()
    first = min(times_s)
    if step == first + num_steps and os.environ["RANK"] == "0":
        wait_at_gate((out / "agent").is_symlink)
        step_s = times_s[step] - times_s.get(step - 1, times_s[step])
        arguments = int(os.readlink(out / "agent")), signal.SIGTERM
        threading.Timer(fraction * _SPAN * step_s, os.kill, arguments).start()
    if step == first + num_steps + _SPAN + 1:
        wait_at_gate((out / "stopping").exists)


def stop_again_and_again(
    start: Callable[[dict[str, str]], Any], out: Path, num_stops: int, draw: random.Random
) -> Any:
    """Stop a job so many times, and return the run that finishes it.

    Args:
        start: starts the job with these variables, and returns its `Launch`.
        out: the directory that the script passes to `pass_step`.
    """
    out.mkdir()
    for _ in range(num_stops):
        job = start({"STOP_AFTER": json.dumps([draw.randint(0, 3), draw.random()])})
        (out / "agent").symlink_to(str(job.process.pid))
        job.wait_until(lambda: "DrainRequested" in str(job.journal()), "the signal")  # noqa: B023
        (out / "stopping").touch()
        run = job.wait()
        assert run.code == 75, run.text()
        for name in ("agent", "stopping"):
            (out / name).unlink()
    run = start({}).wait()
    assert run.code == 0 and run.plans()[0].resume_point.step >= num_stops, run.text()
    return run
