"""Runs many scripts, counts their outcomes, and describes those that go wrong.

python -m tests.generated --count 10000                # RESILIENT_SEED chooses the seeds
python -m tests.generated --seed 17 --show             # one script, with its text and its output
python -m tests.generated --seed 17 --set size=6       # the same with another choice
python -m tests.generated --where holder=buffer,momentum --where layout=FSDP2 --by means
"""

import argparse
import itertools
import json
import multiprocessing.connection
import os
import shlex
import signal
import tempfile
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from resilient_run.core.zygote.zygote import die_with_parent
from tests.generated.grammar import MEANS, Script, draw, text_of
from tests.generated.verdicts import EQUAL, FAILED, REFUSED, RIGHT, judge
from tests.support.seeds import SEED

NUM_SEEDS = 1_000_000  # for each value of RESILIENT_SEED
FIRST_SEED = SEED * NUM_SEEDS
NUM_SCRIPTS_IN_PROCESS = 500
"""The processes are renewed after this many scripts, because each life leaves some memory."""
INTERRUPTS = (signal.SIGINT, signal.SIGTERM)


class Report(NamedTuple):
    """The verdict on a script, with the output of its ranks. See `Observation` for the rest."""

    script: Script
    outcome: str
    evidence: str
    output: str
    source: str = ""
    num_races: int = 0


def run_scripts(scripts: Sequence[Script], device: str) -> Iterator[Report]:
    """Yield a report for each script. This process forks, so it must not use a GPU itself."""
    from tests.generated.agent import ScriptRun  # they import torch
    from tests.generated.node import Broken
    from tests.generated.ranks import RankProcess

    # A thread of gloo spins if it has displaced the thread that woke it. This policy lets it wait.
    with suppress(OSError):  # a sandbox may forbid it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    pending = list(reversed(scripts))
    while pending:
        with ExitStack() as stack:
            top = stack.enter_context(tempfile.TemporaryDirectory(prefix="generated-"))
            processes = [
                stack.enter_context(closing(RankProcess(device, top, rank)))
                for rank in (None, None, 0, 1)
            ]
            for _ in range(min(len(pending), NUM_SCRIPTS_IN_PROCESS)):
                script = pending.pop()
                with tempfile.TemporaryDirectory(dir=top) as directory:
                    (log := Path(directory, "log")).touch()
                    try:
                        seen = ScriptRun(script, log.parent, processes[:2], processes[2:]).run()
                    except Broken as error:
                        yield Report(script, FAILED, str(error), log.read_text())
                        break
                    output = log.read_text()
                verdict = judge(script, seen)
                yield Report(script, *verdict, output, seen.source, seen.num_races)
                if verdict.outcome not in (EQUAL, REFUSED) and MEANS[script.means].is_kept:
                    break  # the script may have written to memory that was freed


def run_on_cores(scripts: Sequence[Script], device: str, cores: Sequence[int]) -> Generator[Report]:
    """Give each core a share of the scripts, and yield the reports as they come."""
    parent, context = os.getpid(), multiprocessing.get_context("fork")

    def run_share(share: Sequence[Script], core: int, pipe: Any) -> None:
        die_with_parent(parent)
        os.setpgid(0, 0)  # Ctrl-C must not reach a script, or it would count as wrong
        if len(cores) > 1:
            os.sched_setaffinity(0, [core])
        tempfile.tempdir = top
        for report in run_scripts(share, device):
            pipe.send_bytes(json.dumps(report).encode())

    def end(process: Any, pipe: Any) -> None:
        process.kill()
        while os.read(pipe.fileno(), 1 << 16):
            pass  # the ranks have the pipe, too, and may create files until they have died
        process.join()

    with tempfile.TemporaryDirectory(prefix="generated-") as top, ExitStack() as stack:
        pipes = []
        for index, core in enumerate(cores):
            ours, theirs = context.Pipe(duplex=False)
            share = scripts[index :: len(cores)]
            with theirs:
                (process := context.Process(target=run_share, args=(share, core, theirs))).start()
            stack.callback(end, process, ours)
            pipes.append(ours)
        while pipes:
            for pipe in multiprocessing.connection.wait(pipes):
                try:
                    choices, *rest = json.loads(pipe.recv_bytes())
                    yield Report(Script(*choices), *rest)
                except EOFError:
                    pipes.remove(pipe)


def answer_in_file(path: str, device: str) -> None:
    """Replace the scripts in a file by their reports. The warm server calls this for a test."""
    scripts = [Script(*choices) for choices in json.loads(Path(path).read_text())]
    Path(path).write_text(json.dumps(list(run_scripts(scripts, device))))


def describe(report: Report, device: str) -> str:
    """Return all that a person needs to understand a report, and to repeat it."""
    script, text = report.script, text_of(report.script)
    command = ["python", "-m", "tests.generated", "--device", device, "--seed", str(script.seed)]
    for name, value, drawn in zip(Script._fields, script, draw(script.seed, device), strict=True):
        command += ["--set", f"{name}={value}"] * (value != drawn)
    return "\n".join(
        [
            f"seed {script.seed}: {report.outcome}: {report.evidence}",
            f"{script}\n",
            text[text.index("@resilient.train") :],
            report.output,
            f"continued from: {report.source or 'no fault'}",
            f"to repeat it: {shlex.join(command)} --show",
        ]
    )


def summary(reports: Sequence[Report], fields: Iterable[str] = ()) -> str:
    """Return the numbers of the outcomes: for each value of these fields, and in all."""

    def counts(some: Iterable[Report]) -> str:
        outcomes = Counter(report.outcome for report in some)
        parts = ", ".join(f"{number} {outcome}" for outcome, number in outcomes.most_common())
        return f"{outcomes.total()} scripts: {parts}"

    lines = []
    for name in fields:
        groups: dict[str, list[Report]] = {}
        for report in reports:
            groups.setdefault(str(getattr(report.script, name)), []).append(report)
        lines += [f"{name}={value}: {counts(group)}" for value, group in sorted(groups.items())]
    sources = Counter(report.source for report in reports if report.source)
    lines.append(f"continued from: {dict(sources.most_common())}")
    lines.append(f"forced races before a fault: {sum(report.num_races for report in reports)}")
    return "\n".join([*lines, counts(reports)])


def _scripts_of(options: argparse.Namespace) -> list[Script]:
    seeds = options.seed or range(options.first, options.first + NUM_SEEDS)
    scripts = (draw(seed, options.device) for seed in seeds)
    wanted = (
        script
        for script in scripts
        if all(str(getattr(script, name)) in values.split(",") for name, values in options.where)
    )
    changes = {
        name: json.loads(text.lower()) if text.lstrip("-").isdigit() or text in _BOOLS else text
        for name, text in options.set
    }
    return [script._replace(**changes) for script in itertools.islice(wanted, options.count)]


_BOOLS = ("True", "False")


def _print_report(report: Report, options: argparse.Namespace) -> None:
    if options.json:
        print(json.dumps(report), file=options.json)
    if options.show:
        print(describe(report, options.device), flush=True)
    elif report.outcome not in RIGHT:
        script, why = report.script, report.evidence.partition("\n")[0]
        choices = script.layout, script.holder, script.kind, script.means, script.place
        choices += script.optimizer, script.habit, script.fault
        print(f"seed {script.seed}: {report.outcome} ({'; '.join(choices)}) {why}", flush=True)


def _interrupt(*_: object) -> None:
    for number in INTERRUPTS:
        signal.signal(number, lambda *_: None)  # a second signal must not stop the clean-up
    raise KeyboardInterrupt


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.generated", None, __doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    pairs = {"action": "append", "default": [], "type": lambda text: text.partition("=")[::2]}
    parser.add_argument("--count", type=int, default=100, help="number of scripts")
    parser.add_argument("--first", type=int, default=FIRST_SEED, help="first seed")
    parser.add_argument("--seed", type=int, nargs="+", help="run only these seeds")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    parser.add_argument("--cores", type=int, help="scripts at a time (default: all cores; cuda: 1)")
    parser.add_argument("--where", **pairs, metavar="FIELD=A,B", help="leave out other seeds")
    parser.add_argument("--set", **pairs, metavar="FIELD=A", help="replace a choice")
    parser.add_argument("--by", nargs="+", default=[], metavar="FIELD", help="count by these")
    parser.add_argument("--show", action="store_true", help="print each script and its output")
    parser.add_argument("--json", type=argparse.FileType("w", 1), help="write the reports there")
    options = parser.parse_args(arguments)
    scripts = _scripts_of(options)
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    if options.device == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    from tests.support.warm_server import import_once

    import_once()
    num_cores = options.cores or (len(scripts) if options.device == "cpu" else 1)
    cores, reports = sorted(os.sched_getaffinity(0))[:num_cores], []
    for number in INTERRUPTS:
        signal.signal(number, _interrupt)
    with suppress(KeyboardInterrupt), closing(run_on_cores(scripts, options.device, cores)) as run:
        for report in run:
            reports.append(report)
            _print_report(report, options)
    print(summary(reports, options.by))
    if num_left := len(scripts) - len(reports):
        print(f"{num_left} scripts have not run")
    return int(not reports or num_left > 0 or any(one.outcome not in RIGHT for one in reports))
