"""Measures the recovery from the loss of a host, with resilient-run and with torchrun.

Two hosts train together, with one rank each. A third host runs etcd. The hosts are network
namespaces on a bridge, so the benchmark needs root. After step 40, one of the two hosts is lost:

    gone     All its processes get SIGKILL, so its kernel closes their connections at once.
    silent   The switch drops all its packets, so the other host gets no error.

The time runs from just before the fault until the other rank commits a new step. For `silent`, it
includes the lease (10 s by default), and the time beyond the lease is also shown. In every second
run of resilient-run, the lost host is the leader.

torchrun uses its c10d backend with the default timeouts, and its store is on the surviving host. It
gets a checkpoint at every step, restarts, and host names that resolve. It also gets a setting that
keeps a restart from reading the keys of the previous attempt. The two launchers take turns.
"""

import math
import statistics
import sys
import time
from pathlib import Path

from bench.harness import (
    FRESH_STORE,
    WORKLOAD,
    logged_steps,
    parser_for,
    remove,
    scratch,
    wait_step,
)
from bench.hosts import START_TIMEOUT_S, STORE_PORT, cluster, introduce
from multinode_tests.etcd import Etcd, bracketed
from multinode_tests.etcd import why_not as why_no_etcd
from multinode_tests.hosts import Host, Network, why_not

LOSE_STEP, NUM_STEPS = 40, 100_000
PAUSE_MS = 20.0
LEASE_S = 10.0
RUN_TIMEOUT_S = 150.0
STALL_S = 1.5


def lose(net: Network, host: Host, kind: str, out: Path) -> float:
    """Let the host fail, and return the seconds until the other host commits its next step."""
    wait_step(out, LOSE_STEP, START_TIMEOUT_S)
    lost_ns = time.monotonic_ns()
    if kind == "gone":
        host.kill()
    else:
        net.forward(host, is_on=False)
        wait_stalled(out)  # the surviving rank runs until it needs the lost one
    done_ns = time.monotonic_ns()
    before = max(step.num_steps for step in logged_steps(out) if step.ns <= done_ns)
    deadline_s = time.monotonic() + RUN_TIMEOUT_S
    while time.monotonic() < deadline_s:
        after = [s.ns for s in logged_steps(out) if s.num_steps > before and s.ns > done_ns]
        if after:
            return (min(after) - lost_ns) / 1e9
        time.sleep(0.01)
    return math.inf


def wait_stalled(out: Path) -> None:
    """Wait until no step has been committed for a while."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic_ns() - max(step.ns for step in logged_steps(out)) < STALL_S * 1e9:
        if time.monotonic() > deadline_s:
            raise SystemExit("steps are still committed although one host is cut off")
        time.sleep(0.01)


def run_once(launcher: str, kind: str, number: int, out: Path) -> float:
    out.mkdir()
    with cluster() as job:
        net = job.net
        etcd_host, alpha, beta = net.add("etcd"), net.add("alpha"), net.add("beta")
        introduce([alpha, beta])
        first, second = (alpha, beta) if number % 2 else (beta, alpha)
        if launcher == "resilient-run":
            etcd = Etcd(net, [etcd_host], out)
            command = [
                sys.executable, "-m", "resilient_run", "--nnodes=1:2",
                "--nproc-per-node=1", "--rdzv-backend=etcd3",
                f"--rdzv-endpoint={etcd.endpoints}", f"--rdzv-id=bench-{number}",
                f"--log-dir={out / 'logs'}", str(WORKLOAD), "--mode=ddp",
            ]  # fmt: skip
        else:
            first = alpha
            command = [
                sys.executable, "-m", "torch.distributed.run", "--nnodes=1:2",
                "--nproc-per-node=1", "--rdzv-backend=c10d", "--max-restarts=9",
                f"--rdzv-endpoint={bracketed(alpha.address)}:{STORE_PORT}",
                f"--rdzv-id=bench-{number}", str(WORKLOAD), "--mode=plain",
                "--checkpoint-every=1",
            ]  # fmt: skip
        command += [f"--out={out}", f"--steps={NUM_STEPS}", f"--pause-ms={PAUSE_MS}"]
        second = beta if first is alpha else alpha
        for host in first, second:
            job.start(host, command, out, **FRESH_STORE, GLOO_SOCKET_IFNAME="eth0")
        return lose(net, beta, kind, out)


def spread(values: list[float]) -> str:
    low, high = min(values), max(values)
    if math.isinf(statistics.median(values)):
        return f"median more than {RUN_TIMEOUT_S:g} s (min {low:.2f})"
    return f"median {statistics.median(values):.2f} s (min {low:.2f}, max {high:.2f})"


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--runs", type=int, default=6, help="of each kind (default: 6)")
    parser.add_argument("--kinds", default="gone,silent")
    parser.add_argument("--without-torchrun", action="store_true")
    args = parser.parse_args()
    reason = why_not() or why_no_etcd()
    if reason:
        raise SystemExit(reason)
    launchers = ["resilient-run"] if args.without_torchrun else ["resilient-run", "torchrun"]
    kinds = args.kinds.split(",")
    taken: dict[tuple[str, str], list[float]] = {}
    with scratch() as directory:
        for number in range(args.runs):
            for kind in kinds:
                for launcher in launchers:
                    out = directory / f"{launcher}-{kind}-{number}"
                    took_s = run_once(launcher, kind, number, out)
                    remove(out)
                    taken.setdefault((kind, launcher), []).append(took_s)
                    print(f"run {number + 1}: {kind:6s} {launcher:13s} {took_s:.2f} s", flush=True)
    print("\nloss of one of two hosts to the next committed step")
    for kind in kinds:
        for launcher in launchers:
            values = taken[kind, launcher]
            beyond = ""
            if kind == "silent" and launcher == "resilient-run":
                more = [value - LEASE_S for value in values]
                beyond = f"; beyond the lease: {spread(more)}"
            print(f"{kind:6s} {launcher:13s} {spread(values)}{beyond}")
        if len(launchers) == 2:
            ours, theirs = (statistics.median(taken[kind, name]) for name in launchers)
            if not math.isinf(theirs):
                print(f"{kind:6s} ratio {theirs / ours:.1f}")


if __name__ == "__main__":
    main()
