"""`resilient plan`: says what failures will cost a job, and how to set the job up.

This module collects the inputs with their origins, and prints the results of cost_model.py.
"""

import argparse
import json
import math
import statistics
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import pairwise
from typing import NamedTuple

from resilient.core.protocol.model import FaultKind
from resilient.core.protocol.setbacks import GPU_MTTF_S
from resilient.errors import ConfigError
from resilient_run.report.cost_model import Forecast, Inputs, estimates, forecast
from resilient_run.report.history import History
from resilient_run.report.journal import find_journal
from resilient_run.report.summary import Summary
from resilient_run.report.text.words import counted, short_time
from resilient_run.values import path, size_bytes, time_s

MIN_FAULTS = 10
"""With fewer faults, the rate in a journal is uncertain by more than a factor of two."""
_LAUNCHERS = {"torchrun": False, "resilient": True}


class _Kind(NamedTuple):
    """A kind of value: the reader of its text, its bounds, and the words for a mistake."""

    read: Callable[[str], float]
    low: float
    high: float
    words: str


def _share(text: str) -> float:
    if not text.endswith("%"):  # 1 could mean 1% or 100%
        raise ValueError(text)
    return float(text[:-1]) / 100


_COUNT = _Kind(int, 1, 100_000, "a whole number from 1 to 100000")
_NUMBER = _COUNT._replace(low=0, words="a whole number from 0 to 100000")
_TIME = _Kind(time_s, 0, 1e12, "a time such as 30s, 5m, 2h or 7d")
_PERIOD = _TIME._replace(low=1e-6, words="a time above zero, such as 30s, 5m, 2h or 7d")
_SHARE = _Kind(_share, 0, 1, "a share from 0% to 100%")
_SIZE = _Kind(size_bytes, 0, 1e13, "a size such as 94MB, 12GB or 1.5GiB, of at most 10TB")
_PRICE = _Kind(float, 0, 1e6, "a number such as 2.5")

# The kind, the assumed value and the meaning of each field of `Inputs`.
_INPUTS = {
    "nodes": (_COUNT, "", "the nodes that train, without standby nodes"),
    "gpus_per_node": (_COUNT, "8", "the GPUs of each node"),
    "replica_nodes": (_COUNT, "1", "the nodes that one replica of the model needs"),
    "step": (_PERIOD, "5s", "the duration of a step"),
    "state": (_SIZE, "12GB", "the parameters and the optimizer state on each GPU"),
    "node_mttf": (_PERIOD, "", "the mean training time of a node between two failures"),
    "node_losses": (_SHARE, "100%", "the share of the failures that take a node away"),
    "repair": (_TIME, "2d", "the mean time until a lost node is back, or is replaced"),
    "restart": (_TIME, "", "the time from a failure until torchrun trains again"),
    "save": (_TIME, "1s", "the time for which an asynchronous checkpoint stops the training"),
    "interval": (_PERIOD, "", "the time between two checkpoints of torchrun, if not the best one"),
    "standby": (_NUMBER, "", "the number of standby nodes, if not the best one"),
    "recovery": (_TIME, "", "the time from a failure until resilient trains again"),
    "overhead": (_SHARE, "", "the share of a step that resilient takes"),
    "copy": (_TIME, "", "the time by which a memory checkpoint delays the training"),
    "total_loss_every": (_PERIOD, "30d", "the mean time between losses of all copies in memory"),
    "price": (_PRICE, "2", "the price of one GPU for one hour"),
}
_META = "arXiv 2410.21680"
PRESETS = {
    "meta-jobs": (
        f"jobs of 1,024 GPUs fail every 7.9 h ({_META})",
        {"node_mttf": short_time(GPU_MTTF_S / 8)},
    ),
    "meta-rsc1": (f"6.50 failures in 1,000 node-days ({_META})", {"node_mttf": "153.8d"}),
    "meta-rsc2": (f"2.34 failures in 1,000 node-days ({_META})", {"node_mttf": "427.4d"}),
    "llama3": ("419 stops of 2,048 nodes in 54 days (arXiv 2407.21783)", {"node_mttf": "264d"}),
    "spot": (
        "an assumption, because the market changes all the time",
        {"node_mttf": "10h", "repair": "15m", "total_loss_every": "1d", "price": "0.7"},
    ),
}
_SPOT_OPTIONS = (
    "--nnodes {least}:{nodes} --nproc-per-node {gpus} --max-restarts 10 "
    '--rdzv-backend etcd3 --rdzv-endpoint "$ETCD:2379" --rdzv-id "$JOB" '
    "--rdzv-conf join_timeout=86400 "
    '--checkpoint-dir "$BUCKET/$JOB" --notice "python examples/spot/notice.py $CLOUD"'
)
"""Those of docs/operate/spot.md. Any machine may go, so the rendezvous and the checkpoints are
elsewhere, and the market may have no replacement for hours."""


class _Value(NamedTuple):
    number: float
    origin: str


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    plan = commands.add_parser(
        "plan",
        allow_abbrev=False,  # --gpus would mean --gpus-per-node
        help="estimate what failures will cost a job, and how to set it up",
        description="Estimate what failures cost a job under torchrun and under resilient-run. An "
        "option overrides the journal, and the journal overrides the preset. The costs of both "
        "launchers are estimated from the size of the job, unless they are given.",
    )
    plan.add_argument(
        "logdir", type=path, metavar="LOGDIR", nargs="?", help="the log directory of a real job"
    )
    plan.add_argument(
        "--preset", choices=PRESETS, default="meta-jobs", help="the cluster (default: meta-jobs)"
    )
    for name, (_, assumed, meaning) in _INPUTS.items():
        text = f"{meaning} (assumed: {assumed})" if assumed else meaning
        plan.add_argument(_option(name), metavar="VALUE", help=text.replace("%", "%%"))
    plan.add_argument("--json", action="store_true", help="print the figures as one JSON object")
    plan.add_argument(
        "--plot", type=path, metavar="FILE", help="plot the goodput over the size of the job"
    )
    plan.set_defaults(command=_plan)


def _plan(arguments: argparse.Namespace) -> int:
    values = _collect(arguments)
    job = Inputs(**{name: value.number for name, value in values.items()})  # type: ignore[arg-type]
    if job.nodes % job.replica_nodes:
        raise ConfigError(f"--replica-nodes {job.replica_nodes} must divide the {job.nodes} nodes")
    results = {
        name: forecast(job, is_resilient=is_resilient) for name, is_resilient in _LAUNCHERS.items()
    }
    values |= {name: _Value(number, "estimate") for name, number in estimates(job).items()}
    ours, theirs = results["resilient"], results["torchrun"]
    # With fewer than MIN nodes, the job must wait for a repair, and not end after ten minutes.
    wait_s = max(600, round(3 * job.repair))
    options = (
        f"--nnodes {ours.min_nodes}:{job.nodes} --nproc-per-node {job.gpus_per_node} "
        f"--rdzv-conf join_timeout={wait_s} "
        f"--checkpoint-dir checkpoints --checkpoint-every {short_time(ours.interval_s)}"
    )
    if arguments.preset == "spot":
        options = _SPOT_OPTIONS.format(
            nodes=job.nodes, least=ours.min_nodes, gpus=job.gpus_per_node
        )
    if arguments.plot:
        _plot(arguments.plot, job)
    if arguments.json:
        inputs = {
            name: {"value": value.number, "origin": value.origin} for name, value in values.items()
        }
        figures = {name: asdict(result) for name, result in results.items()}
        print(json.dumps({"inputs": inputs, **figures, "options": options}, indent=2))
        return 0
    for name, value in values.items():
        print(f"{_option(name):<19}{_text(name, value.number):>8}  {value.origin}")
    print()
    for label, *cells in zip(_LABELS, *map(_column, results, results.values()), strict=True):
        print(f"{label:<31}{cells[0]:>14}{cells[1]:>14}")
    if ours.useful_share <= theirs.useful_share:
        print("\nThis job gains nothing: resilient costs more time than it saves.")
        return 0
    print(
        f"\nThis job loses {1 - ours.useful_share:.2%} of its paid time with resilient, and "
        f"{1 - theirs.useful_share:.2%} with torchrun."
    )
    num_nodes = counted(job.nodes + ours.standby_nodes, "node")
    print(f"Start resilient-run on {num_nodes}, with these options:\n{options}")
    return 0


# ---------------------------------------------------------------- the inputs


def _collect(arguments: argparse.Namespace) -> dict[str, _Value]:
    """Return each input with its origin, in the order of `_INPUTS`."""
    source, preset = PRESETS[arguments.preset]
    values = _read({name: row[1] or None for name, row in _INPUTS.items()}, "assumption")
    values |= _read(preset, f"preset {arguments.preset}: {source}")
    if arguments.logdir:
        summary = History(find_journal(arguments.logdir)).read()
        values |= _of_journal(summary, values["node_mttf"])
    values |= _read({name: getattr(arguments, name) for name in _INPUTS}, "option")
    if "nodes" not in values:
        raise ConfigError("give the size of the job, as in --nodes 128, or the LOGDIR of a job")
    return {name: values[name] for name in _INPUTS if name in values}


def _read(texts: Mapping[str, str | None], origin: str) -> dict[str, _Value]:
    """Return the inputs that have a text."""
    return {
        name: _Value(_number(name, text), origin)
        for name, text in texts.items()
        if text is not None
    }


def _number(name: str, text: str) -> float:
    kind = _INPUTS[name][0]
    with suppress(ValueError, argparse.ArgumentTypeError):
        if kind.low <= (number := kind.read(text.strip())) <= kind.high:
            return number
    raise ConfigError(f"{_option(name)} {text!r}: must be {kind.words}")


def _of_journal(summary: Summary, preset_mttf: _Value) -> dict[str, _Value]:
    """Return what a job has measured. Its journal knows nothing of saves and repairs."""
    step_s = summary.usual_step_s
    if not (step_s and summary.training_s and summary.startup_s):
        raise ConfigError(
            "this journal has no duration of a step: give that of the leading node, from a job "
            "with @resilient.train that has trained for a while"
        )
    largest = max(summary.generations, key=lambda generation: generation.world_size)
    values = {
        "nodes": _Value(largest.num_nodes, "journal"),
        "gpus_per_node": _Value(math.ceil(largest.world_size / largest.num_nodes), "journal"),
        "step": _Value(step_s, "journal"),
    }
    if summary.state_bytes:
        values["state"] = _Value(summary.state_bytes, "journal")
    # A recovery ends with its first step, which is not lost. A new start has waited for the user.
    totals_s = (recovery.total_s for recovery in summary.recoveries if not recovery.is_new_start)
    lost_s = [total_s - step_s for total_s in totals_s if total_s is not None]
    if lost_s:
        recovery_s = max(0.0, statistics.mean(lost_s))
        mean = short_time(statistics.mean(lost_s) + step_s)
        origin = f"journal: its mean recovery of {mean}, minus the step that ends it"
        values["recovery"] = _Value(recovery_s, origin)
        origin = "assumption: the start-up time of the journal plus a recovery"
        values["restart"] = _Value(summary.startup_s + recovery_s, origin)
    causes = [recovery.causes[0] for recovery in summary.recoveries]
    faults = counted(len(causes), "fault")
    if len(causes) < MIN_FAULTS:
        origin = (
            f"{preset_mttf.origin}. The journal has only {faults}, and a rate needs {MIN_FAULTS}"
        )
        return values | {"node_mttf": preset_mttf._replace(origin=origin)}
    trained_s = summary.training_s - summary.lost_s + len(lost_s) * step_s
    node_time_s = _mean_nodes(summary) * trained_s
    longest, shortest = (short_time(node_time_s / n) for n in poisson_interval(len(causes)))
    seen = f"{faults}; between {shortest} and {longest} with 95 % confidence"
    num_lost = summary.num_excluded + sum(cause.kind is FaultKind.NODE_LOST for cause in causes)
    values["node_mttf"] = _Value(node_time_s / len(causes), f"journal: {seen}")
    values["node_losses"] = _Value(min(1.0, num_lost / len(causes)), "journal")
    return values


def _mean_nodes(summary: Summary) -> float:
    """Return the number of nodes of a job, as a mean over its training time."""
    times_s = [*(generation.began_s for generation in summary.generations), summary.until_s]
    spans_s = [
        ended_s - began_s - sum(b - a for a, b in summary.pauses if began_s <= a < ended_s)
        for began_s, ended_s in pairwise(times_s)
    ]
    return statistics.fmean([generation.num_nodes for generation in summary.generations], spans_s)


def poisson_interval(count: int) -> tuple[float, float]:
    """Return the 95 % confidence interval of the mean of a count, by Byar's approximation."""

    def bound(number: int, z: float) -> float:
        return number and number * (1 - 1 / (9 * number) + z / (3 * math.sqrt(number))) ** 3

    return bound(count, -1.96), bound(count + 1, 1.96)


# ---------------------------------------------------------------- the output

_LABELS = (
    "",
    "failures in a month",
    "checkpoint interval",
    "checkpoint interval in steps",
    "steps between copies in memory",
    "standby nodes",
    "time lost without a failure",
    "time lost in all",
    "goodput",
    "useful share of the paid time",
    "GPU hours lost in a month",
    "money lost in a month",
)


def _column(launcher: str, result: Forecast) -> tuple[str, ...]:
    return (
        launcher,
        f"{result.failures:,.1f}",
        short_time(result.interval_s),
        f"{result.interval_steps:,}",
        f"{result.copy_steps:,}" if result.copy_steps else "-",
        f"{result.standby_nodes:,}",
        f"{result.healthy_cost:.2%}",
        f"{1 - result.goodput:.2%}",
        f"{result.goodput:.1%}",
        f"{result.useful_share:.1%}",
        f"{result.lost_gpu_hours:,.0f}",
        f"{result.lost_money:,.0f}",
    )


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _text(name: str, number: float) -> str:
    """Return a value in the form that its option takes."""
    kind = _INPUTS[name][0]
    if kind in (_TIME, _PERIOD):
        return short_time(number)
    if kind is _SIZE:
        return f"{number / 1e9:g}GB" if number >= 1e9 else f"{round(number / 1e6, 3):g}MB"
    return f"{number * 100:.3g}%" if kind is _SHARE else f"{number:g}"


def _plot(file: str, job: Inputs) -> None:
    """Plot the goodput of jobs from one replica to at least 131,072 GPUs."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise ConfigError("--plot needs matplotlib: pip install matplotlib") from None
    sizes = [job.replica_nodes]
    while sizes[-1] < job.nodes or sizes[-1] * job.gpus_per_node < 2**17:
        sizes.append(2 * sizes[-1])
    figure = Figure(figsize=(9, 4.5), layout="constrained")
    axes = figure.add_subplot()
    for name, is_resilient in _LAUNCHERS.items():
        results = [forecast(replace(job, nodes=n), is_resilient=is_resilient) for n in sizes]
        percents = [100 * result.goodput for result in results]
        axes.plot([n * job.gpus_per_node for n in sizes], percents, marker=".", label=name)
    axes.axvline(job.nodes * job.gpus_per_node, color="0.5", lw=1, ls="--", label="this job")
    axes.set(xscale="log", xlabel="GPUs", ylabel="goodput in %", ylim=(0, 100))
    axes.legend(loc="lower left")
    try:
        figure.savefig(file, dpi=110)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file!r} cannot be written: {error}") from None
