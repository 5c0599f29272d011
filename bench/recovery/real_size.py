"""Measures what the death of a rank costs at a real size, with resilient-run and with torchrun.

Both launchers run transformer.py, one after the other. The last rank is killed several times, at
the same random moments of a step for both. The benchmark fails unless both end with the same
parameters and optimizer state. It prints a table with these columns, as means over the kills:

* *Healthy step* is the median of the last steps before the first kill. *Between steps* is the part
  of it from the end of the optimizer step to the next batch, in which the step is committed.
* *Recovery* is the time from the kill until all ranks have committed a step, minus a healthy step.
* *Time lost* is the delay that the job has three steps after the step of the kill. It includes the
  interrupted step, repeated steps, and steps that are slower after the recovery.
* The memory of a *rank* is the peak of its private memory. That of the *node* includes all
  processes of the job, and their shared memory. Both are sampled, so a short peak can be missed.
* On GPUs, a table has the peak of the memory that torch has allocated. The emulator also counts the
  bytes that all ranks copy to or from the host in the recovery. Its times are never printed.

A kill in the optimizer step of FSDP2 repeats many steps, but is too rare for a few kills to show
its weight. random_kills.py counts these.

The factors in brackets compare with torchrun, which has the same settings of `malloc`.
"""

import argparse
import functools
import importlib.util
import itertools
import os
import random
import statistics
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from bench.harness import (
    FRESH_STORE,
    TRANSFORMER,
    Event,
    command_of,
    logged_events,
    parser_for,
    run,
    scratch,
)

KINDS = {"ddp": "DDP", "fsdp": "FSDP2", "trainer": "Trainer", "adapt": "Trainer, --adapt"}
POINTS = ("entered", "built", "protected", "first batch", "forward", "backward", "commit")
NUM_HEALTHY_STEPS, NUM_LATER_STEPS = 5, 3
STEPS_PER_KILL = NUM_LATER_STEPS + 1
IS_EMULATED = importlib.util.find_spec("gpu_emulator") is not None
TIMEOUT_S, SAMPLE_EVERY_S = 1200, 0.1
GB = 1e9


class Sample(NamedTuple):
    """The memory of the job at one moment, in bytes. `rank` is that of the largest process."""

    time_s: float
    rank: int
    node: int
    shared: int


def descendants(pid: int) -> list[int]:
    """Return the processes below this one, each before its own children."""
    children = []
    with suppress(OSError):  # the process has ended
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [its for child in map(int, children) for its in (child, *descendants(child))]


def private_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) * 1024


@functools.cache
def inherited_bytes(pid: int, period: int) -> int:
    """Return the part of the private memory that counts for other processes, after a fork.

    The kernel visits every page for this. So it is read only once in each period.
    """
    sizes = Path(f"/proc/{pid}/smaps_rollup").read_text().split()
    whole, own = (int(sizes[sizes.index(name) + 1]) for name in ("Anonymous:", "Pss_Anon:"))
    return (whole - own) * 1024


def watch_memory(samples: list[Sample], stop: threading.Event) -> None:
    """Sample the descendants of this process. A page that several of them map counts once."""
    while not stop.wait(SAMPLE_EVERY_S):
        now_s, pids = time.monotonic(), descendants(os.getpid())
        with suppress(OSError, IndexError, ValueError):  # a process has ended
            private = [private_bytes(pid) for pid in pids]
            inherited = sum(inherited_bytes(pid, int(now_s / 10)) for pid in pids)
            files = [its.path for its in os.scandir(f"/proc/{pids[0]}/fd")]  # of the launcher
            in_memory = [os.stat(its) for its in files if os.readlink(its).startswith("/memfd:")]
            shared = sum({its.st_ino: its.st_blocks * 512 for its in in_memory}.values())
            samples.append(Sample(now_s, max(private), sum(private) - inherited + shared, shared))


@dataclass(frozen=True)
class Run:
    """What one job has logged, with one of its kills in view. Both lists are sorted by time."""

    launcher: str
    first_step: int
    events: list[Event]
    samples: list[Sample]
    kill: int = 0

    def kills(self) -> list[Run]:
        return [replace(self, kill=its) for its in range(len(self.at("killed")))]

    def at(self, point: str) -> list[Event]:
        return [event for event in self.events if event.point == point]

    @property
    def killed_s(self) -> float:
        return self.at("killed")[self.kill].time_s

    @property
    def healthy_batches(self) -> list[Event]:
        """The last batches of rank 0 before the step in which torchrun saves its checkpoint."""
        batches = [event for event in self.at("batch") if event.rank == 0]
        return batches[: self.first_step][-NUM_HEALTHY_STEPS - 1 :]

    @property
    def recoveries(self) -> list[dict[str, Event]]:
        """For each rank, the event at which it has first passed each of POINTS after the kill."""
        found = {}
        for event in self.events:
            if event.point == "killed" and event.time_s > self.killed_s:
                break
            if event.point == "entered" and event.time_s > self.killed_s:
                found[event.rank] = {}
            if (points := found.get(event.rank)) is not None:
                batch = "commit" if "first batch" in points else "first batch"
                points.setdefault(batch if event.point == "batch" else event.point, event)
        return [points for _, points in sorted(found.items())]

    def last_before_kill(self, pid: int) -> Event | None:
        own = [its for its in self.events if its.pid == pid and its.time_s < self.killed_s]
        return own[-1] if own else None

    def costs(self) -> dict[str, float]:
        """Return the values of the columns."""
        batches, costs = self.healthy_batches, {}
        step_s = statistics.median(b.time_s - a.time_s for a, b in itertools.pairwise(batches))
        if not IS_EMULATED:
            stepped = [its for its in self.at("stepped") if its.rank == 0]
            between_s = (its.time_s - stepped[its.step - 1].time_s for its in batches[1:])
            costs = {"healthy step, s": step_s, "between steps, s": statistics.median(between_s)}
        spans = {"healthy": (0.0, batches[-1].time_s)}
        if kills := [its.costs_of_kill(step_s) for its in self.kills()]:
            costs |= {name: statistics.fmean(its[name] for its in kills) for name in kills[0]}
            spans["in the recovery"] = self.killed_s, self.at("batch")[-1].time_s
        peaks = {"rank": (self.samples, "rank"), "node": (self.samples, "node")}
        if any(event.gpu_bytes for event in self.events):
            gpu = {"GPU": ([its for its in self.events if its.point != "ended"], "gpu_bytes")}
            peaks = gpu if IS_EMULATED else peaks | gpu
        for (name, (records, field)), when in itertools.product(peaks.items(), spans):
            first_s, last_s = spans[when]
            values = [getattr(its, field) for its in records if first_s <= its.time_s <= last_s]
            costs[f"{name} {when}, GB"] = max(values, default=0) / GB
        return costs

    def costs_of_kill(self, step_s: float) -> dict[str, float]:
        armed, commits = self.at("armed")[self.kill], [its["commit"] for its in self.recoveries]
        last = [its for its in self.at("batch") if its.pid == armed.pid][-1]
        costs: dict[str, float] = {"steps repeated": max(last.step + 1 - commits[0].step, 0)}
        if IS_EMULATED:
            before = filter(None, (self.last_before_kill(its.pid) for its in commits))
            copied = sum(its.host_bytes for its in commits) - sum(its.host_bytes for its in before)
            return costs | {"through the host, GB": copied / GB}
        end = next(its for its in self.at("batch") if its.step == armed.step + NUM_LATER_STEPS)
        return costs | {
            "recovery, s": max(its.time_s for its in commits) - self.killed_s - step_s,
            "time lost, s": end.time_s - armed.time_s - NUM_LATER_STEPS * step_s,
        }

    def describe_kills(self) -> str:
        """Return the cost of each kill, because a single one with repeated steps moves the mean."""
        step_s = self.costs()["healthy step, s"]
        costs = (kill.costs_of_kill(step_s) for kill in self.kills())
        each = (f"{kill['time lost, s']:.1f} s ({kill['steps repeated']})" for kill in costs)
        return f"{self.launcher}, time lost (steps repeated): {', '.join(each)}"

    def check_reserved(self) -> None:
        """Fail if the memory checkpoints were still reserving their memory in the healthy steps."""
        began_s = self.healthy_batches[0].time_s
        early = max((its.shared for its in self.samples if its.time_s < began_s), default=0)
        late = max(
            its.shared for its in self.samples if its.time_s < self.healthy_batches[-1].time_s
        )
        if late > 1.1 * early + 1e7:
            sys.exit("the memory checkpoints were not ready in time: use a later --kill-step")


def measure(launcher: str, kind: str, layers: int, ranks: int, args: argparse.Namespace) -> Run:
    with scratch() as directory:
        out, gpus = directory / "out", directory / "gpus"
        gpus.mkdir()
        command = [*command_of(launcher), f"--nproc-per-node={ranks}", f"--log-dir={out / 'logs'}"]
        path = TRANSFORMER.with_stem("unconverted") if kind == "adapt" else TRANSFORMER
        script = [str(path), f"--kind={kind}", f"--out={out}"]
        script += [f"--layers={layers}", f"--pretrained={args.pretrained}"]
        script += [f"--steps={args.kill_step + args.kills * STEPS_PER_KILL - 1}"]
        script += [f"--tokens={args.tokens}", "--kills", *map(str, args.moments)]
        more = {"EMULATOR_DIR": str(gpus), "EMULATOR_MEMORY_MIB": "32768"}
        if launcher == "torchrun":
            command += [f"--max-restarts={args.kills}", *script, "--plain"]
            more |= FRESH_STORE
        else:
            command += [*args.options, *["--adapt"] * (kind == "adapt"), *script]
        samples: list[Sample] = []
        stop = threading.Event()
        threading.Thread(target=watch_memory, args=(samples, stop), daemon=True).start()
        run(command, out, timeout_s=TIMEOUT_S, **more)
        stop.set()
        events = sorted(logged_events(out), key=lambda event: event.time_s)
    return Run(launcher, args.kill_step, events, samples)


def row_of(costs: dict[str, float], theirs: dict[str, float]) -> dict[str, str]:
    """Return the cells for these costs, with their factors against those of torchrun."""
    row = {}
    for name, value in costs.items():
        row[name] = f"{value:.2f}"
        if round(theirs.get(name, 0), 2):
            row[name] += f" ({value / theirs[name]:.2f})"
    return row


def profile_of(job: Run) -> list[dict[str, str]]:
    """Return a row for each rank, with the seconds from the kill to each point.

    The brackets have the processor time that the process has used since the point before.
    """
    rows = []
    for rank, points in enumerate(job.recoveries):
        last = job.last_before_kill(points["entered"].pid)
        row = {"launcher": job.launcher, "rank": f"{rank}, {'survivor' if last else 'new'}"}
        for name in POINTS:
            event = points[name]
            used_s = event.processor_s - (last.processor_s if last else 0)
            row[name], last = f"{event.time_s - job.killed_s:.2f} ({used_s:.2f})", event
        rows.append(row)
    return rows


def print_table(rows: list[dict[str, str]]) -> None:
    print(f"\n| {' | '.join(rows[0])} |\n{'|---' * len(rows[0])}|")
    for row in rows:
        print(f"| {' | '.join(row.values())} |", flush=True)


def main() -> None:
    parser = parser_for(__doc__)
    add = parser.add_argument
    kinds = list(KINDS) if importlib.util.find_spec("transformers") else ["ddp", "fsdp"]
    add("--kinds", nargs="+", choices=KINDS, default=kinds, help="the last two need transformers")
    add("--layers", nargs="+", type=int, default=[12], help="default: 12, for 124M parameters")
    add("--ranks", nargs="+", type=int, default=[2], help="default: 2")
    add("--kill-step", type=int, default=21, help="of the first kill; default: 21")
    add("--kills", type=int, default=3, help="default: 3")
    add("--tokens", type=int, default=8, help="in a step of one rank; default: 8")
    add("--pretrained", default="openai-community/gpt2", help="name or directory of GPT-2")
    add("--profile", action="store_true", help="print when each rank has passed each point")
    add("options", nargs="*", help="after --: options of resilient-run")
    args = parser.parse_args()
    if args.kill_step <= NUM_HEALTHY_STEPS or args.kill_step.bit_count() == 1:
        parser.error(
            "--kill-step must be above 5, and no power of two, which may have a checkpoint"
        )
    if args.profile and IS_EMULATED:
        parser.error("--profile prints times, which mean nothing on the emulator")
    # Each kill has its own part of a step, so that the mean of a few of them varies less.
    parts = random.sample(range(args.kills), args.kills)
    shares = [(its + random.random()) / args.kills for its in parts]
    args.moments = [args.kill_step + i * STEPS_PER_KILL + its for i, its in enumerate(shares)]
    rows = []
    try:
        for kind, layers, ranks in itertools.product(args.kinds, args.layers, args.ranks):
            print(f"{KINDS[kind]}, {layers} layers, {ranks} ranks", file=sys.stderr)
            ours = measure("resilient-run", kind, layers, ranks, args)
            if not IS_EMULATED:
                ours.check_reserved()
            theirs = measure("torchrun", kind, layers, ranks, args)
            digests = [{e.rank: e.digest for e in job.at("ended")} for job in (ours, theirs)]
            if digests[0] != digests[1] or len(digests[0]) != ranks:
                sys.exit(f"the final states differ: {digests[0]}, and {digests[1]} with torchrun")
            name = f"{KINDS[kind]}, {ours.at('ended')[0].num_params / 1e6:.0f}M, {ranks} ranks"
            for job, compared in ((ours, theirs.costs()), (theirs, {})):
                rows.append({"job": name, "launcher": job.launcher} | row_of(job.costs(), compared))
                if args.kills and not IS_EMULATED:
                    print(job.describe_kills(), file=sys.stderr)
            if args.profile and args.kills:
                print_table(
                    [row for its in ours.kills() + theirs.kills() for row in profile_of(its)]
                )
    finally:
        if rows:
            print_table(rows)


if __name__ == "__main__":
    main()
