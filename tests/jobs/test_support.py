"""The tools of the tests notice what they must notice, and forgive the waiting for a processor."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.harness import Run, assert_same_samples, assert_same_state
from tests.support import clock, commands
from tests.support.references import References
from tests.support.tools.busy import busy_loops
from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer

SPINS = "import time\nwhile time.process_time() < {}: pass"


@pytest.mark.parametrize(
    ("ran_s", "waited_s", "counted_s"),
    [(0, 0, 10), (20, 0, 10), (2, 8, 2), (4, 36, 2), (0, 10, 0.1), (80, 0, 10)],
    ids=["stands still", "spins", "one waits", "four wait", "never runs", "many cores"],
)
def test_how_much_of_ten_seconds_counts(ran_s: float, waited_s: float, counted_s: float) -> None:
    assert clock.counted_s(10, ran_s, waited_s) == counted_s


@pytest.mark.parametrize("code", ["import signal; signal.pause()", "while True: pass"])
def test_a_command_that_stands_still_or_spins_uses_up_its_limit(code: str) -> None:
    with pytest.raises(AssertionError, match=r"did not end within 0\.5 s"):
        commands.run([sys.executable, "-S", "-c", code], timeout_s=0.5)


def test_the_clock_stands_still_while_it_is_stopped() -> None:
    with clock.stopped():
        before_s = clock.now_s()
        time.sleep(clock.SAMPLE_S)
        assert clock.now_s() == before_s  # the limit of a test reads the clock at such a moment
    time.sleep(clock.SAMPLE_S)
    assert clock.now_s() > before_s


STARVED = f"""
import os, pathlib, sys, threading, time, pytest
from tests.support import commands, waiting

pathlib.Path("ready").touch()  # the start of pytest would take very long beside the loops
waiting.wait_at_gate(pathlib.Path("busy").exists)

@pytest.mark.timeout(2)
def test_starves():
    began_s = time.monotonic()
    commands.run([sys.executable, "-S", "-c", {SPINS.format(0.5)!r}], timeout_s=2, check=True)
    assert time.monotonic() - began_s > 2, "the wall clock would have allowed this, too"

def work():
    while time.thread_time() < 0.02:
        pass

@pytest.mark.timeout(2)
def test_starves_in_short_threads():
    began_s = time.monotonic()
    for _ in range(30):
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
    assert time.monotonic() - began_s > 2

@pytest.mark.timeout(1)
def test_stands_still():
    time.sleep(1000)
"""


@pytest.mark.slow
def test_the_limits_forgive_the_waiting_for_a_processor(tmp_path: Path) -> None:
    """A second pytest shares one core with busy loops, which are not among its processes."""
    (tmp_path / "test_it.py").write_text(STARVED)
    core = min(os.sched_getaffinity(0))
    command = ["taskset", "-c", str(core), sys.executable, "-m", "pytest"]
    command += ["-p", "tests.support.plugin", "-p", "pytest_timeout"]
    path = os.pathsep.join([str(ROOT), str(ROOT / "launcher")])
    variables = {**os.environ, "PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    process = subprocess.Popen(
        command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True
    )
    try:
        wait_until((tmp_path / "ready").exists, "pytest has started")
        with busy_loops(6) as loops:
            for loop in loops:
                os.sched_setaffinity(loop.pid, {core})
            (tmp_path / "busy").touch()
            output, _ = commands.communicate(process)
    finally:
        process.kill()
        process.wait()
    assert "FAILED test_it.py::test_stands_still - Failed: Timeout" in output, output
    assert "1 failed, 2 passed" in output, output


def test_a_reference_run_is_made_once_and_a_failed_one_is_not_kept(tmp_path: Path) -> None:
    def fail(directory: Path) -> None:
        (directory / "half").touch()
        raise RuntimeError

    with pytest.raises(RuntimeError):
        References(tmp_path)("a", fail)
    made = References(tmp_path)("a", lambda directory: (directory / "whole").touch())
    assert References(tmp_path)("a", fail) == made and os.listdir(made) == ["whole"]
    assert References(tmp_path)("b", lambda directory: None) != made


def test_an_orphan_that_no_test_has_seen_is_found(warm: WarmServer) -> None:
    code = "import os, signal\nif not os.fork(): os.setsid(); signal.pause()"
    pid = warm.fork("builtins:exec", [code, {}], [1, 2])
    wait_until(lambda: warm.status_of(pid) == 0, "its end", wakes=warm)
    (orphan,) = warm.descendants_of(pid)
    os.kill(orphan, signal.SIGKILL)
    wait_until(lambda: not warm.descendants_of(pid), "the end of the orphan")


class RunOfTwo(Run):
    """A run of two ranks with these final weights. None stands for a state without tensors."""

    world_size = 2

    def __init__(self, out: Path, *weights: float | None) -> None:
        super().__init__(0, "", "", out, [])
        out.mkdir()
        for rank, weight in enumerate(weights):
            state = {} if weight is None else {"weight": torch.tensor(weight)}
            torch.save(state, out / f"final-{rank}.pt")


def test_the_comparison_of_states_needs_each_rank(tmp_path: Path) -> None:
    expected = RunOfTwo(tmp_path / "expected", 1.0, 2.0)
    assert_same_state(RunOfTwo(tmp_path / "same", 1.0, 2.0), expected)
    for weights in [(), (1.0,), (1.0, 1.0), (1.0, 2.0, 3.0)]:
        with pytest.raises(AssertionError, match=r"has no state|weight differs"):
            assert_same_state(RunOfTwo(tmp_path / str(weights), *weights), expected)


@pytest.mark.parametrize("compare", [assert_same_state, assert_same_samples])
def test_two_empty_runs_are_not_the_same(tmp_path: Path, compare) -> None:
    with pytest.raises(AssertionError):
        compare(RunOfTwo(tmp_path / "a", None, None), RunOfTwo(tmp_path / "b", None, None))
