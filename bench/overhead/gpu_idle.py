"""Computes what a healthy step would cost on H100 GPUs, against torchrun. It needs the emulator.

Two ranks run gpu_workload.py under each launcher. All times are those of the emulator's clock:
the work of the host is measured on this processor, and that of the GPU is modelled from the real
sizes. docs/internals/emulator.md has the model.

A job would make a memory checkpoint only after hundreds of steps. Here it makes one every few
steps, but still chooses its interval. The *mean step* is the mean of the usual steps, plus the cost
of a copy divided by this interval. The slower rank counts. The 95 % intervals show the variation
within the jobs, and not the error of the model.

With `--commits all`, each step has a checkpoint, so a usual step includes its cost.

* *Kernels* and *idle* divide the extra time of a usual step: the GPU runs our kernels, or nothing.
* *Host* is the work of the host in a usual step. It is free as long as the GPU has more to do.
* *Waits* are those that leave the GPU without work.
"""

import argparse
import importlib.util
import json
import math
import os
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

from bench.harness import ROOT, command_of, parser_for, run, scratch

NUM_WARM_STEPS = 12  # DDP itself waits for the GPU in its first ten steps
NUM_DISTURBED_STEPS, NUM_USUAL_STEPS = 5, 4  # after each copy
# These steps avoid the checks at each power of two, whose share of a long job is negligible.
COPIES = 21, 36, 45, 54, 69, 78, 87, 96, 105, 114
STUDENT_T = {2: 12.7, 3: 4.3, 4: 3.2, 5: 2.8, 6: 2.6}  # by the number of values


class Case(NamedTuple):
    title: str
    model: str
    step_s: float
    num_copies: int
    options: tuple[str, ...] = ()


# A job needs about ten copies to reach its interval, which at most doubles with each of them.
CASES = {
    "resnet": Case("ResNet-50, DDP", "resnet", 0.03, 10),
    "1b": Case("1B, DDP", "1b", 0.15, 10),
    "llama": Case("Llama-8B, FSDP2", "llama", 2.5, 4),
}
Facts = dict[str, Any]


def train(case: Case, args: argparse.Namespace, plain: Facts | None) -> list[Facts]:
    """Return what each rank has logged: under torchrun, or else with the kernels of that job."""
    with scratch() as directory:
        out, copies = directory / "out", COPIES[: case.num_copies]
        script = [
            "--nproc-per-node=2",
            f"--log-dir={out / 'logs'}",
            str(Path(__file__).with_name("gpu_workload.py")),
        ]
        script += [case.model, f"--out={out}", f"--shards={args.shards}"]
        script += [f"--optimizer={args.optimizer}"]
        if plain is None:
            command = [*command_of("torchrun"), *script, f"--step-s={case.step_s}"]
            command += [f"--steps={NUM_WARM_STEPS + len(copies) * NUM_USUAL_STEPS}"]
        else:
            command = [*command_of("resilient-run"), "--max-restarts=0", *case.options]
            command += [f"--commits={args.commits}", *script, f"--loop={args.loop}"]
            command += [f"--product-s={plain['product_s']}"]
            command += ["--copies", "12", *map(str, copies)] * (args.commits == "auto")
            command += [f"--steps={copies[-1] - 1 + NUM_DISTURBED_STEPS + NUM_USUAL_STEPS}"]
        path = os.pathsep.join(map(str, (args.checkout, args.checkout / "launcher")))
        gpus = {"EMULATOR_MEMORY_MIB": "81920", "EMULATOR_HOST_SPEED": str(args.host_speed)}
        run(command, out, timeout_s=900, PYTHONPATH=path, **gpus)
        return [json.loads(path.read_text()) for path in sorted(out.glob("rank-*.json"))]


def per_step(facts: Facts, first: int, end: int) -> dict[str, float]:
    old, new = facts["readings"][first], facts["readings"][end]
    return {name: (new[name] - old[name]) / (end - first) for name in new}


def error_of(values: list[float]) -> float:
    return STUDENT_T.get(len(values), 2.4) * stdev(values) / math.sqrt(len(values))


def compare(ours: Facts, plain: Facts) -> tuple[float, dict[str, str]]:
    """Return the mean step of one rank, and its row of the table."""
    ends = range(NUM_WARM_STEPS, len(plain["readings"]), NUM_USUAL_STEPS)
    theirs = [per_step(plain, *span) for span in pairwise(ends)]
    usual, copies_ns, means_ns = [], [], []
    for step in COPIES[: len(theirs)]:
        if step not in ours["copies"]:
            raise SystemExit(f"the job has made no copy at step {step}, but at {ours['copies']}")
        first = step - 1  # a copy begins before the reading of its step
        end = first + NUM_DISTURBED_STEPS + NUM_USUAL_STEPS
        usual.append(per_step(ours, first + NUM_DISTURBED_STEPS, end))
        usual_ns = usual[-1]["device_ns"]
        copies_ns.append((per_step(ours, first, end)["device_ns"] - usual_ns) * (end - first))
        is_included = step + 1 in ours["copies"]
        means_ns.append(usual_ns + (0 if is_included else copies_ns[-1] / ours["interval"]))
    a, b = ({key: fmean(span[key] for span in job) for key in job[0]} for job in (usual, theirs))
    more = {name: a[name] - b[name] for name in a}
    error_ns = math.hypot(error_of(means_ns), error_of([span["device_ns"] for span in theirs]))
    mean_ns, percent_ns = fmean(means_ns), b["device_ns"] / 100
    host_ms = [(job["host_ns"] - job["blocked_ns"]) / 1e6 for job in (a, b)]
    return mean_ns, {
        "torchrun, ms": f"{b['device_ns'] / 1e6:.1f}",
        "its idle, ms": f"{(b['device_ns'] - b['kernels_ns']) / 1e6:.1f}",
        "mean step, %": f"{mean_ns / percent_ns - 100:+.2f} ± {error_ns / percent_ns:.2f}",
        "kernels, ms": f"{more['kernels_ns'] / 1e6:+.2f}",
        "idle, ms": f"{(more['device_ns'] - more['kernels_ns']) / 1e6:+.2f}",
        "a copy, ms": f"{fmean(copies_ns) / 1e6:.0f} ± {error_of(copies_ns) / 1e6:.0f}",
        "interval": str(ours["interval"]),
        "host (torchrun), ms": "{:.0f} ({:.0f})".format(*host_ms),
        "waits": f"{a['num_drains'] + a['num_fresh_waits']:.2g}",
    }


def main() -> None:
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--jobs", nargs="+", choices=CASES, default=list(CASES), help="default: all")
    add("--optimizer", choices=("fused", "foreach"), default="fused", help="default: fused")
    add("--shards", type=int, choices=(8, 32, 128), default=8, help="of Llama-8B; default: 8")
    add("--commits", choices=("auto", "all"), default="auto", help="default: auto")
    add("--loop", choices=("loader", "commit"), default="loader", help="default: loader")
    add("--host-speed", type=int, default=1, help="assume a processor this many times as fast")
    add("--checkout", type=Path, default=ROOT, help="measure `resilient` from this other tree")
    args = parser.parse_args()
    if importlib.util.find_spec("gpu_emulator") is None:
        parser.error("this needs the emulator: run `make bench-gpu` on a machine without a GPU")
    args.checkout = args.checkout.resolve()
    os.chdir(args.checkout)  # `python -m` prefers the packages of the current directory
    plain: dict[str, list[Facts]] = {}
    for index, case in enumerate(map(CASES.__getitem__, args.jobs)):
        theirs = plain[case.model] = plain.get(case.model) or train(case, args, None)
        _, row = max(map(compare, train(case, args, theirs[0]), theirs), key=lambda pair: pair[0])
        if not index:
            print(f"| job | {' | '.join(row)} |\n{'|---' * (len(row) + 1)}|")
        print(f"| {case.title} | {' | '.join(row.values())} |", flush=True)


if __name__ == "__main__":
    main()
