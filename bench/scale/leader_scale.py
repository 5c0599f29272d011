"""Measures the processor time of the leader for the faults of a very large job.

The leader is the pure function of `resilient-run`, and gets the reports of all nodes in the form
and in the portions in which a rendezvous delivers them. Each node has 8 ranks and a spare. It keeps
two memory checkpoints of its shards, and two of the node before it. 20 further nodes stand by.

The exit code is 1 if a killed rank takes longer than the limit.
"""

import math
import sys
import time
from collections.abc import Callable

from bench.harness import parser_for
from tests.simulation.scale.large_job import LAYOUTS, RACK_NODES, LargeJob

LIMIT_S = {1000: 0.5, 4000: 2.5, 12000: 10.0}
COLUMNS = {
    "start": LargeJob.start,
    "first summaries": LargeJob.send_summaries,
    "a killed rank": LargeJob.kill_rank,
    f"a lost rack of {RACK_NODES} nodes": LargeJob.lose_rack,
    "an error on all ranks": LargeJob.fail_everywhere,
    "a new leader": LargeJob.change_leader,
    "a stop with a last checkpoint": LargeJob.stop,
}


def seconds_of(job: LargeJob, happen: Callable[[LargeJob], None]) -> float:
    before_s = job.spent
    happen(job)
    return job.spent - before_s


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=list(LIMIT_S))
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    options, is_within_limits = parser.parse_args(), True
    if min(options.nodes) <= RACK_NODES:
        parser.error(f"the job loses its second rack, so --nodes must be more than {RACK_NODES}")
    print("| nodes | layout |", " | ".join(f"{name}, s" for name in COLUMNS), "|")
    for num_nodes in options.nodes:
        for layout in options.layouts:
            job = LargeJob(num_nodes, layout, time.process_time)
            times = {name: seconds_of(job, happen) for name, happen in COLUMNS.items()}
            shown = " | ".join(f"{time_s:.2f}" for time_s in times.values())
            print(f"| {num_nodes:,} | {layout} | {shown} |", flush=True)
            is_within_limits &= times["a killed rank"] <= LIMIT_S.get(num_nodes, math.inf)
    sys.exit(0 if is_within_limits else 1)


if __name__ == "__main__":
    main()
