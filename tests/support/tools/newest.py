"""Upgrades packages in the environment of this interpreter, and checks that they are the newest.

If pip cannot reach an index, or if another package has an upper bound, pip keeps an older release
and reports success. The contract tests would then pass, and say nothing about the new release.
"""

import argparse
import re
import subprocess
import sys
from datetime import date, timedelta
from importlib.metadata import version

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
MAX_AGE = timedelta(days=7)
"""An index keeps its old nightly builds when it gets no new ones, as for an old release of CUDA."""


def problem_of(installed: str, newest: str, *, is_nightly: bool) -> str:
    """Return why the tests must not run with the installed version, or ""."""
    if installed != newest:
        return f"the index has {newest}"
    day = installed.partition(".dev")[2][:8]
    if is_nightly and day < f"{date.today() - MAX_AGE:%Y%m%d}":
        return f"this is no nightly build of the last {MAX_AGE.days} days"
    return ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nightly", metavar="INDEX", help="take the nightly builds of this index")
    parser.add_argument("packages", nargs="+")
    args = parser.parse_args()
    index = ["--pre", f"--index-url={args.nightly}"] if args.nightly else []
    upgrade = [*PIP, "install", "--quiet", "--no-compile", "--upgrade", *index, *args.packages]
    subprocess.check_call(upgrade)
    subprocess.check_call([*upgrade, "--no-deps"])  # one of the packages may hold another one back
    for name in args.packages:
        question = [*PIP, "index", "versions", "--ignore-requires-python", *index, name]
        answer = subprocess.check_output(question, text=True)
        (newest,) = re.findall(r"^Available versions: ([^,\s]+)", answer, re.MULTILINE)
        if problem := problem_of(version(name), newest, is_nightly=bool(args.nightly)):
            sys.exit(f"{name} {version(name)} is installed, but {problem}")
    for name in dict.fromkeys(["torch", *args.packages]):
        print(f"testing {name} {version(name)}")


if __name__ == "__main__":
    main()
