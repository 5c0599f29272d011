"""Measures a healthy step against torchrun, the cost of each setting, and a recovery.

Two equal jobs can differ by more than the steps of one job suggest. So each variant runs as several
jobs in a random order, and the noise is computed from the mean steps of these jobs. A job with
memory checkpoints is measured over whole intervals between them, which can take minutes. Therefore,
the other settings are compared in jobs without memory checkpoints.

The emulator runs the same code with a tiny model. It shows that each variant does what its name
says, and that all of them compute the same parameters. It also counts what a usual step waits for.
"""

import json
import math
import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import mean, variance
from typing import Any, NamedTuple

import pytest
import torch

from tests.gpu import IS_EMULATED
from tests.gpu.conftest import HAS_OLD, Figure, needs_gpus, only_emulated
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch
from tests.support.seeds import SEED
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

pytestmark = pytest.mark.gpu
SCRIPT = Path(__file__).parent / "scripts" / "speed_script.py"
NUM_RANKS = min(torch.cuda.device_count(), 2 if IS_EMULATED else math.inf)
NUM_ROUNDS, NUM_WARM_STEPS, NUM_STEPS = (1, 3, 4) if IS_EMULATED else (4, 20, 60)
STUDENT_T = 2.45  # for a 95 % interval of the difference between two groups of four jobs
NUM_LATER_STEPS = 3  # the first steps after a recovery may be slower
WAIT_S = 90 if IS_EMULATED else 1800

PLAIN, DEFAULTS, BASE = "torchrun", "the defaults", "no memory checkpoints"
OUR_SETTINGS = {"NCCL_NVLS_ENABLE": "0", "NCCL_RUNTIME_CONNECT": "0", "NCCL_LOCAL_REGISTER": "0"}
BACK_ENDS = {"0": "ProcessGroupNCCL", "1": "ProcessGroupNCCL2"}


class Variant(NamedTuple):
    """A way to run the script. `env` has further environment variables."""

    env: dict[str, str]
    has_votes: bool = True


VARIANTS = {
    DEFAULTS: Variant({}),
    PLAIN: Variant({}, has_votes=False),
    BASE: Variant({}),
    f"{BASE}, no votes": Variant({}, has_votes=False),
    # These three values are the defaults of NCCL. With 2, it uses NVLS if the machine has it.
    f"{BASE}, NCCL_NVLS_ENABLE=2": Variant({"NCCL_NVLS_ENABLE": "2"}),
    f"{BASE}, NCCL_RUNTIME_CONNECT=1": Variant({"NCCL_RUNTIME_CONNECT": "1"}),
    f"{BASE}, NCCL_LOCAL_REGISTER=1": Variant({"NCCL_LOCAL_REGISTER": "1"}),
    **{
        f"{BASE}, TORCH_DIST_USE_NCCL2={value}": Variant({"TORCH_DIST_USE_NCCL2": value})
        for value, back_end in BACK_ENDS.items()
        if HAS_OLD and hasattr(torch.distributed, back_end)
    },
}


class Size(NamedTuple):
    """The size of the model and of the batch of a rank, in the order of the script's arguments."""

    num_layers: int
    width: int
    num_words: int
    num_sequences: int
    num_tokens: int


class StepStart(NamedTuple):
    """The beginning of a step on rank 0. The counts cover the life of its process."""

    step: int
    generation: int
    time_s: float
    num_votes: int = 0
    num_gpu_waits: int = 0
    num_checkpoints: int = 0


class Measurement(NamedTuple):
    """The result of one job. `recovery` has figures by name and unit, if a rank was killed."""

    step_s: float
    recovery: dict[tuple[str, str], float]
    last_step: int
    facts: dict[str, Any]


@pytest.fixture
def size(python: Callable[..., str]) -> Size:
    """Return the size of GPT-2 medium, with a batch that leaves room in the memory of a GPU."""
    output = python("print('GiB:', torch.cuda.get_device_properties(0).total_memory >> 30)")
    memory_gib = int(output.partition("GiB:")[2].split()[0])
    if IS_EMULATED:
        return Size(1, 64, 32, 1, 4)
    if memory_gib < 12:
        pytest.skip("needs GPUs with 12 GiB")
    return Size(24, 1024, 50304, (memory_gib - 8) // 4, 1024)


def starts_in(out: Path) -> list[StepStart]:
    lines = (out / "steps.jsonl").read_text().split("\n")[:-1]
    return [StepStart(**json.loads(line)) for line in lines]


def whole_intervals(starts: list[StepStart]) -> list[StepStart]:
    """Return consecutive steps with a memory checkpoint that span `NUM_STEPS`, or else nothing.

    The first two checkpoints do not count, because the job has not yet chosen its interval.
    """
    found = []
    for old, new in pairwise(starts[NUM_WARM_STEPS:]):
        if new.num_checkpoints > old.num_checkpoints >= 2:
            found.append(new)
            if new.step - found[0].step >= NUM_STEPS:
                return found
    return []


def recovery_of(starts: list[StepStart], killed_s: float, step_s: float) -> dict:
    """Return the figures of a recovery, or nothing if the job is not yet far enough beyond it."""
    last = [its for its in starts if its.generation == 0][-1]
    after = [its for its in starts if its.generation > 0]
    later = next((its for its in after if its.step == last.step + NUM_LATER_STEPS), None)
    if later is None:
        return {}
    return {
        ("recovery", "s"): after[1].time_s - killed_s - step_s,
        ("repeated", "steps"): max(0, last.step - after[0].step),
        ("time lost", "s"): later.time_s - last.time_s - NUM_LATER_STEPS * step_s,
    }


def mean_step_s(span: Sequence[StepStart]) -> float:
    return (span[-1].time_s - span[0].time_s) / (span[-1].step - span[0].step)


def settle_and_kill(job: Launch, out: Path, draw: random.Random) -> tuple[list[StepStart], dict]:
    """Wait for `whole_intervals`, and kill a rank. Return them, and the figures of the recovery."""

    def wait_for(find: Callable[[list[StepStart]], Any], what: str) -> Any:
        def look() -> Any:
            assert not job.ended() and "checkpoints are off" not in job.output(), job.output()
            return find(starts_in(out))

        return wait_until(look, what, job.output, WAIT_S)

    span = wait_for(whole_intervals, "a settled job")
    pid = job.process.pids()[draw.randrange(NUM_RANKS)]
    # With FSDP2, the cost of a fault depends on the time since the last memory checkpoint.
    time.sleep(draw.uniform(0, span[-1].time_s - span[-2].time_s))
    killed_s = time.monotonic()
    os.kill(pid, signal.SIGKILL)
    recovery = wait_for(lambda its: recovery_of(its, killed_s, mean_step_s(span)), "the recovery")
    (out / "enough").touch()
    return span, recovery


def measure(
    launcher: Launcher, name: str, kind: str, size: Size, out: Path, last_step: int
) -> Measurement:
    """Run one job of a variant. The job with the defaults chooses its last step by itself."""
    variant, span, recovery = VARIANTS[name], [], {}
    arguments = tuple(map(str, (kind, out, *size, NUM_WARM_STEPS)))
    out.mkdir()
    (out / "steps.jsonl").touch()
    # The interval that a job chooses depends on times, which mean nothing on the emulator.
    options = [f"--memory-checkpoint-every={NUM_STEPS}"] if IS_EMULATED else []
    if name != DEFAULTS:
        arguments += ("--without-checkpoints",)
        (out / f"last-{last_step}").touch()
    if name == PLAIN:
        torchrun(SCRIPT, *arguments, "--plain", num_ranks=NUM_RANKS, timeout_s=WAIT_S)
    else:
        arguments += () if variant.has_votes else ("--without-votes",)
        keywords = {"arguments": arguments, "num_ranks": NUM_RANKS, "env": variant.env}
        job = Launch(launcher, *options, script=SCRIPT, **keywords)
        if name == DEFAULTS:
            span, recovery = settle_and_kill(job, out, random.Random(f"{SEED} {out.name}"))
        run = job.wait(WAIT_S)
        # A kill between a rank's vote and its record takes a further generation, to go back.
        num_returns = run.stderr.count("goes further back")
        assert run.code == 0 and num_returns <= (name == DEFAULTS), run.text()
        assert run.generations == 1 + (name == DEFAULTS) + num_returns, run.text()
    starts, facts = starts_in(out), json.loads((out / "facts.json").read_text())
    span = span or starts[NUM_WARM_STEPS:]
    check_variant(name, span[0], span[-1], facts)
    return Measurement(mean_step_s(span), recovery, starts[-1].step, facts)


def check_variant(name: str, first: StepStart, last: StepStart, facts: dict[str, Any]) -> None:
    """Check that the measured steps have done what the name of their variant says."""
    env, has_votes = VARIANTS[name]
    num_steps = last.step - first.step
    assert num_steps >= NUM_STEPS
    num_votes = last.num_votes - first.num_votes
    num_waits = last.num_gpu_waits - first.num_gpu_waits
    num_checkpoints = (last.num_checkpoints - first.num_checkpoints) * (NUM_RANKS > 1)
    # A vote waits for the GPU before each read and each comparison. A further one confirms.
    assert num_votes == (num_steps + num_waits + num_checkpoints) * has_votes * (NUM_RANKS > 1)
    assert num_checkpoints <= num_waits <= 2 * num_checkpoints
    assert (last.num_checkpoints > first.num_checkpoints) == (name == DEFAULTS)
    for variable, ours in OUR_SETTINGS.items():
        assert facts.get(variable) == (None if name == PLAIN else env.get(variable, ours))
    if choice := env.get("TORCH_DIST_USE_NCCL2"):
        assert facts["back end"] == BACK_ENDS[choice]


def difference(ours_s: list[float], theirs_s: list[float]) -> tuple[float, float]:
    """Return by how many percent our steps are longer, and half the width of the 95 % interval."""
    error_s = math.nan
    if len(ours_s) > 1:
        error_s = STUDENT_T * math.sqrt((variance(ours_s) + variance(theirs_s)) / len(ours_s))
    return 100 * (mean(ours_s) / mean(theirs_s) - 1), 100 * error_s / mean(theirs_s)


def report(figure: Figure, kind: str, size: Size, results: dict[str, list[Measurement]]) -> None:
    steps_s = {name: [its.step_s for its in jobs] for name, jobs in results.items()}
    for name, jobs in results.items():
        facts = jobs[0].facts
        title = (
            f"{kind}, {facts['num_params'] / 1e6:.0f}M parameters, {NUM_RANKS} GPUs with "
            f"{size.num_sequences} × {size.num_tokens} tokens each, {facts['back end']}, {name}"
        )
        rows = [{("step", "ms"): 1e3 * its.step_s, **its.recovery} for its in jobs]
        for what, unit in rows[0]:
            values = [row[what, unit] for row in rows]
            each = " ".join(f"{value:.5g}" for value in values)
            figure(f"{title}: {what}", mean(values), f"{unit} (each job: {each})")
        for other in (PLAIN, BASE):
            if other in results and name not in (PLAIN, other):
                percent, error = difference(steps_s[name], steps_s[other])
                figure(f"{title}: step against {other}", round(percent, 2), f"± {error:.2f} %")


def cases() -> list[Any]:
    marks = [pytest.mark.slow if IS_EMULATED else pytest.mark.timeout(4 * 3600)]
    names = [*VARIANTS] if NUM_RANKS > 1 else [DEFAULTS, PLAIN, BASE]  # the others need peers
    found = [pytest.param(kind, names, marks=marks, id=kind) for kind in ("DDP", "FSDP2")]
    some = pytest.param("DDP", [DEFAULTS, PLAIN, f"{BASE}, no votes"], id="some variants")
    return [some, *found] if IS_EMULATED else found


@pytest.mark.parametrize(("kind", "names"), cases())
def test_a_healthy_step_and_a_recovery(launcher, figure, size, monkeypatch, tmp_path, kind, names):
    for variable in OUR_SETTINGS:
        monkeypatch.delenv(variable, raising=False)
    results: dict[str, list[Measurement]] = {name: [] for name in names}
    draw, failures, last_step = random.Random(SEED), [], NUM_WARM_STEPS + NUM_STEPS
    for number in range(NUM_ROUNDS):
        for name in draw.sample([*results], len(results)) if number else names:
            out = tmp_path / f"job-{number}-{names.index(name)}"
            try:
                results[name].append(job := measure(launcher, name, kind, size, out, last_step))
            except AssertionError as error:  # the figures of the other variants are still of use
                failures.append(f"{name}: {error}")
                del results[name]
                launcher.clean_up()
            else:
                last_step = job.last_step if IS_EMULATED else last_step
    report(figure, kind, size, results)
    assert not failures, "\n\n".join(failures)
    if IS_EMULATED:  # the fast kernels of a real GPU are not deterministic
        expected = results[PLAIN][0].facts["checksums"]
        for name, jobs in results.items():
            assert expected and jobs[0].facts["checksums"] == expected, name


@only_emulated
@needs_gpus(2)
@pytest.mark.parametrize("kind", ["DDP", "FSDP2", "DDP with job.commit"])
def test_a_counted_step_waits_only_for_the_verdict_before(launcher, tmp_path, kind):
    options = ["--memory-checkpoint-every=1000"]  # the times of the emulator would choose otherwise
    script, arguments = SCRIPT.with_name("counting_script.py"), (kind, str(tmp_path))
    run = Launch(launcher, *options, script=script, arguments=arguments, num_ranks=2).wait()
    assert (run.code, run.generations) == (0, 1), run.text()
    expected = {row: {"num_old_waits": 1} for row in ("fused", "zeroed", "scaler", "foreach")}
    for rank in range(2):
        rows = json.loads((tmp_path / f"counts-{rank}.json").read_text())
        # The vote for a checkpoint shows that the runtime's own group is counted.
        assert any("num_gloo_operations" in counts for counts in rows.pop("start"))
        found = {name: steps[-4:] for name, steps in rows.items()}
        assert found == {name: [counts] * 4 for name, counts in expected.items()}


def test_the_figures_of_known_times():
    percent, error = difference([2.01, 2.03, 2.01, 2.03], [1.99, 2.01, 1.99, 2.01])
    assert (percent, error) == pytest.approx((1.0, 1.0), abs=0.001)
    # Steps take 1 s. The kill comes in step 9, and 4 s later the job begins step 7 again.
    starts = [StepStart(step, 0, step) for step in range(10)]
    starts += [StepStart(step, 1, step + 6.5) for step in range(7, 13)]
    assert list(recovery_of(starts, 9.5, 1.0).values()) == [4.0, 2, 6.5]
    assert not recovery_of(starts[:-1], 9.5, 1.0)
