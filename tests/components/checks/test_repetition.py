"""A repeated step finds a wrong gradient."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from resilient.checks import repetition
from resilient.checks.repetition import Repetitions
from resilient.devices.generation import GenerationContext
from resilient.protocol.anomalies import FirstResult, NextRun, Precautions, WrongStep
from resilient.protocol.mesh.axes import Axes
from resilient.protocol.model import ResumeKind, ResumePoint
from resilient.protocol.ranks import from_spans, iterate
from tests.components.ranks import run_ranks


def alone(**precautions) -> GenerationContext:
    point = ResumePoint(ResumeKind.MEMORY, 5, precautions=Precautions(**precautions))
    return GenerationContext(1, 0, 0, 1, point)


@pytest.mark.parametrize("second", [1.0, 2.0])
def test_a_step_without_an_optimizer_compares_the_gradients_of_its_backward_pass(second):
    repetitions, result = Repetitions(), None
    for value in 1.0, second:
        context = alone(first_result=result)
        repetitions.begin_step(context, 5, is_repeated=True)
        repetitions.see_gradient("weight", torch.full((4,), value))
        result = repetitions.compare(5, {}, context, torch.device("cpu"))
    assert result is None if second == 1.0 else isinstance(result, WrongStep)


NUM_RANKS = 6
LAYOUTS = {
    "flat": None,
    "tensor": Axes.usual((1, 3, 2)),
    "pipeline": Axes.usual((2, 3, 1)),
    "two replicas": Axes.usual((1, 2, 3)),
}
ERRORS = {
    "none": lambda rank, run: 0,
    "one device": lambda rank, run: rank == 3,
    "one node": lambda rank, run: rank in (2, 3),
    "script": lambda rank, run: rank,
    "in the first run": lambda rank, run: (rank, run) == (3, 0),
    "in a partner": lambda rank, run: (rank, run) == (3, 1),
}


def check(repetitions: Repetitions, rank: int, axes: Axes | None, error) -> tuple[int, list, str]:
    """Make all runs of one check. Return their number, the wrong ranks, and the line."""
    result, num_runs = None, 0
    with patch.object(repetition, "say") as say:
        while not num_runs or isinstance(result, FirstResult):
            point = ResumePoint(ResumeKind.MEMORY, 5, precautions=Precautions(first_result=result))
            context = GenerationContext(num_runs, rank, rank, NUM_RANKS, point, axes=axes)
            repetitions.begin_step(context, 5, is_repeated=True)
            batch, place = torch.tensor(context.replica[0]), axes.place_of(rank)[1] if axes else 0
            if repetitions.inputs is not None:
                _, batch = repetitions.inputs.deliver("loader", (1.0,), batch)
            gradient = 100 * batch + 10 * place + error(rank, num_runs)
            repetitions.see_gradient("weight", gradient)
            result = repetitions.compare(5, {"weight": gradient}, context, torch.device("cpu"))
            num_runs += 1
    wrong = list(iterate(from_spans(result.ranks))) if result else []
    return num_runs, wrong, "".join(call.args[0] for call in say.call_args_list)


def check_all(rank: int) -> dict:
    found = {
        (layout, name): check(Repetitions(), rank, axes, error)
        for layout, axes in LAYOUTS.items()
        for name, error in ERRORS.items()
    }
    for layout, first, then in ("two replicas", "none", "one device"), ("flat", "script", "script"):
        repetitions = Repetitions()
        check(repetitions, rank, LAYOUTS[layout], ERRORS[first])
        found[layout, "later"] = check(repetitions, rank, LAYOUTS[layout], ERRORS[then])
    dist.barrier()  # no rank may end while another one reads its message
    return found


def test_partners_name_only_a_device_that_a_majority_has_outvoted(tmp_path):
    expected = {
        **{(layout, "none"): (3, []) for layout in LAYOUTS},
        **{
            (layout, error): (3, [3])
            for layout in ("flat", "tensor", "pipeline")
            for error in ("one device", "in the first run", "in a partner")
        },
        ("flat", "one node"): (3, [2, 3]),
        ("tensor", "one node"): (3, [2, 3]),
        ("two replicas", "in the first run"): (3, [3]),
        ("two replicas", "later"): (3, [0, 3]),
        ("flat", "later"): (2, []),
    }
    found, *others = run_ranks(tmp_path, NUM_RANKS, check_all)
    for case, (num_runs, wrong, line) in found.items():
        assert [its[case][:2] for its in others] == [(num_runs, wrong)] * len(others), case
        if case in expected:
            assert (num_runs, wrong, line) == (*expected[case], ""), case
        else:
            assert not wrong and "no majority shows a wrong device" in line, case


def test_an_error_belongs_to_the_script_unless_the_batch_was_that_of_another_rank():
    first = FirstResult(5, (1, 1, 1), 0, NextRun.FIRST_PARTNER)
    repetitions, context = Repetitions(), alone(first_result=first)
    repetitions.begin_step(context, 5, is_repeated=True)  # a new process has no loan
    assert repetitions.after_error(KeyError(), context) is None
