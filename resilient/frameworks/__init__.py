"""Adapters for training frameworks that run their own training loop. Begin to read at loop.py.

An adapter gives the framework's trainer a loader that divides the samples among the ranks. It
protects the state of the trainer, and makes the trainer continue with the right step when the train
function is called again.
"""

from __future__ import annotations

import re
import sys
from typing import Any

from resilient.errors import ConfigError
from resilient.frameworks.loop import Loop
from resilient.frameworks.names import ACCELERATE, SUMS_OF_TRL, TRAINER, of_lightning
from resilient.private_names import require

RELEASES = {
    "transformers": ((5, 4), (6, 0)),
    "accelerate": ((1, 6), (2, 0)),
    "lightning": ((2, 5), (2, 7)),
    "pytorch_lightning": ((2, 5), (2, 7)),
}
"""The oldest release that is supported, and the first one that is not."""


def adapt(loop: Loop, trainer: Any) -> None:
    """Make a framework's trainer recoverable; see `Job.adapt`."""
    transformers = sys.modules.get("transformers.trainer")
    if transformers is not None and isinstance(trainer, transformers.Trainer):
        check_release("transformers")
        check_release("accelerate")
        require({**TRAINER, **ACCELERATE})
        if "trl" in _packages_of(trainer):
            SUMS_OF_TRL.is_usable()
        from resilient.frameworks.huggingface import HuggingFaceAdapter

        HuggingFaceAdapter(loop, trainer)
        return
    package = next((name for name in _packages_of(trainer) if name in RELEASES), None)
    if package is not None and hasattr(trainer, "fit_loop"):
        check_release(package)
        require(of_lightning(package))
        from resilient.frameworks.lightning import LightningAdapter

        LightningAdapter(loop, trainer)
        return
    raise ConfigError(
        f"job.adapt() does not support {type(trainer).__name__}: pass the Trainer of transformers "
        "or of lightning"
    )


def check_release(name: str) -> None:
    """Check the installed release. The adapters use private names, which can change in any release.

    Raises:
        ConfigError: the release is not supported.
    """
    version = str(getattr(sys.modules[name], "__version__", "0"))
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
    oldest, end = RELEASES[name]
    if not oldest <= release < end:
        wanted = f"{name}>={oldest[0]}.{oldest[1]},<{end[0]}.{end[1]}"
        raise ConfigError(f"{name} {version} is not supported: install '{wanted}'")


def _packages_of(value: Any) -> list[str]:
    return [kind.__module__.partition(".")[0] for kind in type(value).__mro__]
