"""Measures real models on real GPUs, under torchrun and under resilient-run with default options.

Both jobs train for `--seconds` after a warm-up, and then lose their last rank. A *stall* is the
time by which ten steps in a row exceed their usual time. The *recovery* lasts from the kill to the
end of the next step, minus a usual step. The *time lost* also has the repeated steps. Torchrun gets
its best case: it has just saved a checkpoint, whose time does not count. Inductor's cache is warm.

The memory is the peak of the healthy job. For the host, it is what the machine has less than before
the job, so nothing else may run. With more ranks than GPUs, NCCL connects them through sockets, and
they take turns on a GPU. The steps are then much longer, but the recovery is a real one.
"""

import argparse
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from itertools import pairwise, product
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

import psutil
import torch

from bench import harness
from bench.workloads.notes import Note, read_notes

WORKLOAD = harness.ROOT / "bench" / "workloads" / "real_models.py"
TIMEOUT_S = 1800
NUM_WARM_STEPS = 20
SHARED_GPU = {
    "NCCL_MULTI_RANK_GPU_ENABLE": "1",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_MAX_CTAS": "2",  # the kernels of all ranks must fit the GPU together
}
PHASES = {"joined": "new group", "built": "setup", "restored": "restore", "step": "first step"}
CHOICES = {
    "models": {name: [name] for name in ("resnet-50", "gpt2", "llama-1b")},
    "kernels": {"eager": [], "compiled": ["--compile=inductor"]},
    "layouts": {"ddp": [], "fsdp": ["--fsdp"]},
    "optimizers": {"default": [], "fused": ["--fused"]},
}
"""The options that choose the jobs, with the arguments of the workload for each value."""


class Healthy(NamedTuple):
    step_s: float
    stall_s: float
    host_bytes: int
    gpu_bytes: int


class Kill(NamedTuple):
    """The cost of a kill. `phases_s` has a time for each of `PHASES`, on the slowest rank."""

    recovery_s: float
    lost_s: float
    phases_s: list[float]


class Job:
    """A running job, whose notes are in the new directory `out`."""

    def __init__(self, launcher: str, num_ranks: int, workload: list[str], out: Path) -> None:
        out.mkdir()
        self.is_torchrun, self._out, self._last_rank = launcher == "torchrun", out, num_ranks - 1
        command = [*harness.command_of(launcher), f"--nproc-per-node={num_ranks}"]
        command += ["--max-restarts=1"] if self.is_torchrun else [f"--log-dir={out / 'logs'}"]
        command += [str(WORKLOAD), *workload, f"--out={out}", *["--torchrun"] * self.is_torchrun]
        variables = SHARED_GPU if num_ranks > torch.cuda.device_count() else {}
        self._before_bytes = self._least_bytes = psutil.virtual_memory().available
        self._process = harness.start(command, out, variables | harness.FRESH_STORE)

    def close(self) -> None:
        harness.stop(self._process)

    def steps(self) -> list[Note]:
        return [one for one in read_notes(self._out) if one.point == "step" and one.rank == 0]

    def wait_for[Found](self, find: Callable[[], Found], what: str) -> Found:
        def look() -> Found:
            self._least_bytes = min(self._least_bytes, psutil.virtual_memory().available)
            return find()

        def has_ended() -> bool:
            return self._process.poll() is not None

        limits = {"timeout_s": TIMEOUT_S, "poll_s": 0.1}
        return harness.wait_for(look, self._out, what, has_failed=has_ended, **limits)

    def wait_step(self, is_it: Callable[[Note], bool]) -> Note:
        return self.wait_for(lambda: list(filter(is_it, self.steps())), "its next step")[0]

    def measure(self, seconds: float) -> Healthy:
        first = self.wait_step(lambda one: one.step >= NUM_WARM_STEPS)
        last = self.wait_step(lambda one: one.time_s > first.time_s + seconds)
        span = [one for one in self.steps() if first.step <= one.step <= last.step]
        gaps_s = [later.time_s - earlier.time_s for earlier, later in pairwise(span)]
        step_s = (last.time_s - first.time_s) / (last.step - first.step)
        host_bytes = self._before_bytes - self._least_bytes
        gpu_bytes = max(one.gpu_bytes for one in span)
        return Healthy(step_s, max(gaps_s) - median(gaps_s), host_bytes, gpu_bytes)

    def kill(self, step_s: float) -> Kill:
        before = self.steps()[-1]
        killed_s = self._kill(before, step_s)

        def since() -> list[Note]:
            return [one for one in read_notes(self._out) if one.time_s > killed_s]

        def is_in_new_call(step: Note) -> bool:  # a survivor may still finish an old step
            return any(one.point == "restored" and one.time_s < step.time_s for one in since())

        again = self.wait_step(is_in_new_call)
        ends_s = [max(one.time_s for one in since() if one.point == end) for end in [*PHASES][:-1]]
        phases_s = [b - a for a, b in pairwise([killed_s, *ends_s, again.time_s])]
        recovery_s = again.time_s - killed_s - step_s
        if self.is_torchrun:
            return Kill(recovery_s, recovery_s, phases_s)
        reached = before.step + (killed_s - before.time_s) / step_s
        after = self.wait_step(lambda one: one.time_s > again.time_s and one.step > reached + 10)
        lost_s = after.time_s - before.time_s - step_s * (after.step - before.step)
        return Kill(recovery_s, lost_s, phases_s)

    def _kill(self, newest: Note, step_s: float) -> float:
        """Let the last rank die, and return when it has."""

        def noted(point: str) -> list[Note]:
            notes = read_notes(self._out)
            return [one for one in notes if (one.point, one.rank) == (point, self._last_rank)]

        if self.is_torchrun:
            (self._out / f"die-at-{newest.step + 12 + int(0.5 / step_s)}").touch()
            return self.wait_for(lambda: noted("dying"), "its checkpoint")[0].time_s
        time.sleep(random.uniform(0, 10 * step_s))
        killed_s = time.monotonic()
        os.kill(noted("restored")[-1].pid, signal.SIGKILL)
        return killed_s


def run(launcher: str, workload: list[str], args: argparse.Namespace) -> tuple[Healthy, Kill]:
    """Measure one job, and print its figures. The kills of resilient-run are averaged."""
    with harness.scratch() as top, closing(Job(launcher, args.ranks, workload, top / "job")) as job:
        healthy = job.measure(args.seconds)
        kills = [job.kill(healthy.step_s) for _ in range(1 if job.is_torchrun else args.kills)]
    recoveries_s, losses_s, phases_s = zip(*kills, strict=True)
    kill = Kill(mean(recoveries_s), mean(losses_s), list(map(mean, zip(*phases_s, strict=True))))
    named = zip(PHASES.values(), kill.phases_s, strict=True)
    print(
        f"  {launcher:13} step {1e3 * healthy.step_s:.2f} ms, "
        f"longest stall {healthy.stall_s:.2f} s, "
        f"host {healthy.host_bytes / 1e9:.1f} GB, GPU {healthy.gpu_bytes / 1e9:.1f} GB\n"
        f"  {'':13} recovery {kill.recovery_s:.2f} s, time lost {kill.lost_s:.2f} s "
        f"({', '.join(f'{name} {seconds:.2f}' for name, seconds in named)})",
        flush=True,
    )
    return healthy, kill


def main() -> None:
    parser = harness.parser_for(__doc__)
    for name, values in CHOICES.items():
        parser.add_argument(f"--{name}", nargs="+", choices=values, default=list(values))
    parser.add_argument("--ranks", type=int, default=torch.cuda.device_count())
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument(
        "--tiny", action="store_true", help="only try this program, as on the emulator"
    )
    args = parser.parse_args()
    if not torch.cuda.device_count():
        parser.error("torch sees no GPU")
    if args.ranks == 1:
        print("One rank has no collectives and no survivors. With --ranks 3, ranks share the GPU.")
    failed = []
    for names in product(*(getattr(args, option) for option in CHOICES)):
        chosen = zip(CHOICES.values(), names, strict=True)
        workload = [word for values, name in chosen for word in values[name]]
        if args.tiny:
            workload = ["llama-tiny", "--length=8", *workload[1:]]
        print(f"{', '.join(names)}, {args.ranks} ranks" + " (TINY MODEL)" * args.tiny, flush=True)
        try:
            plain, restart = run("torchrun", workload, args)
            ours, kill = run("resilient-run", workload, args)
        except SystemExit as failure:  # the other jobs are still of use
            print(failure, file=sys.stderr)
            failed.append(", ".join(names))
            continue
        print(
            f"  healthy step {100 * (ours.step_s / plain.step_s - 1):+.2f} % (goal: 1 %), recovery "
            f"{kill.recovery_s / restart.recovery_s:.2f} of a restart (goal: 0.2), time lost "
            f"{kill.lost_s / restart.lost_s:.2f}"
        )
    if failed:
        sys.exit(f"these jobs have failed: {'; '.join(failed)}")


if __name__ == "__main__":
    main()
