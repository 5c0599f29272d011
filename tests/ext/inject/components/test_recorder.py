"""The records of `resilient check` are small, and still show a change of one bit."""

import copy
import pickle
from types import SimpleNamespace

import numpy
import torch

from resilient.ext.inject.check_records import TrialRun, read_recording
from resilient.ext.inject.recorder import Recorder
from resilient_run.commands.check.compare import Demand, gaps


def recorded(directory, change):
    directory.mkdir()
    torch.manual_seed(0)
    model = torch.nn.Linear(300, 300)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    meter = SimpleNamespace(losses=[1.0, float("inf")], counts=numpy.zeros(3), name="a")
    meter.model, meter.optimizer, meter.average = model, optimizer, torch.nn.Linear(2, 2)
    objects = {"model": model, "optimizer": optimizer, "meter": meter}
    recorder = Recorder(TrialRun(1, directory=str(directory)), objects, "0-0", lambda: 0)
    recorder.begin(0, 1, is_exact=False, has_mesh=False)
    pickle.dumps(copy.deepcopy(model))  # scripts do this while the model has the hooks
    model(torch.ones(4, 300)).sum().backward()
    change(model, meter)
    optimizer.step()
    recorder.close()
    return read_recording(directory)


def test_each_change_is_found_under_its_name(tmp_path):
    def change(model, meter):
        model.weight.data.view(torch.int32)[7, 9] ^= 1 << 10
        meter.losses[1], meter.counts[2], meter.name = float("nan"), 1, "b"

    first = recorded(tmp_path / "first", lambda *_: None)
    assert not list(gaps(first, recorded(tmp_path / "same", lambda *_: None), Demand()))
    names = [gap.name for gap in gaps(first, recorded(tmp_path / "other", change), Demand())]
    assert names == ["model.weight", "meter.counts", "meter.losses.1", "meter.name"]
    inner = recorded(tmp_path / "inner", lambda _, meter: meter.average.bias.data.add_(1))
    assert [gap.name for gap in gaps(first, inner, Demand())] == ["meter.average.bias"]
    assert first.steps[0][0].num_samples == 4
    assert (tmp_path / "first" / "0-0.jsonl").stat().st_size < 5000
