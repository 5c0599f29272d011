"""Megatron-LM with recovery: write `-m resilient.megatron` before `pretrain_gpt.py`."""

import importlib
import runpy
import sys
from pathlib import Path
from typing import NoReturn

from resilient.api import program
from resilient.core.devices import nccl
from resilient.core.stderr import say_directly


def main() -> None:
    """Run the script that the first argument names, as Python would."""
    del sys.argv[0]
    if not sys.argv or not Path(sys.argv[0]).is_file():
        _refuse("name a script that exists, as in `-m resilient.megatron pretrain_gpt.py`")
    script = sys.argv[0]
    sys.path[0] = str(Path(script).resolve().parent)  # a clone has its own package megatron there
    try:
        importlib.import_module("megatron.training")  # so that a spare has it ready
    except ModuleNotFoundError as error:
        _refuse(f"{error}: install the extra [megatron]")
    nccl.expect_new_processes()
    program.run(lambda: runpy.run_path(script, run_name="__main__"))


def _refuse(advice: str) -> NoReturn:
    say_directly(advice)
    raise SystemExit(2)


if __name__ == "__main__":
    main()
