"""torchtitan with recovery: write `-m resilient.torchtitan` in place of `-m torchtitan.train`."""

import importlib
from functools import partial
from typing import Any

import resilient
from resilient.core.protocol.startup import read_settings
from resilient.core.stderr import say_directly
from resilient.frameworks.names import require_release


def train(job: resilient.Job) -> None:
    """Run the main function of torchtitan, which reads the command line."""
    program = importlib.import_module("torchtitan.train")
    job.adapt(program)
    program.main()


def _meshes() -> dict[str, Any]:
    """Return the arguments of `resilient.train` for a job whose number of ranks may change.

    The job must know its meshes before it has ranks, so this loads the config once more.
    """
    from torchtitan.config import ConfigLoader, apply_overrides
    from torchtitan.trainer import Trainer

    from resilient.frameworks.torchtitan import mesh_for

    config = ConfigLoader().load()
    if not isinstance(config, Trainer.Config):
        return {}  # the adapter refuses it
    if config.override.imports:
        apply_overrides(config.override, config)
    axes = "dp_replicate", "dp_shard"
    return {"mesh": partial(mesh_for, config.parallelism), "data_axes": axes}


def main() -> None:
    """Import torchtitan before the train function, so that a spare has it ready."""
    try:
        importlib.import_module("torchtitan")
        require_release("torchtitan")
    except (ModuleNotFoundError, resilient.ConfigError) as error:
        is_missing = isinstance(error, ModuleNotFoundError)
        say_directly(f"{error}: install the extra [torchtitan]" if is_missing else str(error))
        raise SystemExit(2) from None
    importlib.import_module("torchtitan.train")
    resilient.train(**_meshes() if read_settings().resizing_option else {})(train)()


if __name__ == "__main__":
    main()
