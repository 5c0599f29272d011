"""Handles values that are not finite, skipped steps and rollbacks.
Begin to read at agent.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient.protocol.model import Config
    from resilient_run.agent.context import AgentContext
    from resilient_run.agent.service import AgentService
    from resilient_run.decisions.policy import Policy
    from resilient_run.options import Options


def agent_service(options: Options, agent: AgentContext) -> AgentService | None:
    if options.on_nan == "ignore":
        return None
    from resilient_run.ext.nan.agent import NanService

    return NanService()


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.nan.policy import NanPolicy

    return NanPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.nan.worker"
    yield "resilient.ext.nan.call"
    yield "resilient.ext.nan.skipping"
    yield "resilient.ext.nan.poison"
    yield "resilient.ext.nan.skips"
