"""Measures the whole balance of resilient-run and of its peers on CPUs: the healthy step, the
memory, and the loss for each killed rank.

Each system runs peer_workload.py once. When the job has settled, a random rank is killed at a
random moment of a step, several times. All systems get the same ranks and moments. The table has
the median of the kills, and their range:

* *Healthy step* is the mean of the later steps before the first kill, with their checkpoints.
  torchrun saves every five steps to /dev/shm, and DLRover each step to its shared memory. The
  systems run one after another, so bench.overhead.step_overhead is more exact.
* *Memory* is that of all processes at that time, with the shared memory.
* *Time lost* is the delay of the first new step to which all ranks have given a batch. It includes
  the repeated steps. So it grows with the time since the newest checkpoint.
* *Batches lost* are missing in the steps up to then. *Lost otherwise* counts those of all other
  steps together, because a short timeout also leaves out a rank that is only late.
* The *bits* of the parameters are compared with plain torchrun without a fault. Torchft divides the
  gradients after their sum, and DDP before it. So unless the number of ranks is a power of two, its
  bits already differ before the first kill.

Torchft leaves the start of a new process to a scheduler. Here it starts at the moment of the kill.
The *spare* has imported torch and built its model before. *Tuned* lets the lighthouse give up a
rank after three missing heartbeats. It also shortens the timeout of a collective, for which the
survivors wait after some kills. A join timeout below the time of a step would do harm: the ranks
can then miss the quorum in turn, and fetch the state again and again.

The peers listen on all addresses, and DLRover ends processes by their names. So everything runs in
namespaces that have only a loopback interface, and whose processes end with the benchmark. This
needs `unshare` and `ip`.
"""

import argparse
import json
import math
import os
import random
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.harness import FRESH_STORE, command_of, parser_for, scratch, start, wait_for

SYSTEMS = {
    "resilient": "`resilient`, default options",
    "frequent": "`resilient`, expecting a fault each minute",
    "restarts": "`torchrun`",
    "dlrover": "DLRover",
    "defaults": "torchft, defaults",
    "tuned": "torchft, tuned",
    "spare": "torchft, tuned, with a spare",
}
OF_TORCHFT = "defaults", "tuned", "spare"
UNSHARE = "unshare --map-root-user --ipc --net --uts --pid --fork --mount-proc --kill-child"
LIGHTHOUSE = "from torchft._torchft import lighthouse_main; lighthouse_main()"
LIGHTHOUSE_PORT, DLROVER_PORT = 29510, 29300
RESTARTS = "--max-restarts=99", "--monitor-interval=0.1"
KEEP_FREED_MEMORY = (
    "glibc.malloc.mmap_max=0:glibc.malloc.hugetlb=1:glibc.malloc.trim_threshold=68719476736"
)
"""The settings of `malloc` that resilient-run gives its ranks. The peers get them, too."""
TUNED = "--heartbeat_timeout_ms=300 --quorum_tick_ms=10"
DEFAULT_TIMEOUT_S = 60  # of a collective of torchft
NUM_CALM_STEPS = 5  # between a recovery and the next kill
TIMEOUT_S, POLL_S = 300, 0.05


class Update(NamedTuple):
    """An optimizer step of one rank. `num_batches` counts the ranks whose gradients it has used."""

    num_steps: int
    rank: int
    pid: int
    num_batches: int
    began_s: float
    ended_s: float
    digest: int | None


class Job:
    """A job of resilient-run or of torchrun."""

    def __init__(self, system: str, args: argparse.Namespace) -> None:
        self.system, self.args, self.out = system, args, args.inside / system
        self.out.mkdir()
        (self.out / "updates.jsonl").touch()
        self.processes: list[subprocess.Popen] = []
        self.kills_s: list[float] = []
        self.compared_steps: list[int] = []
        self.healthy_s = self.memory_bytes = 0.0

    def begin(self) -> None:
        system, options = self.system, [f"--nproc-per-node={self.args.ranks}"]
        if system == "dlrover":  # dlrover-run 0.6.1 cannot start its master with a recent torch
            python = self.args.dlrover
            master = f"--port={DLROVER_PORT} --node_num=1 --job_name=bench --platform=local"
            self.start(python, "-m", "dlrover.python.master.main", *master.split())
            command = [python, "-m", "dlrover.trainer.torch.main", "--nnodes=1", *RESTARTS]
        elif system in ("torchrun", "restarts"):
            command = [*command_of("torchrun"), *RESTARTS]
        else:
            command = [*command_of("resilient-run"), f"--log-dir={self.out / 'logs'}"]
            options += ["--time-between-faults=1m"] if system == "frequent" else []
            system = "resilient"
        self.start(*command, *options, *self.workload(system))

    def kill(self, rank: int, pid: int) -> None:
        self.kills_s.append(time.monotonic())
        os.kill(pid, signal.SIGKILL)

    def end(self) -> None:
        self.processes[-1].wait(TIMEOUT_S)
        for process in self.processes:
            process.kill()
            process.wait()

    def has_failed(self) -> bool:
        return any(its.poll() for its in self.processes)

    def workload(self, name: str) -> list[str]:
        words = (
            Path(__file__).with_name("peer_workload.py"),
            name,
            self.out,
            self.args.layers,
            self.args.ranks,
        )
        return list(map(str, words))

    def start(self, *command: str) -> subprocess.Popen:
        variables = {
            "CUDA_VISIBLE_DEVICES": "",
            "GLOO_SOCKET_IFNAME": "lo",
            "TMPDIR": str(self.args.inside),
            "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{LIGHTHOUSE_PORT}",
            "DLROVER_MASTER_ADDR": f"127.0.0.1:{DLROVER_PORT}",
        }
        if self.system not in ("resilient", "frequent"):
            variables["GLIBC_TUNABLES"] = KEEP_FREED_MEMORY
        if self.system == "restarts":
            variables |= FRESH_STORE
        process = start(command, self.out, variables, bufsize=0, stdin=subprocess.PIPE)
        self.processes.append(process)
        return process

    def updates(self) -> list[Update]:
        lines = (self.out / "updates.jsonl").read_text().split("\n")[:-1]
        return [Update(*json.loads(line)) for line in lines]

    def whole_steps(self, after_s: float = 0.0) -> list[Update]:
        """Return the last update of each step that all ranks have begun after this time, and to
        which all have given a batch."""
        steps: dict[int, list[Update]] = defaultdict(list)
        for update in self.updates():
            if update.began_s > after_s and update.num_batches == self.args.ranks:
                steps[update.num_steps].append(update)
        return [its[-1] for its in steps.values() if len(its) >= self.args.ranks]

    def digests(self, step: int) -> set[int | None]:
        return {its.digest for its in self.updates() if its.num_steps == step}

    def measure_health(self) -> None:
        """Wait until the job has settled, and measure its later steps and its memory."""
        self.wait_steps(self.args.settle)
        ends_s = [its.ended_s for its in self.whole_steps()[: self.args.settle]]
        num_steps = len(ends_s) // 2
        self.healthy_s = (ends_s[-1] - ends_s[-1 - num_steps]) / num_steps
        self.memory_bytes = memory_bytes()

    def wait(self, condition: Callable[[], object], what: str) -> None:
        what = f"{what} with {self.system}"
        wait_for(
            condition,
            self.out,
            what,
            timeout_s=TIMEOUT_S,
            poll_s=POLL_S,
            has_failed=self.has_failed,
        )

    def wait_steps(self, count: int, after_s: float = 0.0) -> None:
        self.wait(lambda: len(self.whole_steps(after_s)) >= count, f"{count} steps of all ranks")

    def compare_at(self, step: int) -> None:
        self.compared_steps.append(step)
        (self.out / f"digest-{step}").touch()

    def finish(self) -> None:
        """End the job after the last step that is compared."""
        step = max(self.compared_steps)
        (self.out / f"end-{step}").touch()
        self.wait(lambda: self.digests(step), "its end")
        self.end()


def memory_bytes() -> int:
    """Return the memory of all other processes of the namespace. A shared page counts once."""
    private_kib, in_files = 0, {}
    for process in Path("/proc").glob("[0-9]*"):
        if process.name == "1":
            continue
        with suppress(OSError, IndexError):  # it has ended
            sizes = (process / "smaps_rollup").read_text()
            private_kib += int(sizes.split("Pss_Anon:")[1].split()[0])
            for link in (process / "fd").iterdir():
                if os.readlink(link).startswith("/memfd:"):
                    in_files[link.stat().st_ino] = 512 * link.stat().st_blocks
    return 1024 * private_kib + sum(in_files.values()) + shutil.disk_usage("/dev/shm").used


class TorchftJob(Job):
    """A job of torchft, for which this process is the scheduler."""

    def begin(self) -> None:
        self.workers: dict[int, subprocess.Popen] = {}  # by rank
        options = [f"--bind=127.0.0.1:{LIGHTHOUSE_PORT}", f"--min_replicas={self.args.ranks - 1}"]
        options += [] if self.system == "defaults" else self.args.tuned.split()
        path = self.out / "lighthouse.py"  # it reads the command line of a script
        path.write_text(LIGHTHOUSE)
        self.start(self.args.torchft, str(path), *options)
        count = self.args.ranks + (self.args.kills if self.system == "spare" else 0)
        self.waiting = [self.start_worker() for _ in range(count)]
        self.wait(lambda: len(list(self.out.glob("ready-*"))) == count, "its start")
        for rank in range(self.args.ranks):
            self.give(rank)

    def give(self, rank: int) -> None:
        worker = self.workers[rank] = self.waiting.pop() if self.waiting else self.start_worker()
        timeout_s = DEFAULT_TIMEOUT_S if self.system == "defaults" else self.args.tuned_timeout
        worker.stdin.write(f"{json.dumps([rank, timeout_s])}\n".encode())

    def has_failed(self) -> bool:
        """Replace a survivor that has ended with a timeout, as a scheduler would."""
        for rank, worker in self.workers.items():
            if self.kills_s and worker.poll():
                print(f"rank {rank} has failed, too, and is started again", file=sys.stderr)
                self.processes.remove(worker)
                self.give(rank)
        return super().has_failed()

    def start_worker(self) -> subprocess.Popen:
        return self.start(self.args.torchft, *self.workload("torchft"))

    def kill(self, rank: int, pid: int) -> None:
        super().kill(rank, pid)
        self.give(rank)
        (killed,) = [its for its in self.processes if its.pid == pid]
        killed.wait()
        self.processes.remove(killed)

    def end(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


def measure(system: str, args: argparse.Namespace) -> Job:
    print(SYSTEMS[system], file=sys.stderr)
    job = (TorchftJob if system in OF_TORCHFT else Job)(system, args)
    draw = random.Random(args.seed)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], check=True)
    job.compare_at(args.settle // 2)
    job.begin()
    job.measure_health()
    for _ in range(args.kills):
        job.wait_steps(NUM_CALM_STEPS + draw.randrange(5), time.monotonic())
        rank = draw.randrange(args.ranks)
        pid = [its.pid for its in job.updates() if its.rank == rank][-1]
        time.sleep(draw.random() * job.healthy_s)
        job.kill(rank, pid)
        job.wait(partial(first_new_step, job, job.kills_s[-1]), "a new step")
    job.compare_at(job.updates()[-1].num_steps + 3)  # no rank is that far yet
    job.finish()
    return job


def last_step_before(job: Job, kill_s: float) -> Update:
    return max(its for its in job.updates() if its.ended_s < kill_s)


def first_new_step(job: Job, kill_s: float) -> Update | None:
    """Return the first step after a kill that is not repeated, and has the batches of all ranks."""
    made = last_step_before(job, kill_s).num_steps
    new = (its for its in job.whole_steps(kill_s) if its.num_steps > made)
    return min(new, default=None)


def row_of(job: Job, reference: Job) -> dict[str, str]:
    updates = job.updates()
    missing = {its.num_steps: job.args.ranks - its.num_batches for its in updates}
    lost_s, repeated, lost = [], [], []
    for kill_s, next_kill_s in pairwise([*job.kills_s, math.inf]):
        last = last_step_before(job, kill_s)
        later = [its for its in updates if kill_s < its.began_s and its.ended_s < next_kill_s]
        whole = min(
            (its for its in later if its.num_steps > last.num_steps and not missing[its.num_steps]),
            key=lambda its: its.ended_s,
        )
        lost.append(
            sum(missing.get(step, 0) for step in range(last.num_steps + 1, whole.num_steps))
        )
        num_gained = whole.num_steps - last.num_steps - lost[-1] / job.args.ranks
        lost_s.append(whole.ended_s - last.ended_s - num_gained * job.healthy_s)
        repeated.append(max(last.num_steps + 1 - min(later).num_steps, 0))
    before, after = (job.digests(its) == reference.digests(its) for its in job.compared_steps)
    return {
        "system": SYSTEMS[job.system],
        "healthy step, s": f"{job.healthy_s:.2f}",
        "memory, GB": f"{job.memory_bytes / 1e9:.2f}",
        "time lost, s": spread(lost_s, ".2f"),
        "steps repeated": spread(repeated, "g"),
        "batches lost": spread(lost, "g"),
        "lost otherwise": str(sum(missing.values()) - sum(lost)),
        "bits before the kills": "equal" if before else "other",
        "bits at the end": "equal" if after else "other",
    }


def spread(values: list[float], form: str) -> str:
    return f"{statistics.median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def compare(args: argparse.Namespace) -> None:
    """Run all jobs, as the first process of the new namespaces."""
    assert os.getpid() == 1
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    socket.sethostname("localhost")  # the servers of torchft announce this name
    jobs = [measure(system, args) for system in args.systems]
    print("torchrun, without a fault", file=sys.stderr)
    reference = Job("torchrun", args)
    for step in {step for job in jobs for step in job.compared_steps}:
        reference.compare_at(step)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], check=True)
    reference.begin()
    reference.measure_health()
    reference.finish()
    rows = [row_of(job, reference) for job in jobs]
    print(f"\n{args.layers} layers, {args.ranks} ranks, {args.kills} kills, seed {args.seed}")
    step_s, memory_gb = reference.healthy_s, reference.memory_bytes / 1e9
    print(f"Without checkpoints, torchrun needs {step_s:.2f} s for a step, and {memory_gb:.2f} GB.")
    print(f"\n| {' | '.join(rows[0])} |\n{'|---' * len(rows[0])}|")
    for row in rows:
        print(f"| {' | '.join(row.values())} |")


def main() -> None:
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, help="default: all that are installed")
    add("--torchft", metavar="PYTHON", help="an interpreter that has torchft")
    add("--dlrover", metavar="PYTHON", help="an interpreter that has DLRover")
    add("--layers", type=int, default=3, help="default: 3, for 31M parameters; 12 have 124M")
    add("--ranks", type=int, default=3, help="default: 3, so that the survivors are a majority")
    add("--kills", type=int, default=3, help="default: 3")
    add("--settle", type=int, default=20, help="steps before the first kill; default: 20")
    add("--tuned", default=TUNED, help=f"options of the lighthouse; default: {TUNED}")
    add("--tuned-timeout", type=float, default=5, help="of a collective, in seconds; default: 5")
    add("--seed", type=int, default=random.randrange(10_000), help="of the kills")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if min(args.ranks, args.settle) < 2 or min(args.layers, args.kills) < 1:
        parser.error("--ranks and --settle must be at least 2, and --layers and --kills at least 1")
    missing = {*OF_TORCHFT * (not args.torchft), *["dlrover"] * (not args.dlrover)}
    if missing.intersection(args.systems or ()):
        parser.error("name the interpreter of each peer with --torchft or --dlrover")
    args.systems = args.systems or [system for system in SYSTEMS if system not in missing]
    if args.inside:
        compare(args)
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with scratch() as directory:
        command = [*UNSHARE.split(), sys.executable, "-m", __spec__.name, *sys.argv[1:]]
        sys.exit(subprocess.call([*command, f"--inside={directory}"]))


if __name__ == "__main__":
    main()
