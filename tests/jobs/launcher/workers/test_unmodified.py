"""Unmodified scripts run as under torchrun: environment, streams, exit codes, logs, restarts."""

import json
import os
import re
import signal
import socket
from pathlib import Path

import pytest

from resilient_run.core.workers.diagnostics import is_stopped
from resilient_run.core.zygote import scratch
from tests.jobs.launcher.harness import Launcher, children_of
from tests.support.forms import slow
from tests.support.waiting import ENDLESS_S, wait_until

PRINT_ENVIRONMENT = """
import json, os, random, sys, threading
import numpy, torch
os.write(1, (json.dumps({
    "env": dict(os.environ), "argv": sys.argv, "file": __file__, "path": sys.path[0],
    "name": __name__, "main": sys.modules["__main__"].__dict__ is globals(),
    "random": [random.random(), float(numpy.random.rand()), torch.initial_seed()],
    "num_threads": torch.get_num_threads(), "tasks": threading.active_count(),
    "spec": __spec__ is None, "title": open("/proc/self/cmdline").read().rstrip("\\0"),
}) + "\\n").encode())
"""


@pytest.mark.parametrize("method", ["fork", slow("spawn")])
def test_a_script_sees_what_torchrun_shows_it(launch: Launcher, method: str) -> None:
    script = launch.script(PRINT_ENVIRONMENT)
    run = launch("--nproc-per-node", 2, "--start-method", method, "--rdzv-id", "job7",
                 "--max-restarts", 3, "script.py", "--lr", "1")  # fmt: skip
    assert run.wait() == 0, run.stderr
    seen = sorted(map(json.loads, run.stdout.splitlines()), key=lambda one: one["env"]["RANK"])
    assert [one["env"]["RANK"] for one in seen] == ["0", "1"]
    assert len({one["env"]["MASTER_PORT"] for one in seen}) == 1
    for rank, one in enumerate(seen):
        environment = one["env"]
        expected = {
            "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "0",
            "GROUP_WORLD_SIZE": "1", "ROLE_RANK": str(rank), "ROLE_NAME": "default",
            "ROLE_WORLD_SIZE": "2", "OMP_NUM_THREADS": "1", "TORCHELASTIC_RESTART_COUNT": "0",
            "TORCHELASTIC_MAX_RESTARTS": "3", "TORCHELASTIC_RUN_ID": "job7",
            "TORCHELASTIC_USE_AGENT_STORE": "True", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
            "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        }  # fmt: skip
        assert {name: environment.get(name) for name in expected} == expected
        assert environment["TORCHELASTIC_ERROR_FILE"].endswith(f"attempt_0/{rank}/error.json")
        assert "OPENBLAS_NUM_THREADS" not in environment
        assert one["argv"] == ["script.py", "--lr", "1"]
        assert one["file"] == str(script)
        assert one["path"] == str(launch.base)
        assert one["title"] == f"rank {rank}: script.py --lr 1"
        assert (one["name"], one["main"], one["spec"]) == ("__main__", True, True)
        assert (one["num_threads"], one["tasks"]) == (1, 1)
    for first, second in zip(*(one["random"] for one in seen), strict=True):
        assert first != second


def test_collectives_over_the_agents_store(launch: Launcher) -> None:
    launch.script(
        "import torch, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "t = torch.ones(2) * (dist.get_rank() + 1)\n"
        "dist.all_reduce(t)\n"
        "print(t.tolist())\n"
        "dist.destroy_process_group()\n"
    )
    run = launch("--nproc-per-node", 3, "script.py")
    assert run.wait() == 0, run.stderr
    assert run.stdout.count("[6.0, 6.0]") == 3


ENDS_GROUPS = """
import os, sys, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

def main(number):
    dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/{number}",
        rank=int(os.environ["RANK"]), world_size=int(os.environ["WORLD_SIZE"]))
    model = DistributedDataParallel(torch.nn.Linear(4, 4))
    model(torch.randn(2, 4)).sum().backward()
    total = torch.zeros(2)
    dist.all_reduce(total)
    total.sum().item()
    dist.destroy_process_group()

for number in range(16):
    main(number)
"""


def test_the_end_of_a_group_does_not_hang(launch: Launcher) -> None:
    """Under torchrun it does, now and then, because the destructor holds the lock of Python."""
    launch.script(ENDS_GROUPS)
    run = launch("--nproc-per-node", 3, "script.py", launch.base)
    assert run.wait() == 0, run.stderr


def test_module_and_directory(launch: Launcher) -> None:
    package = launch.base / "package"
    package.mkdir()
    (package / "__init__.py").touch()
    text = "import sys\nprint(__name__, __package__, sys.argv[1:], sys.path[0], __file__)\n"
    (package / "__main__.py").write_text(text)
    run = launch("-m", "package", "x")
    assert run.wait() == 0, run.stderr
    expected = f"__main__ package ['x'] {launch.base} {package / '__main__.py'}\n"
    assert run.stdout == expected
    run = launch("package", "x")
    assert run.wait() == 0, run.stderr
    assert run.stdout.startswith("__main__  ['x'] ")


def test_command(launch: Launcher) -> None:
    shell = "echo $RANK of $WORLD_SIZE; test -z $RESILIENT_HANDOVER; exit $((RANK * 5))"
    run = launch("--no-python", "--nproc-per-node", 2, "sh", "-c", shell)
    assert run.wait() == 5
    assert "1 of 2\n" in run.stdout


@pytest.mark.slow
def test_a_huge_message_is_shortened(launch: Launcher) -> None:
    launch.script("raise ValueError('first' + 'x' * 10**7 + 'last')\n")
    run = launch("script.py")
    assert run.wait() == 1
    for text in run.stderr, (run.logs / "attempt_0/0/error.json").read_text():
        assert len(text) < 300_000
        assert "ValueError: firstx" in text and "xlast" in text


@pytest.mark.parametrize("method", ["fork", slow("spawn")])
def test_traceback_begins_with_the_script_and_is_kept(launch: Launcher, method: str) -> None:
    launch.script("def f():\n    raise ValueError('no such luck')\nprint('first')\nf()\n")
    copy = launch.base / "failure.json"
    env = {"TORCHELASTIC_ERROR_FILE": str(copy)}
    run = launch("--start-method", method, "script.py", env=env)
    assert run.wait() == 1
    assert run.stdout == "first\n"
    head = f'Traceback (most recent call last):\n  File "{launch.base}/script.py", line 4, in'
    assert run.stderr.startswith(head), run.stderr
    error = json.loads((run.logs / "attempt_0/0/error.json").read_text())
    assert error["message"]["message"] == "ValueError: no such luck"
    assert json.loads(copy.read_text()) == {"message": {**error["message"], "errorCode": 1}}
    (exited,) = run.events("WorkerExited")
    assert exited["event"]["error"]["type_name"] == "builtins.ValueError"
    assert exited["event"]["error"]["frame"] == f"{launch.base}/script.py:2 in f"


@pytest.mark.parametrize(
    ("ending", "status", "runs_exit_handlers"),
    [
        ("sys.exit(7)", 7, True),
        ("sys.exit('a word')", 1, True),
        ("os._exit(9)", 9, False),
        ("os.kill(os.getpid(), 9)", 128 + 9, False),
        ("import ctypes; ctypes.string_at(0)", 128 + 11, False),
        ("raise KeyboardInterrupt", 128 + 2, True),
        ("threading.Thread(target=lambda: (time.sleep(0.1), print('late'))).start()", 0, True),
    ],
)
def test_exit_code_is_that_of_the_root_cause(
    launch: Launcher, ending: str, status: int, runs_exit_handlers: bool
) -> None:
    launch.script(
        "import atexit, os, signal, sys, threading, time\n"
        "if os.environ['RANK'] == '1':\n"
        "    atexit.register(lambda: print('bye'))\n"
        f"    {ending}\n"
        f"elif {status}:\n"
        "    signal.pause()\n"  # until SIGTERM, because the time until SIGKILL is endless
    )
    run = launch("--nproc-per-node", 2, "--shutdown-timeout", ENDLESS_S, "script.py")
    assert run.wait() == status, run.stderr
    assert ("bye" in run.stdout) is runs_exit_handlers
    if status:
        assert "rank 1" in run.stderr
    else:
        assert "late" in run.stdout
        assert run.stderr == ""


def test_a_restart_is_fresh_and_keeps_the_logs(launch: Launcher) -> None:
    launch.script(
        "import os, sys, torch, torch.distributed as dist\n"
        "attempt = int(os.environ['TORCHELASTIC_RESTART_COUNT'])\n"
        "dist.init_process_group('gloo')\n"
        "t = torch.ones(1); dist.all_reduce(t)\n"
        "print('attempt', attempt, t.item(), flush=True)\n"
        "dist.barrier()\n"
        "if attempt < 2 and dist.get_rank() == 1: os._exit(3)\n"
        "dist.barrier()\n"
    )
    run = launch("--nproc-per-node", 3, "--max-restarts", 2, "-r", "3", "script.py")
    assert run.wait() == 0, run.stderr
    for attempt in range(3):
        for rank in range(3):
            path = run.logs / f"attempt_{attempt}" / str(rank) / "stdout.log"
            assert path.read_text() == f"attempt {attempt} 3.0\n"
    started = [effect["plan"]["store"] for effect in run.effects("AnnouncePlan")]
    assert len({tuple(store) for store in started}) == 3


@pytest.mark.parametrize(
    "script",
    [
        "def main():\n    import absent_module\nmain()\n",
        slow("import absent_module\n"),
        slow("import broken\n"),
        slow("def\n"),
    ],
)
def test_an_import_that_fails_is_not_tried_again(launch: Launcher, script: str) -> None:
    launch.script("def\n", "broken.py")
    launch.script(script)
    run = launch("--max-restarts", 3, "script.py")
    assert run.wait() == 1
    assert len(run.events("WorkerExited")) == 1 and "importlib" not in run.stderr, run.stderr
    assert "same import" in run.stderr


@pytest.mark.slow
def test_an_import_by_a_library_is_tried_again(launch: Launcher) -> None:
    """Another rank may be writing the module that is missing."""
    launch.script("import importlib\nimportlib.import_module('absent_module')\n")
    run = launch("--max-restarts", 1, "script.py")
    assert run.wait() == 1
    assert len(run.events("WorkerExited")) == 2, run.stderr


HEAVY = """
import os, sys, types
MODE = os.environ.get("HEAVY_MODE")
for number in range(100):
    module = types.ModuleType(f"datasets.part{number}")
    module.__file__ = __file__
    sys.modules[module.__name__] = module
with open(os.environ["IMPORTS"], "a") as file:
    file.write(f"{os.getpid()}\\n")
"""
IMPORTS_HEAVY = """
import os, pathlib, sys
from tests.support.waiting import wait_at_gate
is_imported = "datasets" in sys.modules
assert "accelerate" not in sys.modules
os.environ["HEAVY_MODE"] = "quick"
import accelerate, datasets, torch
assert datasets.MODE == "quick"
parameter = torch.nn.Parameter(torch.zeros(1))
parameter.grad = torch.ones(1)
torch.optim.SGD([parameter], lr=0.1).step()

def is_successor_idle():
    pids = pathlib.Path(os.environ["IMPORTS"]).read_text().split()
    return len(pids) == 2 and ") S " in pathlib.Path(f"/proc/{pids[1]}/stat").read_text()

if not is_imported:
    wait_at_gate(is_successor_idle)  # the successor of the zygote has imported the package
    sys.exit(1)
"""


@pytest.mark.slow
def test_a_restart_does_not_import_everything_again(launch: Launcher) -> None:
    """A package that starts a thread is imported again, because a fork would not be safe."""
    packages = launch.base / "site-packages"
    packages.mkdir()
    (packages / "datasets.py").write_text(HEAVY)
    (packages / "accelerate.py").write_text(
        "import threading, time\n"
        "threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()\n"
    )
    script = launch.script(IMPORTS_HEAVY, "site-packages/script.py")
    env = {"IMPORTS": str(launch.base / "imports")}
    run = launch("--nproc-per-node", 1, "--max-restarts", 1, script, env=env)
    assert run.wait() == 0 and "Traceback" not in run.stderr, run.stderr


def test_tee_redirect_and_filter(launch: Launcher) -> None:
    launch.script("import os, sys\nprint('line', os.environ['RANK'])\nsys.stderr.write('err\\n')\n")
    run = launch("--nproc-per-node", 2, "--role", "trainer", "-t", "1", "-r", "2",
                 "--local-ranks-filter", "1", "script.py",
                 env={"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "${hostname} ${role_name}${rank}: "},
                 )  # fmt: skip
    assert run.wait() == 0, run.stderr
    assert run.stdout == f"{socket.gethostname()} trainer1: line 1\n"
    assert run.stderr == ""
    for rank in range(2):
        assert (run.logs / f"attempt_0/{rank}/stdout.log").read_text() == f"line {rank}\n"
        assert (run.logs / f"attempt_0/{rank}/stderr.log").read_text() == "err\n"


IGNORES_SIGTERM = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b'term\\n'))
os.write(1, b'up\\n')
if len(sys.argv) > 1 and os.environ['RANK'] == '0':
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.01)
    sys.exit(4)
while True:
    time.sleep(1)
"""


ENDLESS_GRACE = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(ENDLESS_S)}
"""The default of `--shutdown-timeout`, so that a job which does not use the option never ends."""


def test_the_grace_time_holds_when_a_peer_fails(launch: Launcher) -> None:
    launch.script(IGNORES_SIGTERM)
    options = ("--nproc-per-node", 2, "--shutdown-timeout", 1)
    run = launch(*options, "script.py", "go", env=ENDLESS_GRACE)
    run.wait_line("up", 2)
    (launch.base / "go").touch()
    wait_until(lambda: run.events("WorkerExited"), "rank 0 fails", run._seen)
    assert run.wait(timeout_s=4) == 4
    failed, killed = run.events("WorkerExited")
    assert killed["event"]["status"] == -9 and killed["now"] - failed["now"] >= 1.0


def test_asked_to_stop(launch: Launcher) -> None:
    launch.script(IGNORES_SIGTERM)
    run = launch("--nproc-per-node", 2, "--shutdown-timeout", 1, "script.py", env=ENDLESS_GRACE)
    run.wait_line("up", 2)
    run.signal(signal.SIGTERM)
    assert run.wait() == 143
    (asked,) = run.events("DrainRequested")
    exits = run.events("WorkerExited")
    assert [(its["event"]["status"], its["now"] - asked["now"] >= 1.0) for its in exits] == [
        (-9, True)
    ] * 2


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM], ids=lambda its: its.name)
def test_asked_to_stop_twice(launch: Launcher, signum: signal.Signals) -> None:
    launch.script(IGNORES_SIGTERM.replace("SIGTERM", signum.name))
    run = launch("--nproc-per-node", 2, "script.py", env=ENDLESS_GRACE)
    run.wait_line("up", 2)
    run.signal(signum)
    run.wait_line("term", 2)
    assert run.stdout.count("term") == 2
    # The same signal within half a second counts once, so the second may need a second attempt.
    wait_until(lambda: run.events("DrainRequested")[1:] or run.signal(signum), "forced")
    assert run.wait(timeout_s=10) == 128 + signum


def test_user_signals_are_passed_on(launch: Launcher) -> None:
    launch.script(
        "import os, signal\n"
        "from tests.support.waiting import wait_at_gate\n"
        "received = []\n"
        "signal.signal(signal.SIGUSR1, lambda *_: received.append(True))\n"
        "os.write(1, b'up\\n')\n"
        "wait_at_gate(lambda: received)\n"
        "os.write(1, b'usr1 ' + os.environb[b'RANK'] + b'\\n')\n"
    )
    run = launch("--nproc-per-node", 2, "script.py")
    run.wait_line("up", 2)
    run.signal(signal.SIGUSR1)
    assert run.wait() == 0, run.stderr
    assert sorted(run.stdout.splitlines()[2:]) == ["usr1 0", "usr1 1"]


def test_a_hang_is_found_by_optimizer_steps(launch: Launcher) -> None:
    launch.script(
        "import os, time, torch\n"
        "p = torch.nn.Parameter(torch.zeros(1)); p.grad = torch.zeros(1)\n"
        "optimizer = torch.optim.SGD([p])\n"
        "for i in range(5): optimizer.step()\n"
        "def stuck():\n"
        "    while True: time.sleep(0.001)\n"
        "stuck()\n"
    )
    run = launch("--hang-timeout", 1, "--shutdown-timeout", 1, "script.py")
    assert run.wait() == 128 + 9
    assert re.search(r"rank 0 .* stuck \(script\.py:6\) for \d+ s", run.stderr)
    stacks = (run.logs / "attempt_0/0/stacks.txt").read_text()
    assert "script.py" in stacks and "in stuck" in stacks


LEAVES_CHILDREN = """
import os, subprocess, sys, time
subprocess.Popen(["sleep", "300"])
if os.fork() == 0:
    time.sleep(300)
print('up', flush=True)
time.sleep(300)
"""


def test_nothing_is_left_of_a_worker_that_was_killed(launch: Launcher) -> None:
    launch.script(LEAVES_CHILDREN)
    failure = launch.base / "failure.json"
    env = {"TORCHELASTIC_ERROR_FILE": str(failure)}
    run = launch("--nproc-per-node", 2, "script.py", env=env)
    run.wait_line("up", 2)
    # The zygote, a store, and two workers, each with its fork server and two children.
    assert len(launch.left()) == 10
    os.kill(run.pids()[1], signal.SIGKILL)
    assert run.wait() == 128 + 9
    assert "rank 1" in run.stderr
    assert "--max-restarts N" in run.stderr
    message = json.loads(failure.read_text())["message"]
    assert message["errorCode"] == -9 and "rank 1 died (SIGKILL)" in message["message"]
    wait_until(lambda: not launch.left(), "all gone", launch.left)


KILLS_ITS_ZYGOTE = """
import os, torch
import kills
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
optimizer.step()
kills.once("after a step", os.getppid())
print("done", os.environ["TORCHELASTIC_RESTART_COUNT"])
"""
KILLS = """
import os, signal
def once(name, pid):
    if not os.path.exists(name):
        open(name, "w").close()
        os.kill(pid, signal.SIGKILL)
        signal.pause()
once("in the imports", os.getpid())
"""


@pytest.mark.slow
@pytest.mark.parametrize("max_restarts", [0, 1])
def test_the_zygote_dies_in_its_imports_and_after_a_step(launch: Launcher, max_restarts) -> None:
    """The second death is one of the rank, too."""
    launch.script(KILLS, "kills.py")
    run = launch(
        f"--max-restarts={max_restarts}", "--preload=kills", launch.script(KILLS_ITS_ZYGOTE)
    )
    assert run.wait() == (0 if max_restarts else 137), run.stderr
    assert run.stdout == "done 1\n" * max_restarts
    assert run.stderr.count("A new one") == 2, run.stderr


@pytest.mark.parametrize("victim", ["agent", "zygote", "both"])
def test_nothing_is_left_when_we_are_killed(launch: Launcher, victim: str) -> None:
    """All other processes are stopped, so none of them can notice the kill by itself."""
    launch.script(LEAVES_CHILDREN)
    run = launch("--nproc-per-node", 2, "script.py")
    run.wait_line("up", 2)
    assert len(processes := launch.left()) == 10
    zygote = children_of(run.pid)[0]
    for pid in [*launch.left(), *[run.pid] * (victim == "both")]:
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda: is_stopped(pid), "the process is stopped")  # noqa: B023
    for pid in {"agent": [run.pid], "zygote": [zygote], "both": [zygote, run.pid]}[victim]:
        os.kill(pid, signal.SIGKILL)
    if victim == "zygote":  # the script has made no step, so it starts again
        run.wait_line("up", 4)
        assert not processes.keys() & launch.left().keys(), launch.left()
        run.signal(signal.SIGKILL)
    assert run.wait() == -9
    wait_until(lambda: not launch.left(), "all gone", launch.left)
    for path in Path(os.environ["TMPDIR"]).glob(f"resilient-{run.pid}-*"):
        scratch.remove(str(path))  # as the next job would
        assert victim == "both"


def test_status_while_it_runs(launch: Launcher) -> None:
    launch.script(
        "import time, torch\n"
        "torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()\n"
        "print('up', flush=True)\n"
        "time.sleep(300)\n"
    )
    run = launch("--nproc-per-node", 2, "script.py")
    run.wait_line("up", 2)
    status = run.ask_status()
    assert (status["phase"], status["world_size"]) == ("running", 2)
    assert status["steps"] == {"0": 1, "1": 1}
    assert sorted(status["pids"]) == ["0", "1"]
    assert {"generation", "steps", "recoveries", "spares", "since_s"} <= status.keys()


@pytest.mark.security
def test_the_journal_has_no_argument_of_the_command_line(launch: Launcher) -> None:
    launch.script("pass")
    run = launch("script.py", "--token=very-secret")
    assert run.wait() == 0, run.stderr
    journal = (run.logs / "journal.jsonl").read_text()
    assert "script.py" in journal and "very-secret" not in journal
