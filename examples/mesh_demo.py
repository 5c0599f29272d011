"""Eight ranks (pp 2 x dp 2 x tp 2) lose a node and get it back.

    python examples/mesh_demo.py [--plot char_gpt.png] [--experts]

The plot compares the loss with that of a run without faults. Four agents with two ranks each stand
for four nodes. The demo takes some minutes on two cores. With --experts, two such nodes train the
mixture of experts of moe.py.
"""

import argparse
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path

import psutil
import torch

HERE = Path(__file__).parent
GPT = [
    str(HERE / "char_gpt.py"), "--tensor", "2,1", "--pipeline", "2,1", "--max-replicas", "2",
    "--width", "32", "--heads", "2", "--layers", "2", "--context", "32", "--batch", "16",
]  # fmt: skip
TIMEOUT_S = 900
# The environment of this Python may not be activated.
PATH = sysconfig.get_path("scripts") + os.pathsep + os.environ.get("PATH", "")


def agent(logs: Path, gpus: Sequence[str], *options: str) -> subprocess.Popen[bytes]:
    command = ["resilient-run", "--log-dir", str(logs), *options]
    variables = {"PATH": PATH, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ",".join(gpus)}
    log = open(logs.parent / f"{logs.name}.txt", "ab")
    return subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)


def read_losses(logs: Path) -> list[tuple[int, int, float]]:
    """Return the step, the generation and the loss of each step. A repeated one counts once."""
    texts = (path.read_text() for path in logs.glob("*/metrics/*.jsonl"))
    lines = (json.loads(line) for text in texts for line in text.split("\n")[:-1])
    rows = sorted((line["step"], line["generation"], line["values"]["loss"]) for line in lines)
    return list({row[0]: row for row in rows}.values())


def wait(condition: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise SystemExit(f"not in {TIMEOUT_S} s: {what}")
        time.sleep(0.1)


def wait_step(step: int, logs: Path, nodes: Sequence[subprocess.Popen[bytes]]) -> None:
    def is_there() -> bool:
        if any(node.poll() is not None for node in nodes):
            raise SystemExit(f"the job has ended before step {step}: see {logs}.txt")
        return any(logged >= step for logged, _, _ in read_losses(logs))

    wait(is_there, f"step {step}")


def is_served(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def pull_the_plug(node: subprocess.Popen[bytes]) -> None:
    """Kill all processes of a node at once."""
    processes = [psutil.Process(node.pid)]
    processes += processes[0].children(recursive=True)
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(signal.SIGKILL)
    node.wait()


def plot(path: str, whole: Path, broken: Path) -> None:
    """Draw the losses of both runs, and mark where the node left and came back."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4), layout="constrained")
    axes = figure.add_subplot(xlabel="step", ylabel="loss")
    for logs, color, width, label in (whole, "0.7", 5, "unbroken"), (broken, "C0", 1.2, "this run"):
        steps, _, losses = zip(*read_losses(logs), strict=True)
        axes.plot(steps, losses, color=color, lw=width, label=label)
    changes = [new[0] for old, new in pairwise(read_losses(broken)) if new[1] != old[1]]
    axes.axvline(changes[0], color="C3", ls="--", label="a node is lost")
    axes.axvline(changes[-1], color="C2", ls="--", label="it is back")
    axes.legend(loc="upper right")
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--plot", metavar="FILE")
    parser.add_argument("--experts", action="store_true")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # with what is below it
    script, num_nodes = ([str(HERE / "moe.py")], 2) if arguments.experts else (GPT, 4)
    script = [*script, "--steps", str(arguments.steps)]
    # NCCL needs a GPU for each rank, so the demo takes one for each rank or none.
    num_ranks = 2 * num_nodes
    gpus = list(map(str, range(num_ranks))) if torch.cuda.device_count() >= num_ranks else []
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    base = Path(tempfile.mkdtemp(prefix="mesh-demo-"))
    whole, broken = base / "whole", base / "broken"
    nodes: list[subprocess.Popen[bytes]] = []
    try:
        nodes = [agent(whole, gpus, "--standalone", f"--nproc-per-node={num_ranks}", *script)]
        wait(lambda: nodes[0].poll() is not None, "the unbroken run ends")
        options = (
            f"--nnodes=1:{num_nodes}", "--nproc-per-node=2", "--rdzv-backend=c10d",
            f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=demo",
            "--rdzv-conf=grow_delay=0,last_call_timeout=300",  # begin with all nodes
            *script,
        )  # fmt: skip
        # The first agent serves the others, and must live.
        nodes = [agent(broken, gpus[0::num_nodes], *options)]
        wait(lambda: is_served(port), "the first agent serves")
        nodes += [agent(broken, gpus[node::num_nodes], *options) for node in range(1, num_nodes)]
        wait_step(arguments.steps // 5, broken, nodes)
        pull_the_plug(nodes[-1])
        wait_step(arguments.steps // 4, broken, nodes[:-1])
        nodes[-1] = agent(broken, gpus[num_nodes - 1 :: num_nodes], *options)
        wait(lambda: all(node.poll() is not None for node in nodes), "the broken run ends")
    finally:
        for node in nodes:
            if node.poll() is None:
                pull_the_plug(node)
    subprocess.run(["resilient", "report", broken], env=os.environ | {"PATH": PATH}, check=True)
    if arguments.plot:
        plot(arguments.plot, whole, broken)
    print(f"logs: {base}")


if __name__ == "__main__":
    main()
