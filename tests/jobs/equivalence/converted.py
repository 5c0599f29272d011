"""Runs one row under `resilient-run`: converted.py OUT ROW [RANK STEP | STOP].

The rank RANK dies at the second batch of the step STEP. The job stops after STOP steps.
"""

import sys
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

import resilient
from tests.jobs.equivalence.recording import record, watch_optimizers
from tests.jobs.equivalence.table import all_rows


@resilient.train
def main(job, out, name, *fault):
    numbers = tuple(map(int, fault))
    if len(numbers) == 1:
        register_optimizer_step_post_hook(lambda *_: job.step + 1 in numbers and job.stop())
    record(all_rows()[name], job, Path(out), numbers if len(numbers) == 2 else None)


watch_optimizers()
main(*sys.argv[1:])
