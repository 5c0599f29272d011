"""After a fault, no rank initialises the weights that are restored, and no bit changes."""

import json
from pathlib import Path

import pytest

from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Run, assert_few_steps_repeated
from tests.jobs.recovery.setup.patches_page import assert_listed
from tests.support.forms import slow
from tests.support.references import References

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).with_name("set_up_script.py")
KILL, KILL_1 = "kill:rank=0,step=5", "kill:rank=1,step=5"
AT_CHECKPOINT = "kill:rank=0,step=4"  # the tensors of the survivor are those of the checkpoint
PUT_OFF, FILLED = [True, False, True], [False] * 3  # the script reads the second weight

CASES = {  # the words for the script, the faults, and the last call of ranks 0 and 1
    "ddp": ([], [KILL], PUT_OFF, PUT_OFF),
    "at a checkpoint": ([], [AT_CHECKPOINT], PUT_OFF, PUT_OFF),
    "on device": (["on device", "patches"], [AT_CHECKPOINT], PUT_OFF, PUT_OFF),
    "fsdp": (["fsdp", "patches"], [KILL], PUT_OFF, PUT_OFF),
    "build": (["build"], [KILL], [True] * 3, FILLED),
    "a seed for each rank": (["seeds"], [KILL], FILLED, PUT_OFF),
    "a copy after DDP": (["seeds", "late copy", "on all ranks"], [KILL], FILLED, FILLED),
    "only the dead rank has copied": (["seeds", "late copy"], [KILL_1], FILLED, FILLED),
    "one seed, and a copy after DDP": (["late copy"], [KILL], PUT_OFF, PUT_OFF),
    "a kept model is not overwritten": (["seeds", "build", "late read"], [KILL], FILLED, FILLED),
    "two faults": ([], [KILL, "kill:rank=1,step=7"], PUT_OFF, PUT_OFF),
    "step 0": ([], ["kill:rank=0,step=0"], FILLED, FILLED),
    "before protect": ([], [KILL, "kill:rank=0,at=building,generation=1"], FILLED, FILLED),
    "another thread": (["thread"], [KILL], FILLED, FILLED),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", [slow(its) if its == "on device" else its for its in CASES])
def test_a_recovery_puts_fills_off(
    name: str, launcher: Launcher, references: References, tmp_path: Path
) -> None:
    words, faults, *pending = CASES[name]

    def run(out: Path, faults: list[str]) -> None:
        job = launcher(
            "--standalone", "--nproc-per-node=2", "--memory-checkpoint-every=2",
            *(f"--inject={fault}" for fault in faults), SCRIPT, out, *words,
        )  # fmt: skip
        assert job.wait() == 0, job.stderr
        assert len(job.effects("PublishPlan")) > len(faults), job.stderr
        if faults and "build" in words:  # the survivor's state is intact
            assert_few_steps_repeated(Run.of_agents([job], out), 5)

    run(tmp_path, faults)
    unbroken = references((SCRIPT, words), lambda out: run(out, []))
    for final in ("final-0", "final-1"):
        assert (tmp_path / final).read_text() == (unbroken / final).read_text()
    if "patches" in words:
        device, patches = json.loads((unbroken / "patches.json").read_text())
        assert_listed(patches, on_gpus=device != "cpu")
    calls = list(map(json.loads, (tmp_path / "calls.jsonl").read_text().splitlines()))
    by_rank = [[call for call in calls if call["rank"] == rank] for rank in range(2)]
    assert [its[-1]["pending"] for its in by_rank] == pending
    if faults == [AT_CHECKPOINT]:  # the survivor keeps its memory
        assert by_rank[1][0]["address"] == by_rank[1][1]["address"]


@pytest.mark.slow
def test_a_slow_set_up_is_reported_and_named_once(launcher: Launcher, tmp_path: Path) -> None:
    faults = f"--inject={KILL}", "--inject=kill:rank=1,step=7"
    job = launcher("--standalone", "--nproc-per-node=2", *faults, SCRIPT, tmp_path, "slow")
    assert job.wait() == 0, job.stderr
    assert job.stderr.count("setup took") == 1, job.stderr
    (path,) = job.directory.rglob("journal.jsonl")
    recoveries = summarize(read_journal(path)).recoveries
    assert len(recoveries) == 2
    for recovery in recoveries:
        assert recovery.phases.set_up_s > 2  # rank 1 sleeps for 3 s, and rank 0 reports the time
