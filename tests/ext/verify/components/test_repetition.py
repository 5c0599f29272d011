"""A repeated step finds a wrong gradient."""

import itertools
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from resilient.core.devices.generation import GenerationContext
from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Precautions, ResumeKind, ResumePoint
from resilient.core.protocol.ranks import from_spans, iterate
from resilient.ext.nan.messages import WrongStep
from resilient.ext.verify import repetition
from resilient.ext.verify.loans import BorrowedInputs
from resilient.ext.verify.messages import FirstResult, NextRun, Partners, VerifyPrecautions
from resilient.ext.verify.repetition import CheckSite, Repetitions
from tests.components.ranks import run_ranks

CPU = torch.device("cpu")


def alone(**precautions) -> GenerationContext:
    point = ResumePoint(
        ResumeKind.MEMORY, 5, precautions=VerifyPrecautions(**precautions).into(Precautions())
    )
    return GenerationContext(1, 0, 0, 1, point)


@pytest.mark.parametrize("second", [1.0, 2.0])
def test_a_step_without_an_optimizer_compares_the_gradients_of_its_backward_pass(second, tmp_path):
    repetitions, result = Repetitions(), None
    for value in 1.0, second:
        place = CheckSite(alone(first_result=result), CPU, str(tmp_path))
        repetitions.begin_step(place, 5, is_repeated=True)
        repetitions.see_gradient("weight", torch.full((4,), value))
        result = repetitions.compare(5, {}, place)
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
    "two devices": lambda rank, run: rank in (0, 2),
    "half": lambda rank, run: rank >= 3,
    "script": lambda rank, run: rank,
    "rounding": lambda rank, run: run == 1,
    "in the first run": lambda rank, run: (rank, run) == (3, 0),
    "in a partner": lambda rank, run: (rank, run) == (3, 1),
}
ONLY_FLAT = "two devices", "half"  # on a mesh, they would be the majority of their place


def check(
    directory: str, layout: str, error: str, partners: Partners, loses_loan_in: int = -1
) -> tuple[int, list, str]:
    """Make all runs of one check. Return their number, the wrong ranks, and the line.

    Args:
        loses_loan_in: the run in which rank 0 is on another node, where it finds no loan.
    """
    rank, axes, result, num_runs = dist.get_rank(), LAYOUTS[layout], None, 0
    repetitions = Repetitions()
    with patch.object(repetition, "say") as say:
        while not num_runs or isinstance(result, FirstResult):
            partners = (result and result.partners) or partners
            precautions = Precautions(
                extras=extras(VerifyPrecautions(first_result=result, partners=partners))
            )
            point = ResumePoint(ResumeKind.MEMORY, 5, precautions=precautions)
            context = GenerationContext(num_runs, rank, rank, NUM_RANKS, point, axes=axes)
            place = CheckSite(context, CPU, directory)
            if (rank, num_runs) == (0, loses_loan_in):
                place.loan_path.unlink()
            repetitions.begin_step(place, 5, is_repeated=True)
            batch, within = torch.tensor(context.replica[0]), axes.place_of(rank)[1] if axes else 0
            if repetitions.inputs is not None:
                _, batch = repetitions.inputs.deliver("loader", (1.0,), batch)
            gradient = 100 * batch + 10 * within + ERRORS[error](rank, num_runs)
            for its in [-gradient] * (rank == 0) + [gradient]:  # rank 0 also logs a gradient
                repetitions.see_gradient("weight", its)
            result, num_runs = repetitions.compare(5, {"weight": gradient}, place), num_runs + 1
    wrong = list(iterate(from_spans(result.ranks))) if result else []
    return num_runs, wrong, "".join(call.args[0] for call in say.call_args_list)


def check_all(directory: str, rank: int) -> tuple[dict, dict]:
    cases = itertools.product(LAYOUTS, ERRORS, [Partners.UNTRIED, Partners.AGREED])
    found = {
        (*case[:2], case[2].value): check(directory, *case)
        for case in cases
        if case[0] == "flat" or case[1] not in ONLY_FLAT
    }
    special = {
        "rank-bound": check(directory, "flat", "script", Partners.RANK_BOUND),
        "no loan": check(directory, "flat", "none", Partners.AGREED, 1),
        "no loan in a dispute": check(directory, "flat", "one device", Partners.AGREED, 2),
    }
    dist.barrier()  # no rank may end while another one reads its message
    return found, special


@pytest.mark.slow
def test_partners_name_only_a_device_that_a_majority_has_outvoted(tmp_path):
    named = {
        **{(layout, "none"): [] for layout in LAYOUTS},
        **{
            (layout, error): [3]
            for layout in ("flat", "tensor", "pipeline")
            for error in ("one device", "in the first run", "in a partner")
        },
        ("flat", "one node"): [2, 3],
        ("flat", "two devices"): [0, 2],
        ("tensor", "one node"): [2, 3],
        ("two replicas", "in the first run"): [3],
    }
    results = run_ranks(tmp_path, NUM_RANKS, partial(check_all, str(tmp_path)))
    (found, *others), (special, *_) = zip(*results, strict=True)
    assert special["rank-bound"][:2] == (2, []), "no rank lends its inputs"
    assert special["no loan"][:2] == (3, []) and "ranks have moved" in special["no loan"][2]
    assert special["no loan in a dispute"] == (4, [*range(NUM_RANKS)], "")
    for case, (num_runs, wrong, line) in found.items():
        assert [its[case][:2] for its in others] == [(num_runs, wrong)] * len(others), case
        layout, error, partners = case
        has_half = layout == "two replicas" or error not in ("script", "rounding")
        if (layout, error) in named:
            assert (num_runs, wrong, line) == (3, named[layout, error], ""), case
        elif partners == "agreed" and has_half:
            assert (wrong, line) == ([*range(NUM_RANKS)], ""), case
        else:
            assert not wrong and "no majority" in line, case


@pytest.mark.parametrize("has_other_batch", [False, True])
def test_an_error_belongs_to_the_script_unless_the_batch_was_that_of_another_rank(
    has_other_batch, tmp_path
):
    first = FirstResult(5, (1, 1, 1), 0, NextRun.FIRST_PARTNER)
    repetitions, context = Repetitions(), alone(first_result=first)
    repetitions.begin_step(CheckSite(context, CPU, str(tmp_path)), 5, is_repeated=True)
    if has_other_batch:
        repetitions.inputs = BorrowedInputs([], {})
    result = repetitions.after_error(KeyError(), context)
    assert result.then is NextRun.LAST if has_other_batch else result is None
