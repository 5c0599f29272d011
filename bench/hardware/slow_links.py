"""Measures how soon a job with `--slow-ranks replace` names a slow link, and leaves it behind.

Three hosts train, with one rank each, and a fourth host waits as a standby node. The hosts are
network namespaces, so the benchmark needs root. The job settles, and then one of these cases begins
at a random moment:

    slow        The link of one host delivers only a few Mbit/s.
    lossy       It loses a small share of the packets that the host sends.
    congested   The links of all hosts are slow.
    healthy     All links are sound, but other processes use the processors in bursts.

The exit code is 1 if the job excludes any other node than the one with the bad link, or keeps that
one. The loss of the job is measured from the commits of its ranks, and compared with its report.
"""

import argparse
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median

from bench.harness import (
    WORKLOAD,
    first_times_ns,
    parser_for,
    scratch,
    wait_step,
)
from bench.hosts import START_TIMEOUT_S, STORE_PORT, cluster
from multinode_tests.hosts import TRAINING, Network, why_not
from resilient_run.report.journal import find_journal, read_journal
from resilient_run.report.summarizer import summarize

CASES = ("slow", "lossy", "congested", "healthy")
LEADER, VICTIM, STANDBY = "alpha", "beta", "delta"
NAMES = (LEADER, VICTIM, "gamma", STANDBY)
SETTLE_STEPS = 60, 80
NUM_STEPS = 80
"""The steps after the fault."""
BURSTS = """
import random, time
while True:
    time.sleep(random.uniform(0, 20))
    until_s = time.monotonic() + random.uniform(0, 20)
    while time.monotonic() < until_s:
        pass
"""


@contextmanager
def running_job(out: Path, pause_ms: float, *, is_sharded: bool) -> Iterator[Network]:
    """Start the job and its standby node, and end them with their hosts."""
    with cluster(two_interfaces=True) as job:
        hosts = [job.net.add(name) for name in NAMES]
        options = ["--nnodes=3", "--rdzv-backend=c10d", "--rdzv-id=bench"]
        options += [f"--rdzv-endpoint={hosts[0].address}:{STORE_PORT}", "--slow-ranks=replace"]
        script = [str(WORKLOAD), "--mode=ddp", f"--out={out}", "--steps=100000"]
        script += [f"--pause-ms={pause_ms}", "--global-batch=48", *["--sharded"] * is_sharded]
        for host in hosts:
            if host.name == STANDBY:
                wait_step(out, 1, START_TIMEOUT_S)
            command = [sys.executable, "-m", "resilient_run.commands.run", *options]
            command += [f"--log-dir={out / host.name}", *script]
            job.start(host, command, out, GLOO_SOCKET_IFNAME=TRAINING)
        yield job.net


@contextmanager
def bursts(number: int) -> Iterator[None]:
    # The kernel shares the processors among the sessions, so each process gets its own.
    command = [sys.executable, "-c", BURSTS]
    processes = [subprocess.Popen(command, start_new_session=True) for _ in range(number)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def run_once(case: str, out: Path, args: argparse.Namespace) -> bool:
    """Print a row of the table, and return whether the job has excluded the right nodes."""
    out.mkdir(parents=True)
    is_healthy = case == "healthy"
    pause_ms = args.healthy_pause_ms if is_healthy else args.pause_ms
    with running_job(out, pause_ms, is_sharded=args.sharded) as net:
        first = wait_step(out, random.randint(*SETTLE_STEPS), 600)
        if case == "lossy":
            net.lose_training_packets(net.hosts[VICTIM], args.one_in)
        for name in {"slow": [VICTIM], "congested": NAMES}.get(case, ()):
            net.throttle_training(net.hosts[name], round(1000 * args.mbit))
        with bursts(args.busy * is_healthy):
            last = first + (args.healthy_steps if is_healthy else NUM_STEPS)
            wait_step(out, last, 3600)
        journal = read_journal(find_journal(str(out / LEADER)))
        said, times_ns = (out / f"{LEADER}.txt").read_text(), first_times_ns(out)
    steps = {
        step: (times_ns[step] - times_ns[before]) / 1e9
        for before, step in pairwise(sorted(times_ns))
    }
    usual_s = median(steps[step] for step in range(first - 20, first))
    slow_s = median(steps[step] for step in range(first + 2, first + 12))
    lost_s = sum(steps[step] - usual_s for step in range(first + 1, last + 1))
    reported_s = summarize(journal, times_ns[last] / 1e9).lost_s
    excluded = re.findall(r"node (\w+) is excluded", said)
    lines = [int(step) - first for step in re.findall(r"step (\d+): the job has slowed", said)]
    starts = [int(step) - first for step in re.findall(r"continue from step (\d+)", said)]
    cells = [case, f"{1000 * usual_s:.0f}", f"{1000 * slow_s:.0f}", lines or "none"]
    cells += [starts or "none", ", ".join(excluded) or "none"]
    cells.append(f"{1000 * median(steps[step] for step in range(last - 15, last)):.0f}")
    print(
        "|", " | ".join(map(str, [*cells, f"{lost_s:.1f}", f"{reported_s:.1f}"])), "|", flush=True
    )
    return excluded == [VICTIM] * (case in ("slow", "lossy"))


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--sharded", action="store_true", help="FSDP2 instead of DDP")
    parser.add_argument("--pause-ms", type=float, default=200, help="in a step (default: 200)")
    parser.add_argument("--mbit", type=float, default=5, help="of a slow link (default: 5)")
    parser.add_argument("--one-in", type=int, default=16, help="packets is lost (default: 16)")
    parser.add_argument("--healthy-steps", type=int, default=2000)
    parser.add_argument("--healthy-pause-ms", type=float, default=30)
    parser.add_argument("--busy", type=int, default=8, help="other processes (default: 8)")
    parser.add_argument("--keep", type=Path, help="a new directory for the output of the jobs")
    args = parser.parse_args()
    if reason := why_not():
        raise SystemExit(reason)
    print(
        "| case | step before, ms | step after, ms | steps until a line | steps until a test "
        "| excluded | step in the end, ms | lost, s | reported, s |"
    )
    with scratch() as directory:
        root = (args.keep or directory).absolute()
        are_right = [run_once(case, root / case, args) for case in args.cases]
    sys.exit(0 if all(are_right) else 1)


if __name__ == "__main__":
    main()
