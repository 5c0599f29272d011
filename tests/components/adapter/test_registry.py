"""An adapter acts only if its framework is imported, and a release that it lacks gets one line."""

import importlib
import sys
from types import SimpleNamespace
from typing import ClassVar

import pytest
import torch

from resilient import notices
from resilient.adapter import Adapter, CallPlace, ConfigError, registry
from resilient.core.protocol.startup import WorkerSettings, as_variable
from resilient.frameworks.names import require_release


def test_an_adapter_that_cannot_be_loaded_refuses_only_the_jobs_of_its_framework(monkeypatch):
    monkeypatch.setattr(registry, "REGISTERED", [("framework", "no_such_package:Support")])
    assert registry.declare({"value": 1}) == {"value": 1}
    monkeypatch.setitem(sys.modules, "framework", SimpleNamespace())
    assert not registry.need_new_process()
    with pytest.raises(ConfigError, match=r"no_such_package:Support.*loaded"):
        registry.declare({"value": 1})


@pytest.mark.parametrize(("name", "version"), [("torchtitan", "0.3.0"), ("deepspeed", "0.17.6")])
def test_an_old_release_is_refused(monkeypatch, name, version):
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(__version__=version))
    with pytest.raises(ConfigError, match=f"{version} is not supported: install '{name}>="):
        require_release(name)


def test_a_newer_release_runs_with_one_line_in_the_whole_job(monkeypatch, capsys, tmp_path):
    monkeypatch.setitem(sys.modules, "lightning", SimpleNamespace(__version__="99.1.0"))
    for name, value in as_variable(WorkerSettings(job_directory=str(tmp_path))).items():
        monkeypatch.setenv(name, value)
    for num_lines in 1, 0:
        notices.given.clear()  # as in a new process
        require_release("lightning")
        said = capsys.readouterr().err
        assert said.count("lightning 99.1.0 is not tested") == num_lines
        assert said.count("`resilient check`") == num_lines


class Joining(Adapter):
    steps: ClassVar[list[int]] = []

    def begin_call(self, place: CallPlace) -> None:
        self.steps.append(place.step)


def test_an_adapter_joins_the_call_that_imports_its_framework_once(monkeypatch, tmp_path):
    names = "early_framework", "late_framework"
    entries = [(name, f"{__name__}:Joining") for name in names]
    for name in names:
        (tmp_path / f"{name}.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(registry, "REGISTERED", entries)
    monkeypatch.setattr(registry, "_IMPORTED_IN_CALLS", entries)
    monkeypatch.setattr(registry, "_watch_imports", registry._watch_imports.__wrapped__)
    monkeypatch.setattr(Joining, "steps", [])
    try:
        registry.begin_call(CallPlace(torch.device("cpu"), rank=0, step=3))
        assert not registry.active() and not Joining.steps
        for name in names:
            importlib.import_module(name)
            assert Joining.steps == [3] and len(registry.active()) == 1
        registry.end_call()
        registry.begin_call(CallPlace(torch.device("cpu"), rank=0, step=5))
        assert Joining.steps == [3, 5]
    finally:
        registry.end_call()
        for name in names:
            sys.modules.pop(name, None)
