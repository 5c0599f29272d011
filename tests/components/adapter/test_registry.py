"""An adapter acts only if its framework is imported, and a release that it lacks gets one line."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from resilient.adapter import ConfigError, registry
from resilient.frameworks.names import require_release


def test_an_adapter_that_cannot_be_loaded_refuses_only_the_jobs_of_its_framework(monkeypatch):
    monkeypatch.setattr(registry, "REGISTERED", [("framework", "no_such_package:Support")])
    assert registry.declare({"value": 1}) == {"value": 1}
    monkeypatch.setitem(sys.modules, "framework", SimpleNamespace())
    assert not registry.need_new_process()
    with pytest.raises(ConfigError, match="no_such_package:Support cannot be loaded"):
        registry.declare({"value": 1})


@pytest.mark.parametrize(("name", "version"), [("torchtitan", "0.4.0"), ("deepspeed", "0.19.9")])
def test_an_unknown_release_is_refused(monkeypatch, name, version):
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(__version__=version))
    with pytest.raises(ConfigError, match=f"{version} is not supported: install '{name}>="):
        require_release(name)
