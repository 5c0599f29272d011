"""Runs one row under `resilient-run`: converted.py OUT ROW [RANK STEP].

The rank RANK dies at the second batch of the step STEP.
"""

import sys
from pathlib import Path

import resilient
from tests.jobs.equivalence.recording import record, watch_optimizers
from tests.jobs.equivalence.table import all_rows


@resilient.train
def main(job, out, name, *dies_in):
    record(all_rows()[name], job, Path(out), tuple(map(int, dies_in)) or None)


watch_optimizers()
main(*sys.argv[1:])
