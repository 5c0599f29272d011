"""The package works as a user gets it: built as a wheel, and installed into an empty environment.

All other tests import the source tree, so they would not notice a file that the wheel lacks. This
test needs the package index.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import commands
from tests.support.warm import ROOT

SCRIPT = """
import torch

import resilient


@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = job.loader(torch.randn(40, 4), batch_size=2, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for x in loader:
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    if job.rank == 0:
        print(f"weights {model.module.weight.tolist()}\\n", end="")


main()
"""
LOAD_ENTRY_POINTS = """
from importlib.metadata import distribution

for entry in distribution("resilient-run").entry_points:
    assert callable(entry.load())
    print(entry.name)
"""


@pytest.fixture
def venv(tmp_path: Path) -> Iterator[Path]:
    """Yield an empty environment. It is removed, because pytest would keep its gigabytes."""
    commands.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    yield tmp_path / "venv"
    shutil.rmtree(tmp_path / "venv")


def build_wheel(directory: Path) -> Path:
    """Build the sdist from a copy of the source tree, and the wheel from the sdist."""
    generated = shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "__pycache__")
    shutil.copytree(ROOT, directory, ignore=generated)
    command = [sys.executable, "-m", "build"]
    commands.run(command, cwd=directory, stdout=subprocess.DEVNULL, check=True)
    (wheel,) = directory.glob("dist/*.whl")
    return wheel


def files_of_the_product(*directories: Path) -> set[Path]:
    return {
        path.relative_to(directory)
        for directory in directories
        for package in ("resilient", "resilient_run")
        for path in (directory / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }


@pytest.mark.slow
def test_the_installed_wheel_survives_a_kill(venv: Path, tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def run(program: str, *arguments: str | Path) -> str:
        command = [venv / "bin" / program, *arguments]
        done = commands.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    wheel = build_wheel(tmp_path / "source")
    run("pip", "install", "--no-compile", "-c", ROOT / "constraints.txt", wheel)
    (installed,) = venv.glob("lib/python*/site-packages")
    assert files_of_the_product(installed) == files_of_the_product(ROOT, ROOT / "launcher")

    assert wheel.name.split("-")[1] in run("resilient", "--version")
    names = run("python", "-c", LOAD_ENTRY_POINTS).split()
    assert sorted(names) == ["etcd3", "resilient", "resilient-run", "resilient-srun"]

    (tmp_path / "train.py").write_text(SCRIPT)
    job = ("resilient-run", "--standalone", "--nproc-per-node=2")
    unbroken = run(*job, "--log-dir=unbroken", "train.py")
    killed = run(*job, "--log-dir=killed", "--inject=kill:rank=1,step=7", "train.py")
    (weights,) = re.findall(r"^weights .*", unbroken, re.M)
    assert weights in killed

    assert "rank 1 died (SIGKILL)" in run("resilient", "report", "killed")
    run("resilient", "report", "killed", "--html=page.html")
    assert "SIGKILL" in (tmp_path / "page.html").read_text()
