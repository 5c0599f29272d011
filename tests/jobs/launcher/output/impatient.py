"""`resilient-run`, for which a wait is long after a fraction of a second."""

from resilient_run.commands import run
from resilient_run.core import waits


def main(arguments: list[str]) -> int:
    waits.POLL_S, waits.PATIENCE_S, waits.STOPPED_S = 0.05, 0.4, 0.5
    return run.main(arguments)
