"""The fixed cost of a recovery must not creep up, by a few calls with each feature.

If a change needs more, first look for work that a waiting spare could do, or for a collective that
could carry its values, too. `python -m bench.recovery.recovery_time` measures the time.
"""

import json
from pathlib import Path

SCRIPT = Path(__file__).with_name("counted_script.py")
LIMITS = {
    "survivor": {"calls": 33_000, "waits": 15, "passes": 3.01},
    "replacement": {"calls": 24_000, "waits": 15, "passes": 1.01},
}


def test_a_recovery_has_few_calls_collectives_and_passes(launch):
    run = launch("--inject=kill:rank=1,step=6", script=SCRIPT, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    newest = {counts["rank"]: counts for counts in map(json.loads, run.stdout.splitlines()[2:])}
    for role, counts in zip(LIMITS, (newest["0"], newest["1"]), strict=True):
        for what, limit in LIMITS[role].items():
            assert 0 < counts[what] <= limit, f"the {what} of the {role}: {newest}"
