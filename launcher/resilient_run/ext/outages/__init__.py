"""Waits with a back-off while something outside of the job is down.
Begin to read at policy.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient.protocol.model import Config
    from resilient_run.decisions.policy import Policy
    from resilient_run.options import Options

REQUIRES = ("machines",)


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.outages.policy import OutagesPolicy

    return OutagesPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.outages.worker"
