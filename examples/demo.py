"""Kills ranks of a small language model under torchrun and under resilient-run, and compares them.

    python examples/demo.py
    diff examples/demo_torchrun.py examples/demo_resilient.py

A run under torchrun without a fault gives the right parameters. Then the same kills hit one run
under each launcher. Both write checkpoints at the same interval. All figures come from the step log
that the training scripts write. The demo fails if resilient-run ends with other parameters.

The demo always trains on the CPU. With two ranks, the sum of the gradients does not depend on the
order of its terms, so a correct run ends with the same bits.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import psutil
import torch
from demo_shared import CONTEXT, LanguageModel

CHECKPOINT_EVERY = 20
# The rank that is killed, by step. Each kill comes halfway between two checkpoints, which is the
# average case for torchrun.
KILLS = {130: 1, 270: 0}
SHOW_EVERY = 100
HERE = Path(__file__).resolve().parent
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Record(NamedTuple):
    """A line of the step log, which a rank writes between its forward and its backward pass."""

    step: int
    rank: int
    loss: float
    time_s: float
    is_killed: bool


class Run(NamedTuple):
    records: list[Record]
    parameters: dict[str, torch.Tensor]


def train(directory: Path, kills: dict[int, int], launcher: str, *arguments: str) -> Run:
    """Run a job in a new directory, and tell what happens to it."""
    arguments = ("--standalone", "--nproc-per-node=2", *arguments)
    print(f"$ {launcher} {' '.join(arguments).replace(str(HERE), HERE.name)}")
    directory.mkdir()
    (directory / "steps.jsonl").touch()
    for step, rank in kills.items():
        (directory / f"kill-rank-{rank}-at-step-{step}").touch()
    environment = {
        **os.environ,
        # The environment of this Python may not be activated.
        "PATH": sysconfig.get_path("scripts") + os.pathsep + os.environ.get("PATH", ""),
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": "1",
        "TMPDIR": str(directory),
        "PET_LOCAL_ADDR": "127.0.0.1",  # the name of this machine may have no address
        # Without this setting, a restart of torchrun may read the keys of the previous attempt.
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    }
    with (directory / "output.txt").open("w") as output:
        job = subprocess.Popen(
            [launcher, *arguments],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,  # Ctrl-C reaches only the demo, which then ends the job
        )
    records: list[Record] = []
    try:
        for record in follow(directory / "steps.jsonl", job):
            tell(record, records)
            records.append(record)
    finally:
        if job.poll() is None:
            kill_all(job)
    if job.returncode != 0:
        printed = (directory / "output.txt").read_text()
        sys.exit(f"{printed}\ndemo: {launcher} has ended with exit code {job.returncode}")
    return Run(records, torch.load(directory / "model.pt"))


def follow(log: Path, job: subprocess.Popen[bytes]) -> Iterator[Record]:
    """Yield the records of a step log as they appear, until the job has ended."""
    rest, is_running = "", True
    with log.open() as file:
        while is_running:
            time.sleep(0.1)
            is_running = job.poll() is None
            *lines, rest = (rest + file.read()).split("\n")
            yield from (Record(*json.loads(line)) for line in lines)


def kill_all(job: subprocess.Popen[bytes]) -> None:
    """Kill a launcher and all its processes, and wait until they can write no more files."""
    launcher = psutil.Process(job.pid)
    launcher.suspend()  # or it would replace the ranks
    processes = [*launcher.children(recursive=True), launcher]
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    job.wait()
    psutil.wait_procs(processes, timeout=1)


def tell(record: Record, earlier: list[Record]) -> None:
    """Print a line if this record shows a kill, the end of a recovery, or a round step."""
    own = [other for other in earlier if other.rank == record.rank]
    if record.is_killed:
        print(f"  step {record.step:3}  rank {record.rank} is killed with SIGKILL")
    elif own and own[-1].is_killed:
        pause_s = record.time_s - own[-1].time_s
        print(f"  step {record.step:3}  the training continues here, {pause_s:.1f} s later")
    elif record.rank == 0 and record.step % SHOW_EVERY == 0:
        print(f"  step {record.step:3}  loss {record.loss:.4f}")


def time_lost_s(records: list[Record]) -> float:
    """Return the sum of the times from each kill to the next new step, each less a usual step."""
    reached_s = {record.step: record.time_s for record in reversed(records)}  # for the first time
    usual_s = statistics.median(b - a for a, b in pairwise(sorted(reached_s.values())))
    return sum(reached_s[its.step + 1] - its.time_s - usual_s for its in records if its.is_killed)


def num_repeated(records: list[Record]) -> int:
    """Return how many steps a rank has begun again, including those that a kill interrupted."""
    counts = Counter((record.step, record.rank) for record in records)
    return sum(max(counts[step, 0], counts[step, 1]) - 1 for step in {step for step, _ in counts})


def is_equal(run: Run, other: Run) -> bool:
    return all(torch.equal(its, other.parameters[name]) for name, its in run.parameters.items())


def write(model: LanguageModel, beginning: str, length: int) -> str:
    """Return the beginning and the characters with which the model continues it."""
    chars = list(beginning.encode())
    while len(chars) < length:
        logits = model(torch.tensor([chars[-CONTEXT:]]))[0, -1]
        chars.append(int(torch.multinomial((2 * logits).softmax(0), 1)))
    return bytes(chars).decode()


def stop(number: int, _frame: object) -> None:
    """Leave through the clean-up code, which a second Ctrl-C must not interrupt."""
    for other in STOP_SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    sys.stdout.reconfigure(line_buffering=True)
    model = LanguageModel()
    size = sum(parameter.numel() for parameter in model.parameters())
    print(f"A language model with {size:,} parameters learns from Python's built-in help.")
    print(f"It trains three times on two ranks, with a checkpoint every {CHECKPOINT_EVERY} steps.")
    plain = (str(HERE / "demo_torchrun.py"), str(CHECKPOINT_EVERY))
    with tempfile.TemporaryDirectory(prefix="demo-") as base:
        print("\n1. Nothing fails. This run gives the right parameters.")
        unbroken = train(Path(base, "1"), {}, "torchrun", *plain)
        print("\n2. Ranks are killed. torchrun starts all ranks again, from the last checkpoint.")
        theirs = train(Path(base, "2"), KILLS, "torchrun", "--max-restarts=3", *plain)
        print("\n3. The same ranks are killed. A spare takes over, with the state from memory.")
        checkpoints = ("--checkpoint-dir=ckpt", f"--checkpoint-every={CHECKPOINT_EVERY}")
        converted = str(HERE / "demo_resilient.py")
        ours = train(Path(base, "3"), KILLS, "resilient-run", *checkpoints, converted)

    model.load_state_dict(ours.parameters)
    print(f'\nAfter this short training, the model writes:\n  "{write(model, "The ", 80)}"\n')
    print("A step that a kill has interrupted counts as repeated.\n")
    row = "{:<15}{:>7}{:>11}{:>16}  {}".format
    print(row("", "kills", "time lost", "steps repeated", "parameters"))
    for name, run in (("unbroken", unbroken), ("torchrun", theirs), ("resilient-run", ours)):
        num_kills = sum(record.is_killed for record in run.records)
        lost = f"{time_lost_s(run.records):.1f} s"
        verdict = "bitwise identical" if is_equal(run, unbroken) else "DIFFERENT"
        verdict = "the reference" if run is unbroken else verdict
        print(row(name, num_kills, lost, num_repeated(run.records), verdict))
    if not is_equal(ours, unbroken):
        sys.exit("demo: resilient-run has ended with other parameters than the unbroken run")


if __name__ == "__main__":
    main()
