"""The exit codes of resilient-run. docs/operate/troubleshooting.md explains them."""

import signal

from resilient.core.protocol.model import Fault, Outcome
from resilient.errors import ConfigError

SUCCESSFUL = (Outcome.DONE, Outcome.DRAINED, Outcome.SIGNALLED)
"""The outcomes without a failure."""
EXIT_CODES = {
    Outcome.DONE: 0,
    Outcome.TRAIN_FUNCTION_FAILED: 1,
    Outcome.MISCONFIGURED: 2,
    Outcome.UNRECOVERABLE: 70,
    Outcome.NODE_LOST: 68,
    Outcome.DRAINED: 75,
    Outcome.NOT_SAVED: 74,
    Outcome.UNREADABLE: 74,
    Outcome.OUTAGE: 74,
    Outcome.UNFIT: 69,
}


class CannotBegin(ConfigError):
    """This node cannot begin, but the same command line may work later, or on other nodes."""

    def __init__(self, message: str, outcome: Outcome) -> None:
        super().__init__(message)
        self.outcome = outcome


def of_status(status: int) -> int:
    """Return the code that a shell gives a process with this `returncode`."""
    return status if status >= 0 else 128 - status


def exit_code(outcome: Outcome, cause: Fault | None, signum: int | None) -> int:
    """Return the exit code of resilient-run.

    For an unmodified script, and after `sys.exit` in a train function, it is that of the script.
    """
    if outcome is Outcome.SIGNALLED:
        return 128 + (signum or signal.SIGTERM)
    if outcome is Outcome.MISCONFIGURED and cause and cause.error and cause.error.exit_code:
        return cause.error.exit_code
    if outcome is not Outcome.SCRIPT_FAILED:
        return EXIT_CODES[outcome]
    status = cause.status if cause is not None else None
    if status is None:  # the worker has hung
        return 128 + signal.SIGKILL
    return of_status(status) or 1
