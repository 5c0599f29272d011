"""A restore names the derived parameters to which a `Shard` cannot give their old bits."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn

from resilient.adapter import Shard
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.errors import ConfigError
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
def test_a_derived_parameter_that_lacks_a_change_is_refused(derives_late, tmp_path):
    def enter(point):
        protected, engine = with_disk(tmp_path), Engine(derives_late)
        objects = {"engine": engine, "model": engine.model}
        protected.protect(objects, resume_point=point, rank=0, world_size=1)
        return protected, engine.model

    protected, model = enter(ResumePoint(ResumeKind.INITIAL, 0))
    model["pruned"].data[1], model["freed"].data = 0, torch.empty(0)
    checkpoint_step(protected, 1)
    persist(protected, tmp_path, waits=True)
    with nullcontext() if derives_late else pytest.raises(ConfigError, match=r"model\.pruned"):
        enter(ResumePoint(ResumeKind.DURABLE, 1))
