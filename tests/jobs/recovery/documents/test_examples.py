"""The examples run as they stand, alone and under the launcher, and so does what each page of the
documentation begins with."""

import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import torch

import resilient
from resilient_run.report.metrics import curve_of
from tests.components.harness import run_alone
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.gpu import emulator
from tests.jobs.recovery.harness import Launch, Run, assert_few_steps_repeated
from tests.support.commands import communicate
from tests.support.forms import slow
from tests.support.incidents import causes_in
from tests.support.warm import ROOT, WarmServer

pytestmark = pytest.mark.any_device
DIGITS = ROOT / "examples" / "digits.py"
ARGUMENTS = ("--epochs=4", "--evaluate-every=2")
WITHOUT_GPU = (
    "test_no_program_is_left_out",
    "test_the_demo",
    "test_the_command_that_a_page_begins_with",
)


@pytest.fixture(autouse=True)
def trains_on_the_gpu(request: pytest.FixtureRequest, emulated_gpus: str | None) -> Iterator[None]:
    """Notice a program that stays on the CPU without a word."""
    yield
    if emulated_gpus and request.node.originalname not in WITHOUT_GPU:
        num_bytes = sum(usage.to_device_bytes for _, usage in emulator.usages(emulated_gpus))
        assert num_bytes > 10_000


CALL_OF_MAIN = '\nif __name__ == "__main__":\n    main()\n'


@pytest.mark.cpu_only
def test_no_program_calls_main_without_the_guard() -> None:
    """A fork server imports the script for the data workers, and would start the training."""
    paths = *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.py"), ROOT / "README.md"
    assert [path for path in paths if re.search(r"^main\(", path.read_text(), re.M)] == []


@pytest.mark.cpu_only
def test_the_examples_use_only_documented_names() -> None:
    """A user copies an example, and keeps it across releases."""
    texts = [path.read_text() for path in (ROOT / "examples").rglob("*.py")]
    imported = {name for text in texts for name in re.findall(r"from (resilient\S*) import", text)}
    used = {name for text in texts for name in re.findall(r"\bresilient[._][\w.]*\w", text)}
    public = {f"resilient.{name}" for name in (*resilient.__all__, "megatron", "torchtitan")}
    assert "resilient.train" in used and used | imported <= public


def test_no_program_is_left_out() -> None:
    """This file, the files test_pages.py and test_orders.py run exactly these programs."""
    assert {path.stem for path in (ROOT / "examples").glob("*.py")} == {
        "accelerate_loop", "char_gpt", "demo", "demo_resilient", "demo_shared", "demo_torchrun",
        "digits", "exact", "fabric_loop", "fsdp", "grpo", "hf_trainer", "hydra_loop",
        "lightning_trainer", "mesh_demo", "sft_lora", "spike", "stream", "deepspeed_loop",
        "titan_config", "moe", "async_rl", "quick_start",
    }  # fmt: skip
    pages = [
        path.relative_to(ROOT) for path in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"))
    ]
    assert {
        page.stem
        for page in pages
        for block in blocks_of(str(page), "python")
        if block.endswith(CALL_OF_MAIN)
    } == {
        "accelerate", "diloco", "fabric", "huggingface-trainer", "hydra", "lightning", "parallel",
        "quick-start", "script", "adapters", "meshes", "state", "data", "train-function",
        "trainings",
    }  # fmt: skip


@pytest.mark.slow
def test_the_demo(tmp_path: Path) -> None:
    """Both launchers end with the right parameters, and the demo leaves no file behind."""
    command = f"mkdir empty && cd empty && TMPDIR=$PWD {sys.executable} {ROOT}/examples/demo.py"
    output = run_command(command, tmp_path, 600)
    row = r"^(\S+) +2 +\S+ s +(\d+)  bitwise identical$"
    repeated = {name: int(count) for name, count in re.findall(row, output, re.M)}
    assert repeated.keys() == {"torchrun", "resilient-run"}, output
    # Each kill comes ten steps after a checkpoint. It interrupts its own step, and no recovery goes
    # back behind this checkpoint.
    assert 2 <= repeated["resilient-run"] <= repeated["torchrun"] == 22, output
    assert not list((tmp_path / "empty").iterdir())


@pytest.mark.nightly
@pytest.mark.gpu
def test_the_demo_of_a_mesh(tmp_path: Path) -> None:
    """A long run: it takes ten processor minutes on emulated GPUs."""
    if torch.cuda.device_count() < 8:
        pytest.skip("needs 8 GPUs")
    command = f"{sys.executable} {ROOT}/examples/mesh_demo.py --steps 160"
    output = run_command(command, tmp_path, 900)
    assert "done: 160 steps" in output and "was lost" in output, output


@pytest.mark.nightly
def test_the_demo_of_experts(tmp_path: Path) -> None:
    """tests/jobs/recovery/sharding/test_own_mesh.py trains the same model in a short job."""
    output = run_command(f"{sys.executable} {ROOT}/examples/mesh_demo.py --experts", tmp_path, 900)
    meshes = re.findall(r"^mesh \d: dp 1 x ep (\d)", output, re.M)
    assert "done: 400 steps" in output and meshes == ["4", "2", "4"], output


@pytest.mark.slow
def test_digits_alone(warm: WarmServer, tmp_path: Path) -> None:
    pytest.importorskip("sklearn", reason="the example's data set comes with scikit-learn")
    assert_learnt(run_alone(warm, tmp_path / "log", DIGITS, *ARGUMENTS))


@pytest.mark.slow
def test_digits_on_two_ranks(launch: Callable[..., Launch]) -> None:
    pytest.importorskip("sklearn", reason="the example's data set comes with scikit-learn")
    run = launch(script=DIGITS, arguments=ARGUMENTS, num_ranks=2).wait()
    assert run.code == 0 and not run.warnings, run.text()
    assert_learnt(run.stdout)


def assert_learnt(printed: str) -> None:
    evaluations = re.findall(r"^epoch +(\d+)  loss \d\.\d{4}  accuracy 0\.\d{4}$", printed, re.M)
    assert evaluations == ["1", "3"]
    (accuracy,) = re.findall(r"^accuracy (0\.\d{4})$", printed, re.M)
    assert float(accuracy) > 0.5
    assert len(re.findall(r"^sha256 [0-9a-f]{64}$", printed, re.M)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["exact", "fsdp", "stream"])
def test_a_short_example_loses_a_rank(launch: Callable[..., Launch], name: str) -> None:
    """The examples to copy from are short, and their first command works as it is written."""
    script = ROOT / "examples" / f"{name}.py"
    assert len(script.read_text().splitlines()) < 100
    (fault,) = re.findall(r"--inject (\S+) ", script.read_text())
    run = launch(f"--inject={fault}", script=script, num_ranks=4).wait()
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    if name == "exact":
        other = launch(script=script, num_ranks=2).wait()
        assert other.stdout == run.stdout and "sha256" in run.stdout, other.text()
        assert not other.warnings


GPT = ROOT / "examples" / "char_gpt.py"


def blocks_of(page: str, language: str = "") -> list[str]:
    """Return the code blocks of this language in a page, in order; "": commands and output."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", (ROOT / page).read_text(), re.M | re.S)
    return [text for of, text in blocks if of == language]


def first_program(page: str) -> str:
    """Return the first complete program of a page."""
    return next(block for block in blocks_of(page, "python") if block.endswith(CALL_OF_MAIN))


def once(printed: str) -> str:
    """Return the output without the lines that repeated steps have printed a second time."""
    return "\n".join(dict.fromkeys(printed.splitlines()))


def test_the_quick_start(launch: Callable[..., Launch]) -> None:
    """The program of the quick start is the example that the README runs."""
    script = ROOT / "examples" / "quick_start.py"
    assert script.read_text().partition('"""\n\n')[2] == first_program("docs/start/quick-start.md")
    faults = ("--inject=kill:rank=1,step=100", "--inject=kill:rank=1,step=99999")
    run = launch(*faults, script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    assert "--inject kill:rank=1,step=99999 did not happen" in run.stderr
    assert_few_steps_repeated(run, 100)
    assert re.findall(r"^epoch (\d): mean loss 0\.\d{4}$", once(run.stdout), re.M) == list("01234")


@pytest.mark.slow
@pytest.mark.parametrize("page", ["script", "diloco", "parallel", "meshes"])
def test_the_program_of_a_page_loses_a_rank(
    launch: Callable[..., Launch], tmp_path: Path, page: str
) -> None:
    """The first program of a page runs with the command below it."""
    script = tmp_path / "train.py"
    script.write_text(first_program(f"docs/guide/{page}.md"))
    _, _, _, num_ranks, *options, _ = blocks_of(f"docs/guide/{page}.md")[0].split()
    run = launch(*options, script=script, num_ranks=int(num_ranks)).wait()
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    if sizes := {"parallel": ("(1, 2, 2)", "(1, 2, 1)"), "meshes": ("(2, 2)", "(1, 2)")}.get(page):
        meshes = re.findall(r"^step (\d+): mesh (.*)$", run.stdout, re.M)
        assert_few_steps_repeated(run, 50)
        assert meshes == [("0", sizes[0]), (str(run.plans()[1].resume_point.step), sizes[1])]
    else:
        accuracies = re.findall(r"^epoch (\d): accuracy 0\.9\d{3}$", once(run.stdout), re.M)
        assert accuracies == ["0", "1", "2"]


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize(
    ("page", "printed"),
    [
        ("state", "40 losses, 40 averaged models"),
        ("data", "trained on 40 batches"),
        ("train-function", "setup at step 0\nsetup at step {resumed}\n"),
        ("trainings", "2 results"),
    ],
)
def test_the_program_of_a_page_prints_its_result(
    launch: Callable[..., Launch], tmp_path: Path, page: str, printed: str
) -> None:
    script = tmp_path / "train.py"
    script.write_text(first_program(f"docs/guide/{page}.md"))
    _, _, _, num_ranks, *options, _ = blocks_of(f"docs/guide/{page}.md")[0].split()
    run = launch(*options, script=script, num_ranks=int(num_ranks)).wait()
    assert run.code == 0 and "died (SIGKILL)" in run.stderr, run.text()
    assert printed.format(resumed=run.plans()[-1].resume_point.step) in run.stdout, run.text()


@pytest.mark.parametrize(
    ("page", "printed"),
    [
        ("operate/health", "this node may train"),
        slow("guide/checkpoints", "runs/a/step-00000375"),
        slow("guide/resuming", "set-aside-after-step-00000300"),
        slow("internals/design", "rank 2 died (SIGKILL)\n    remedy: rank 2 got a new process"),
        slow("operate/troubleshooting", "exit code 2"),
        slow("operate/gpu", "epoch 2: accuracy"),
        slow("operate/multi-node", "4 ranks on 2 nodes start"),
        slow("internals/simulator", "10 seeds: 0 failed"),
    ],
)
def test_the_command_that_a_page_begins_with(tmp_path: Path, page: str, printed: str) -> None:
    (tmp_path / "train.py").write_text(first_program("docs/guide/script.md"))
    text = blocks_of(f"docs/{page}.md")[0].replace("29400", str(free_port()))
    output = run_command(text, tmp_path, 100)
    assert printed in output, output
    if "train.py" in text:  # the exit code of a shell is only that of its last command
        assert "epoch 2: accuracy" in output, output


@pytest.mark.slow
def test_the_detector_of_the_guide_takes_the_spike_back(launch, tmp_path: Path) -> None:
    page, script = "docs/operate/spikes.md", ROOT / "examples" / "spike.py"
    assert textwrap.indent(blocks_of(page, "python")[0], " " * 12) in script.read_text()
    options = f"--checkpoint-dir={tmp_path / 'c'}", "--checkpoint-every=60"
    run = launch(*options, script=script, arguments=("--steps=205",), num_ranks=1).wait()
    assert run.code == 0 and blocks_of(page, "text")[0].splitlines()[-1] in run.stderr, run.text()
    assert "118656 parameters, held-out loss 2." in run.stdout, run.text()


@pytest.mark.slow
def test_another_package_registers_the_adapter_of_the_page(tmp_path: Path) -> None:
    """The blocks of the page become a framework, an installed adapter, and a script."""
    page = "docs/frameworks/adapters.md"
    program, adapter = blocks_of(page, "python")
    framework, shard, script = re.split(r"^(?=class EngineShard|@resilient)", program, flags=re.M)
    (entry,) = re.findall(r"^\w+ = .*", blocks_of(page, "toml")[0], re.M)
    script = script.replace("EngineShard(engine)", "engine")
    files = {
        "engine.py": framework,
        "resilient_engine.py": f"from engine import *\n{shard}{adapter}",
        "resilient_engine-1.dist-info/METADATA": "Name: resilient-engine\nVersion: 1\n",
        "resilient_engine-1.dist-info/entry_points.txt": f"[resilient.adapters]\n{entry}\n",
    }
    (tmp_path / "site/resilient_engine-1.dist-info").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / "site" / name).write_text(text.replace('"', "") if "-info" in name else text)
    (tmp_path / "train.py").write_text(f"from engine import *\n{script}")
    command = "PYTHONPATH=$PWD/site:$PYTHONPATH resilient check --nproc-per-node 2 train.py"
    output = run_command(command, tmp_path, 600)
    assert "All runs match" in output, output


def run_command(text: str, tmp_path: Path, timeout_s: float) -> str:
    """Run lines of a shell in this directory, check that they succeed, and return the output."""
    for name, module in (
        ("resilient", "resilient_run.commands.tools"),
        ("resilient-run", "resilient_run.commands.run"),
    ):
        command = tmp_path / name
        command.write_text(f'#!/bin/sh\nexec {sys.executable} -m {module} "$@"\n')
        command.chmod(0o700)
    path = [str(ROOT), str(ROOT / "launcher"), os.environ.get("PYTHONPATH", "")]
    done = subprocess.Popen(
        ["bash", "-c", text],
        cwd=tmp_path,
        env={
            **os.environ,
            "PATH": f"{tmp_path}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, path)),
        },
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        # Linux may divide the processors among sessions, and each other job has its own session.
        start_new_session=True,
    )
    try:
        output, _ = communicate(done, timeout_s)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(done.pid, signal.SIGKILL)
        done.wait()
    assert done.returncode == 0, output
    return output


SMALL = (
    "--width=16", "--heads=2", "--layers=2", "--context=16", "--batch=8", "--max-replicas=2",
    "--chars=20000", "--steps=24",
)  # fmt: skip
MESHES = {
    "pp 2, loses a rank": (2, "--pipeline=2", "pp 2 x dp 1 x tp 1"),
    "tp 2 x dp 2, loses a rank": (4, "--tensor=2", "pp 1 x dp 2 x tp 2"),
    "fsdp, loses a rank": (2, "--shard-data", "pp 1 x dp 2 x tp 1"),
}


def losses_of(run: Run) -> dict[int, float]:
    assert run.code == 0 and not run.warnings, run.text()
    return dict(curve_of(str(run.out / "logs"), "loss").points())


@pytest.mark.slow
@pytest.mark.parametrize("name", MESHES)
def test_char_gpt_loses_a_rank_of_any_mesh(launch, unbroken, name) -> None:
    """The losses are those of one rank that nothing happened to, within float32's reassociation."""
    num_ranks, option, mesh = MESHES[name]
    unbroken_losses = losses_of(unbroken(*SMALL, script=GPT, num_ranks=1))
    fault = "--inject=kill:rank=1,step=9"
    run = launch(fault, script=GPT, arguments=(*SMALL, option), num_ranks=num_ranks).wait()
    losses, printed = losses_of(run), run.stderr
    assert ": rank 1 died (SIGKILL)" in causes_in(printed)[0] and mesh in printed, printed
    assert losses.keys() == unbroken_losses.keys() and len(losses) == 24
    for step, loss in losses.items():
        assert abs(loss - unbroken_losses[step]) < 2e-3, (step, loss, unbroken_losses[step])
    assert losses[23] < losses[0] - 0.2, losses
