"""Waits with a back-off while something outside of the job is down.
Begin to read at policy.py.
"""

from typing import TYPE_CHECKING

from resilient.core.transient_errors import transient_cause_in_traceback
from resilient.ext.outages.messages import OutageInfo

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from resilient.core.protocol.model import Config
    from resilient_run.core.decisions.policy import Policy
    from resilient_run.options import Options
    from resilient_run.output.narrator import Narrator

REQUIRES = ("machines", "trainings")


def create_policy(config: Config) -> Policy:
    from resilient_run.ext.outages.policy import OutagesPolicy

    return OutagesPolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.outages.worker"


def error_extra(fields: Mapping[str, object], traceback: str) -> OutageInfo:
    """Return the outage in the error file of a worker."""
    # The file lacks this field if torch's @record has written it.
    outage = (
        str(fields["outage"]) if "outage" in fields else transient_cause_in_traceback(traceback)
    )
    return OutageInfo(outage)


def create_narrator(config: Config) -> Narrator:
    from resilient_run.ext.outages.narrator import OutageNarrator

    return OutageNarrator()
