"""Measures the recovery from SIGKILL of one of four ranks, with resilient-run and with torchrun.

The model is tiny, so this is the fixed part of the cost. real_size.py measures a large model.

Both run the same training, and lose rank 2 at the beginning of step 40. The time runs from just
before the kill until a rank commits a new step. torchrun gets a checkpoint at every step, and
restarts. It also gets a setting that keeps a restart from reading the keys of the previous attempt.

The launchers take turns, so that other load on the machine affects both. The last line is `ratio
R`, where R is the median of torchrun divided by the median of resilient-run.
"""

import statistics
from pathlib import Path

from bench.harness import (
    FRESH_STORE,
    WORKLOAD,
    command_of,
    logged_steps,
    parser_for,
    remove,
    run,
    scratch,
)
from resilient_run.report.journal import find_journal, read_journal
from resilient_run.report.summarizer import summarize

NUM_RANKS = 4
KILL_STEP = 40


def measured_s(out: Path) -> float:
    """Return the time from the kill to the first commit of a new step."""
    killed_ns = int((out / "killed").read_text())
    steps = logged_steps(out)
    after = [step.ns for step in steps if step.ns > killed_ns and step.num_steps > KILL_STEP]
    if not after:
        raise SystemExit(f"{out}: no step was committed after the kill")
    return (min(after) - killed_ns) / 1e9


def run_ours(out: Path) -> tuple[float, dict[str, float]]:
    """Return the recovery time and the time of each phase, in seconds."""
    command = [*command_of("resilient-run"), f"--nproc-per-node={NUM_RANKS}"]
    command += ["--commits=all"]  # as with frequent faults, so that no step is repeated
    command += [f"--log-dir={out / 'logs'}", str(WORKLOAD), "--mode=ddp", f"--out={out}"]
    run([*command, f"--kill-step={KILL_STEP}"], out)
    (recovery,) = summarize(read_journal(find_journal(str(out / "logs")))).recoveries
    phases = {name: span_s for name, span_s in recovery.phases.items() if span_s is not None}
    total_s = measured_s(out)
    seen_s = sum(span_s for name, span_s in phases.items() if name != "detect")
    phases["detect"] = max(0.0, total_s - seen_s)  # the kill came from the rank itself
    return total_s, phases


def run_torchrun(out: Path) -> float:
    command = [*command_of("torchrun"), f"--nproc-per-node={NUM_RANKS}", "--max-restarts=3"]
    command += [str(WORKLOAD), "--mode=plain", "--checkpoint-every=1", f"--out={out}"]
    run([*command, f"--kill-step={KILL_STEP}"], out, **FRESH_STORE)
    return measured_s(out)


def spread(values: list[float]) -> str:
    low, high = min(values), max(values)
    return f"median {statistics.median(values):.3f} s (min {low:.3f}, max {high:.3f})"


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--runs", type=int, default=20, help="of each (default: 20)")
    num_runs = parser.parse_args().runs
    ours: list[float] = []
    theirs: list[float] = []
    phases: dict[str, list[float]] = {}
    with scratch() as directory:
        for number in range(num_runs):
            out = directory / f"ours-{number}"
            total_s, parts = run_ours(out)
            ours.append(total_s)
            for name, span_s in parts.items():
                phases.setdefault(name, []).append(span_s)
            remove(out)
            out = directory / f"torchrun-{number}"
            theirs.append(run_torchrun(out))
            remove(out)
            print(
                f"run {number + 1:2d} of {num_runs}: resilient-run {ours[-1]:.3f} s, "
                f"torchrun {theirs[-1]:.3f} s",
                flush=True,
            )
    print(f"\nSIGKILL of one of {NUM_RANKS} ranks at step {KILL_STEP} to the next committed step")
    print(f"resilient-run  {spread(ours)}")
    print(f"torchrun       {spread(theirs)}")
    print("phases of resilient-run, medians in ms:")
    for name in ("detect", "stop", "replace", "communicate", "set-up", "restore", "first step"):
        if name in phases:
            print(f"  {name:12s} {statistics.median(phases[name]) * 1000:7.1f}")
    print(f"ratio {statistics.median(theirs) / statistics.median(ours):.1f}")


if __name__ == "__main__":
    main()
