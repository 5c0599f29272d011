"""The options that make the batches of a built loader independent of the number of ranks."""

from typing import Any

from resilient.errors import ConfigError


def exact_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of `JobLoader` for these ones of `Job.loader`.

    Each microbatch then has the same samples and the same random numbers on whichever rank loads
    it, and each step has the same microbatches.

    Raises:
        ConfigError: the loss would depend on the number of ranks.
    """
    if options.get("normalization") == "step":
        raise ConfigError(
            'with exact=True, remove normalization="step", multiply the loss by '
            "job.first_world_size, and count no tokens of padding"
        )
    return options | {"whole_batches": True, "fills_steps": True, "seeds_each_load": True}
