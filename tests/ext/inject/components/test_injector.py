"""Fault injection: every text is understood or refused, and each kind strikes as it says."""

import math
import os
import signal
import subprocess
import sys
import textwrap
import time
from itertools import pairwise
from pathlib import Path

import pytest

from resilient.core.protocol.page import Page
from resilient.errors import ConfigError
from resilient.ext.inject.fired import fired_on
from resilient.ext.inject.injections import (
    KINDS,
    OF_GRADIENTS,
    OF_MACHINES,
    POINTS,
    RAISING,
    Injection,
    parse,
)
from resilient.ext.inject.injector import InjectedError, Injector
from tests.support import commands
from tests.support.waiting import wait_until


def test_texts_that_are_injections() -> None:
    assert parse("kill:rank=2,step=40") == Injection("kill", rank=2, step=40)
    assert parse("exit:code=0,at=after-step,times=inf") == Injection(
        "exit", at="after-step", code=0, times=math.inf
    )
    assert parse("slow:seconds=0.5,generation=1").seconds == 0.5
    assert parse("stop") == Injection("stop")
    assert {parse(kind).at for kind in OF_GRADIENTS} == {"backward"}
    for kind in set(KINDS) - {*OF_MACHINES, *OF_GRADIENTS}:
        for at in ("batch", "optimizer", "after-step") if kind == "flip-bit" else POINTS:
            if kind not in RAISING or at not in ("joining", "stopping", "waiting"):
                assert parse(f"{kind}:at={at}").at == at


@pytest.mark.parametrize(
    "text",
    [
        "",
        "explode:rank=1",
        "nan-gradient:at=batch",
        "kill:rank",
        "kill:rank=-1",
        "kill:rank=1,rank=2",
        "kill:colour=red",
        "kill:at=home",
        "flip-bit:at=joining",
        "kill:times=0",
        "slow:seconds=inf",
        "slow:seconds=nan",
        "exit:code=256",
        "raise:at=waiting",
        "kill:step=1.5",
        "bad-link:at=joining",
        "bad-mount:times=2",
    ],
)
def test_texts_that_are_refused(text: str) -> None:
    with pytest.raises(ConfigError) as refused:
        parse(text)
    assert "\n" not in str(refused.value) and "--inject" in str(refused.value)


def test_an_injection_strikes_where_it_says_and_so_often() -> None:
    page = Page.create()
    injector = Injector(page)
    injector.arm(("", "raise:rank=1,step=3,times=2"), rank=1, generation=0)
    injector.reached("batch", 2)
    injector.reached("after-step", 3)
    assert fired_on(page) == 0
    for _ in range(2):
        with pytest.raises(InjectedError):
            injector.reached("batch", 3)
    injector.reached("batch", 3)
    assert fired_on(page) == 0b10 and page.read().fault_ns > 0
    injector.arm(("", "raise:rank=1,step=3,times=2"), rank=1, generation=1)
    injector.reached("batch", 3)  # the count is the process's
    page.close()


def test_a_slow_process_stays_slow() -> None:
    page = Page.create()
    injector = Injector(page)
    injector.arm(("slow:rank=1,step=3,seconds=0.02",), rank=1, generation=0)

    def took_s(point: str, step: int) -> float:
        began_s = time.monotonic()
        injector.reached(point, step)
        return time.monotonic() - began_s

    injector.reached("batch", 2)
    assert fired_on(page) == 0
    assert took_s("batch", 4) >= 0.02 and took_s("batch", 5) >= 0.02
    assert fired_on(page) == 1
    injector.arm(("",), rank=0, generation=1)  # as after the loss of another rank
    assert took_s("batch", 5) >= 0.02
    page.close()


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("kill", -signal.SIGKILL),
        ("segv", -signal.SIGSEGV),
        ("exit", 1),
        ("exit:code=0", 0),
        ("slow:seconds=0.01", 7),
        ("hang-in-python:seconds=0.01", 7),
        ("hang-holding-the-GIL:seconds=0.01", 7),
    ],
)
def test_what_a_process_comes_to(text: str, status: int) -> None:
    assert exit_code_of(start(text)) == status


def test_a_stopped_process_can_go_on() -> None:
    process = start("stop")
    pid, state = os.waitpid(process.pid, os.WUNTRACED)
    assert pid == process.pid and os.WIFSTOPPED(state)
    process.send_signal(signal.SIGCONT)
    assert exit_code_of(process) == 7


def test_other_threads_run_during_a_hang_in_python(tmp_path: Path) -> None:
    ticks = tmp_path / "ticks"
    process = start("hang-in-python", str(ticks))
    try:
        wait_until(ticks.exists, "the hang begins", process.poll, timeout_s=60)
        # The first ones may be older than the hang.
        wait_until(lambda: len(times_in(ticks)) > 20, "the thread ticks", process.poll, 60)
    finally:
        process.kill()
        process.wait()


def test_no_other_thread_runs_during_a_hang_that_holds_the_gil(tmp_path: Path) -> None:
    ticks = tmp_path / "ticks"
    assert exit_code_of(start("hang-holding-the-GIL:seconds=0.5", str(ticks))) == 7
    assert max(after - before for before, after in pairwise(times_in(ticks))) >= 0.5


def exit_code_of(process: subprocess.Popen[bytes]) -> int:
    commands.communicate(process, 60)
    return process.returncode


def times_in(ticks: Path) -> list[float]:
    return [float(line) for line in ticks.read_text().split("\n")[:-1]]


def start(text: str, ticks: str = "") -> subprocess.Popen[bytes]:
    """Start a process that meets the injection and, if it survives, exits with 7.

    ticks: a file to which a thread writes the time again and again, and the main thread before and
        after the injection.
    """
    code = f"""
        import sys, threading, time
        sys.path.insert(0, {str(Path(__file__).parents[4])!r})
        from resilient.ext.inject.injector import Injector
        def tick():
            if {ticks!r}:
                with open({ticks!r}, "a") as file:
                    file.write(str(time.monotonic()) + chr(10))
        def tick_on():
            while True:
                tick()
                time.sleep(0.01)
        injector = Injector(None)
        injector.arm(({text!r},), rank=0, generation=0)
        threading.Thread(target=tick_on, daemon=True).start()
        tick()
        injector.reached("batch", 0)
        tick()
        sys.exit(7)
    """
    return subprocess.Popen([sys.executable, "-c", textwrap.dedent(code)])
