"""An unmodified script continues from its own checkpoints after each kind of fault."""

import re
import shutil
import sys
import urllib.request
from pathlib import Path

import pytest

from resilient_run.core.restarts.unfinished import is_marked
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import Launcher, Run
from tests.support.forms import slow
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("own_resume_script.py")
RESUME = "--restart-args", "--resume={newest:*.pt}"


def train(launch: Launcher, *arguments: object, code: int = 0) -> Run:
    run = launch("--nproc-per-node", 2, *arguments)
    assert run.wait(timeout_s=110) == code, run.stderr
    return run


def beginnings(run: Run) -> list[int]:
    found = [re.findall(rf"rank {rank} begins at (\d+)", run.stdout) for rank in range(2)]
    assert found[0] == found[1]
    return list(map(int, found[0]))


def weights(run: Run) -> str:
    (line,) = re.findall("^weights .*", run.stdout, re.M)
    return line


@pytest.mark.parametrize(
    "how", [(), slow(("--start-method=spawn",)), slow(("--no-python", sys.executable))]
)
def test_each_restart_takes_the_newest_complete_file(launch: Launcher, how) -> None:
    expected = weights(train(launch, SCRIPT, "--file=unbroken"))
    run = train(launch, *RESUME, *how, SCRIPT, "--faults", "kill:2", "cut:10", "kill:17")
    assert beginnings(run) == [0, 0, 5, 15]
    assert weights(run) == expected
    assert "from step-5.pt; step-10.pt is incomplete" in run.stderr
    if "--no-python" in how:  # a command shows no steps
        return
    assert "done: 20 optimizer steps in " in run.stderr, run.stderr
    repeated = re.findall(r"(\d+) steps repeated, from step (\d+)", run.stderr)
    assert repeated == [("2", "0"), ("5", "5"), ("2", "15")], run.stderr
    assert "repeated 9 steps" in run.stderr


@pytest.mark.slow
def test_a_new_start_continues_unless_the_only_file_is_incomplete(launch: Launcher) -> None:
    command = *RESUME, "--max-restarts=0", SCRIPT, "--file=last.pt", "--faults"
    assert beginnings(train(launch, *command, "kill:7", code=128 + 9)) == [0]
    assert beginnings(train(launch, *command, "cut:10", code=128 + 9)) == [5]
    run = train(launch, *command, code=1)
    assert "last.pt is incomplete" in run.stderr and beginnings(run) == []


@pytest.mark.parametrize(("how", "code"), [((), 1), slow(("--start-method=spawn",), 126)])
def test_no_restart_takes_the_directory_in_which_it_died(launch: Launcher, how, code) -> None:
    command = *RESUME, *how, SCRIPT, "--directories", "--faults"
    run = train(launch, *command, "cut:5", code=code)
    assert "step-5.pt was still" in run.stderr and beginnings(run) == [0]
    shutil.rmtree(launch.base / "step-5.pt")
    run = train(launch, *command, "kill:7", "cut:10", "kill:12")
    assert beginnings(run) == [0, 5, 5, 10]
    assert not any(is_marked(str(path)) for path in launch.base.glob("*.pt"))
    assert weights(run) == weights(train(launch, SCRIPT, "--file=unbroken"))


@pytest.mark.slow
def test_a_name_need_not_be_utf_8(launch: Launcher) -> None:
    run = train(launch, *RESUME, SCRIPT, "--file=caf\udce9.pt", "--faults", "kill:7")
    assert beginnings(run) == [0, 5]


@pytest.mark.slow
def test_arguments_without_a_pattern_are_only_for_restarts(launch: Launcher) -> None:
    run = train(launch, "--restart-args", "--resume step-5.pt", SCRIPT, "--faults", "kill:12")
    assert beginnings(run) == [0, 5]


@pytest.mark.slow
def test_a_frozen_rank_is_found_without_an_option(launch: Launcher) -> None:
    run = train(launch, *RESUME, SCRIPT, "--faults", "stop:12")
    assert beginnings(run) == [0, 10]
    assert "killing rank 1: stopped" in run.stderr and "warning" not in run.stderr, run.stderr


@pytest.mark.slow
def test_long_work_of_one_rank_is_no_hang(launch: Launcher) -> None:
    assert beginnings(train(launch, *RESUME, SCRIPT, "--faults", "work:12")) == [0]


@pytest.mark.slow
def test_a_train_function_refuses_the_option(launch: Launcher) -> None:
    launch.script("import resilient\nresilient.train(lambda job: None)()\n")
    run = train(launch, *RESUME, "script.py", code=2)
    assert run.stderr.count("--restart-args is only") == 1


@pytest.mark.parametrize("max_restarts", [5, slow(0)])
def test_adapt_follows_these_rules_if_it_finds_no_trainer(launch: Launcher, max_restarts) -> None:
    kills = [f"kill:{step}" for step in (6, 7, 8, 12, 17)]
    command = "--adapt", f"--max-restarts={max_restarts}", SCRIPT, "--finds-file", "--file=last.pt"
    run = train(launch, *command, "--faults", *kills, code=0 if max_restarts else 128 + 9)
    assert run.stderr.count("found no Trainer") == 1, run.stderr
    assert not re.search(r"dcgmi|from the beginning|done: 0|training \d", run.stderr), run.stderr
    assert beginnings(run) == [0, 5, 5, 5, 10, 15][: max_restarts + 1]
    if max_restarts:
        assert "done: 20 optimizer steps in " in run.stderr, run.stderr
        assert "repeated 10 steps" in run.stderr, run.stderr
        assert weights(run) == weights(train(launch, SCRIPT))


@pytest.mark.slow
def test_an_outage_uses_up_no_restart(launch: Launcher) -> None:
    faults = "outage:7", "outage:7", "kill:12"
    run = train(launch, *RESUME, "--max-restarts=1", SCRIPT, "--faults", *faults)
    assert beginnings(run) == [0, 5, 5, 10]
    assert run.stderr.count("waiting for the end of an outage") == 1, run.stderr


def node(launch: Launcher, port: int, *arguments: object, **variables: str) -> Run:
    options = "--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}"
    return launch(*options, *arguments, env=variables)


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--adapt",)])
def test_a_standby_node_takes_over_after_two_faults(launch: Launcher, options) -> None:
    """The first attempt is held until the standby node has joined."""
    script = launch.script(
        "import os, runpy, time, torch\n"
        "torch.optim.SGD([torch.ones(1)]).step()\n"
        "os.write(1, b'stepped')\n"
        "while not os.path.exists('go'): time.sleep(0.01)\n"
        f"runpy.run_path({str(SCRIPT)!r})\n"
    )
    command = *options, "--max-restarts=1", script, "--finds-file", "--file=last.pt"
    first = node(launch, port := free_port(), *command)
    wait_until(lambda: "this node leads" in first.stderr, "a leader", lambda: first.stderr)
    broken = node(launch, port, *command, BROKEN="1")
    broken.wait_line("stepped")
    standby = node(launch, port, *command)
    wait_until(lambda: "gets ranks" in standby.stderr, "it", lambda: standby.stderr)
    script.with_name("go").touch()
    runs = first, broken, standby
    assert [run.wait() for run in runs] == [0, 0, 0], first.stderr
    assert re.findall(r"begins at (\d+)", broken.stdout + standby.stdout) == ["0", "5", "5"]
    assert "weights" in first.stdout + standby.stdout
    assert any("standby node takes over" in run.stderr for run in runs)


UNEVEN = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizers = [torch.optim.SGD([param]) for param in model.parameters()]
is_over, step = torch.zeros(1), 0
while not is_over:
    time.sleep(0.1 * dist.get_rank())
    model(torch.ones(3)).sum().backward()
    for optimizer in optimizers:
        optimizer.step()
    is_over[0], step = os.path.exists("end"), step + 1
    dist.broadcast(is_over, 0)
os.write(1, f"{step}\\n".encode())
"""


@pytest.mark.slow
def test_a_slow_rank_is_named_and_the_metrics_show_the_steps(launch: Launcher) -> None:
    script, port = launch.script(UNEVEN), free_port()
    run = launch("--nproc-per-node=2", f"--metrics=127.0.0.1:{port}", script)
    wait_until(lambda: re.search("rank 1 on .* is slow", run.stderr), "it", lambda: run.stderr)

    def metrics() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            return answer.read().decode()

    wait_until(lambda: "resilient_goodput_ratio{" in metrics(), "the history", metrics)
    assert re.search(r'resilient_rank_step_seconds.*rank="1"', metrics())
    script.with_name("end").touch()
    assert run.wait() == 0, run.stderr
    summary = summarize(read_journal(str(run.logs / "journal.jsonl")))
    assert summary.num_steps == int(run.stdout.split()[0]) and summary.pace.marks
    assert any(" is slow" in line for line in summary.health)
