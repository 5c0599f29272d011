"""A script with several trainings has the results of plain torch, and trains no step twice."""

import math
import os
import re
import shutil
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import descendants_of
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.jobs.recovery.harness import Run
from tests.support.forms import slow
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).with_name("trainings_script.py")
TRAINERS = Path(__file__).with_name("trainers_script.py")
KILLS = "--inject=kill:rank=1,step=3,training=2", "--inject=kill:rank=0,step=5,training=3"


def lines_of(out: Path, name: str) -> list[list[str]]:
    return [path.read_text().splitlines() for path in sorted(out.glob(f"{name}-*.txt"))]


def processes_of(out: Path) -> list[set[str]]:
    return [{line.split()[1] for line in lines} for lines in lines_of(out, "pids")]


@pytest.fixture
def assert_like_torchrun(references) -> Callable[..., None]:
    def check(run: Run, *arguments: str, script: Path = SCRIPT, max_repeats: int = 0) -> None:
        plain = ("--plain",) if script == SCRIPT else ()
        right = references(
            (script, arguments), lambda out: torchrun(script, "--out", out, *plain, *arguments)
        )
        assert run.code == 0 and not run.missed, run.text()
        assert lines_of(run.out, "results") == lines_of(right, "results") != [], run.text()
        for made, needed in zip(lines_of(run.out, "steps"), lines_of(right, "steps"), strict=True):
            repeated = Counter(made) - Counter(needed)
            assert set(made) == set(needed) and repeated.total() <= max_repeats, run.text()

    return check


def test_a_recovery_in_a_later_training_keeps_the_survivors(launch, assert_like_torchrun):
    run = launch(*KILLS, script=SCRIPT, num_ranks=2).wait()
    assert_like_torchrun(run, max_repeats=2)  # a survivor may have begun the step of a kill
    assert [plan.resume_point.step for plan in run.plans()] == [0, 0, 3, 0, 5]
    assert [len(its) for its in processes_of(run.out)] == [2, 2]
    assert all(line.endswith("True") for its in lines_of(run.out, "pids") for line in its)
    assert "resilient: " not in run.stderr and "missing:" not in run.stderr, run.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [("--sharded",), ("--hands-on=model",), ("--sharded", "--hands-on=global")]
)
def test_any_result_reaches_a_new_process(launch, assert_like_torchrun, arguments):
    options = "--checkpoint-dir=state", *KILLS
    run = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert_like_torchrun(run, *arguments, max_repeats=2)
    starts_again = any(its.startswith("--hands-on") for its in arguments)
    assert run.stderr.count("script starts again") == 2 * starts_again, run.text()
    assert "no step was left" not in run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("hands_on", ["values", "model"])
def test_a_new_start_continues_with_the_training_that_was_stopped(
    launch, tmp_path, assert_like_torchrun, hands_on
):
    out, handed = tmp_path / "out", f"--hands-on={hands_on}"
    keywords = {"script": SCRIPT, "arguments": (handed, f"--out={out}"), "num_ranks": 2}
    for place, code in ("1:end", 143), ("2:4", 75):
        gated = keywords | {"arguments": (*keywords["arguments"], f"--gate={place}")}
        job = launch("--checkpoint-dir=state", **gated)
        job.wait_until(lambda: sum(place in its for its in lines_of(out, "gate")) == 2, place)  # noqa: B023
        job.signal(signal.SIGTERM)
        if code == 75:
            job.wait_until(lambda: "signal" in job.output() or "SIGTERM" in job.output(), "stops")  # noqa: B023
            (out / "go").touch()
        assert job.wait().code == code, job.output()
    run = launch("--checkpoint-dir=state", **keywords).wait()
    run.out = out
    assert_like_torchrun(run, handed, max_repeats=1)
    assert len(list(tmp_path.glob("state/**/step-00000008"))) == 3


@pytest.mark.slow
def test_a_result_that_cannot_be_given_is_named_before_the_fault(launch):
    run = launch(*KILLS, script=SCRIPT, arguments=("--hands-on=global",), num_ranks=2).wait()
    warning = run.stderr.index("has changed teacher")
    assert "of training 1" in run.stderr[:warning].rpartition("\n")[2], run.text()
    assert run.code == 70 and warning < run.stderr.index("rank 1 died"), run.text()
    assert not lines_of(run.out, "results")


@pytest.mark.slow
def test_a_script_that_starts_again_without_progress_ends(launch):
    options = "--checkpoint-dir=state", "--inject=kill:rank=1,step=3,training=2,times=inf"
    options += ("--inject=kill:rank=1,training=2,at=restoring,step=3,times=inf",)
    run = launch(*options, script=SCRIPT, arguments=("--hands-on=model",), num_ranks=2).wait()
    assert run.code == 70 and "brought no step" in run.stderr


EARLY_STOP = """
import torch, resilient
@resilient.train
def main(job, has_epochs):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = {"loader": job.loader(torch.ones(4, 1), batch_size=1)} if has_epochs else {}
    job.protect(model=model, optimizer=optimizer, **loader)
    for epoch in job.epochs(100) if has_epochs else range(100):
        for batch in loader.get("loader", [torch.ones(1)] * 4):
            model(batch).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            has_epochs or job.commit()
        if epoch >= 1:
            break
    print("steps", job.step, flush=True)
    return model
main(%s), main(True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_epochs", [True, False])
def test_a_training_that_has_stopped_early_makes_no_further_step(
    launch, launcher, tmp_path, has_epochs
):
    script = launcher.script(EARLY_STOP % has_epochs)
    run = launch(
        "--checkpoint-dir=state", "--inject=kill:step=3,training=2", script=script, num_ranks=1
    ).wait()
    assert [its.name for its in tmp_path.glob("state/step-*")] == ["step-00000008"], run.text()
    if has_epochs:
        assert run.code == 0 and run.stdout == "steps 8\n" * 3, run.text()
    else:
        assert run.code == 2 and "a further step" in run.stderr, run.text()


SWEEP = """
import os, sys, torch, resilient
from pathlib import Path
@resilient.train
def main(job, config):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=config.get("lr", 1))
    job.mark_handled("num_steps")
    job.protect(model=model, optimizer=optimizer)
    num_steps = 0
    for step in range(job.step, 4):
        optimizer.zero_grad()
        model(-torch.ones(1)).backward()
        optimizer.step()
        job.commit()
        num_steps += 1
    Path("last").write_text(f"{model.weight.item():g}" + " " * ("large" in sys.argv) * (17 << 20))
    return (model, num_steps) if "model" in sys.argv else model.weight.item()
for lr in 1, 2, 3:
    if "skips" in sys.argv and os.path.exists(f"lr-{lr}"):
        continue
    result = main({} if "alike" in sys.argv else {"lr": lr, "tag": sys.argv[-1]})
    Path(f"lr-{lr}").write_text(str(result))
    last = Path("last").read_text().strip() if "reads" in sys.argv else ""
    print(f"{lr}: {result[1] if 'model' in sys.argv else last}")
"""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_script_may_leave_out_finished_trainings(launch, launcher, tmp_path):
    def run(*options: str, tag: str = "same") -> Run:
        keywords = {"script": launcher.script(SWEEP), "arguments": ("skips", tag), "num_ranks": 1}
        ended = launch("--checkpoint-dir=state", *options, **keywords).wait()
        assert ended.code == 0, ended.text()
        return ended

    def results() -> list[float]:
        return [float((tmp_path / f"lr-{lr}").read_text()) for lr in (1, 2, 3)]

    for options in ("--inject=kill:step=2,training=3",), ():
        assert "differs" not in run(*options).stderr and results() == [4, 8, 12]
    (tmp_path / "lr-2").unlink()
    assert "differs" not in run().stderr and results() == [4, 8, 12]


DIES_AFTERWARDS = """
import os, sys, torch, resilient
from pathlib import Path
@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
    torch.nn.init.zeros_(model.module.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 4):
        optimizer.zero_grad()
        model(-torch.ones(1)).backward()
        optimizer.step()
        job.commit()
    return model.module.weight.item()
weight, log = main(), Path(sys.argv[1])
if os.environ["RANK"] == "0":
    with log.open("a") as file:
        print(weight, file=file)
    if len(log.read_text().split()) <= int(sys.argv[2]):
        os.kill(os.getpid(), 9)
"""


@pytest.mark.cpu_only
@pytest.mark.parametrize(
    ("num_deaths", "options", "code", "num_runs"),
    [(1, (), 0, 2), slow(9, (), 137, 2), slow(2, ("--max-restarts=2",), 0, 3)],
)
def test_new_processes_run_the_code_after_the_training(
    launch, launcher, tmp_path, num_deaths, options, code, num_runs
):
    script, arguments = launcher.script(DIES_AFTERWARDS), (tmp_path / "log", str(num_deaths))
    keywords = {"script": script, "arguments": arguments, "num_ranks": 2}
    run = launch("--checkpoint-dir=state", *options, **keywords).wait()
    assert run.code == code and (tmp_path / "log").read_text() == "4.0\n" * num_runs, run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize("backend", ["c10d", "etcd3"])
def test_all_nodes_run_the_code_after_the_training_again(request, launcher, tmp_path, backend):
    has_etcd, script = backend == "etcd3", launcher.script(DIES_AFTERWARDS)
    port = free_port()
    endpoint = request.getfixturevalue("etcd").endpoints[0] if has_etcd else f"127.0.0.1:{port}"
    agents = [
        launcher(
            "--nnodes=2", "--nproc-per-node=1", f"--rdzv-backend={backend}", "--rdzv-id=some",
            f"--rdzv-endpoint={endpoint}", f"--checkpoint-dir={tmp_path / 'state'}",
            *[f"--rdzv-conf=is_host={is_host}"] * (not has_etcd), script, tmp_path / "log", "1",
        )
        for is_host in (1, 0)
    ]  # fmt: skip
    assert [its.wait() for its in agents] == [0, 0], [its.stderr for its in agents]
    assert (tmp_path / "log").read_text() == "4.0\n" * 2


SUMS = """
import sys, torch, resilient
@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader, stats = job.loader(torch.ones(12, 1), 1), resilient.State(total=0)
    more, total = dict.fromkeys(sys.argv[1:], stats), 0
    is_corrected = bool(more)
    job.protect(model=model, optimizer=optimizer, loader=loader, **more)
    for _ in job.epochs(1):
        for x in loader:
            model(x).backward()
            optimizer.step()
            optimizer.zero_grad()
            if is_corrected:
                stats.total += 1
            else:
                total += 1
    print(f"{stats.total}\\n", end="")
main()
"""


@pytest.mark.cpu_only
def test_a_script_that_is_refused_for_a_sum_has_all_of_it_after_its_correction(launch, launcher):
    keywords = {"script": launcher.script(SUMS), "num_ranks": 2}
    run = launch("--checkpoint-dir=state", **keywords).wait()
    assert run.code == 2 and run.stderr.count('"total" at') == 1, run.text()
    run = launch("--checkpoint-dir=state", arguments=["stats"], **keywords).wait()
    assert (run.code, run.stdout) == (0, "6\n6\n"), run.text()


RATES = """
import os, sys, time, torch, resilient
from pathlib import Path
@resilient.train
def main(job, lr, num_steps, about):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
    torch.nn.init.zeros_(model.module.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, num_steps):
        optimizer.zero_grad()
        model(-torch.ones(1, device=model.device)).backward()
        optimizer.step()
        job.commit()
    if "nothing" not in sys.argv:
        return model.module.weight.item(), model.module if "model" in sys.argv else None
about = {"rank": int(os.environ["RANK"]), "world_size": int(os.environ["WORLD_SIZE"])}
about |= {"began": time.time(), "log": f"log-{os.getpid()}" if "pid" in sys.argv else "log"}
for lr, num_steps in (its.split("x") for its in sys.argv[1].split()):
    if result := main(int(lr) if "int" in sys.argv else float(lr), int(num_steps), about):
        print(f"{lr}x{num_steps}={result[0]:g}\\n", end="")
"""


@pytest.fixture
def sweep(launch, launcher) -> Callable[..., Run]:
    def run(calls: str, *arguments: str, options=(), num_ranks: int = 2) -> Run:
        keywords = {"script": launcher.script(RATES), "arguments": (calls, *arguments)}
        ended = launch("--checkpoint-dir=state", *options, num_ranks=num_ranks, **keywords).wait()
        for line in ended.stdout.split():  # each step adds the rate to the weight
            call, _, weight = line.partition("=")
            assert float(weight) == math.prod(map(int, call.split("x"))), ended.text()
        return ended

    return run


def assert_refused(run: Run, number: int) -> None:
    line = f"differs in lr .*training {number} "
    assert run.code == 2 and re.search(line, run.stderr), run.text()
    assert "Traceback" not in run.stderr, run.text()


@pytest.mark.cpu_only
def test_a_call_does_not_get_the_result_of_another_one(sweep):
    assert sweep("1x4 2x4", num_ranks=1).code == 0
    assert_refused(sweep("5x4 2x4", num_ranks=1), 1)


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize("hands_on", ["values", "model"])
def test_a_refused_call_changes_no_training_of_a_sweep(sweep, tmp_path, hands_on):
    def checkpoints() -> dict[Path, bytes]:
        paths = tmp_path.glob("state/**/step-*/**/*")
        return {its: its.read_bytes() for its in paths if its.is_file()}

    assert sweep("1x4 2x4 3x4", hands_on).code == 0
    before = checkpoints()
    for number, calls in enumerate(["5x4 2x4 3x4", "1x4 5x4 3x4", "1x4 2x4 5x4"], 1):
        assert_refused(sweep(calls, hands_on), number)
    assert checkpoints() == before != {}
    # The last training may become longer, with other ranks, and a further one may follow.
    run = sweep("1x4 2x4 3x6 4x4", hands_on, num_ranks=3)
    assert run.code == 0 and run.stdout.count("3x6=18") == 3, run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_single_training_does_not_answer_another_call(sweep):
    assert sweep("1x4").code == 0
    assert_refused(sweep("2x4"), 1)
    assert sweep("1x4").stdout == "1x4=4\n" * 2


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_training_that_returns_nothing_does_not_stand_for_another_one(sweep):
    assert sweep("1x4", "nothing", "int").code == 0
    assert_refused(sweep("2x4", "nothing"), 1)
    assert sweep("2x4", "nothing", "int").code == 0  # such an option may only choose an export
    assert_refused(sweep("2x4 1x4", "nothing", "int"), 1)


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_start_from_the_copy_compares_the_calls(sweep, tmp_path):
    options = [f"--checkpoint-copy-to={tmp_path}/copy"]
    assert sweep("1x4", options=options).code == 0
    shutil.rmtree(tmp_path / "state")
    assert_refused(sweep("2x4", options=options), 1)


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize("hands_on", ["values", "model"])
def test_a_name_may_differ_only_with_consent(sweep, tmp_path, hands_on):
    run = sweep("1x4 2x4", hands_on, "pid", options=["--inject=kill:rank=0,step=2,training=2"])
    assert run.code == 2 and "differs in about['log']" in run.stderr, run.text()
    shutil.rmtree(tmp_path / "state")
    assert sweep("1x4 2x4", hands_on, "pid").code == 0
    for results in tmp_path / "state/results", tmp_path / "state/training-2/results":
        run = sweep("1x4 2x4", hands_on)
        assert run.code == 2 and f"remove {results}" in run.stderr, run.text()
        shutil.rmtree(results)
    run = sweep("1x4 2x4", hands_on)
    assert run.code == 0 and run.stdout.count("2x4=8") == 2, run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        (("skips", "alike", "model"), 70, "without training 3"),
        (("reads", "large"), 2, "reads last after training 1"),
    ],
)
def test_a_new_process_that_goes_another_way_is_refused(launch, launcher, arguments, code, line):
    options = "--checkpoint-dir=state", "--inject=kill:step=2,training=3"
    run = launch(*options, script=launcher.script(SWEEP), arguments=arguments, num_ranks=1).wait()
    assert run.code == code and line in run.stderr, run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize(("habit", "values"), [("model", (4, 4)), ("reads", (4, 8))])
def test_a_new_process_gets_the_first_values_and_files(launch, launcher, habit, values):
    """No checkpoint has the count of the steps, and each training overwrites the file."""
    options = "--checkpoint-dir=state", "--inject=kill:step=2,training=3"
    run = launch(*options, script=launcher.script(SWEEP), arguments=(habit,), num_ranks=1).wait()
    right = [f"{lr}: {value}" for lr, value in enumerate(values, 1)]
    assert run.code == 0 and run.stdout.splitlines()[:4] == 2 * right, run.text()


def test_a_train_function_needs_no_name(launch, launcher):
    script = launcher.script(
        "import functools, resilient\n"
        "def train(job, fold):\n"
        "    return fold\n"
        "print([resilient.train(functools.partial(train, fold=its))() for its in (1, 2)])\n"
    )
    run = launch("--spares=0", script=script, num_ranks=1).wait()
    assert (run.code, run.stdout) == (0, "[1, 2]\n"), run.text()


@pytest.mark.slow
def test_many_trainings_leave_nothing_in_a_process(launch, launcher):
    script = launcher.script(
        "import os, threading, torch, resilient\n"
        "from torch.distributed.fsdp import fully_shard\n"
        "@resilient.train\n"
        "def main(job):\n"
        "    model = fully_shard(torch.nn.Linear(256, 256))\n"
        "    optimizer = torch.optim.AdamW(model.parameters())\n"
        "    job.protect(model=model, optimizer=optimizer)\n"
        "    for step in range(job.step, 6):\n"
        "        model(torch.ones(256)).sum().backward()\n"
        "        optimizer.step()\n"
        "        optimizer.zero_grad()\n"
        "        job.commit()\n"
        "    agent = resilient.core.protocol.startup.read_settings().memory_path.split('/')[2]\n"
        "    files = [len(os.listdir(f'/proc/{its}/fd')) for its in ('self', agent)]\n"
        "    return *files, threading.active_count()\n"
        "counts = [main() for _ in range(16)]\n"
        "early, late = (map(min, zip(*its)) for its in (counts[2:5], counts[-3:]))\n"
        "assert all(new < old + 8 for old, new in zip(early, late)), counts\n"
    )
    run = launch("--memory-checkpoint-every=2", script=script, num_ranks=2).wait()
    assert run.code == 0, run.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "hands_on"), [("c10d", "values"), ("etcd3", "values"), ("etcd3", "model")]
)
def test_a_lost_node_is_replaced_in_a_later_training(
    request, launcher, tmp_path, assert_like_torchrun, backend, hands_on
):
    """With etcd, a standby node waits from the start. Otherwise a new node comes after the loss."""
    out, handed = tmp_path / "out", f"--hands-on={hands_on}"
    has_etcd, port = backend == "etcd3", free_port()
    endpoint = request.getfixturevalue("etcd").endpoints[0] if has_etcd else f"127.0.0.1:{port}"
    if 0 < torch.cuda.device_count() < 3:
        pytest.skip("needs three GPUs")
    agents = []

    def seen() -> str:
        return "\n---\n".join(agent.stderr for agent in agents)

    def start() -> None:
        is_host = "" if has_etcd else f",is_host={int(not agents)}"
        agents.append(
            launcher(
                "--nnodes=2", "--nproc-per-node=1", f"--rdzv-backend={backend}", "--rdzv-id=some",
                f"--rdzv-endpoint={endpoint}", f"--rdzv-conf=lease=4{is_host}",
                f"--checkpoint-dir={tmp_path / 'state'}", SCRIPT, "--out", out, handed,
                "--gate=2:4",
                env={"CUDA_VISIBLE_DEVICES": str(len(agents))} if torch.cuda.device_count() else {},
            )
        )  # fmt: skip

    start()
    start()
    wait_until(lambda: len(lines_of(out, "gate")) == 2, "both ranks in training 2", seen)
    if has_etcd:
        start()
        wait_until(lambda: "until it gets ranks" in agents[2].stderr, "waits", seen)
    for pid in (agents[1].pid, *descendants_of(agents[1].pid)):
        with suppress(ProcessLookupError):  # it has died with its parent
            os.kill(pid, signal.SIGKILL)
    if not has_etcd:
        start()
    (out / "go").touch()
    assert_like_torchrun(Run.of_agents(agents[::2], out), handed, max_repeats=1)
    assert hands_on == "model" or sorted(map(len, processes_of(out))) == [1, 2], seen()


@pytest.mark.parametrize(
    "framework",
    [pytest.param(its, marks=NEEDS_FRAMEWORKS) for its in ("transformers", "lightning")],
)
@pytest.mark.parametrize("skips", [(), ("--skips",)])
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_each_trainer_of_a_program_is_a_training(launch, assert_like_torchrun, framework, skips):
    keywords = {"script": TRAINERS, "arguments": (framework, *skips), "num_ranks": 2}
    run = launch("--adapt", "--checkpoint-dir=state", KILLS[1], **keywords).wait(300)
    assert_like_torchrun(run, framework, *skips, script=TRAINERS, max_repeats=1)
    assert [len(its) for its in processes_of(run.out)] == [2, 2]
    assert "resilient: " not in run.stderr, run.text()
