"""Refuses a script that a recovery could not repeat, and compares the first repeated step.
Begin to read at policy.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient.core.protocol.model import Config
    from resilient_run.core.decisions.policy import Policy
    from resilient_run.options import Options


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.script_checks.policy import ScriptChecksPolicy

    return ScriptChecksPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.script_checks.call"
    yield "resilient.ext.script_checks.state"
    yield "resilient.ext.script_checks.first_step.comparison"
