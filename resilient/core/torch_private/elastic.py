"""Private parts of torchrun: the functions behind some options.

Each function imports its part of torch, because `resilient-run --help` needs none of them.
"""

import inspect
from typing import Any

from resilient.core.torch_private.names import NUMA_BINDING


def parse_rendezvous_config(text: str) -> dict[str, str]:
    """Parse the value of `--rdzv-conf` as torchrun does.

    Raises:
        ValueError: the value is not a list of KEY=VALUE pairs.
    """
    from torch.distributed.elastic.rendezvous import utils

    return utils._parse_rendezvous_config(text)


def logs_specs_class(name: str | None) -> Any:
    """Return the class for `--logs-specs`, as torchrun does.

    Raises:
        ValueError: no installed package has a class with this name.
    """
    from torch.distributed.run import _get_logs_specs_class

    return _get_logs_specs_class(name)


def bind_to_numa_node(mode: str, local_rank: int) -> None:
    """Bind this process to the CPU cores near its GPU, as `torchrun --numa-binding MODE` does."""
    if not NUMA_BINDING.is_usable():
        return
    from torch.numa import binding

    bind: Any = binding._maybe_apply_numa_binding_to_current_process
    (device, *_) = inspect.signature(bind).parameters  # "gpu_index" before torch 2.14
    bind(**{device: local_rank, "numa_options": binding.NumaOptions(binding.AffinityMode(mode))})
