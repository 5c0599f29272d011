"""What an earlier release has stored continues, exports and verifies; see stored.py."""

import importlib.util
import json
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from resilient.core.state.copies.part_files import unwrap
from resilient.errors import ConfigError
from resilient.migration import FORMAT_VERSION, VERSIONS
from resilient_run.commands.export import export
from resilient_run.commands.tools import main as tools
from resilient_run.report.journal import read_journal
from tests.jobs.launcher.harness import Launcher, Run
from tests.jobs.recovery.formats import forms
from tests.jobs.recovery.formats.stored import CASES, SCRIPT, STOP_STEP, options_of, unpack
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS

OLDEST_VERSION = VERSIONS[0]
CHANGED = "A stored form has changed. CONTRIBUTING.md says how to add its migration."


def marks_of(case: str, *, is_quick: bool = False) -> list[Any]:
    package = CASES[case].package
    if package == "deepspeed":
        is_missing = importlib.util.find_spec(package) is None
        return [pytest.mark.slow, pytest.mark.skipif(is_missing, reason="needs deepspeed")]
    return [pytest.mark.slow] * (not is_quick) + NEEDS_FRAMEWORKS * (package != "torch")


ALL = [(version, name) for version in VERSIONS for name in CASES]
ALL = [(version, name) for version, name in ALL if version >= CASES[name].first_version]
QUICK = {(5, "ddp"), (5, "fsdp"), (6, "trainings")}


def run(launcher: Launcher, case: str, *options: object, stops: bool = False) -> Run:
    job = launcher(*options_of(case), *options, SCRIPT, case, *["stop"] * stops)
    job.wait()
    return job


def results_of(text: str) -> list[Any]:
    """Return the rank, the first step and the final state of each rank."""
    lines = (line.partition("RESULT ")[2] for line in text.splitlines())
    return sorted(map(json.loads, filter(None, lines)))


@pytest.fixture(scope="session")
def unbroken_results(warm, references):
    """Return a function that returns `results_of` a run of a case without a stop."""

    def get(case: str) -> list[Any]:
        def make(directory: Path) -> None:
            launcher = Launcher(warm, directory)
            try:
                job = run(launcher, case)
            finally:
                left = launcher.clean_up()
            assert job.status == 0 and not left, job.stderr

        return results_of((references((SCRIPT, case), make) / "run0/out.txt").read_text())

    return get


def contents_of(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("version", "case"),
    [pytest.param(*pair, marks=marks_of(pair[1], is_quick=pair in QUICK)) for pair in ALL],
)
def test_a_training_continues_as_if_it_had_never_stopped(
    launcher, unbroken_results, tmp_path, version, case
):
    saved = unpack(version, case, tmp_path)
    job = run(launcher, case, f"--checkpoint-dir={saved}")
    assert job.status == 0, job.stderr
    assert "changed since" not in job.stderr and "a new process cannot" not in job.stderr
    if case == "lightning" and version != 6:  # the release of format 6 has not stored the flag
        assert job.stdout.count(f"step {STOP_STEP} finds is_late=True") == 2
    expected = unbroken_results(case)
    assert len(expected) == CASES[case].num_ranks
    assert results_of(job.stdout) == [[rank, STOP_STEP, state] for rank, _, state in expected]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["ddp", "stream", "mesh"])
def test_a_migrated_state_survives_faults(launcher, unbroken_results, tmp_path, case):
    saved = f"--checkpoint-dir={unpack(OLDEST_VERSION, case, tmp_path)}"
    faults = f"--inject=kill:rank=1,step={STOP_STEP}", f"--inject=kill:rank=0,step={STOP_STEP + 1}"
    job = run(launcher, case, saved, *faults)
    assert job.status == 0 and len(job.effects("PublishPlan")) == 3, job.stderr
    expected = unbroken_results(case)
    assert [state for *_, state in results_of(job.stdout)] == [state for *_, state in expected]


@pytest.mark.parametrize(("version", "case"), ALL)
def test_the_tools_read_it(tmp_path, capsys, version, case):
    saved = unpack(version, case, tmp_path)
    assert tools(["checkpoints", str(saved), "--verify"]) == 0, capsys.readouterr()
    journals = [read_journal(str(path)) for path in tmp_path.rglob("journal.jsonl")]
    assert journals and all(journal.records and not journal.damaged_lines for journal in journals)
    is_flat = CASES[case].package == "deepspeed"
    if is_flat and version < 10:
        with pytest.raises(ConfigError, match="framework"):
            export(str(saved), str(tmp_path / "old.pt"))
        return
    name = "" if is_flat else "model"
    export(str(saved), str(tmp_path / "old.pt"), name)
    export(str(unpack(FORMAT_VERSION, case, tmp_path / "new")), f"{tmp_path}/new.pt", name)
    old, new = (torch.load(tmp_path / file) for file in ("old.pt", "new.pt"))
    assert any(tensor.min() < 0 for tensor in old.values())
    torch.testing.assert_close(old, new, rtol=0, atol=0)


@pytest.mark.parametrize("case", [pytest.param("zero3", marks=marks_of("zero3"))])
def test_shards_without_ranges_need_their_own_number_of_ranks(launcher, tmp_path, case):
    saved = unpack(OLDEST_VERSION, case, tmp_path)
    job = run(launcher, case, f"--checkpoint-dir={saved}", "--nproc-per-node=1")
    assert job.status == 2 and "divided" in job.stderr, job.stderr


# ---------------------------------------------------------------- changes of a form


def test_no_declared_form_has_changed():
    assert forms.declared() == forms.PATH.read_text().splitlines(), CHANGED


def written_forms(saved: Path) -> dict[str, Any]:
    """Return the forms of the files in a checkpoint directory, without what torch decides."""
    found: dict[str, Any] = {}
    for path, data in contents_of(saved).items():
        name = str(path.relative_to(saved))
        if path.name == "index.json":
            found[name] = sorted(json.loads(data))
        elif path.suffix == ".json" and path.name.startswith("shard"):
            found[name] = json.loads(data)
        elif path.parent.name == "metadata":
            value = msgspec.msgpack.decode(unwrap(data))
            if path.name.startswith("shard"):
                objects = value["objects"]
                value = {k: v for k, v in objects.items() if k.startswith(("job.", "loader"))}
                value["job.first_call"] = sorted(objects)
            found[name] = forms.form_of(value)
        elif path.parent.name == "results":
            found[name] = sorted(msgspec.msgpack.decode(data))
    return found


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(name, marks=marks_of(name, is_quick=name == "ddp"))
        for name in CASES
        if CASES[name].package == "torch"
    ],
)
def test_no_written_form_has_changed(launcher, tmp_path, case):
    job = run(launcher, case, f"--checkpoint-dir={tmp_path / 'now'}", stops=True)
    assert job.status == os.EX_TEMPFAIL, job.stderr
    expected = written_forms(unpack(FORMAT_VERSION, case, tmp_path))
    assert expected and written_forms(tmp_path / "now") == expected, CHANGED


# ---------------------------------------------------------------- other versions


def assert_refused(launcher: Launcher, case: str, saved: Path, version: int) -> None:
    before = contents_of(saved)
    job = run(launcher, case, f"--checkpoint-dir={saved}")
    assert job.status == 2 and not results_of(job.stdout), job.stderr
    assert f"version {version}" in job.stderr and "release" in job.stderr
    assert not any(word in job.stderr for word in ("damaged", "Traceback", "old settings"))
    assert contents_of(saved) == before


@pytest.mark.parametrize(
    ("version", "way_out"),
    [
        (FORMAT_VERSION + 1, "upgrade resilient"),
        pytest.param(OLDEST_VERSION - 1, "use the release", marks=pytest.mark.slow),
        pytest.param(9, "use the release", marks=pytest.mark.slow),
    ],
)
def test_another_version_is_refused_although_an_older_checkpoint_is_there(
    launcher, tmp_path, capsys, version, way_out
):
    saved = unpack(FORMAT_VERSION, "stream", tmp_path)
    (other := saved / "step-00000009").mkdir()
    (other / "index.json").write_text(json.dumps({"version": version, "all else": "differs"}))
    assert_refused(launcher, "stream", saved, version)
    assert tools(["checkpoints", str(saved)]) == 0
    listed = capsys.readouterr().out
    assert way_out in listed and "complete" in listed and "damaged" not in listed
    assert tools(["checkpoints", str(saved), "--verify"]) == 2
    assert tools(["export", str(saved), str(tmp_path / "model.pt")]) == 2
    assert way_out in capsys.readouterr().err and not (tmp_path / "model.pt").exists()


@pytest.mark.slow
def test_a_result_of_a_later_release_is_refused(launcher, tmp_path):
    saved = unpack(FORMAT_VERSION, "trainings", tmp_path)
    for path in saved.glob("results/rank-*"):
        path.write_bytes(msgspec.msgpack.encode({"version": FORMAT_VERSION + 1}))
    assert_refused(launcher, "trainings", saved, FORMAT_VERSION + 1)


@pytest.mark.slow
def test_a_request_of_a_later_release_is_refused(launcher, tmp_path):
    saved = unpack(FORMAT_VERSION, "stream", tmp_path)
    (saved / ".roll-back-0.json").write_text(json.dumps({"version": FORMAT_VERSION + 1}))
    assert_refused(launcher, "stream", saved, FORMAT_VERSION + 1)
