"""torchtitan with recovery: write `-m resilient.torchtitan` in place of `-m torchtitan.train`."""

from __future__ import annotations

import importlib

import resilient
from resilient.frameworks.names import require_release
from resilient.stderr import say


def train(job: resilient.Job) -> None:
    """Run the main function of torchtitan, which reads the command line."""
    program = importlib.import_module("torchtitan.train")
    job.adapt(program)
    program.main()


def main() -> None:
    """Import torchtitan before the train function, so that a spare has it ready."""
    try:
        importlib.import_module("torchtitan")
        require_release("torchtitan")
    except (ModuleNotFoundError, resilient.ConfigError) as error:
        is_missing = isinstance(error, ModuleNotFoundError)
        say(f"{error}: install the extra [torchtitan]" if is_missing else str(error))
        raise SystemExit(2) from None
    importlib.import_module("torchtitan.train")
    resilient.train(train)()


if __name__ == "__main__":
    main()
