"""The faults that the agent leaves to a rank."""

import os

from resilient.core.protocol.messages import Extra
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.wire import Start

CHECK_VARIABLE = "RESILIENT_CHECK"
"""The environment variable with the order of `resilient check`."""


def is_checked() -> bool:
    """Return whether `resilient check` has started this process."""
    return bool(os.environ.get(CHECK_VARIABLE))


class InjectStart(Extra[Start], frozen=True):
    """The orders of `--inject` for one generation.

    Attributes:
        injections: the faults to inject that are still to happen (`--inject`).
    """

    injections: tuple[str, ...] = ()


class InjectSettings(Extra[WorkerSettings], frozen=True):
    """Whether the node has `--inject`."""

    is_on: bool = False
