"""A watched step finds where a NaN begins."""

from contextlib import closing

import torch
from torch import nn

from resilient.core.devices.generation import GenerationContext
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.ext.nan.messages import Poison
from resilient.ext.nan.watch import StepWatch


def test_a_mask_is_not_the_origin_of_a_later_nan():
    model = nn.Sequential(nn.Threshold(0, -torch.inf), nn.Softmax(0), nn.Threshold(2, torch.nan))
    alone = GenerationContext(1, 0, 0, 1, ResumePoint(ResumeKind.MEMORY, 5))
    with closing(StepWatch({"model": model}, alone, torch.device("cpu"), str)) as watch:
        model(torch.tensor([-1.0, 1.0]))
        watch.see_gradient("weight", torch.tensor(torch.nan))
        assert watch.end_step(5, Poison(6, "weight")).tensor == "the output of model.2"
