"""Handles values that are not finite, skipped steps and rollbacks.
Begin to read at agent.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.nan.messages import NanConfig

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator

    from resilient.core.protocol.model import Config
    from resilient_run.core.agent.context import AgentContext
    from resilient_run.core.agent.service import AgentService
    from resilient_run.core.decisions.policy import Policy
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


def config_extra(args: argparse.Namespace) -> NanConfig:
    return NanConfig(
        skips_nan=args.on_nan == "skip",
        max_skips=args.max_skips,
        # A roll-back skips its steps only after it has gone back.
        skipped_steps=() if args.roll_back else args.skip_steps or (),
    )
