"""A training keeps its directories, its best models and the numbers of its saves. The expected
files and bits come from the framework alone under torchrun."""

import csv
import re
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    dies,
    finish,
    plain_under_torchrun,
    script_of,
)
from tests.jobs.recovery.harness import final_state

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.cpu_only]

OLDER = {"lightning": "project/all/model.ckpt", "accelerate": "project/checkpoints/checkpoint_99/a"}
"""Files of another training, which are in the directory before the job begins."""


def files_in(out: Path) -> list[str]:
    """Return the files of the framework. The events of each directory count as one file."""
    names = {
        re.sub(r"tfevents.*", "", str(path.relative_to(out)))
        for path in out.glob("*/**/*")
        if path.is_file()
    }
    return sorted(re.sub(r"runs/[^/]*", "runs/TIME", name) for name in names)


def rows_in(out: Path) -> set[tuple[tuple[str, str], ...]]:
    """Return the rows of `CSVLogger`. Those of a repeated step count once."""
    tables = [csv.DictReader(path.read_text().splitlines()) for path in out.rglob("metrics.csv")]
    return {tuple(row.items()) for table in tables for row in table}


@pytest.mark.parametrize(
    "arguments",
    ["lightning", "lightning --fsdp", "fabric", "fabric --fsdp", "accelerate", "trainer"],
)
def test_kills_and_a_stop_change_neither_the_files_nor_the_model(launch, tmp_path, arguments):
    """If both ranks die, no process knows the directories, and the job repeats some saves."""
    kind, *_ = arguments = arguments.split()
    out, right = tmp_path / "out", tmp_path / "right"
    for directory in (out, right):
        (older := directory / OLDER.get(kind, "notes")).parent.mkdir(parents=True)
        older.write_text("older")
    given = [f"--checkpoint-dir={tmp_path}/c", "--memory-checkpoint-every=4"]
    own = (*arguments, f"--out={out}")
    faults = dies("1@7", "01@11", "0@19")
    first = finish(launch, "files", *own, *faults, "--stop-at=26", faults=given, code=75)
    assert first.generations >= 4, first.text()
    for marker in out.glob("died-*"):
        marker.unlink()
    finish(launch, "files", *own, *dies("0@31", "1@-33"), faults=given)

    plain_under_torchrun("files", right, *arguments)
    assert files_in(out) == files_in(right) != []
    assert (out / OLDER.get(kind, "notes")).read_text() == "older"
    assert rows_in(out) == rows_in(right)
    assert len(rows_in(right)) >= 36 or kind in ("accelerate", "trainer")
    got, expected = final_state(out), final_state(right)
    assert got.get("best") == expected.get("best") and expected["model"]
    torch.testing.assert_close(got["model"], expected["model"], rtol=0, atol=0)


def test_a_later_start_saves_to_the_directory_that_the_script_names(launch, tmp_path):
    given, own = [f"--checkpoint-dir={tmp_path}/c"], ("lightning", f"--out={tmp_path}")
    finish(launch, "files", *own, "--stop-at=31", faults=given, code=75)
    before = sorted(tmp_path.glob("project/all/*"))
    run = finish(launch, "files", *own, "--directory=other", faults=given)
    assert re.search(r"dirpath is '\S*/other' and was '\S*/project'", run.stderr), run.text()
    assert sorted(tmp_path.glob("project/all/*")) == before and len(before) == 10
    assert len(list(tmp_path.glob("other/all/*.ckpt"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trainer", "lightning"])
def test_a_training_whose_best_model_is_gone_does_not_end_with_0(launch, name):
    options = "--memory-checkpoint-every=6", "--inject=kill:step=10"
    run = launch(*options, script=script_of("best"), arguments=(name,), num_ranks=1).wait()
    assert run.code == 2 and "its best model" in run.stderr, run.text()
