"""A journal, decided again: the same by the same core, and told where a core decides otherwise."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    Harm,
    Outcome,
    Plan,
    RankRun,
    ResumeKind,
    ResumePoint,
    Worker,
)
from resilient.errors import ConfigError
from resilient_run.commands import tools
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.journal.lines import VERSION, Record
from resilient_run.report.journal import read_journal
from tests.simulation.mutants import resume_too_early
from tests.simulation.replay import brief, main
from tests.unit.report.journals import HEADER, Job, line
from tests.unit.report.record import RECORDED

HOW = f"""today's coordinator decides otherwise than it did in a recorded job. To look at it:
    python -m tests.simulation.replay {RECORDED.relative_to(RECORDED.parents[4])}
If every difference is meant, record a job of today's coordinator in its place:
    python -m tests.unit.report.record
"""


@pytest.fixture
def journal(tmp_path: Path) -> Path:
    """A job of four ranks that lost one, and went on."""
    job = Job(tmp_path / "journal.jsonl")
    job.start()
    job.die(3.0, rank=2, step=40, age_s=0.1)
    for rank in (0, 1, 3):
        job.interrupt(3.1, rank, 40)
    job.enter(3.1, joined_s=3.2, restored_s=3.3)
    job.step_all(3.4, 41)
    job.finish(5.0, 60)
    return job.path


def change(path: Path, number: int, edit: Callable[[dict[str, Any]], object]) -> None:
    """Edits one line of a journal, counted from 1."""
    lines = path.read_bytes().splitlines(keepends=True)
    value = json.loads(lines[number - 1])
    edit(value)
    lines[number - 1] = line(value)
    path.write_bytes(b"".join(lines))


def line_of(path: Path, name: str, nth: int = 0) -> int:
    """The number of the nth line with such an event."""
    lines = path.read_text().splitlines()
    return [n for n, text in enumerate(lines, 1) if f'"type":"{name}"' in text.replace(" ", "")][
        nth
    ]


# ---------------------------------------------------------------- real jobs


def test_a_recorded_job_is_decided_as_it_was(capsys: pytest.CaptureFixture[str]) -> None:
    code = main([str(RECORDED)])
    out = capsys.readouterr().out
    assert code == 0, HOW + out
    assert "decides the same" in out
    assert "note:" not in out, HOW + out
    text = RECORDED.read_text()
    assert '"status":-9,"step":5' in text, "the recorded job has a kill"
    assert text.count('"type":"PublishPlan"') == 2, "and a recovery"


def test_a_changed_core_is_noticed_on_the_recorded_job(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    resume_too_early(monkeypatch)
    assert main([str(RECORDED)]) == 1
    assert "resume_point.step: 5 then, 4 today" in capsys.readouterr().out


# ---------------------------------------------------------------- what is told


def test_the_same_everywhere(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([str(journal)]) == 0
    assert capsys.readouterr().out.endswith(" decisions: this release decides the same\n")


def test_a_difference_in_the_phase(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    number = line_of(journal, "WorkerExited")
    change(journal, number, lambda record: record.update(phase="running", effects=[]))
    assert main([str(journal)]) == 1
    out = capsys.readouterr().out.splitlines()
    assert out[:7] == [
        f"line {number}, at 3.000 s: WorkerExited(worker=a/2, status=-9, step=40, age_s=0.1, "
        "in_section=False, in_abort=False, with_zygote=False)",
        "  then:  running",
        "    > nothing",
        "  today: stopping",
        "    > AbortGeneration(generation=0, workers=[a/0, a/1, a/3], "
        "reason=rank 2 was killed by signal 9)",
        "  differs in phase: running then, stopping today",
        "  today's reason: rank 2 was killed by signal 9",
    ]
    assert len(out) == 8, "it goes on with today's state, in which all the others are the same"
    assert out[7].endswith(f" decisions: 1 differ in this release, the first at line {number}")


def test_a_difference_in_the_effects(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    number = line_of(journal, "WorkerExited")
    change(journal, number, lambda record: record["effects"][0]["workers"].pop())
    assert main([str(journal)]) == 1
    assert "differs in effects[0].workers: 2 of them then, 3 today" in capsys.readouterr().out
    change(journal, number, lambda record: record["effects"].clear())
    assert main([str(journal)]) == 1
    assert "differs in effects: 0 of them then, 1 today" in capsys.readouterr().out


def test_texts_are_no_difference(journal: Path) -> None:
    number = line_of(journal, "WorkerExited")
    change(journal, number, lambda record: record["effects"][0].update(reason="said otherwise"))
    change(journal, number, lambda record: record.update(reason="in short"))
    assert main([str(journal)]) == 0


def test_another_effect_is_a_difference(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    number = line_of(journal, "WorkerExited")
    change(journal, number, lambda record: record.update(effects=[ev.OpenStore(7)]))
    assert main([str(journal)]) == 1
    assert "effects[0]: OpenStore(generation=7) then, AbortGeneration(" in capsys.readouterr().out


def test_the_first_ten_or_all(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    num_records = len(journal.read_text().splitlines()) - 1
    for number in range(2, 2 + num_records):
        change(journal, number, lambda record: record.update(phase="collecting"))
    assert main([str(journal)]) == 1
    out = capsys.readouterr().out
    assert out.count("differs in phase") == 10
    assert f"... and {num_records - 10} more (--all shows them)" in out
    assert f"{num_records} differ in this release, the first at line 2" in out
    assert main(["--all", str(journal)]) == 1
    out = capsys.readouterr().out
    assert out.count("differs in phase") == num_records
    assert "--all" not in out


def test_notes_are_replayed_at_once(tmp_path: Path) -> None:
    """The first record has the effects of all notes. Here, the second note causes a kill."""
    job = Job(tmp_path / "journal.jsonl")
    job.start()
    job.die(3.0, rank=3, step=40, age_s=0.1)
    error = ErrorInfo("builtins.RuntimeError", "", harm=Harm.HARDWARE)
    notes = [
        ev.WorkerExited(job.worker(0), -9),
        ev.WorkerFailed(job.worker(1), 0, 40, error, False, ()),
    ]
    decisions = coordinator.note(job.state, notes, 3.1)
    assert [type(effect) for effect in decisions[0].effects] == [ev.KillWorker]
    with job.path.open("ab") as file:
        file.writelines(line(Record.of(3.1, *pair)) for pair in zip(notes, decisions, strict=True))
    job.state = decisions[-1].state
    job.interrupt(3.1, 2, 40)
    assert main([str(job.path)]) == 0


def test_a_core_that_fails_is_a_difference(
    journal: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    step = coordinator.step

    def failing(state: Any, event: Any, now_s: float) -> Any:
        if type(event).__name__ == "WorkerExited" and event.status == -9 and event.step:
            raise KeyError("no such thing")
        return step(state, event, now_s)

    monkeypatch.setattr(coordinator, "step", failing)
    assert main([str(journal)]) == 1
    out = capsys.readouterr().out
    assert "  then:  stopping\n" in out
    assert "  today: raised an error\n    KeyError: 'no such thing'\n" in out


# ---------------------------------------------------------------- other files


def test_the_configuration_is_that_of_the_job(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", num_spares=0)
    job.start()
    job.die(3.0, rank=1, step=40)
    assert main([str(job.path)]) == 0
    change(job.path, 1, lambda header: header["config"].update(num_spares=1))
    assert main([str(job.path)]) == 1


def test_events_that_do_not_read_are_told_with_their_lines(
    journal: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    number = len(journal.read_text().splitlines())
    change(journal, number, lambda record: record["event"].update(worker="nobody"))
    assert main([str(journal)]) == 0
    note, last = capsys.readouterr().out.splitlines()
    assert note == f"note: damaged lines, which are left out: 1: [{number}]"
    assert last == f"{number - 2} decisions: this release decides the same"


def test_lines_are_those_of_the_file(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    number = line_of(journal, "WorkerExited")
    change(journal, number, lambda record: record.update(phase="running"))
    lines = journal.read_bytes().splitlines(keepends=True)
    journal.write_bytes(b"".join([*lines[:3], b"}{\n", *lines[3:]]))
    assert main([str(journal)]) == 1
    out = capsys.readouterr().out
    assert f"\nline {number + 1}, at 3.000 s: " in out
    assert out.rstrip().endswith(f"the first at line {number + 1}")


def test_a_journal_without_a_decision_proves_nothing(
    journal: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    header = journal.read_bytes().splitlines(keepends=True)[0]
    for more, says in [(b"", "the job had not begun"), (b"}{\n", "that this release can read")]:
        journal.write_bytes(header + more)
        assert main([str(journal)]) == 2
        captured = capsys.readouterr()
        assert captured.out == ""
        assert captured.err.count("\n") == 1
        assert says in captured.err


def test_torn_and_unreadable_lines(journal: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole = journal.read_bytes()
    num_records = whole.count(b"\n") - 1
    journal.write_bytes(whole[:-20])
    assert main([str(journal)]) == 0
    assert (
        capsys.readouterr().out == f"{num_records - 1} decisions: this release decides the same\n"
    )
    journal.write_bytes(whole + b"}{\n")
    assert main([str(journal)]) == 0
    out = capsys.readouterr().out
    assert out.startswith("note: damaged lines, which are left out: 1: ")


@pytest.mark.parametrize(
    ("header", "says"),
    [
        ({"script": ""}, "is not a journal"),
        ({"version": 99}, "has format version 99"),
        ({"version": VERSION}, "missing required field `config`"),
        ({"version": VERSION, "config": {"num_spares": "many"}}, "is damaged"),
        (replace(HEADER, config=Config(num_spares=-1)), "must not be negative"),
    ],
)
def test_bad_files_are_one_line(
    tmp_path: Path, header: object, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "journal.jsonl"
    path.write_bytes(line(header))
    assert main([str(path)]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1
    assert says in captured.err


def test_no_journal_there(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([str(tmp_path / "none")]) == 2
    assert capsys.readouterr().err.startswith("resilient: there is no directory")


def test_what_is_no_file_is_told_and_not_waited_for(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Nobody will ever write into the pipe."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    for command in ("report", "status"):
        for path in (pipe, "/dev/null"):
            assert tools.main([command, str(path)]) == 2
            captured = capsys.readouterr()
            assert captured.out == ""
            assert captured.err.count("\n") == 1
            assert "neither" in captured.err
    os.mkfifo(tmp_path / "journal.jsonl")
    assert main([str(tmp_path)]) == 2
    with pytest.raises(ConfigError, match="neither"):
        read_journal(str(pipe))


def test_values_are_shown_in_one_short_line() -> None:
    stop = ev.Stop((Worker("a", 1),), Outcome.DRAINED, "")
    assert brief(stop) == "Stop(workers=[a/1], outcome=drained)"
    assert brief(tuple(range(20))) == "[0, 1, 2, 3, 4, 5, 6, 7, ... 12 more]"
    assert brief("one\n two") == "one two"
    assert len(brief("x" * 1000)) < 80


def test_a_plan_is_shown_with_its_ranks_and_its_resume_point() -> None:
    plan = Plan(4, (RankRun("a", 0, 0, 3),), ("a", 1), ResumePoint.in_memory(5, (0, 2)))
    shown = brief(ev.PublishPlan(plan))
    assert shown == "PublishPlan(plan=4[0=a/0 1=a/1 2=a/2] memory 5 from [0, 2])"
    many = brief(Plan(4, plan.runs * 100, plan.store, ResumePoint(ResumeKind.MEMORY, 5)))
    assert many.endswith("... 292 more] memory 5")
