"""Compares DiLoCo with DDP on three hosts: the loss, the bytes, and the time on slow links.

The hosts are network namespaces with one rank each, so the benchmark needs root. It has two parts:

    quality   No fault, and fast links. It compares the held-out loss in the end, and all bytes that
              the hosts send during the training, including those to etcd.
    time      Each host sends 20 Mbit/s. One host is killed after 100 optimizer steps, and starts
              again at once. The time runs from the first batch until the held-out loss is reached.

Both parts fail if a sample is skipped or repeated.
"""

import argparse
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch.utils.data import DistributedSampler

from bench.harness import parser_for, wait_for
from bench.hosts import cluster
from multinode_tests.etcd import Etcd
from multinode_tests.etcd import why_not as why_no_etcd
from multinode_tests.hosts import why_not

NUM_HOSTS, KBIT_PER_S, LOSE_STEP, TIMEOUT_S = 3, 20_000, 100, 1800
WORKLOAD = Path(__file__).with_name("diloco_workload.py")
Line = dict[str, Any]


def train(args: argparse.Namespace, *, is_diloco: bool, is_slow: bool) -> list[Line]:
    """Run a job, and return the lines of its ranks in the order of their times."""
    with cluster() as job:
        net, out = job.net, job.net.directory
        etcd = Etcd(net, [net.add("etcd")], out / "etcd-data")
        hosts = [net.add(f"host{number}") for number in range(NUM_HOSTS)]
        command = [
            sys.executable, "-m", "resilient_run", f"--nnodes=2:{NUM_HOSTS}", "--spares=0",
            "--rdzv-backend=etcd3", f"--rdzv-endpoint={etcd.endpoints}", "--rdzv-id=diloco",
            "--rdzv-conf=grow_delay=0", str(WORKLOAD), f"--out={out}",
            f"--steps={args.steps}", f"--inner-steps={args.inner_steps}", f"--seed={args.seed}",
            f"--momentum={args.momentum}", *(["--diloco"] if is_diloco else []),
        ]  # fmt: skip

        def wait(condition: Callable[[list[Line]], bool]) -> list[Line]:
            def find() -> list[Line]:
                texts = [path.read_text().split("\n")[:-1] for path in out.glob("log-*.txt")]
                lines = [json.loads(line) for text in texts for line in text]
                return sorted(lines, key=lambda line: line["time_s"]) if condition(lines) else []

            def has_ended() -> bool:
                return job.launchers[0].poll() is not None

            return wait_for(
                find, out, "its next point", timeout_s=TIMEOUT_S, poll_s=1, has_failed=has_ended
            )

        for host in hosts:
            if is_slow:
                net.throttle(host, KBIT_PER_S)
            job.start(host, command, out)
        if not is_slow:
            return wait(lambda lines: len(having(lines, "sent_bytes")) == NUM_HOSTS)
        wait(lambda lines: len(having(lines, "samples")) >= LOSE_STEP * NUM_HOSTS)
        hosts[-1].kill()
        hosts[-1].boot()
        job.start(hosts[-1], command, out)
        return wait(lambda lines: any(its["loss"] <= args.loss for its in having(lines, "loss")))


def having(lines: list[Line], key: str) -> list[Line]:
    return [line for line in lines if key in line]


def check_samples(lines: list[Line], seed: int) -> None:
    """Check that the last attempts at the evaluated steps have the first samples of the epoch."""
    last = {line["step"]: line["generation"] for line in having(lines, "samples")}
    end = having(lines, "loss")[-1]["step"]
    found = [
        sample
        for line in having(lines, "samples")
        if line["step"] < end and line["generation"] == last[line["step"]]
        for sample in line["samples"]
    ]
    order = list(DistributedSampler(range(lines[0]["num_samples"]), 1, 0, seed=seed))
    if sorted(found) != sorted(order[: len(found)]):
        sys.exit("a sample was skipped or repeated")


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--parts", nargs="+", default=["quality", "time"])
    parser.add_argument("--steps", type=int, default=2000, help="of the inner optimizer")
    parser.add_argument("--inner-steps", type=int, default=10)
    parser.add_argument("--momentum", type=float, default=0.7, help="of the outer optimizer")
    parser.add_argument("--loss", type=float, default=2.0, help="the goal of the part 'time'")
    parser.add_argument("--seed", type=int, default=0, help="of the order of the samples")
    args = parser.parse_args()
    if reason := why_not() or why_no_etcd():
        sys.exit(reason)
    for part in args.parts:
        results = []
        for name in ("DDP", "DiLoCo"):
            lines = train(args, is_diloco=name == "DiLoCo", is_slow=part == "time")
            check_samples(lines, args.seed)
            losses = having(lines, "loss")
            if part == "quality":
                sent = sum(line["sent_bytes"] for line in having(lines, "sent_bytes"))
                results.append((losses[-1]["loss"], sent))
                print(f"{name}: held-out loss {losses[-1]['loss']:.4f}, {sent / 1e6:.1f} MB sent")
                continue
            first = next(line for line in losses if line["loss"] <= args.loss)
            sizes = {line["generation"]: line["ranks"] for line in lines}.values()
            steps = first["step"] * (args.inner_steps if name == "DiLoCo" else 1)
            taken = f"{first['time_s'] - lines[0]['time_s']:.0f} s and {steps} optimizer steps"
            print(f"{name}: loss {args.loss} after {taken}, on {[*sizes]} hosts", flush=True)
        if results:
            (loss, sent), (our_loss, our_sent) = results
            of_bytes = our_sent * args.inner_steps / sent - 1
            print(f"loss {our_loss / loss - 1:+.1%}, bytes {of_bytes:+.1%} against DDP's per round")


if __name__ == "__main__":
    main()
