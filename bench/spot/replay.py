"""Replays a part of a trace of spot machines with real agents, a real etcd and an S3 server.

Each node has one rank. The clock starts at the first step. The lost time is the share of the rented
node time that has not gone into a step which counts, so it includes the start of new nodes. With a
notice, a node gets SIGTERM, and is killed 30 s later if it is still there. torchrun runs once for
each checkpoint interval, and its best row is the one to compare.

The exit code is 1 if a step has trained on other samples than its own.
"""

import argparse
import re
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import closing, suppress
from itertools import pairwise, product
from pathlib import Path

import psutil

from bench import harness
from bench.spot.trace import Change, excerpt, read, rented_s
from tests.components.rendezvous.etcd.etcd_server import etcd_cluster
from tests.ext.storage.components.s3_server import S3Bucket, S3Server

WORKLOAD = Path(__file__).with_name("workload.py")
NOTICE_S = 30.0
GLOBAL_BATCH = 60


def kill(agent: subprocess.Popen[bytes]) -> None:
    if agent.poll() is None:
        top = psutil.Process(agent.pid)
        for process in top, *top.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.kill()
    agent.wait()


def replay(
    trace: list[Change], args: argparse.Namespace, command: list[str], bucket: S3Bucket, out: Path,
    *, has_notice: bool,
) -> float:  # fmt: skip
    """Start and end nodes as the trace says, and return the time of the end."""
    agents, doomed = dict[str, subprocess.Popen[bytes]](), dict[str, float]()
    variables = {**bucket.environment, **harness.FRESH_STORE}
    variables |= {"TMPDIR": str(out), "CUDA_VISIBLE_DEVICES": ""}

    def apply(change: Change) -> None:
        if change.is_added:
            agents[change.node] = harness.start(command, out, variables, start_new_session=True)
        elif has_notice:
            agents[change.node].terminate()
            doomed[change.node] = time.monotonic() + NOTICE_S
        else:
            kill(agents[change.node])

    try:
        later = [change for change in trace if change.time_s]
        for change in trace[: len(trace) - len(later)]:
            apply(change)
        harness.wait_for(lambda: any(out.glob("samples-*.txt")), out, "its first step")
        began_s = time.monotonic()
        while (now_s := time.monotonic()) < began_s + args.seconds:
            while later and began_s + later[0].time_s <= now_s:
                apply(later.pop(0))
            for node in [node for node, at_s in doomed.items() if at_s <= now_s]:
                del doomed[node]
                kill(agents[node])
            time.sleep(0.02)
        return now_s
    finally:
        for agent in agents.values():
            kill(agent)


def count_steps(out: Path, end_s: float) -> tuple[int, int]:
    """Return the number of steps that count, and that of the completed ones that were given up."""
    lines = (text for log in out.glob("samples-*.txt") for text in log.read_text().split("\n")[:-1])
    attempts: dict[str, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for at_s, attempt, step, *indices in sorted(
        map(str.split, lines), key=lambda its: float(its[0])
    ):
        if float(at_s) <= end_s:
            attempts[attempt][int(step)] += map(int, indices)
    newest = {step: found for steps in attempts.values() for step, found in steps.items()}
    num_steps = max([*attempts.values()][-1])  # this one has only begun
    for step in range(num_steps):
        expected = range(step * GLOBAL_BATCH, (step + 1) * GLOBAL_BATCH)
        if sorted(newest.get(step, ())) != list(expected):
            harness.fail(out, f"step {step} has trained on the samples {newest.get(step)}")
    return num_steps, sum(max(max(old) - min(new), 0) for old, new in pairwise(attempts.values()))


def command_for(
    system: str, args: argparse.Namespace, endpoint: str, bucket: S3Bucket
) -> list[str]:
    """Return the launcher with its options and the script."""
    options = [
        f"--nnodes=1:{args.nodes}", "--nproc-per-node=1", "--max-restarts=1000",
        "--rdzv-backend=etcd3", f"--rdzv-endpoint={endpoint}", f"--rdzv-id={bucket.name}",
        "--local-addr=127.0.0.1",
    ]  # fmt: skip
    if system.startswith("torchrun"):
        # With its default of 30 s, torchrun would wait that long after each loss of a node.
        options += ["--rdzv-conf=last_call_timeout=2", str(WORKLOAD), f"--save-to={bucket.url}"]
        every = system.partition(":")[2]
        return [sys.executable, "-m", "torch.distributed.run", *options, f"--save-every={every}"]
    options += [f"--checkpoint-dir={bucket.url}", *args.option, str(WORKLOAD)]
    return [sys.executable, "-m", "resilient_run", *options]


def main() -> None:
    parser = harness.parser_for(__doc__)
    parser.add_argument("trace", help="a file with rows such as 2040000,remove,node7")
    parser.add_argument("--nodes", type=int, choices=range(1, 7), default=4, help="at most so many")
    parser.add_argument("--first-minute", type=float, default=0.0, help="where the part begins")
    parser.add_argument("--minutes", type=float, default=120.0, help="the length of the part")
    parser.add_argument("--seconds", type=float, default=120.0, help="the time for its replay")
    parser.add_argument("--step", type=float, default=0.5, help="its seconds on all nodes")
    parser.add_argument("--layouts", nargs="+", choices=["ddp", "fsdp"], default=["ddp", "fsdp"])
    parser.add_argument(
        "--systems", nargs="+", default=["notice", "kill", "torchrun:5", "torchrun:20"],
        help="resilient-run with a notice or a kill, or torchrun with a checkpoint interval",
    )  # fmt: skip
    parser.add_argument("--option", action="append", default=[], help="one for resilient-run")
    args = parser.parse_args()
    for system in args.systems:
        if not re.fullmatch(r"notice|kill|torchrun:[1-9]\d*", system):
            parser.error(f"--systems {system}: choose notice, kill or torchrun:STEPS")
    first_s, length_s = 60 * args.first_minute, 60 * args.minutes
    part = excerpt(read(args.trace), args.nodes, first_s, first_s + length_s)
    trace = [its._replace(time_s=its.time_s * args.seconds / length_s) for its in part]
    if not trace or trace[0].time_s:
        parser.error("the trace has no node at --first-minute")
    work_s, num_removed = args.step * args.nodes, sum(not change.is_added for change in trace)
    print(f"{num_removed} preemptions in {args.seconds:g} s, on up to {args.nodes} nodes\n")
    print("| layout | system | steps | repeated | lost time |\n" + "|---" * 5 + "|")
    with etcd_cluster() as etcd, closing(S3Server()) as server:
        for layout, system in product(args.layouts, args.systems):
            with harness.scratch() as out:
                bucket = S3Bucket(server)
                command = command_for(system, args, etcd.endpoint, bucket)
                command += [f"--out={out}", f"--layout={layout}", f"--work={work_s}"]
                end_s = replay(trace, args, command, bucket, out, has_notice=system == "notice")
                num_steps, num_repeated = count_steps(out, end_s)
            lost = 1 - num_steps * work_s / rented_s(trace, args.seconds)
            print(f"| {layout} | {system} | {num_steps} | {num_repeated} | {lost:.1%} |")


if __name__ == "__main__":
    main()
