"""The length of a back-off and of all attempts, and the words for their reason."""

from resilient.core.protocol.model import Config, ErrorInfo
from resilient.ext.outages.messages import OutageInfo
from resilient.ext.trainings.messages import TrainingConfig

FIRST_BACK_OFF_S, MAX_BACK_OFF_S = 1.0, 30.0
FIRST_STEP_TIMEOUT_S = 60.0
"""The longest outage before the first step of a job. A misspelled host looks like a server that is
down, and such a job has no state for which it should hold its devices."""


def timeout_s(config: Config, *, has_trained: bool) -> float:
    """Return for how long the job waits for the end of an outage."""
    if has_trained or TrainingConfig.of(config).training.number > 1:
        return config.outage_timeout_s
    return min(config.outage_timeout_s, FIRST_STEP_TIMEOUT_S)


def back_off_after(num_failures: int, max_s: float) -> float:
    """Return the seconds to wait after this many failed attempts."""
    return min(FIRST_BACK_OFF_S * 2.0 ** min(num_failures - 1, 20), max_s)


def in_words(error: ErrorInfo) -> str:
    what = OutageInfo.of(error).outage or error.type_name.removeprefix("builtins.")
    return f"the service {error.other_program!r}: {what}" if error.other_program else what
