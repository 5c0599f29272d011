"""Finds the imports that the zygote must leave to each worker, among those of unknown packages.

All workers share what the zygote has imported, and each of them then gets its own variables,
generators and signal handlers. So **an import must neither use what differs between the workers,
nor change what a worker sets anew.** Otherwise a package would take each process for rank 0, its
seed would be lost, or all ranks would draw the same numbers from its generator. It must not make a
tensor either, because the script may set the default type or device before the import.
"""

import gc
import os
import random
import signal
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

from resilient.core.patches import patch
from resilient.core.protocol.startup import OF_A_RANK
from resilient_run.core.workers import diagnostics
from resilient_run.core.zygote import forkable

_OF_A_WORKER = (*OF_A_RANK, "ROLE_", "TORCHELASTIC_", "RESILIENT_")
"""The beginnings of the variables that the agent may give to a worker."""


@contextmanager
def watching(of_script: Collection[str]) -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether the imports of this block have had a side effect.

    Args:
        of_script: the variables that the script sets. It may do so before or after an import.
    """
    below, touched = type(os.environ), set[str]()

    class Environment(below):  # type: ignore[misc, valid-type]
        def __getitem__(self, key: str) -> str:
            if key in of_script or key.startswith(_OF_A_WORKER):
                touched.add(key)
            return below.__getitem__(self, key)  # type: ignore[no-any-return]

        def __setitem__(self, key: str, value: str) -> None:
            touched.add(key)
            below.__setitem__(self, key, value)

        def __delitem__(self, key: str) -> None:
            touched.add(key)
            below.__delitem__(self, key)

    first = _process_state()
    gc.freeze()
    patch(os.environ, "__class__", lambda _: Environment)
    try:
        yield lambda: bool(touched) or _has_new_state() or _process_state() != first
    finally:
        patch(os.environ, "__class__", lambda _: below)


def _process_state() -> list[Any]:
    import numpy.random

    torch = sys.modules["torch"]
    _, words, position, *_ = numpy.random.get_state()
    return [
        *(random.getstate(), torch.get_rng_state().numpy().tobytes(), bytes(words), position),
        *map(signal.getsignal, signal.valid_signals()),
        *(forkable.open_files(of_gpus=False), diagnostics.children(os.getpid())),
        *(os.getcwd(), sys.path[:1], torch.get_num_threads()),
    ]


def _has_new_state() -> bool:
    """Return whether a generator or a tensor is among the unfrozen objects, and freeze these."""
    kinds = random.Random, sys.modules["numpy.random"].BitGenerator, sys.modules["torch"].Tensor
    new = set(map(type, gc.get_objects())) - {random.SystemRandom}
    gc.freeze()
    return any(issubclass(kind, kinds) for kind in new)
