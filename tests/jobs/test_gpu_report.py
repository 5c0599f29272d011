"""The report of the GPU tests has what a maintainer needs, also if tests fail or pytest crashes."""

import os
import sys
from pathlib import Path

import pytest
import torch

from tests.support import commands
from tests.support.warm import ROOT

pytestmark = pytest.mark.slow

TESTS = """
import os

import pytest

from tests.gpu.conftest import figure


def test_measures(figure):
    figure("a copy", 12.5, "GB/s")


def test_fails():
    print("the output of a rank")
    raise RuntimeError("wrong " + "sum")


def test_skips():
    pytest.skip("needs 9 GPUs")


def test_crashes():
    os._exit(3)
"""


def report_of(tmp_path: Path, *arguments: str) -> str:
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--gpu-report=out/report"]
    path = os.pathsep.join([str(ROOT), str(ROOT / "launcher")])
    commands.run([*command, *arguments], cwd=tmp_path, env={**os.environ, "PYTHONPATH": path})
    return (tmp_path / "out/report").read_text()


def test_the_report_has_versions_outcomes_and_figures(tmp_path: Path) -> None:
    report = report_of(tmp_path, "-k", "not crashes")
    assert f"torch {torch.__version__}, CUDA {torch.version.cuda}\nNCCL " in report
    assert "PASSED test_it.py::test_measures\nfigure: a copy: 12.5 GB/s\n" in report
    assert "FAILED test_it.py::test_fails\n" in report and "RuntimeError: wrong sum" in report
    assert "Captured stdout call\nthe output of a rank\n" in report
    assert "SKIPPED test_it.py::test_skips\n" in report and "needs 9 GPUs" in report
    assert "== left out\nLeft out (needs 9 GPUs): test_it.py::test_skips\n" in report
    assert report.endswith("1 passed, 1 failed, 1 skipped; exit code 1\n")


def test_the_report_survives_a_crash_of_pytest(tmp_path: Path) -> None:
    report = report_of(tmp_path)
    assert "RuntimeError: wrong sum" in report
    assert report.endswith("started test_it.py::test_crashes\n")
