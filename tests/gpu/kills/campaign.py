"""Kills ranks at random moments on emulated GPUs, and compares each recovery with plain torchrun.

The GPUs lag behind their hosts, some ranks hear late of each abort, and an aborted collective
delivers zeros, stale data or random bytes. After each fault, each rank must have the bits that it
has under torchrun at the same step. So must each section and each value of `job.log`, and each step
must have the same samples. A seed repeats the choices, but the moments depend on the machine.
"""

import argparse
import itertools
import json
import os
import shutil
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.gpu import IS_EMULATED
from tests.gpu.kills.orders import KillOrder, read_notes
from tests.jobs.launcher.harness import Launcher, event_of
from tests.support.seeds import SEED
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer, start_server

SCRIPT = Path(__file__).with_name("script.py")
HABITS = (
    "ddp log",
    "ddp foreach saves",
    "fsdp log lag",
    "ddp scaler accumulate kept",
    "ddp sgd sections lag",
    "fsdp accumulate sections",
    "ddp after log",
    "fsdp after sections kept",
    "hsdp accumulate log",
    "tensor after lag",
    "pipeline sections",
    "ddp scaler seldom",
    "ddp sgd average seldom after",
    "ddp foreach average scaler after sections",
)
"""The kinds of jobs; see script.py."""
COMMITS = "auto", "all"
FALSE_ALARMS = "killing rank", "have begun to differ", "NaN", "CheckpointCorrupt"
"""Signs that garbage has passed the vote, and that only a later check has saved the bits."""
MAX_FAULTS_IN_JOB = 50
COUNTS = (
    "faults",
    "kills",
    "faults after counted steps",  # the newest step of a survivor had no checkpoint
    "faults in checkpoints",  # a survivor had read its state, and the ranks had not voted yet
    "bad verdicts before the abort",  # ranks that got one before they had begun any abort
    "split verdicts",  # votes whose verdict was good on one rank, and bad on another one
    "returns to checkpoints",  # faults after which a confirmed step was repeated
    "repeated steps",  # of these faults
    "compared states",
)


class KillResult(NamedTuple):
    """What has happened in a job.

    Attributes:
        wrong: the values that differ from those of torchrun, the earliest first.
        error: is set if the job has failed, has stood still, or has lost a survivor.
        resumed: the first step of each generation.
    """

    counts: Counter[str]
    wrong: list[str]
    error: str
    resumed: list[int]


def with_commits(habits: Sequence[str], commits: Sequence[str] = COMMITS) -> list[str]:
    """Return each kind of job with each of these values of `--commits`."""
    return [f"{kind} all" if value == "all" else kind for kind in habits for value in commits]


def orders_for(
    num_faults: int, seed: int, habits: Sequence[str], mutant: str = ""
) -> list[KillOrder]:
    """Divide the faults evenly among jobs of these kinds."""
    kinds = list(habits) * -(-num_faults // (MAX_FAULTS_IN_JOB * len(habits)))
    return [
        KillOrder(kind, len(range(index, num_faults, len(kinds))), 1000 * seed + index, mutant)
        for index, kind in enumerate(kinds[:num_faults])
    ]


def run(order: KillOrder, out: Path) -> KillResult:
    """Run a job, and then torchrun for as many steps. Both write into this empty directory."""
    error, num_kills = _run_with_faults(order, out)
    if not (facts := read_notes(out / "resilient", "fact")):
        return KillResult(Counter(), [], error or "the job has made no step", [])
    torchrun(SCRIPT, "torchrun", out, json.dumps(order), num_ranks=order.num_ranks)
    resumed = {fact["generation"]: fact["step"] for fact in reversed(facts)}
    counts = _count(out / "faults", resumed)
    counts.update({"kills": num_kills, "compared states": sum("rate" in fact for fact in facts)})
    if not error and counts["faults"] != order.num_faults:
        error = f"the job has recovered {counts['faults']} times"
    wrong = list(_differences(facts + _logged(out), read_notes(out / "torchrun", "fact")))
    return KillResult(counts, wrong, error, [step for _, step in sorted(resumed.items())])


def _run_with_faults(order: KillOrder, out: Path) -> tuple[str, int]:
    """Return the error of the job or "", and the number of ranks that SIGKILL has ended."""
    options = ["--standalone", f"--nproc-per-node={order.num_ranks}"]
    options += ["--slow-ranks=off"]
    options += ["--hang-timeout=off"]  # the test's clock finds a hang
    options += ["--commits=all"] if order.has("all") else []
    if order.windows:  # in a step with a checkpoint, the hosts would wait for their GPUs
        options += ["--memory-checkpoint-every=1000"]
    options += ["--replace=no"] if order.has("shrink") else []
    with closing(WarmServer()) as warm:
        launcher = Launcher(warm, out)
        env = {"EMULATOR_LAG_US": "50" if order.has("lag") else "0"}
        job = launcher(*options, SCRIPT, "resilient", out, json.dumps(order), env=env)

        def progress() -> object:
            return job.status, len(read_notes(out / "faults", "left"))

        try:
            while (before := progress())[0] is None:
                wait_until(lambda: progress() != before, "the next fault", wakes=warm)
            assert job.status == 0, f"the job has ended with {job.status}"
            ends = [event_of(line) for line in job.events("WorkerExited")]
            statuses = Counter(end["status"] for end in ends if end["step"])  # without the spares
            assert statuses.keys() <= {0, -9}, f"a survivor is lost: {statuses}"
            for text in FALSE_ALARMS:
                assert text not in job.stderr, f"the job has said {text!r}"
            return "", statuses[-9]
        except AssertionError as error:
            return f"{error}\n{job.stderr[-3000:]}", 0
        finally:
            launcher.clean_up()


def _logged(out: Path) -> list[dict]:
    """Return the values of `job.log` as facts."""
    texts = (path.read_text() for path in out.glob("run0/logs/*/metrics/*.jsonl"))
    lines = (json.loads(line) for text in texts for line in text.split("\n")[:-1])
    return [{"place": "log", **line.pop("values"), **line} for line in lines]


def _differences(facts: list[dict], of_torchrun: list[dict]) -> Iterator[str]:
    right = {(fact["place"], fact["step"], fact["rank"]): fact for fact in of_torchrun}
    for fact in facts:
        expected = right.get((fact["place"], fact["step"], fact["rank"]), {})
        if names := [key for key in fact if key != "generation" and fact[key] != expected.get(key)]:
            where = "generation {generation}, rank {rank}, step {step}, {place}".format(**fact)
            yield f"{where}: {', '.join(names)}"
    if any(place == "log" for place, _, _ in right) and facts[-1]["place"] != "log":
        yield "job.log has written nothing"


def _count(path: Path, resumed: dict[int, int]) -> Counter[str]:
    """Count what the ranks have noted about each fault; see faults.py."""
    counts, by_generation = Counter(), defaultdict(list)
    for note in read_notes(path, "left"):
        by_generation[note["generation"]].append(note)
    for struck, generation in itertools.pairwise(sorted(resumed)):
        notes = by_generation[struck]
        good, bad = ({tuple(v) for note in notes for v in note[key]} for key in ("good", "bad"))
        # A good verdict in a step shows that all ranks have confirmed the step before.
        num_repeated = max(0, max(good, default=(0,))[0] - resumed[generation])
        counts["faults"] += 1
        counts["faults after counted steps"] += any(note["is_counted"] for note in notes)
        counts["faults in checkpoints"] += any(note["is_in_checkpoint"] for note in notes)
        counts["bad verdicts before the abort"] += sum(note["was_misled"] for note in notes)
        counts["split verdicts"] += bool(good & bad)
        counts["returns to checkpoints"] += num_repeated > 0
        counts["repeated steps"] += num_repeated
    return counts


def describe(counts: Counter[str]) -> str:
    return ", ".join(f"{counts[name]} {name}" for name in COUNTS)


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.gpu.kills", description=__doc__)
    add = parser.add_argument
    add("--kills", type=int, default=100, help="without the second kills of some faults")
    add("--seed", type=int, default=SEED)
    add("--habits", nargs="+", help="kinds of jobs, such as 'fsdp log'")
    add("--commits", nargs="+", choices=COMMITS, default=COMMITS, help="default: both")
    add("--mutant", default="", choices=("vote", "guard"), help="leave this out")
    add("--jobs", type=int, default=2, help="at a time")
    add("--logs", type=Path, default=ROOT / "build" / "kills", help="for the jobs that are wrong")
    options = parser.parse_args()
    if not IS_EMULATED:
        parser.error("run `make gpu-venv`, and use .venv-emulator/bin/python")
    total, num_wrong = Counter(), 0
    with ExitStack() as stack:
        base = os.environ["TMPDIR"] = stack.enter_context(tempfile.TemporaryDirectory(prefix="rt-"))
        pool, jobs = ThreadPoolExecutor(options.jobs), {}
        stack.callback(pool.shutdown, cancel_futures=True)
        stack.callback(stack.enter_context(start_server()).kill)  # this also ends the jobs
        habits = with_commits(options.habits or HABITS, options.commits)
        for order in orders_for(options.kills, options.seed, habits, options.mutant):
            out = Path(tempfile.mkdtemp(prefix=f"{order.seed}-", dir=base))
            jobs[pool.submit(run, order, out)] = order, out
        for job in as_completed(jobs):
            (order, out), result = jobs[job], job.result()
            word = "WRONG" if result.wrong else "FAILED" if result.error else "right"
            print(f"{word}: {order.habits}: {describe(result.counts)}", flush=True)
            total += result.counts
            if word != "right":
                num_wrong += 1
                kept = options.logs / out.name
                shutil.copytree(out, kept, symlinks=True, ignore=shutil.ignore_patterns("*.sock"))
                print(*result.wrong[:4], result.error, f"see {kept}", sep="\n", flush=True)
    print(f"{len(jobs) - num_wrong} of {len(jobs)} jobs are right: {describe(total)}")
    return int(num_wrong > 0 or not total["kills"])
