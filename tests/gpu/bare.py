"""Runs the GPU tests with the Python and the torch of a machine that has no network.

    python3 tests/gpu/bare.py --download 3.15         with a network, for that machine's Python
    python3 tests/gpu/bare.py [arguments of pytest]   on that machine

The first command puts the other packages that the tests need into build/gpu-bundle, which travels
with the source tree. The second one installs nothing, ends within eight minutes, and writes the
same report as `make test-gpu`.
"""

from __future__ import annotations

import argparse
import importlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUNDLE = ROOT / "build" / "gpu-bundle"
REPORT = ROOT / "build" / "gpu-report.txt"
PACKAGES = {
    "cloudpickle": "cloudpickle",
    "grpcio": "grpc",
    "hypothesis": "hypothesis",
    "msgspec": "msgspec",
    "protobuf": "google.protobuf",
    "psutil": "psutil",
    "pytest": "pytest",
    "pytest-timeout": "pytest_timeout",
    "rich": "rich",
}
"""The packages of the bundle, with the names under which they are imported."""
PLATFORMS = ("manylinux_2_28", "manylinux_2_17", "manylinux2014", "manylinux2010")
TESTS = (
    "tests/gpu",
    "tests/jobs/recovery/faults/test_faults.py",
    "tests/jobs/recovery/loops/test_ddp.py",
)
LIMIT_S = 470


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--download", metavar="PYTHON_VERSION", help="only make the bundle")
    parser.add_argument("--cpu", action="store_true", help="run the tests that need no GPU")
    options, arguments = parser.parse_known_args()
    if options.download:
        return _download(options.download)
    path = [str(ROOT), str(ROOT / "launcher"), str(BUNDLE)]
    path += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:0] = path
    problem = _what_is_missing() or ("" if options.cpu else _why_no_gpu())
    if problem:
        print(f"bare.py: {problem}", file=sys.stderr)
        return 2
    command = [
        *(sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "no:cacheprovider"),
        *("--device", "cpu" if options.cpu else "cuda", "-m", "not slow", *TESTS),
        "--ignore=tests/gpu/test_speed.py",  # its measurements alone take longer than the limit
        f"--gpu-report={REPORT}",
        *arguments,
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path)}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # the machine may have some of its own
    run = subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True)
    try:
        return run.wait(LIMIT_S)
    except subprocess.TimeoutExpired:
        print(f"bare.py: stopped after {LIMIT_S} s. The report is in {REPORT}.", file=sys.stderr)
        return 1
    finally:
        if run.poll() is None:
            os.killpg(run.pid, signal.SIGKILL)
            run.wait()


def _download(python_version: str) -> int:
    shutil.rmtree(BUNDLE, ignore_errors=True)
    command = [
        *(sys.executable, "-m", "pip", "install", "--quiet", "-c", "constraints.txt"),
        *(f"--target={BUNDLE}", "--only-binary=:all:", "--no-compile", "--implementation=cp"),
        f"--python-version={python_version}",
        *(f"--platform={platform}_x86_64" for platform in PLATFORMS),
        *PACKAGES,
    ]
    return subprocess.call(command, cwd=ROOT)


def _what_is_missing() -> str:
    for name in ("torch", *PACKAGES.values()):
        try:
            importlib.import_module(name)
        except ImportError as error:
            if name == "torch":
                return f"{sys.executable} has no torch ({error}): use a Python that has it"
            version = f"{sys.version_info.major}.{sys.version_info.minor}"
            return (
                f"{name} is missing ({error}): run this program with `--download {version}` "
                f"on a machine with a network, and bring {BUNDLE} along"
            )
    return ""


def _why_no_gpu() -> str:
    import torch

    if torch.cuda.is_available():
        return ""
    return f"torch {torch.__version__} sees no CUDA device (--cpu tries what needs none)"


if __name__ == "__main__":
    sys.exit(main())
