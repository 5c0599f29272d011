"""Each generated script has the bits of plain torch, or is refused with good reason."""

import json
import math
import os
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from resilient.core.protocol.model import Outcome
from tests.generated import grammar
from tests.generated.campaign import FIRST_SEED, Report, describe, summary
from tests.generated.grammar import Script, draw
from tests.generated.verdicts import (
    AFTER_EVIDENCE,
    DIFFERENT,
    EQUAL,
    FAILED,
    NEEDLESS,
    REFUSED,
    RIGHT,
    judge,
)
from tests.support.forms import nightly, slow
from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer

SIMPLE = Script(
    seed=0, layout="one rank", loop="commit", holder="parameter", kind="float32", size=70_000,
    means=".data", change="all", is_undone=False, place="before forward", first_step=5, period=0,
    writer=-1, is_on_host=False, fault="kill", fault_step=6, moment="after write", victim=0,
    others_go_on=False, checkpoint_every=1, is_copy_late=True,
)  # fmt: skip
EVALUATION = SIMPLE._replace(is_undone=True, fault_step=5)
ONE_WRITER = SIMPLE._replace(layout="DDP", kind="int", size=1, means="rebinding", writer=1)
FORGOTTEN = SIMPLE._replace(holder="forgotten attribute", size=4, first_step=1, period=1)
HARD_SCRIPTS = [
    SIMPLE._replace(fault_step=5),
    EVALUATION._replace(layout="DDP"),
    EVALUATION._replace(fault="new start", fault_step=6, checkpoint_every=5),
    EVALUATION._replace(layout="FSDP2", means="kept NumPy", fault="kill all"),
    SIMPLE._replace(fault="exception", fault_step=5, means="kept address", change="signs"),
    SIMPLE._replace(holder="buffer", change="last", place="after optimizer"),
    SIMPLE._replace(layout="FSDP2", means="kept DLPack", fault="none"),
    SIMPLE._replace(holder="private module attribute", kind="numpy float32", means="rebinding"),
    SIMPLE._replace(holder="object attribute", change="middle", fault="kill all"),
    SIMPLE._replace(holder="object attribute", size=4, place="section", fault_step=5),
    SIMPLE._replace(
        holder="forgotten attribute", size=4, place="job.every", fault_step=5, moment="step begins"
    ),
    ONE_WRITER._replace(holder="optimizer state"),
    ONE_WRITER._replace(
        holder="list", place="after optimizer", fault_step=5, moment="step ends", others_go_on=True
    ),
    SIMPLE._replace(layout="FSDP2", holder="Protectable tensor", writer=1, moment="step begins"),
    SIMPLE._replace(layout="DDP", optimizer="climbs before its closure", place="forward hook"),
    SIMPLE._replace(layout="DDP", habit="protected sum", moment="step ends", others_go_on=True),
    SIMPLE._replace(habit="loss from a helper"),
    SIMPLE._replace(holder="momentum", means="kept DLPack", place="backward hook", first_step=1),
    FORGOTTEN,
    FORGOTTEN._replace(is_read=False),
    FORGOTTEN._replace(is_read=False, layout="DDP", has_noise=True),
    SIMPLE._replace(
        layout="DDP", holder="buffer", loop="epochs", checkpoint_every=4, has_noise=True
    ),
]
"""Kinds that have gone wrong before, and that a small sample would miss."""

NUM_BY_NIGHT, NUM_IN_CASE = 10_000, 500


def check(warm: WarmServer, directory: Path, scripts: list[Script], device: str) -> list[Report]:
    """Run the scripts, and fail with a description of those that go wrong."""
    path, log = directory / "scripts.json", directory / "log"
    path.write_text(json.dumps(scripts))
    with log.open("w") as output:
        run = "tests.generated.campaign:answer_in_file"
        pid = warm.fork(run, [str(path), device], [output.fileno()] * 2, cwd=ROOT)
    has_ended = lambda: warm.status_of(pid) is not None  # noqa: E731
    wait_until(has_ended, "all scripts have run", timeout_s=math.inf, wakes=warm)
    assert warm.status_of(pid) == 0, log.read_text()
    reports = [Report(Script(*script), *rest) for script, *rest in json.loads(path.read_text())]
    assert [report.script for report in reports] == scripts != []
    print(summary(reports))
    if wrong := [report for report in reports if report.outcome not in RIGHT]:
        seeds = [report.script.seed for report in wrong]
        texts = [describe(report, device) for report in wrong[:3]]
        pytest.fail("\n\n".join([f"these seeds go wrong: {seeds}", *texts]), pytrace=False)
    return reports


def drawn(first: int, count: int, device: str) -> list[Script]:
    return [draw(FIRST_SEED + first + number, device) for number in range(count)]


@pytest.mark.any_device
def test_the_hard_scripts_and_a_sample(warm: WarmServer, tmp_path: Path, device: str) -> None:
    hard = [script for script in HARD_SCRIPTS if device == "cpu" or "NumPy" not in script.means]
    reports = check(warm, tmp_path, hard + drawn(0, 4, device), device)
    if device != "cpu":  # there, the training thread makes the copy
        assert reports[1].num_races, "The thread of a checkpoint was not held. Has it another name?"
    assert reports[hard.index(FORGOTTEN)].outcome == EQUAL


@pytest.mark.slow
def test_a_lost_value_is_noticed_in_spite_of_noise(warm: WarmServer, tmp_path: Path) -> None:
    (report,) = check(warm, tmp_path, [FORGOTTEN._replace(has_noise=True)], "cpu")
    assert report.outcome in RIGHT


@pytest.mark.any_device
@pytest.mark.parametrize(
    ("first", "count"),
    [
        slow(4, 40),
        *(nightly(1000 + first, NUM_IN_CASE) for first in range(0, NUM_BY_NIGHT, NUM_IN_CASE)),
    ],
)
def test_many_scripts(
    warm: WarmServer, tmp_path: Path, device: str, first: int, count: int
) -> None:
    count = count if device == "cpu" else min(count // 2, 50)  # the emulator is slow
    reports = check(warm, tmp_path, drawn(first, count, device), device)
    # Scripts that always began again, or never met a checkpoint, would show nothing.
    assert {"live", "memory"} <= {report.source for report in reports}
    if count == NUM_IN_CASE:
        assert "disk" in {report.source for report in reports}


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_command_counts_and_leaves_nothing(
    warm: WarmServer, tmp_path: Path, number: int
) -> None:
    log, arguments = tmp_path / "log", ["--count=1000", "--cores=2", "--show"]
    with log.open("w") as output:
        fds, env = [output.fileno()] * 2, {"TMPDIR": str(tmp_path)}
        pid = warm.fork("tests.generated.campaign:main", [arguments], fds, ROOT, env)
    wait_until(lambda: "to repeat it" in log.read_text(), "a report", log.read_text)
    folders = list(tmp_path.glob("generated-*"))
    os.killpg(pid, number)
    wait_until(lambda: warm.status_of(pid) is not None, "its end", log.read_text, wakes=warm)
    *_, counts, last_line = log.read_text().splitlines()
    assert " scripts: " in counts and last_line.endswith("scripts have not run")
    assert warm.status_of(pid) == 1 and folders and not list(tmp_path.glob("generated-*"))


def test_each_row_of_the_grammar_is_drawn() -> None:
    scripts = [draw(seed) for seed in range(2000)]
    names = "layout kind holder means change place fault moment optimizer habit"
    for name in names.split():
        table = getattr(grammar, name.upper().removesuffix("S") + "S")
        assert {getattr(script, name) for script in scripts} == set(table)
    assert {script.commits for script in scripts} == {"auto", "all"}
    assert sum(script.commits == "auto" for script in scripts) > len(scripts) / 2
    assert sum(script.has_noise for script in scripts) > len(scripts) / 4


def test_noise_excuses_only_the_last_bits() -> None:
    def outcome(script: Script, *weights: float, value: str = "a") -> str:
        expected = [{"value": "a", "weight": [1.0]}] * 2
        found = [{"value": value, "weight": [weight]} for weight in weights]
        seen = SimpleNamespace(outcome=Outcome.DONE, expected=expected, found=found)
        return judge(script, seen).outcome

    noisy, close = FORGOTTEN._replace(has_noise=True), 1 + 1e-12
    assert outcome(noisy, close, close) == EQUAL
    assert outcome(noisy, close, 1.0) == outcome(noisy, 1.0, 1.0, value="b") == DIFFERENT
    assert outcome(noisy, 1.001, 1.001) == DIFFERENT


def test_a_refusal_counts_only_if_it_is_needed() -> None:
    def outcome(script: Script, ending: Outcome = Outcome.MISCONFIGURED, **changes: Any) -> str:
        seen = {"expected": [{"value": "a"}], "found": [{"value": "b"}], "reason": ""}
        seen |= {"is_error_late": False} | changes
        return judge(script, SimpleNamespace(outcome=ending, **seen)).outcome

    careless = SIMPLE._replace(habit="counter")
    assert outcome(SIMPLE, Outcome.DONE, found=[{"value": "a"}]) == EQUAL
    assert outcome(FORGOTTEN, Outcome.DONE) == DIFFERENT
    assert outcome(careless) == outcome(FORGOTTEN, reason=AFTER_EVIDENCE) == REFUSED
    assert outcome(SIMPLE) == outcome(FORGOTTEN) == NEEDLESS
    assert outcome(FORGOTTEN._replace(is_read=False), reason=AFTER_EVIDENCE) == NEEDLESS
    assert outcome(careless, is_error_late=True) == FAILED
    assert outcome(careless, Outcome.TRAIN_FUNCTION_FAILED) == FAILED
