"""Streams of `datasets` and WebDataset train the model that they train under torchrun."""

from __future__ import annotations

import pytest
import torch

from tests.support.torchrun import torchrun

pytest.importorskip("datasets")
pytest.importorskip("webdataset")

from tests.jobs.recovery.frameworks import streams_script

pytestmark = pytest.mark.slow

SOURCES = {
    "files": (),
    "one file": ("--num-files=1", "--shuffle"),
    "shuffled": ("--shuffle",),
    "data workers": ("--num-workers=2",),
    "shuffled, data workers": ("--num-workers=2", "--shuffle"),
    "webdataset": ("--library=webdataset",),
    "webdataset, data workers": ("--library=webdataset", "--num-workers=2"),
}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    directory = tmp_path_factory.mktemp("data")
    streams_script.write_files(directory)
    return directory


@pytest.mark.parametrize("name", SOURCES)
def test_kills_and_fewer_ranks_change_no_sample(name, data, launch, tmp_path):
    """The job continues from a saved state after each fault, if the source has one."""
    script, arguments = streams_script.__file__, (f"--data={data}", *SOURCES[name])
    env = {"HF_HOME": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "1"}
    torchrun(f"--log-dir={tmp_path}", script, f"--out={tmp_path}", "--plain", *arguments, env=env)
    expected = torch.load(tmp_path / "final-0.pt")
    assert set(expected["uses"].tolist()) - {0} == {streams_script.NUM_EPOCHS}

    first, second = (1, 4) if name == "one file" else (10, 39)
    kill = f"--inject=kill:rank=1,step={first}"
    for faults, tolerance in (
        ((kill, f"--inject=kill:rank=0,step={second}"), 0.0),
        ((kill, "--replace=no"), 1e-5),
    ):
        run = launch(*faults, script=script, arguments=arguments, num_ranks=2, env=env).wait()
        assert run.code == 0 and run.generations == (2 if tolerance else 3), run.text()
        found = torch.load(run.out / "final-0.pt")
        torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)
        is_read_again = "it is read again from the beginning" in run.stderr
        assert is_read_again == name.startswith("shuffled"), run.text()
