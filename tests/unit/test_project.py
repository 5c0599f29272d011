"""The workflow tests the supported releases, and the Makefile repairs a set-up that has failed.

The tests of the set-up run the real recipes in a copy of the files. Small scripts stand in for the
programs that would download or compile something.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from datetime import date
from pathlib import Path

import pytest

from tests.support import commands
from tests.support.tools import newest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    ("name", "requirement"), [("python", 'requires-python = "'), ("torch", '"torch')]
)
def test_the_matrix_has_each_supported_minor_release(name: str, requirement: str) -> None:
    project = (ROOT / "pyproject.toml").read_text()
    ((major, first, end),) = re.findall(requirement + r">=(\d+)\.(\d+),<\1\.(\d+)", project)
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    (releases,) = re.findall(rf"^ +{name}: (\[.*\])$", workflow, re.M)
    tested = [release.split(".")[:2] for release in json.loads(releases)]
    assert tested == [[major, str(minor)] for minor in range(int(first), int(end))]


def test_the_torch_of_the_matrix_reaches_the_tests() -> None:
    """Otherwise each row of the matrix would pass with the torch of constraints.txt."""
    environment = {"PATH": os.environ["PATH"], "TORCH": "9.9.9"}
    command = ["make", "--dry-run", "test"]
    recipes = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert "torch==9.9.9/' constraints.txt >.venv-torch-9.9.9/constraints.txt" in recipes
    assert ".venv-torch-9.9.9/bin/python -m pytest" in recipes


def test_the_weekly_workflow_runs_each_target_for_new_releases() -> None:
    targets = re.findall(r"^(test-next-[a-z]+):", (ROOT / "Makefile").read_text(), re.M)
    assert f"target: [{', '.join(targets)}]" in (ROOT / ".github/workflows/weekly.yml").read_text()


def test_the_nightly_workflow_runs_each_part() -> None:
    (parts,) = re.findall(r"^PARTS := (.*?[^\\])$", (ROOT / "Makefile").read_text(), re.M | re.S)
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    (listed,) = re.findall(r"part:\s+\[(.*?)\]", workflow, re.S)
    assert re.findall(r"[\w-]+", listed) == re.findall(r"[\w-]+", parts)


def test_an_old_version_does_not_pass_for_the_newest_one() -> None:
    assert newest.problem_of("5.4.0", "6.0.0", is_nightly=False) == "the index has 6.0.0"
    assert not newest.problem_of("6.0.0", "6.0.0", is_nightly=False)
    fresh = f"3.0.0.dev{date.today():%Y%m%d}+cpu"
    assert not newest.problem_of(fresh, fresh, is_nightly=True)
    for old in ("3.0.0", "3.0.0.dev20200101+cpu"):
        assert "no nightly build" in newest.problem_of(old, old, is_nightly=True)


# Each stand-in calls `reach` when it has done half of its work. If STOP names this point, it kills
# the whole command, so that not even make can clean up.
PRELUDE = """#!/bin/sh
reach() { [ "$STOP" != "$1" ] || kill -KILL 0; }
"""
PROGRAMS = {
    # Like the real pip, this one takes a package for installed as soon as a part of it exists.
    "python3": """
bin=$(dirname "$0")
case "$1 $2" in
"-m venv") mkdir -p "$3/bin"; cp "$0" "$3/bin/python"; reach venv; cp "$0" "$3/bin/pip" ;;
"-m pip")
    [ -e "$bin/pip" ] || exit 1
    for package; do :; done
    [ ! -e "$bin/$package" ] || exit 0
    echo half >"$bin/$package"; reach pip
    [ "$STOP" != "full disk" ] || exit 1
    echo whole >"$bin/$package" ;;
*sysconfig*) echo "$bin/../site" ;;
"-V ") echo Python 3.12.3 ;;
*) exec "$REAL_PYTHON" -S -c "import sys; sys.modules.update(ensurepip=sys, venv=sys); $PRETEND
$2" ;;
esac
""",
    "g++": """
while [ "$1" != -o ]; do shift; done
echo half >"$2"; reach "$(basename "$2" .part)"; echo whole >"$2"
""",
    "apt-get": """
for option; do case "$option" in *archives=*) touch "${option#*=}/slurm.deb" ;; esac; done
""",
    "dpkg": """
[ "$1" = --extract ] || exit 0
mkdir -p "$3/usr/sbin"; cd "$3/usr/sbin"
echo half >slurmd.$$; reach dpkg; rm slurmd.$$; echo whole >slurmd-wlm
""",
    # Like the real micromamba, this one refuses a directory that is no environment.
    "micromamba": """
while [ "$1" != --prefix ]; do shift; done
mkdir "$2" || exit 1; reach micromamba; echo whole >"$2/kubelet"
""",
}
DEV, RUN = ".venv/bin/.[dev,s3-tests]", ".venv/bin/.[demo,etcd]"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    at_top = "Makefile", "pyproject.toml", "constraints.txt"
    for name in (*at_top, "multinode_tests/schedulers.mk", "resilient/core/state/sums.cu"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, tmp_path / name)
    shutil.copytree(ROOT / "tests/gpu/emulator", tmp_path / "tests/gpu/emulator")
    (tmp_path / "bin").mkdir()
    for name, script in PROGRAMS.items():
        (tmp_path / "bin" / name).write_text(PRELUDE + script)
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


def make(clone: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    path = f"{clone / 'bin'}:{os.environ['PATH']}"
    return commands.run(
        ["make", *arguments],
        cwd=clone,
        env={"PATH": path, "REAL_PYTHON": sys.executable, "PRETEND": "pass", **variables},
        capture_output=True,
        text=True,
        start_new_session=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("target", "stop", "result"),
    [
        (".venv/.dev", "venv", DEV),
        (".venv/.dev", "pip", DEV),
        (".venv/.dev", "full disk", DEV),
        (".venv-slurm/.programs", "dpkg", ".venv-slurm/usr/sbin/slurmd"),
        (".venv-kubernetes/.programs", "micromamba", ".venv-kubernetes/kubelet"),
    ],
)
def test_the_same_command_repairs_a_set_up(
    clone: Path, target: str, stop: str, result: str
) -> None:
    expected = 2 if stop == "full disk" else -signal.SIGKILL
    assert make(clone, target, STOP=stop).returncode == expected
    assert make(clone, target).returncode == 0
    assert (clone / result).read_text() == "whole\n"
    files = filter(Path.is_file, (clone / result).parent.iterdir())
    assert "half\n" not in [file.read_text() for file in files]
    assert make(clone, "--question", target).returncode == 0


@pytest.mark.parametrize("library", ["kernels.so", "runtime.so", "nvml.so"])
def test_the_same_command_repairs_the_emulator(clone: Path, library: str) -> None:
    (clone / "site/torch").mkdir(parents=True)
    (clone / "site/torch/version.py").touch()
    command = "-C", "tests/gpu/emulator", "PYTHON=python3"
    assert make(clone, *command, STOP=library).returncode == -signal.SIGKILL
    assert make(clone, *command).returncode == 0
    assert (clone / "site/gpu_emulator" / library).read_text() == "whole\n"


def test_the_demo_does_not_trust_what_an_interrupted_set_up_of_the_tests_has_left(
    clone: Path,
) -> None:
    assert make(clone, ".venv/.run").returncode == 0
    assert make(clone, ".venv/.dev", STOP="pip").returncode == -signal.SIGKILL
    assert make(clone, ".venv/.run").returncode == 0
    assert (clone / RUN).exists()
    assert not (clone / DEV).exists()


def test_a_set_up_keeps_the_packages_of_an_intact_environment(clone: Path) -> None:
    assert make(clone, ".venv/.run").returncode == 0
    assert make(clone, ".venv/.dev").returncode == 0
    assert (clone / RUN).exists()
    assert make(clone, "--question", ".venv/.run", ".venv/.dev").returncode == 0


def refusal(clone: Path, pretend: str) -> str | None:
    """Return the one line with which the set-up refuses a Python, or None if it accepts it."""
    shutil.rmtree(clone / ".venv", ignore_errors=True)
    result = make(clone, ".venv/.dev", PRETEND=pretend)
    if result.returncode == 0:
        return None
    assert not (clone / ".venv").exists()
    line, of_make = (result.stdout + result.stderr).splitlines()
    assert of_make.startswith("make: ***")
    return line


def test_a_missing_python3_venv_gets_one_line(clone: Path) -> None:
    line = refusal(clone, "sys.modules['ensurepip'] = None")
    assert line == "python3 lacks python3-venv: run `apt-get install python3.12-venv`."


def test_the_set_up_accepts_only_the_supported_releases_of_python(clone: Path) -> None:
    project = (ROOT / "pyproject.toml").read_text()
    ((first, end),) = re.findall(r'requires-python = ">=3\.(\d+),<3\.(\d+)', project)
    first, last = int(first), int(end) - 1
    pretend = "sys.version_info = (3, {}, 1)"
    for minor in (first, last):
        assert refusal(clone, pretend.format(minor)) is None
    for minor in (first - 1, last + 1):
        line = refusal(clone, pretend.format(minor))
        assert line and f"3.{first} or 3.{last}" in line
