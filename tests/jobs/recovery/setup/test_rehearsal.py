"""With `--rehearse`, a replacement compiles nothing, and the bits stay the same."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Launch, Run, assert_same_state, open_gate

SCRIPT = Path(__file__).with_name("rehearsal_script.py")


def calls_of(job: Launch | Run) -> list[dict]:
    path = job.out / "calls.jsonl"
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def start(launch, habit: str, *arguments: str) -> Launch:
    arguments = ("--kill", f"--habit={habit}", *arguments)
    return launch(
        "--rehearse", "--hang-timeout=off", script=SCRIPT, arguments=arguments, num_ranks=2
    )


def kill_after_rehearsal(launch, unbroken, habit: str, *arguments: str) -> Run:
    """Kill rank 1 when a spare has rehearsed, and compare the result with an unbroken run.

    The back end of the script changes no bit, so the unbroken run needs no compilation.
    """
    other_bits = [f"--habit={habit}"] if habit in ("exact", "stream") else []
    expected = unbroken(*other_bits, script=SCRIPT, num_ranks=2)
    job = start(launch, habit, *arguments)
    job.wait_until(lambda: calls_of(job), "a spare has rehearsed")
    run = open_gate(job)
    assert run.code == 0 and calls_of(run)[0]["is_rehearsal"], run.text()
    assert [call["is_rehearsal"] for call in calls_of(expected)] == [False, False]
    assert_same_state(run, expected)
    return run


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["inside", "outside", "exact", "stream"])
def test_the_replacement_compiles_nothing(launch, unbroken, habit):
    run = kill_after_rehearsal(launch, unbroken, habit, "--compile")
    rehearsal, *later = calls_of(run)
    assert rehearsal["is_rehearsal"] and rehearsal["rank"] == 1 and rehearsal["num_graphs"] > 0
    (replacement,) = [call for call in later if call["pid"] == rehearsal["pid"]]
    assert replacement == {**rehearsal, "is_rehearsal": False, "num_graphs": 0}
    assert run.generations == 2 and "rehearsal of a spare" not in run.stderr, run.text()
    metrics = b"".join(path.read_bytes() for path in run.out.glob("logs/*/metrics/*"))
    assert b"trained" in metrics and b"rehearsed" not in metrics


@pytest.mark.slow
def test_an_error_in_a_rehearsal_prints_one_line(launch, unbroken):
    """A new gloo group would wait for the other ranks for ever, so it must fail."""
    run = kill_after_rehearsal(launch, unbroken, "gloo")
    rehearsals = [call for call in calls_of(run) if call["is_rehearsal"]]
    assert 1 <= run.stderr.count("the rehearsal of a spare has ended at") <= len(rehearsals)
    assert "Traceback" not in run.stderr and run.generations == 2, run.text()


@pytest.mark.slow
def test_a_function_that_can_be_called_only_once_continues_in_a_new_process(launch, unbroken):
    run = kill_after_rehearsal(launch, unbroken, "once")
    errors = [event["error"]["text"] for event in run.events("WorkerFailed")]
    assert any("has called the function before" in text for text in errors), run.text()


@pytest.mark.slow
def test_the_next_spare_does_not_repeat_a_rehearsal_that_has_killed_a_spare(launch, unbroken):
    job = start(launch, "crash")

    def num_ready() -> int:
        return sum(line.get("event", {}).get("type") == "WorkerReady" for line in job.journal())

    job.wait_until(lambda: num_ready() == 4, "the second spare is ready")
    run = open_gate(job)
    assert run.code == 0 and run.generations == 2, run.text()
    assert_same_state(run, unbroken(script=SCRIPT, num_ranks=2))


@pytest.mark.slow
def test_fsdp_is_skipped_with_one_line(launch):
    job = start(launch, "fsdp")
    job.wait_until(lambda: "does not support FSDP2" in job.output(), "the rehearsal has ended")
    run = open_gate(job)
    assert run.code == 0 and run.stderr.count("--rehearse has no effect") == 1, run.text()
    assert sum(call["is_rehearsal"] for call in calls_of(run)) == 1
