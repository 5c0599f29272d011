"""The step from which a restarted script has continued."""

import pytest

from resilient.core.protocol.events import ScriptStepped
from resilient.core.protocol.model import Worker
from resilient_run.report.attempts import ScriptAttempt, resumed_step

# Step 101 ends at 1000 s, and each further one 2 s later. The attempt dies after step 150.
LAST, NOW_S = ScriptAttempt(100, 1000.0, (150, 1098.0)), 1200.0


@pytest.mark.parametrize(
    ("restored_steps", "written_s", "expected"),
    [
        (130, 0.0, 130),  # the count of the optimizer comes first
        (0, 1078.3, 140),
        (0, 1000.1, 101),
        (0, 1130.0, 150),  # the script has saved after SIGTERM
        (0, 900.0, 100),  # the attempt has saved nothing
        (0, None, None),
    ],
)
def test_the_optimizer_or_the_time_of_the_file_shows_it(restored_steps, written_s, expected):
    age_s = None if written_s is None else NOW_S - written_s
    event = ScriptStepped(Worker("n0", 2), restored_steps, age_s)
    assert resumed_step(event, NOW_S, LAST, 150) == expected
