"""Reading a journal: found where jobs put it, and safe against a kill of its writer at any byte."""

import json
import os
from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import FaultKind, Phase
from resilient.errors import ConfigError
from resilient_run.report.journal import find_journal, parse_record, read_journal
from resilient_run.report.summarizer import summarize
from resilient_run.report.text.whole import summary_text
from tests.unit.report.journals import HEADER, Job, line


def written(path: Path) -> bytes:
    job = Job(path)
    job.start()
    job.die(3.0, rank=2, step=7)
    for rank in (0, 1, 3):
        job.interrupt(3.1, rank, 7)
    return path.read_bytes()


def test_every_record_is_typed(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    num_lines = written(path).count(b"\n")
    journal = read_journal(str(path))
    assert len(journal.records) == num_lines - 1
    assert journal.damaged_lines == ()
    assert journal.records[0].event == ev.NodeJoined("a", 4)
    assert journal.header == HEADER


def test_a_line_has_the_faults_and_the_cause_of_its_decision_if_there_are_any(
    tmp_path: Path,
) -> None:
    path = tmp_path / "journal.jsonl"
    lines = [json.loads(text) for text in written(path).splitlines()[1:]]
    assert [its["event"]["type"] for its in lines if "faults" in its] == ["WorkerExited"]
    assert [its["event"]["type"] for its in lines if "cause" in its] == ["WorkerInterrupted"]
    assert all("effects" in its for its in lines)
    died, *_, decided = read_journal(str(path)).records[-4:]
    assert [(fault.kind, fault.rank) for fault in died.faults] == [(FaultKind.DIED, 2)]
    assert (decided.cause, decided.phase) == (died.faults[0], Phase.RESTORING)


@pytest.mark.slow
def test_cut_at_any_byte(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    data = written(path)
    header_length = data.index(b"\n") + 1
    ends = [i + 1 for i, byte in enumerate(data) if byte == ord("\n")]
    # every byte of the last two lines, and a stride through the rest
    cuts = sorted({*range(header_length, len(data), 97), *range(ends[-3], len(data) + 1)})
    for cut in cuts:
        path.write_bytes(data[:cut])
        journal = read_journal(str(path))
        assert len(journal.records) == data[:cut].count(b"\n") - 1, cut
        assert journal.damaged_lines == ()
        assert summary_text(summarize(journal))


def test_cut_inside_the_header(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    header = line(HEADER)
    for cut in range(len(header) - 1):
        path.write_bytes(header[:cut])
        with pytest.raises(ConfigError, match="not a journal"):
            read_journal(str(path))
    path.write_bytes(header[:-1])
    assert read_journal(str(path)).records == ()


def test_a_line_in_the_middle_that_does_not_read_is_counted(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    data = written(path)
    lines = data.splitlines(keepends=True)
    path.write_bytes(b"".join([*lines[:4], b"\x00\xff{\n", *lines[4:]]))
    journal = read_journal(str(path))
    assert journal.damaged_lines == (5,)
    assert len(journal.records) == len(lines) - 1
    assert "damaged lines in the journal: 1" in summary_text(summarize(journal))


def test_a_damaged_end_of_any_size_is_not_read(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    num_lines = written(path).count(b"\n")
    os.truncate(path, 1 << 40)  # sparse
    journal = read_journal(str(path))
    assert (len(journal.records), len(journal.damaged_lines)) == (num_lines - 1, 1)
    path.write_bytes(b"")
    os.truncate(path, 1 << 40)
    with pytest.raises(ConfigError, match="not a journal"):
        read_journal(str(path))


@pytest.mark.parametrize(
    "change",
    [
        {"event": {"type": "Teleported"}},
        {"event": {"type": "WorkerReady", "worker": 5}},
        {"event": {"type": "Alike", "event": "x"}},
        {"event": {"type": "Alike"}},
        {"event": {"type": []}},
        {"event": None},
        {"event": "text"},
        {"effects": [{}]},
        {"effects": [{"type": "PublishPlan"}]},
        {"phase": "other"},
        {"faults": [{"kind": "died"}]},
    ],
    ids=str,
)
def test_a_record_with_a_wrong_value_is_damaged(tmp_path: Path, change: dict[str, object]) -> None:
    path = tmp_path / "journal.jsonl"
    good = {"now": 1.0, "event": {"type": "TimePassed"}, "phase": "running", "effects": []}
    path.write_bytes(line(HEADER) + line({**good, **change}) + line(good))
    journal = read_journal(str(path))
    assert (journal.damaged_lines, len(journal.records)) == ((2,), 1)


def test_another_version(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    path.write_bytes(line({"version": 99}))
    with pytest.raises(ConfigError, match="version 99"):
        read_journal(str(path))


def test_the_newest_run_directory_is_found(tmp_path: Path) -> None:
    for age, name in enumerate(["none_new", "none_old"]):
        run = tmp_path / name
        run.mkdir()
        (run / "journal.jsonl").write_bytes(line(HEADER))
        os.utime(run / "journal.jsonl", (1000 - age, 1000 - age))
    assert find_journal(str(tmp_path)) == str(tmp_path / "none_new" / "journal.jsonl")
    inside = str(tmp_path / "none_old")
    assert find_journal(inside) == os.path.join(inside, "journal.jsonl")
    assert find_journal(os.path.join(inside, "journal.jsonl")).endswith("none_old/journal.jsonl")


def test_nothing_to_find(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"journal\.jsonl"):
        find_journal(str(tmp_path))
    with pytest.raises(ConfigError, match="no directory"):
        find_journal(str(tmp_path / "absent"))


def test_lines_in_the_oldest_form_of_this_version():
    lines = (Path(__file__).parent / "testdata/oldest_lines.jsonl").read_bytes().splitlines()
    drain, work, in_memory = map(parse_record, lines)
    assert (drain.event.name, drain.effects[0].asker) == ("n1", "n0")
    assert work.event.ranks[0].step_s == 1.75
    assert [copy.step for copy in in_memory.event.state_copies] == [4, 7]
