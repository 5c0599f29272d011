"""Streams of `datasets` and WebDataset train the model that they train under torchrun."""

from pathlib import Path

import pytest
import torch

from tests.components.harness import run_alone
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS, finish, script_of
from tests.jobs.recovery.harness import final_state
from tests.support.torchrun import torchrun

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.slow]

SCRIPT = script_of("streams")
NUM_EPOCHS = 2
SOURCES = {
    "files": (),
    "one file": ("--num-files=1", "--shuffle"),
    "shuffled": ("--shuffle",),
    "data workers": ("--num-workers=2",),
    "shuffled, data workers": ("--num-workers=2", "--shuffle"),
    "webdataset": ("--library=webdataset",),
    "webdataset, data workers": ("--library=webdataset", "--num-workers=2"),
}


@pytest.fixture
def data(warm, references) -> Path:
    return references(SCRIPT, lambda out: run_alone(warm, out / "log", SCRIPT, f"--out={out}"))


@pytest.mark.parametrize("name", SOURCES)
def test_kills_and_fewer_ranks_change_no_sample(name, data, launch, references):
    """The job continues from a saved state after each fault, if the source has one."""
    arguments = (f"--data={data}", f"--epochs={NUM_EPOCHS}", *SOURCES[name])

    def train_plainly(out: Path) -> None:
        torchrun(SCRIPT, f"--out={out}", "--plain", *arguments)

    expected = final_state(references(("torchrun", SCRIPT, arguments), train_plainly))
    assert set(expected["uses"].tolist()) - {0} == {NUM_EPOCHS}

    first, second = (1, 4) if name == "one file" else (10, 39)
    kill = f"--inject=kill:rank=1,step={first}"
    for faults, tolerance in (
        ((kill, f"--inject=kill:rank=0,step={second}"), 0.0),
        ((kill, "--replace=no"), 1e-5),
    ):
        run = finish(launch, "streams", *arguments, faults=faults)
        assert run.generations == (2 if tolerance else 3), run.text()
        torch.testing.assert_close(final_state(run.out), expected, rtol=0, atol=tolerance)
        is_read_again = "is read again" in run.stderr
        assert is_read_again == name.startswith("shuffled"), run.text()
