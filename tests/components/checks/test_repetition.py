"""A repeated step finds a wrong gradient."""

from __future__ import annotations

import pytest
import torch

from resilient.checks.repetition import Repetitions
from resilient.devices.generation import GenerationContext
from resilient.protocol.anomalies import Precautions, WrongStep
from resilient.protocol.model import ResumeKind, ResumePoint


def alone(**precautions) -> GenerationContext:
    point = ResumePoint(ResumeKind.MEMORY, 5, precautions=Precautions(**precautions))
    return GenerationContext(1, 0, 0, 1, point)


@pytest.mark.parametrize("second", [1.0, 2.0])
def test_a_step_without_an_optimizer_compares_the_gradients_of_its_backward_pass(second):
    repetitions, result = Repetitions(), None
    for value in 1.0, second:
        repetitions.begin_step()
        repetitions.see_gradient("weight", torch.full((4,), value))
        result = repetitions.compare(5, {}, alone(first_result=result))
    assert result is None if second == 1.0 else isinstance(result, WrongStep)
