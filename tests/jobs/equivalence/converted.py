"""Runs one row under `resilient-run`: converted.py OUT ROW LAYOUT [FAULT ...].

A FAULT is one that `--inject` cannot cause: `stop:STEPS`, or a kill or an exception at a place
that only recording.py knows. With `noise`, the backward pass is not deterministic.
"""

import sys
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

import resilient
from tests.jobs.equivalence.recording import add_noise, record, watch_optimizers
from tests.jobs.equivalence.table import all_rows


@resilient.train(exact=sys.argv[3] == "exact")
def main(job, out, name, layout, *faults):
    job.mark_handled("tests.jobs.equivalence.recording")  # the notes of the test
    stops = [int(fault.partition(":")[2]) for fault in faults if fault.startswith("stop:")]
    if stops:
        register_optimizer_step_post_hook(lambda *_: job.step + 1 in stops and job.stop())
    record(all_rows()[name], job, Path(out), layout, faults)


if __name__ == "__main__":
    watch_optimizers()
    if "noise" in sys.argv[4:]:
        add_noise()
    main(*sys.argv[1:])
