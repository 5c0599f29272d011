"""With `--adapt`, a script with a known trainer needs no change, and any other one is told so."""

import re
import sys
from pathlib import Path

import pytest

from tests.jobs.recovery.commands.checking import check_fixture  # noqa: F401
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.jobs.recovery.harness import assert_few_steps_repeated
from tests.support import commands
from tests.support.torchrun import torchrun
from tests.support.warm import ROOT

OWN_LOOP = """
import os, sys, torch
torch.distributed.init_process_group("gloo")
optimizer = torch.optim.SGD([torch.ones(1)])
for step in range(3):
    optimizer.step()
    torch.distributed.barrier()
    if os.environ["RANK"] == "1" and not os.path.exists("killed"):
        open("killed", "a").close()  # a recovery hides other new files
        os.kill(os.getpid(), 9)
print(f"{__name__} {sys.argv[1:]}\\n", end="")
torch.distributed.destroy_process_group()
sys.exit(0)
"""
DIGEST = """
    if trainer.{is_first}:
        import hashlib
        values = torch.cat([its.detach().flatten() for its in trainer.model.parameters()])
        print("bits", hashlib.sha256(values.numpy()).hexdigest(), end=" .\\n")
"""


def with_frameworks(test):
    for mark in (*NEEDS_FRAMEWORKS, pytest.mark.slow):
        test = mark(test)
    return test


def unconverted(example: str, path: Path, end: str = "") -> Path:
    """Write an example without its lines for resilient, and with more code in its function."""
    lines = (ROOT / "examples" / f"{example}.py").read_text().splitlines()
    text = "\n".join(line for line in lines if not line.endswith("# new"))
    changes = {"job: resilient.Job": "", "job.rank": "0", "job.world_size": "2"}
    for old, new in (changes | {"\n\nif __name__": f"{end}\n\nif __name__"}).items():
        text = text.replace(old, new)
    path.write_text(text)
    return path


@pytest.mark.parametrize("options", [("--adapt",), ()])
def test_a_loop_without_a_train_function_only_restarts_and_says_so(launch, launcher, options):
    options += "--max-restarts=1", "--checkpoint-dir=state", "--inject=kill:rank=0,step=1"
    script = launcher.script(OWN_LOOP)
    run = launch(*options, script=script, arguments=("-x",), num_ranks=2).wait()
    assert run.code == 0 and run.stdout == "__main__ ['-x']\n" * 2, run.text()
    (line,) = re.findall("^resilient: .*", run.stderr, re.M)
    assert "writes nothing" in line and "@resilient.train" in line
    assert run.missed and "--checkpoint-dir had no effect" in run.stderr, run.text()


@pytest.mark.slow
def test_the_exit_code_of_a_main_module_is_that_of_the_job(launch, launcher):
    launcher.script("import argparse; argparse.ArgumentParser().exit(3, 'no data')", "program.py")
    run = launch("--adapt", "-m", script="program", num_ranks=2).wait()
    assert (run.code, run.generations) == (3, 1) and "sys.exit(3)" in run.stderr, run.text()


@with_frameworks
@pytest.mark.parametrize(
    ("example", "is_first"),
    [("hf_trainer", "is_world_process_zero()"), ("lightning_trainer", "is_global_zero")],
)
def test_a_trainer_has_the_bits_of_torchrun_after_kills(launch, tmp_path, example, is_first):
    script = unconverted(example, tmp_path / "train.py", DIGEST.format(is_first=is_first))
    text = script.read_text().replace('"checkpoints"', f"'{tmp_path}/saved', use_cpu=True")
    script.write_text(text.replace("logger=False", "logger=False, enable_checkpointing=False"))
    (right,) = re.findall(r"bits (\w+)", torchrun(script))
    faults = "--inject=kill:rank=0,step=20", "--inject=raise:rank=1,step=130"
    run = launch("--adapt", *faults, script=script, num_ranks=2).wait()
    assert run.code == 0 and re.findall(r"bits (\w+)", run.stdout) == [right], run.text()
    assert_few_steps_repeated(run, 20, 130)
    assert "resilient: " not in run.stderr and "bootstrap.py" not in run.stderr, run.text()


@with_frameworks
@pytest.mark.parametrize("options", [("--adapt",), ()])
def test_a_job_without_the_settings_of_its_configuration_is_refused(launch, tmp_path, options):
    script = unconverted("hf_trainer", tmp_path / "train.py")
    script.write_text(script.read_text().replace("num_train_epochs=3", "max_steps=3"))
    (tmp_path / "configs").mkdir()
    (tmp_path / "configs/a.yaml").write_text("distributed_type: MULTI_GPU\nmixed_precision: 'no'\n")
    (tmp_path / "configs/b.yaml").write_text("distributed_type: FSDP\nmixed_precision: bf16\n")
    run = launch(*options, script=script, num_ranks=2).wait()
    line = "without `distributed_type: FSDP` and `mixed_precision: bf16` of configs/b.yaml"
    assert run.code == 2 and line in run.stderr and "correct the" not in run.stderr, run.text()
    waivers = dict(re.findall(r"(ACCELERATE_\w+)=(\w+)", run.stderr))
    run = launch(*options, script=script, num_ranks=2, env=waivers).wait()
    assert run.code == 0 and "b.yaml" not in run.stderr, run.text()


LATE_CONFIGURATION = """
import os, sys, types, torch
state = types.SimpleNamespace(_shared_state={"_mixed_precision": "no"})
sys.modules["accelerate.state"] = types.SimpleNamespace(AcceleratorState=state)
torch.optim.SGD([torch.ones(1)]).step()
if not os.path.exists("late.yaml"):
    with open("late.yaml", "w") as file:
        file.write("distributed_type: FSDP")
    os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_a_configuration_counts_from_the_next_start_on(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(LATE_CONFIGURATION)
    run = launch("--max-restarts=1", script=script, num_ranks=1).wait()
    assert run.code == 0 and (tmp_path / "late.yaml").exists(), run.text()
    run = launch("--max-restarts=1", script=script, num_ranks=1).wait()
    assert run.code == 2 and "of late.yaml" in run.stderr, "a restart is refused, too"


@with_frameworks
@pytest.mark.timeout(600)
def test_a_check_takes_a_script_with_adapt(check, tmp_path):
    script = unconverted("hf_trainer", tmp_path / "train.py")
    code, rows, text = check("--nproc-per-node=2", "--steps=8", "--adapt", script)
    assert code == 0 and rows["plain torch"] == rows["stopped, and"] == "bitwise identical", text


@with_frameworks
@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_a_check_takes_the_command_of_a_program(tmp_path):
    script, programs = unconverted("hf_trainer", tmp_path / "train.py"), Path(sys.prefix, "bin")
    program = programs / "accelerate", "launch", "--multi_gpu", "--num_processes=2", script
    command = [programs / "resilient", "check", "--steps=8", "--", *program]
    done = commands.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0 and done.stdout.count("bitwise identical") == 5, (
        done.stdout + done.stderr
    )


@with_frameworks
@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_the_command_of_the_page_runs_as_pasted(tmp_path):
    """This downloads a model."""
    block = re.findall(
        r"^```\n(.*?)^```$", (ROOT / "docs/start/program.md").read_text(), re.M | re.S
    )
    command = ["bash", "-ec", f"PATH={sys.prefix}/bin:$PATH\n{block[0]}"]
    done = commands.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0 and "rank 1 died" in done.stderr, done.stdout + done.stderr
    assert "resilient: " not in done.stderr, done.stderr
    assert (tmp_path / "output/adapter_model.safetensors").exists()
