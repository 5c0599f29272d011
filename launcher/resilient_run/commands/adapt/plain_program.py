"""Does under torchrun what a worker of `resilient-run --adapt` does, for `resilient check`.

Its arguments are `[-m] SCRIPT [ARGUMENTS]`.
"""

import os
import runpy
import sys
from functools import partial

from resilient.api import program
from resilient.core.imports import find_main_spec, imports_resilient


def main() -> None:
    is_module = sys.argv[1] == "-m"
    del sys.argv[: 1 + is_module]
    target = path = sys.argv[0]
    if is_module:
        path = str(find_main_spec(target).origin)
        execute = partial(runpy.run_module, target, run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.realpath(target))
        execute = partial(runpy.run_path, target, run_name="__main__")
    if imports_resilient(path):
        execute()
    else:
        program.run(execute)


if __name__ == "__main__":
    main()
