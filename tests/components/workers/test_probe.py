"""The agent learns from the kernel for how long a rank has waited for a processor."""

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import Worker
from resilient.core.protocol.page import Page, StepTimes
from resilient_run.core.workers import diagnostics
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.ext.machines.speed import work
from tests.support.tools.busy import busy_loops
from tests.support.waiting import wait_until


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="the kernel does not count")
def test_a_step_has_only_the_waits_for_a_processor_since_the_last_look() -> None:
    with busy_loops(2) as loops, closing(Page.create("test")) as page:
        for loop in loops:
            os.sched_setaffinity(loop.pid, [min(os.sched_getaffinity(0))])
        pid = loops[0].pid
        process = WorkerProcess(Worker("n0", 0), None, page, None, None, pid)
        meter = work.WorkMeter("n0")
        page.enter(0)
        page.act(Activity.TRAINING)

        def queued_in(step: int) -> float:
            page.add_times(StepTimes(step, 0, 10**9, 10**9, 1))
            page.commit(step)
            return meter.work_times(process, 0, step - 1)[step].queued_s

        assert queued_in(1) == 0, "the set-up does not count"
        before_s = diagnostics.queued_s(pid)
        wait_until(lambda: diagnostics.queued_s(pid) > before_s, "a wait for the processor")
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)
        assert 0 < queued_in(2) <= 2
        assert queued_in(3) == 0
