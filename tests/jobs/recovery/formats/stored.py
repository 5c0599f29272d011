"""Writes and unpacks the files that each format has really stored.

    python -m tests.jobs.recovery.formats.stored [--venv DIRECTORY] [CASE ...]

writes testdata/format-N/CASE.tar.xz for all cases whose packages are installed. An archive has the
checkpoint directory and the journals of a stopped job. For this release, the command also writes
forms.txt. `--venv` names the environment of another release, as which the jobs then run. Commit
e51145ab has written format 5 in this way, and commit 1ac2c34e format 6.
"""

import argparse
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).parent
SCRIPT, TESTDATA = HERE / "stored_script.py", HERE / "testdata"
STOP_STEP = 6


class Case(NamedTuple):
    """A function of the script, with the first format that has it and the package that it needs."""

    first_version: int = 5
    package: str = "torch"
    num_ranks: int = 2


CASES = {
    "ddp": Case(),
    "stream": Case(),
    "fsdp": Case(),
    "mesh": Case(num_ranks=4),
    "diloco": Case(),
    "kept": Case(6),
    "trainings": Case(6),
    "unprotected": Case(11),
    "trainer": Case(package="transformers"),
    "lightning": Case(package="lightning"),
    "accelerate": Case(package="accelerate"),
    "zero2": Case(package="deepspeed"),
    "zero3": Case(package="deepspeed"),
}


def options_of(case: str) -> list[str]:
    return ["--standalone", f"--nproc-per-node={CASES[case].num_ranks}", "--spares=0"]


def unpack(version: int, case: str, directory: Path) -> Path:
    """Put `saved` and `logs` into a directory, and return the path of `saved`."""
    with tarfile.open(TESTDATA / f"format-{version}" / f"{case}.tar.xz") as archive:
        archive.extractall(directory, filter="data")
    return directory / "saved"


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Return a member without its owner and its time, or None for a log that is no journal."""
    is_log = member.name.startswith("logs/") and not member.isdir()
    if is_log and not member.name.endswith("journal.jsonl"):
        return None
    member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
    return member


def _write(venv: Path, case: str) -> Path:
    with tempfile.TemporaryDirectory() as directory:
        stored = "--checkpoint-dir=saved", "--log-dir=logs"
        Path(directory, SCRIPT.name).write_text(SCRIPT.read_text())
        command = [
            venv / "bin/resilient-run",
            *options_of(case),
            *stored,
            SCRIPT.name,
            case,
            "stop",
        ]
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        assert done.returncode == os.EX_TEMPFAIL, done.stderr
        version = json.loads(next(Path(directory).rglob("index.json")).read_text())["version"]
        path = TESTDATA / f"format-{version}" / f"{case}.tar.xz"
        path.parent.mkdir(parents=True, exist_ok=True)
        with tarfile.open(path, "w:xz") as archive:
            for name in ("saved", "logs"):
                archive.add(Path(directory, name), name, filter=_anonymous)
    return path


def _ask(venv: Path, expression: str) -> str:
    command = [venv / "bin/python", "-c", f"import importlib.util; print({expression})"]
    return subprocess.check_output(command, text=True, cwd="/").strip()


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the stored files of one format.")
    parser.add_argument("--venv", type=Path, default=Path(sys.prefix))
    parser.add_argument("cases", nargs="*", metavar="CASE", default=list(CASES))
    arguments = parser.parse_args()
    venv = arguments.venv.absolute()
    if venv == Path(sys.prefix):
        from tests.jobs.recovery.formats import forms

        forms.PATH.parent.mkdir(parents=True, exist_ok=True)
        forms.PATH.write_text("".join(f"{line}\n" for line in forms.declared()))
    for case in arguments.cases:
        if _ask(venv, f"importlib.util.find_spec({CASES[case].package!r})") == "None":
            print(f"{case} is left as it is, because it needs {CASES[case].package}")
        else:
            print(_write(venv, case), flush=True)


if __name__ == "__main__":
    main()
