"""Measures how many steps a sharded job repeats when it loses a node.

Two nodes with one rank each train 31M parameters with FSDP2, and a third is a standby node. All run
on this machine. Each step begins with a wait, which leaves the processor idle as a GPU does. When
the interval of the copies has settled, all processes of one node are killed at a random moment. A
new standby node then starts, and the job trains on until the next kill.

The repeated steps depend on the rate of faults that the job expects. The job is told the rate of
this benchmark, which is about one fault in 40 s. A job with rare faults repeats far more steps.

The time lost is the delay of the step after the one with the kill, so it includes repeated steps.
torchrun trains without faults, for the bits and for the time of a healthy step. That time is a mean
over the steps before the first kill, because a median would hide the copies. With `--kills 0
--wait-s 0`, it shows what the copies cost if no core is idle.
"""

import itertools
import random
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

from bench.harness import (
    LocalNodes,
    command_of,
    logged_events,
    parser_for,
    run,
    scratch,
)

WORKLOAD = Path(__file__).with_name("lost_shards_workload.py")
TIMEOUT_S = 1800.0


def step_times_s(out: Path, steps: range) -> list[float]:
    began_s = {its.step: its.time_s for its in reversed(logged_events(out, "batch"))}
    return [began_s[step + 1] - began_s[step] for step in steps]


def lose_node(job: LocalNodes, step: int, healthy: range) -> tuple[int, float]:
    """Kill a node soon after this step. Return the repeated steps, and the seconds lost."""
    job.start_node()
    job.wait_step(step)
    step_s = statistics.fmean(step_times_s(job.out, healthy))
    time.sleep(random.uniform(0, step_s))
    killed_s = time.monotonic()
    job.kill_node(1)
    job.wait(lambda: logged_events(job.out, "entered")[-1].time_s > killed_s)
    entered_s = min(
        its.time_s for its in logged_events(job.out, "entered") if its.time_s > killed_s
    )
    last = [its for its in logged_events(job.out, "batch") if its.time_s < entered_s][-1]
    job.wait_step(last.step + 1)
    after = [its for its in logged_events(job.out, "batch") if its.time_s > entered_s]
    lost_s = min(its.time_s for its in after if its.step > last.step) - last.time_s - step_s
    num_repeated = max(last.step - after[0].step, 0)
    print(f"kill in step {last.step}: {num_repeated} repeated, {lost_s:.1f} s lost", flush=True)
    return num_repeated, lost_s


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--settle", type=int, default=40, help="steps before the first kill")
    parser.add_argument("--wait-s", type=float, default=0.5, help="in each step")
    parser.add_argument("--tokens", type=int, default=8, help="of each rank in each step")
    parser.add_argument("--time-between-faults", type=float, default=40, help="in seconds")
    args = parser.parse_args()
    print(f"the job expects a fault every {args.time_between_faults:g} s", flush=True)
    rate = f"--time-between-faults={args.time_between_faults}"
    # The surviving rank keeps its measurements, so the interval settles sooner after a recovery.
    gaps = [random.randrange(16, 28) for _ in range(args.kills)]
    kill_steps = [args.settle - 16 + its for its in itertools.accumulate(gaps)]
    num_steps, healthy = max([args.settle, *kill_steps]) + 4, range(args.settle // 2, args.settle)
    script = [str(WORKLOAD), f"--steps={num_steps}", f"--tokens={args.tokens}"]
    script.append(f"--wait-s={args.wait_s}")
    with scratch() as directory:
        job = LocalNodes(
            directory / "resilient-run", [rate, *script, f"--waiting-steps={num_steps}"]
        )
        try:
            job.start_node()
            job.wait(lambda: "this node leads" in job.output())
            job.start_node()
            job.wait_step(0)
            losses = [lose_node(job, step, healthy) for step in kill_steps]
            job.wait(lambda: job.agents[0].poll() == 0)
        finally:
            while job.agents:
                job.kill_node(0)
        plain = directory / "torchrun"
        script += ["--plain", f"--waiting-steps={args.settle}", f"--out={plain}"]
        command = [*command_of("torchrun"), "--nproc-per-node=2", *script]
        run(command, plain, timeout_s=TIMEOUT_S, CUDA_VISIBLE_DEVICES="")
        report(job.out, plain, losses, healthy)


def report(ours: Path, plain: Path, losses: Sequence[tuple[int, float]], healthy: range) -> None:
    if losses:
        num_repeated, lost_s = map(statistics.fmean, zip(*losses, strict=True))
        print(f"mean of {len(losses)} kills: {num_repeated:.1f} repeated, {lost_s:.1f} s lost")
    for out in (ours, plain):
        times_s = step_times_s(out, healthy)
        error_s = statistics.stdev(times_s) / len(times_s) ** 0.5
        print(f"healthy step with {out.name}: {statistics.fmean(times_s):.3f} ± {error_s:.3f} s")
    compare_bits(ours, plain)


def compare_bits(ours: Path, plain: Path) -> None:
    digests = [
        {its.rank: its.digest for its in logged_events(out, "ended")} for out in (ours, plain)
    ]
    if digests[0] != digests[1] or not digests[0]:
        raise SystemExit("the final parameters differ from those of torchrun")
    print("the final parameters have the same bits as with torchrun")


if __name__ == "__main__":
    main()
