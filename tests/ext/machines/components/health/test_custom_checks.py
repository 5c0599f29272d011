"""Checks of the user's own: what they may say, and whatever else they do."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from resilient.errors import ConfigError
from resilient_run.commands import tools as tools_command
from resilient_run.core import guarded
from resilient_run.ext.machines.health import custom_checks
from resilient_run.health.checks import Check, HealthVerdict
from tests.support import commands
from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S, wait_until

FUNCTIONS = """
import os, sys, time
from resilient_run.health.checks import Check
from resilient_run.health.checks import HealthVerdict

def fit(): return None
def yes(): return True
def no(): return False
def text(): return "the fan is loud"
def one(): return Check("lab.fan", "900 rpm", HealthVerdict.EXCLUDE, "too slow", 2)
def several():
    print("what it prints does not matter")
    return [Check("lab.a", "1", HealthVerdict.OK), Check("lab.b", 2, HealthVerdict.EXCLUDE, "bad")]
def number(): return [1]
def compares():
    import numpy
    return numpy.float64(95) < 80
def raises(): raise OSError("no such sensor")
def exits(): os._exit(7)
def hangs(): time.sleep(777)
"""


@pytest.fixture(autouse=True)
def functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "lab_checks.py").write_text(FUNCTIONS)
    monkeypatch.chdir(tmp_path)
    root = Path(__file__).parents[5]
    monkeypatch.setenv("PYTHONPATH", str(root))
    return tmp_path


def said(name: str) -> list[Check]:
    return custom_checks.start(f"lab_checks:{name}").result()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "verdicts", "words"),
    [
        ("fit", [HealthVerdict.OK], ""),
        ("yes", [HealthVerdict.OK], ""),
        ("no", [HealthVerdict.EXCLUDE], "returned False"),
        ("text", [HealthVerdict.WARN], "the fan is loud"),
        ("one", [HealthVerdict.EXCLUDE], "too slow"),
        ("several", [HealthVerdict.OK, HealthVerdict.EXCLUDE], ""),
        ("compares", [HealthVerdict.EXCLUDE], "returned False"),
        ("number", [HealthVerdict.UNKNOWN], "TypeError"),
        ("raises", [HealthVerdict.UNKNOWN], "no such sensor"),
        ("exits", [HealthVerdict.UNKNOWN], "exit code 7"),
        ("missing", [HealthVerdict.UNKNOWN], "AttributeError"),
    ],
)
def test_functions(name: str, verdicts: list[HealthVerdict], words: str) -> None:
    checks = said(name)
    assert [check.verdict for check in checks] == verdicts, checks
    assert words in checks[0].reason, checks
    if name == "one":
        assert checks == [Check("lab.fan", "900 rpm", HealthVerdict.EXCLUDE, "too slow", 2)]
    if name == "yes":
        assert checks[0].name == "own.lab_checks:yes"


def script(directory: Path, text: str) -> str:
    path = directory / "check.sh"
    path.write_text("#!/bin/sh\n" + text)
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(
    ("code", "verdict"),
    [(0, "ok"), (1, "warn"), (2, "exclude"), (3, "unknown"), (127, "unknown")],
)
def test_scripts(tmp_path: Path, code: int, verdict: str) -> None:
    what = script(tmp_path, f"echo 31 degrees; echo look at the fan; exit {code}\n")
    (check,) = custom_checks.start(what).result()
    assert (check.name, check.reading) == ("own.check.sh", "31 degrees")
    assert check.verdict.value == verdict
    assert isinstance(check, custom_checks.FailedRun) is (code > 3)
    assert check.reason.partition(" (")[0] == ("look at the fan" if code else "")


@pytest.mark.parametrize(
    ("text", "is_broken"),
    [
        (f"exec {sys.executable} moved.py", True),
        ("set -u; echo $NO_SUCH_LIMIT", True),
        (". ./no-such-settings", True),
        (f"exec {sys.executable} -c \"raise ExceptionGroup('x', [ValueError()])\"", True),
        ("exit 2", False),
        ("echo 99 degrees; echo a warning of a tool >&2; exit 2", False),
    ],
)
def test_an_error_of_the_interpreter_is_no_verdict(tmp_path, text: str, is_broken: bool) -> None:
    (check,) = custom_checks.start(script(tmp_path, text + "\n")).result()
    assert isinstance(check, custom_checks.FailedRun) is is_broken
    assert check.verdict is (HealthVerdict.UNKNOWN if is_broken else HealthVerdict.EXCLUDE)


def count_time_from(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the time of a check begin when it has written this file, however long its start takes."""
    wait_answer = guarded._wait_answer

    def later(*arguments: Any) -> Any:
        wait_until(file.exists, "the check has begun", timeout_s=20)
        return wait_answer(*arguments)

    monkeypatch.setattr(guarded, "_wait_answer", later)


def test_what_hangs_is_killed_with_all_that_it_started(tmp_path: Path, monkeypatch) -> None:
    what = script(tmp_path, "sleep 777 & echo $! > new; mv new child; wait\n")
    count_time_from(tmp_path / "child", monkeypatch)
    runs = [custom_checks.start(each, timeout_s=1.0) for each in (what, "lab_checks:hangs")]
    checks = wait_result(lambda: [check for run in runs for check in run.result()], timeout_s=10)
    assert [check.verdict for check in checks] == [HealthVerdict.UNKNOWN] * 2
    assert "answered in 1 s" in checks[0].reason
    wait_gone(tmp_path / "child")


def test_an_exit_code_counts_whoever_buries_the_process(tmp_path: Path) -> None:
    """As process 1 of a container does with all of them; here the kernel, at once."""
    ask = (
        "import signal, sys; from resilient_run.ext.machines.health import custom_checks\n"
        "signal.signal(signal.SIGCHLD, signal.SIG_IGN)\n"
        f"print(custom_checks.start(sys.argv[1], {ENDLESS_S}).result()[0].verdict.value)"
    )
    command = [sys.executable, "-c", ask, script(tmp_path, "exit 2\n")]
    done = commands.run(command, capture_output=True, text=True, check=True, timeout_s=60)
    assert done.stdout == "exclude\n"


def test_what_it_leaves_in_the_background_is_killed(tmp_path: Path) -> None:
    what = script(tmp_path, "sleep 77 & echo $! > child; echo fine\n")
    (check,) = custom_checks.start(what).result()
    assert (check.reading, check.verdict) == ("fine", HealthVerdict.OK)
    wait_gone(tmp_path / "child")


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_nothing_of_a_check_outlives_who_asks(request, tmp_path: Path, signum) -> None:
    """Before SIGKILL, the process that guards the check is stopped."""
    text = "trap '' TERM; sleep 77 & echo $! > child; echo $$ > new; mv new pid; exec sleep 77\n"
    command = [sys.executable, "-m", "resilient_run.commands.tools", "doctor"]
    with subprocess.Popen([*command, "--health-check", script(tmp_path, text)]) as doctor:
        wait_until((tmp_path / "pid").exists, "the check has begun", timeout_s=20)
        if signum is signal.SIGKILL:
            guard = psutil.Process(int((tmp_path / "pid").read_text())).parent()
            request.addfinalizer(lambda: is_running(guard.pid) and guard.resume())
            guard.suspend()
            wait_until(lambda: guard.status() == psutil.STATUS_STOPPED, "the guard is stopped")
        doctor.send_signal(signum)
    assert doctor.returncode == -signum
    for name in ("child", "pid"):
        wait_gone(tmp_path / name)


def wait_gone(told: Path) -> None:
    """Waits for the end of the process whose number is in that file."""
    pid = int(told.read_text())
    wait_until(lambda: not is_running(pid), f"process {told.name} has ended", timeout_s=5)


def test_its_time_runs_whatever_is_waited_for_before_it(tmp_path: Path, monkeypatch) -> None:
    what = script(tmp_path, "echo $$ > pid.new; mv pid.new pid; exec sleep 77\n")
    count_time_from(tmp_path / "pid", monkeypatch)
    run = custom_checks.start(what, timeout_s=1.0)
    wait_until((tmp_path / "pid").exists, "the check has begun", timeout_s=20)
    wait_gone(tmp_path / "pid")
    (check,) = run.result()
    assert "answered in 1 s" in check.reason


CHATTY = """#!/bin/sh
echo 31 degrees
yes | head -c {num_bytes}
echo look at the fan
exit 1
"""

ASK = f"""
import resource, sys
from resilient_run.ext.machines.health import custom_checks
custom_checks.start("./quiet.sh", {ENDLESS_S}).result()
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
checks = custom_checks.start("./chatty.sh", {ENDLESS_S}).result()
print([check.reading + ", " + check.reason for check in checks])
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
"""


def test_what_prints_a_lot_takes_no_memory_of_who_asks(tmp_path: Path) -> None:
    num_bytes = 100 << 20
    for name, text in (("quiet", "#!/bin/sh\n"), ("chatty", CHATTY.format(num_bytes=num_bytes))):
        (tmp_path / f"{name}.sh").write_text(text)
        (tmp_path / f"{name}.sh").chmod(0o755)
    command = [sys.executable, "-c", ASK]
    done = commands.run(command, capture_output=True, text=True, check=True, timeout_s=90)
    said, grown_kib = done.stdout.splitlines()
    assert said == "['31 degrees, look at the fan']"  # its first and last line, as of any other
    assert int(grown_kib) << 10 < num_bytes // 10


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


@pytest.mark.parametrize("what", ["module", "a:b:c", "./not-there", "module:", "1:2", ""])
def test_what_can_be_no_check_is_refused(what: str) -> None:
    with pytest.raises(ConfigError, match="--health-check"):
        custom_checks.refuse(what)


# ---------------------------------------------------------------- resilient doctor


def test_doctor_says_what_is_wrong_and_what_to_do(tmp_path, capsys) -> None:
    assert tools_command.main(["doctor", "--checkpoint-dir", str(tmp_path)]) == 0
    told = capsys.readouterr().out
    assert "host.memory" in told and "may train" in told
    what = script(tmp_path, "echo 99 degrees; echo open a window; exit 2\n")
    assert tools_command.main(["doctor", "--health-check", what]) == 1
    told = capsys.readouterr().out
    assert "open a window" in told and "not train" in told


def test_doctor_for_other_tools(tmp_path, capsys) -> None:
    what = script(tmp_path, "exit 1\n")
    assert tools_command.main(["doctor", "--json", "--health-check", what]) == 0
    told = json.loads(capsys.readouterr().out)
    assert {"name", "reading", "verdict", "reason", "slot"} == set(told[0])
    (mine,) = [check for check in told if check["name"] == "own.check.sh"]
    assert mine["verdict"] == "warn"


def test_doctor_refuses_what_is_no_check(capsys) -> None:
    assert tools_command.main(["doctor", "--health-check", "nonsense"]) == 2
    assert "must be module:function" in capsys.readouterr().err


FANS = b"#!/bin/sh\necho fan 3 is dead\nexit 2\n"


@pytest.mark.parametrize(
    ("option", "text", "cause"),
    [
        ("--health-check=./fans.sh", FANS.replace(b"\n", b"\r\n"), "Unix line endings"),
        ("--health-check=./fans.sh", b"#!/usr/bin/env sh\r\nexit 2\r\n", "Unix line endings"),
        ("--health-check=./fans.sh", b"#!/bin/bash -e\r\nexit 0\r\n", "Unix line endings"),
        (
            "--health-check=./fans.sh",
            b"#!/bin/sh\nif true; then\r\n:\r\nfi\r\n",
            "Unix line endings",
        ),
        ("--health-check=./fans.sh", b"#!/bin/sh\nif true; then\n", "yntax error"),
        ("--health-check=./fans.sh", b"#!/usr/bin/env python3\nimport no_fans\n", "no_fans"),
        ("--health-check=./fans.sh", b"\xef\xbb\xbf" + FANS, "byte order mark"),
        ("--long-check=./fans.sh", FANS.partition(b"\n")[2], "#!/bin/sh"),
        ("--health-check=lab_checks:fan", b"", "has no attribute 'fan'"),
    ],
)
def test_doctor_refuses_a_check_that_cannot_run(tmp_path, capsys, option, text, cause) -> None:
    (tmp_path / "fans.sh").write_bytes(text)
    (tmp_path / "fans.sh").chmod(0o755)
    assert tools_command.main(["doctor", option]) == 2
    printed = capsys.readouterr()
    assert "cannot run: " in printed.err and cause in printed.err and not printed.out


def test_doctor_finds_a_directory_that_cannot_be_written(tmp_path, capsys) -> None:
    (tmp_path / "file").write_text("in the way")
    assert tools_command.main(["doctor", "--checkpoint-dir", str(tmp_path / "file" / "x")]) == 1
    assert "another --checkpoint-dir" in " ".join(capsys.readouterr().out.split())
    assert (tmp_path / "file").read_text() == "in the way"


DCGM_ROW = "| GPU Memory                | {}                              |"
NCCL_END = "# Out of bounds values : {}\n# Avg bus bandwidth    : 231.7"


@pytest.mark.parametrize(
    ("of_dcgm", "code", "of_nccl", "least", "verdict", "reading"),
    [
        ("Pass - All", 0, NCCL_END.format("0 OK"), 231, "ok", "nccl-tests: 231 GB/s"),
        ("Pass - All", 0, NCCL_END.format("0 OK"), 232, "exclude", "nccl-tests: 231 GB/s"),
        ("Pass - All", 0, NCCL_END.format("8 FAILED"), 0, "exclude", "wrong sums"),
        ("Pass - All", 0, "Test CUDA failure", 0, "warn", "nccl-tests has not run"),
        ("Fail - GPU: 3", 226, "", 0, "exclude", "DCGM: GPU Memory Fail - GPU: 3"),
        ("Failed to connect", 255, "", 0, "warn", "DCGM has not run"),
    ],
)
def test_the_recipe_for_a_long_check(
    tmp_path, monkeypatch, capsys, of_dcgm, code, of_nccl, least, verdict, reading
) -> None:
    """Scripts stand in for the tools, which need GPUs."""
    tools = {
        "dcgmi": f"echo '{of_dcgm if code == 255 else DCGM_ROW.format(of_dcgm)}'; exit {code}",
        "all_reduce_perf": f"[ $6 = 2 ] && echo '{of_nccl}'",
        "nvidia-smi": "echo GPU 0; echo GPU 1",
    }
    for name, text in tools.items():
        Path(script(tmp_path, text)).rename(tmp_path / name)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("LEAST_GB_S", str(least))
    recipe = Path(__file__).parents[5] / "examples" / "long_check.sh"
    assert tools_command.main(["doctor", "--json", f"--long-check={recipe}"]) == (
        verdict == "exclude"
    )
    check = json.loads(capsys.readouterr().out)[-1]
    assert check["verdict"] == verdict and reading in check["reading"], check
