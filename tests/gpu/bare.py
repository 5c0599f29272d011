"""Runs the device tests with a machine's own Python and torch: no network, nothing installed.

    python3 tests/gpu/bare.py [--bundle DIRECTORY] [--cpu] [arguments of pytest]

What the project needs beside torch (a few small packages) comes from a directory that was made by
`make gpu-bundle` where there is a network, and travels with the source tree. The run ends within
eight minutes, whatever happens in it.
"""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
NEEDED = ("msgspec", "psutil", "rich", "pytest", "pytest_timeout", "hypothesis", "grpc")
TESTS = ("tests/gpu", "tests/jobs/recovery/test_faults.py", "tests/jobs/recovery/test_ddp.py")
LIMIT_S = 470


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--bundle", default=str(ROOT / "build" / "gpu-bundle"))
    parser.add_argument("--cpu", action="store_true", help="what can be tried without a GPU")
    options, arguments = parser.parse_known_args()
    path = [str(ROOT), str(ROOT / "launcher"), options.bundle]
    path += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:0] = path
    problem = _what_is_missing(options.bundle) or ("" if options.cpu else _why_no_gpu())
    if problem:
        print(f"test-gpu-bare: {problem}", file=sys.stderr)
        return 2
    command = [
        *(sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "no:cacheprovider"),
        *("--device", "cpu" if options.cpu else "cuda", "-m", "not slow", *TESTS),
        *arguments,
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path)}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # the machine may have some of its own
    run = subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True)
    try:
        return run.wait(LIMIT_S)
    except subprocess.TimeoutExpired:
        print(f"test-gpu-bare: not over after {LIMIT_S} s: ended", file=sys.stderr)
        return 1
    finally:
        if run.poll() is None:
            os.killpg(run.pid, signal.SIGKILL)
            run.wait()


def _what_is_missing(bundle: str) -> str:
    for name in ("torch", *NEEDED):
        try:
            importlib.import_module(name)
        except ImportError as error:
            if name == "torch":
                return f"{sys.executable} has no torch ({error}): give the one that has as PYTHON="
            version = f"{sys.version_info.major}.{sys.version_info.minor}"
            return (
                f"{name} is not here ({error}): run `make gpu-bundle BUNDLE_PYTHON={version}` "
                f"where there is a network, and bring {bundle} along"
            )
    return ""


def _why_no_gpu() -> str:
    import torch

    if torch.cuda.is_available():
        return ""
    return f"torch {torch.__version__} sees no CUDA device (--cpu tries what needs none)"


if __name__ == "__main__":
    sys.exit(main())
