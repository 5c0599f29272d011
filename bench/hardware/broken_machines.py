"""Measures the time from the fault of a machine to the next step, with resilient-run and torchrun.

Two hosts train, with one rank each, and a third host waits as a standby node. The hosts are network
namespaces, so the benchmark needs root. Each has one interface for the rendezvous, and one for the
training. The job settles, and then one of these faults hits it at a random moment:

    mount     Reading a file fails on one host.
    crash     Each rank on one host crashes in its step.
    hang      Each rank on one host hangs in its step.
    link      The link of one host loses all packets of the training.
    lossy     It loses half of the packets that the host sends.
    slow      It delivers only 64 kbit/s to the host.
    network   All links of the training are down, and come back after two timeouts.
    lost      All processes of one host get SIGKILL.

Only `network` is ever repaired. The time ends with the first step that the job had not made before,
so repeated steps count. The faults spare the host that serves the rendezvous.

torchrun gets the same standby node, restarts, and a checkpoint at every step. Its collectives get
the same timeout as `--hang-timeout` of resilient-run, instead of their default of 30 minutes.
"""

import argparse
import random
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

from bench.harness import (
    FRESH_STORE,
    WORKLOAD,
    first_times_ns,
    parser_for,
    scratch,
    wait_step,
)
from bench.hosts import START_TIMEOUT_S, STORE_PORT, cluster, introduce
from multinode_tests.hosts import TRAINING, Host, Network, why_not

FAULTS = ("mount", "crash", "hang", "link", "lossy", "slow", "network", "lost")
LAUNCHERS = ("resilient-run", "torchrun")
PAUSE_MS = 50
NUM_STEPS_AFTER, WITHIN_S = 40, 10.0
"""A job has recovered when it makes this many new steps in this time. A link that loses packets
lets steps pass, too, but far more slowly."""
SETTLE_S = 10.0, 13.0
"""The range of the time from the start of the standby node to the fault."""


def command_of(launcher: str, first: Host, out: Path, args: argparse.Namespace) -> list[str]:
    both = ["--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint={first.address}:{STORE_PORT}"]
    both.append("--rdzv-id=bench")
    if launcher == "resilient-run":
        command = ["resilient_run.commands.run", *both, f"--hang-timeout={args.timeout_s}"]
        command += [str(WORKLOAD), "--mode=ddp"]
    else:
        command = ["torch.distributed.run", *both, f"--max-restarts={args.max_restarts}"]
        command += [str(WORKLOAD), "--mode=plain", "--checkpoint-every=1"]
        command.append(f"--timeout-s={args.timeout_s}")
    command += [f"--out={out}", "--steps=100000", f"--pause-ms={PAUSE_MS}", "--reads-machine"]
    return [sys.executable, "-m", *command, *["--sharded"] * args.sharded]


def cause(fault: str, net: Network, host: Host, out: Path) -> None:
    machine = out / f"machine-{host.name}"
    if fault == "mount":
        machine.unlink()
    elif fault in ("crash", "hang"):
        machine.write_text(fault)
    elif fault == "lossy":
        net.lose_training_packets(host)
    elif fault == "slow":
        net.throttle_training(host, 64)
    elif fault == "lost":
        host.kill()
    else:
        for its in net.hosts.values() if fault == "network" else [host]:
            net.forward_training(its, is_on=False)


def has_recovered(times_ns: dict[int, int], last: int) -> bool:
    """Return whether the job trains at a usual speed again. last: its steps before the fault."""
    newest_ns = sorted(ns for step, ns in times_ns.items() if step > last)[-NUM_STEPS_AFTER:]
    return len(newest_ns) == NUM_STEPS_AFTER and newest_ns[-1] - newest_ns[0] < 1e9 * WITHIN_S


def measure(
    fault: str, net: Network, first: subprocess.Popen[bytes], out: Path, args: argparse.Namespace
) -> str:
    """Cause the fault, and return what has become of the job.

    Args:
        first: the launcher that serves the rendezvous. The job ends with it.
    """
    last = max(first_times_ns(out))
    began_s = time.monotonic()
    cause(fault, net, net.hosts["beta"], out)
    repair_s = 2 * args.timeout_s if fault == "network" else None
    # The step in progress may still end. The step that counts follows the longest pause.
    while not has_recovered(times_ns := first_times_ns(out), last):
        took_s = time.monotonic() - began_s
        if repair_s is not None and took_s >= repair_s:
            repair_s = None
            for host in net.hosts.values():
                net.forward_training(host, is_on=True)
        if first.poll() is not None:
            return f"never: the job ends after {took_s:.0f} s"
        if took_s > args.limit_s:
            return f"not within {args.limit_s:g} s, with {max(times_ns) - last} new steps"
        time.sleep(0.1)
    newer_ns = sorted(ns for num_steps, ns in times_ns.items() if num_steps >= last)
    _, end_ns = max(pairwise(newer_ns), key=lambda pair: pair[1] - pair[0])
    return f"{end_ns / 1e9 - began_s:.2f} s"


def run_once(launcher: str, fault: str, out: Path, args: argparse.Namespace) -> str:
    out.mkdir(parents=True)
    with cluster(two_interfaces=True) as job:
        net = job.net
        alpha, beta, standby = hosts = [net.add(name) for name in ("alpha", "beta", "gamma")]
        introduce(hosts)
        for host in hosts:
            (out / f"machine-{host.name}").touch()
            # The silent name server of the tests would delay each connection of torchrun.
            (host.directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        command = command_of(launcher, alpha, out, args)
        variables = {**FRESH_STORE, "GLOO_SOCKET_IFNAME": TRAINING}
        for host in alpha, beta:
            job.start(host, command, out, **variables)
        wait_step(out, 1, START_TIMEOUT_S)
        job.start(standby, command, out, **variables)
        time.sleep(random.uniform(*SETTLE_S))
        return measure(fault, net, job.launchers[0], out, args)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--runs", type=int, default=1, help="of each fault (default: 1)")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    parser.add_argument("--launchers", nargs="+", choices=LAUNCHERS, default=LAUNCHERS)
    parser.add_argument("--sharded", action="store_true", help="FSDP2 instead of DDP")
    parser.add_argument("--timeout-s", type=float, default=10, help="of a hang (default: 10)")
    parser.add_argument("--limit-s", type=float, default=90, help="of a run (default: 90)")
    parser.add_argument("--max-restarts", type=int, default=3, help="of torchrun (default: 3)")
    parser.add_argument("--keep", type=Path, help="a new directory for the output of the jobs")
    args = parser.parse_args()
    if reason := why_not():
        raise SystemExit(reason)
    print("from the fault to the next new step")
    with scratch() as directory:
        for number in range(args.runs):
            for fault in args.faults:
                for launcher in args.launchers:
                    out = (args.keep or directory).absolute() / f"{fault}-{launcher}-{number}"
                    result = run_once(launcher, fault, out, args)
                    print(f"run {number + 1}: {fault:8s} {launcher:14s} {result}", flush=True)


if __name__ == "__main__":
    main()
