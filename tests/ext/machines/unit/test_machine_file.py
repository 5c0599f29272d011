"""The machine file: what jobs and people write to it, and what they read."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from pathlib import Path

import pytest

from resilient.errors import UnsupportedFormat
from resilient.ext.machines.messages import (
    ClearMachine,
    CountFault,
    ListMachine,
    Machine,
    MachineChange,
)
from resilient_run.commands.tools import main
from resilient_run.ext.machines.health import machine_file
from resilient_run.ext.machines.record_access import MachineRecords


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "machines.txt"


def update(path: Path, *changes: MachineChange) -> dict[str, Machine]:
    machine_file.update(str(path), changes)
    return machine_file.read(str(path))


def test_a_machine_is_listed_until_it_is_cleared(path: Path, capsys) -> None:
    assert main(["excluded", str(path)]) == 0
    found = update(path, CountFault("b", ("a", "c")), ListMachine("b", "no link"))
    assert found["b"] == Machine("b", "no link", 1) and found["a"] == Machine("a", "", 0, 0.5)
    found = update(path, ListMachine("c", "no mount", needs_repair=True))
    assert found["c"] == Machine("c", "no mount", 0, 0.5, needs_repair=True)
    assert main(["excluded", str(path)]) == 0
    assert capsys.readouterr().out == "\nb,c\n"
    assert update(path, ClearMachine("b"))["b"] == Machine("b", "", 1)
    assert update(path, ClearMachine("b", with_faults=True)).keys() == {"a", "c"}


def test_equal_machines_have_the_usual_faults_however_long_they_have_served(path: Path) -> None:
    for job in ("abc", "ad", "aefg"):
        faults = [CountFault(name, tuple(job.replace(name, ""))) for name in job]
        found = update(path, *faults)
    assert (found["a"].num_faults, found["g"].num_faults) == (3, 1)
    for machine in found.values():
        assert machine.usual_faults == pytest.approx(machine.num_faults, abs=1e-3)


def test_a_fault_is_taken_back(path: Path) -> None:
    others = "b", "c", "d"
    update(path, CountFault("a", others))
    found = update(path, CountFault("a", others, -1))
    assert found == {name: Machine(name) for name in "abcd"}


def test_jobs_that_write_at_once_lose_nothing(path: Path) -> None:
    with ThreadPoolExecutor(4) as jobs:
        list(jobs.map(lambda _: update(path, CountFault("a", ("b",))), range(40)))
    assert machine_file.read(str(path))["a"].num_faults == 40
    assert list(path.parent.iterdir()) == [path]


def test_old_records_end_but_what_a_person_has_written_stays(path: Path) -> None:
    last_day = date.today() - timedelta(machine_file.KEEP_DAYS - 1)
    by_hand = "# ask Ann\nb  # its fan\nc\n"
    old = "a  # 2001-01-01 faults=1 usual=0.0 bad\n"
    path.write_text(f"{old}{by_hand}d  # {last_day} faults=0 usual=0.0 bad\n")
    path.chmod(0o664)
    found = update(path, ClearMachine("b"), CountFault("e", ("d",)))
    assert machine_file.listed(str(path)) == ["b", "c", "d"] and found["b"].evidence == "its fan"
    assert found["b"].needs_repair and not found["d"].needs_repair
    assert by_hand in path.read_text() and f"d  # {last_day}" in path.read_text()
    assert old not in path.read_text() and path.stat().st_mode & 0o777 == 0o664


def test_no_text_of_another_node_becomes_a_name_for_slurm(path: Path) -> None:
    update(path, ListMachine("a", "x\nb\n" + "ä" * 2000), ListMachine("c\n$(d)", "bad"))
    lines = path.read_bytes().splitlines()
    assert [line.partition(b"#")[0].strip() for line in lines] == [b"", b"", b"a"]
    assert max(map(len, lines)) < 1023


def test_a_write_that_fails_leaves_the_file_as_it_was(path: Path, monkeypatch) -> None:
    def fail(fd: int) -> None:
        raise OSError("the disk is full")

    before = update(path, ListMachine("a", "bad"))
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="full"):
        update(path, ClearMachine("a"))
    assert machine_file.read(str(path)) == before and list(path.parent.iterdir()) == [path]


def test_a_file_of_a_later_release_is_neither_read_nor_changed(path):
    path.write_text(text := "# format version 2\na  # in another form\n")
    with pytest.raises(UnsupportedFormat, match="upgrade resilient"):
        machine_file.listed(str(path))
    with pytest.raises(UnsupportedFormat):
        update(path, ListMachine("b", "bad"))
    assert path.read_text() == text


def test_a_file_that_commit_e51145ab_has_written_is_read(path, monkeypatch):
    monkeypatch.setattr(machine_file, "KEEP_DAYS", 100_000)  # or its records would expire
    path.write_text(
        "# The machines that resilient-run has excluded. Delete the line of a repaired machine.\n"
        "n7  # by hand\n"
        "n2  # 2027-01-05 faults=0 usual=0.00000 needs=repair a bad link\n"
        "# n1  # 2027-01-05 faults=1 usual=0.00000\n"
        "# n3  # 2027-01-05 faults=0 usual=1.00000\n"
    )
    found = machine_file.read(str(path))
    assert machine_file.listed(str(path)) == ["n2", "n7"]
    assert found["n2"] == Machine("n2", "a bad link", needs_repair=True)
    assert (found["n1"], found["n3"]) == (Machine("n1", "", 1), Machine("n3", "", 0, 1.0))


def as_an_agent_reads(path: Path, name: str) -> tuple[Machine, list[str]]:
    lines: list[str] = []
    return asyncio.run(MachineRecords(str(path), lines.append).read(name)), lines


@pytest.mark.parametrize(
    "text",
    [
        "gpu-17\r\n\r\ngpu-18  \r\n",
        "\ufeffgpu-17\ngpu-18\n",
        f"{machine_file.HEADER}\n\ufeffgpu-17\ngpu-18\n",
        "gpu-17,gpu-18\n",
        "gpu-17, gpu-18,  # their fans",
        "gpu-17 gpu-18\n",
        "gpu-[17-18]\n",
        "GPU-17\nGpu-18\n",
    ],
)
def test_a_list_is_read_as_people_write_it_also_after_a_job_has_written(path, text):
    path.write_bytes(text.encode())
    for _ in range(2):
        assert [name.lower() for name in machine_file.listed(str(path))] == ["gpu-17", "gpu-18"]
        machine, lines = as_an_agent_reads(path, "gpu-17")
        assert machine.name == "gpu-17" and machine.evidence and not lines
        update(path, CountFault("a", ("b",)))


def test_ranges_have_the_meaning_that_slurm_gives_them(path):
    path.write_text("n[08-10,7],login\nr[1-2]n[9-10].lab\n")
    names = "login n08 n09 n10 n7 r1n10.lab r1n9.lab r2n10.lab r2n9.lab"
    assert " ".join(machine_file.listed(str(path))) == names


def test_a_machine_has_one_record_in_any_letter_case(path):
    path.write_text("GPU-17\n")
    update(path, CountFault("gpu-17", ("a",)), ListMachine("B", "no link"))
    assert machine_file.listed(str(path)) == ["B", "gpu-17"]
    assert update(path, ClearMachine("b")).keys() == {"a", "gpu-17"}


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"gpu-17 bad fan", "comments after a #"),
        (b"gpu-17 2027-01-05", "comments after a #"),
        (b"gpu-18: Xid 79", "comments after a #"),
        ("gpu-17".encode("utf-16"), "in UTF-8"),
        (b"gpu-[17-", "such as gpu-7 or gpu-[7-9]"),
        (b"gpu-[18-17]", "lower end"),
        (b"gpu-[1-999999999]", "at most 10000 names"),
        (b"--all", "host name"),
    ],
)
def test_each_line_that_cannot_be_read_is_named_and_the_others_count(path, capsys, line, cause):
    path.write_bytes(b"# broken\n%s\nn1\n%s\n" % (line, line))
    assert main(["excluded", str(path)]) == 0
    printed = capsys.readouterr()
    machine, of_agent = as_an_agent_reads(path, "n1")
    assert printed.out == "n1\n" and machine.evidence
    for warnings in (printed.err.splitlines(), of_agent):
        for number, warning in zip((2, 4), warnings, strict=True):
            assert f"line {number} of {path}" in warning and cause in warning


def test_a_listed_name_needs_no_domain(tmp_path) -> None:
    (tmp_path / "machines").write_text("GPU-17\n")
    found = machine_file.read(str(tmp_path / "machines"))
    assert machine_file.record_of("gpu-17.cluster.local", found).evidence
    assert not machine_file.record_of("gpu-170.cluster.local", found).evidence
