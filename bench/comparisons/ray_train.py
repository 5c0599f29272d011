"""Measures the recovery on a Ray cluster, with `resilient.launch_on_ray` and with Ray Train.

Each run has a new cluster of three nodes and a head node. They are namespaces of this machine, so
the benchmark needs root. Two nodes train with one rank each, and the third one is free. First rank
1 gets SIGKILL. Later all processes of its node do.

The time runs from the kill to the end of the next step. It includes this step, but no repeated
ones. This favours Ray Train, which goes back to a checkpoint of the first step on the local disk.
`resilient` continues on one rank after the loss of a node, so the time until the next step on two
ranks is shown as well.
"""

import os
import signal
import statistics
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from bench.harness import parser_for
from multinode_tests import hosts, ray_cluster

SYSTEMS = ("resilient", "ray-train")
SETTLE_S = 20.0
"""The job trains this long before each fault. Then no process of the last start is still busy."""


class StepEnd(NamedTuple):
    """A line of ray_workload.py. `entered_s` is when the rank has entered its train function."""

    time_s: float
    entered_s: float
    rank: int
    world_size: int
    host: str
    pid: int


class MeasuredRay(ray_cluster.Ray):
    """The cluster, with the log of ray_workload.py instead of that of the tests."""

    def steps(self) -> list[StepEnd]:
        path = self.work / "steps"
        rows = map(str.split, path.read_text().split("\n")[:-1] if path.exists() else ())
        return [
            StepEnd(float(a), float(b), int(c), int(d), host, int(pid))
            for a, b, c, d, host, pid in rows
        ]

    def _next_step(self) -> int:
        return 0  # ray_workload.py waits at no gate, and its log has no step numbers

    def wait_step(self, *, entered_after_s: float, min_world_size: int) -> StepEnd:
        """Wait for the first step of a train function that was entered after this time."""

        def find() -> StepEnd | None:
            time.sleep(0.2)  # the times come from the log, so a slow look changes no result
            new = (step for step in self.steps() if step.entered_s > entered_after_s)
            return next((step for step in new if step.world_size >= min_world_size), None)

        return self.wait_until(find, f"a new step on {min_world_size} or more ranks")


def pid_on_its_host(pid: int) -> int:
    """Return the id by which a process of this machine knows itself in its namespace."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("NSpid:")[2].splitlines()[0].split()[-1])


def run_once(system: str, num_layers: int) -> dict[str, float]:
    """Return the seconds that a healthy step and each recovery have taken."""
    taken = {}
    with hosts.network() as net:
        ray = MeasuredRay(net)
        for _ in range(3):
            ray.add_node()
        ray.drive(
            (Path(__file__).with_name("ray_workload.py")).read_text(), system, str(num_layers)
        )
        ray.wait_step(entered_after_s=0, min_world_size=2)
        for fault in ("rank", "node"):
            time.sleep(SETTLE_S)
            ray.wait_training(2)
            *_, before, victim = (step for step in ray.steps() if step.rank == 1)
            taken["healthy step"] = victim.time_s - before.time_s
            host = net.hosts[victim.host]
            pid = next(pid for pid in host.pids() if pid_on_its_host(pid) == victim.pid)
            killed_s = time.monotonic()
            if fault == "rank":
                os.kill(pid, signal.SIGKILL)
            else:
                host.kill()
            for name, size in ((f"killed {fault}", 1), (f"killed {fault}, on two ranks", 2)):
                step = ray.wait_step(entered_after_s=killed_s, min_world_size=size)
                taken[name] = step.time_s - killed_s
    return taken


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--runs", type=int, default=3, help="of each system (default: 3)")
    parser.add_argument("--layers", type=int, default=118, help="(default: 118, which is 124M)")
    args = parser.parse_args()
    if reason := hosts.why_not() or ray_cluster.why_not():
        raise SystemExit(reason)
    taken: dict[tuple[str, str], list[float]] = defaultdict(list)
    for number in range(args.runs):
        for system in SYSTEMS:
            for name, took_s in run_once(system, args.layers).items():
                taken[name, system].append(took_s)
                print(f"run {number + 1}: {system:9s} {name:26s} {took_s:.2f} s", flush=True)
    print(f"\nmedians of {args.runs} runs, with {args.layers * 1024 * 1025 / 1e6:.0f}M parameters")
    for (name, system), values in sorted(taken.items()):
        median, spread = statistics.median(values), f"({min(values):.2f} to {max(values):.2f})"
        factor = median / statistics.median(taken[name, "resilient"])
        print(f"{name:26s} {system:9s} {median:6.2f} s {spread}, factor {factor:.1f}")


if __name__ == "__main__":
    main()
