"""A restore names the derived parameters to which a `Shard` cannot give their old bits."""

import pytest
import torch
from torch import nn

from resilient.adapter import Shard
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.training import resumption
from tests.components.state.writing import (
    checkpoint_step,
    persist,
    with_disk,
)


class Engine(Shard):
    def __init__(self, derives_late):
        self.model = nn.ParameterDict({name: torch.ones(4) for name in ("pruned", "freed", "same")})
        self.derives_late = derives_late

    def derived(self):
        return self.model.parameters()


@pytest.mark.parametrize("derives_late", [False, True])
def test_a_derived_parameter_that_lacks_a_change_is_suspected(derives_late, tmp_path, monkeypatch):
    names = []
    monkeypatch.setattr(resumption, "suspect", lambda name, *_: names.append(name))
    for point in ResumePoint(ResumeKind.INITIAL, 0), ResumePoint(ResumeKind.DURABLE, 1):
        protected = with_disk(tmp_path)
        model = (engine := Engine(derives_late)).model
        objects = {"engine": engine, "model": model}
        if not protected.protect(objects, resume_point=point, rank=0, world_size=1):
            model["pruned"].data[1], model["freed"].data = 0, torch.empty(0)
            checkpoint_step(protected, 1)
            persist(protected, tmp_path, waits=True)
    assert names == ([] if derives_late else ["model.pruned"])
