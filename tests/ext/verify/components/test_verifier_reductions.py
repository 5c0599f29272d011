"""In a large group, `--verify-every` gathers from all ranks only to explain a difference."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

from resilient.core.devices.generation import GenerationContext
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Precautions, ResumeKind, ResumePoint
from resilient.core.state import gather
from resilient.ext.verify.messages import VerifyPrecautions
from resilient.ext.verify.repetition import CheckSite, Repetitions
from resilient.ext.verify.verifier import Verifier
from tests.components.ranks import run_ranks

SIZE = 4


def verify(rank: int) -> dict[str, tuple[object, bool]]:
    """Return for each case the wrong ranks, and whether the ranks have gathered."""
    gather.MAX_EAGER_RANKS, found = 2, {}
    verifier, repetitions = Verifier(1, ResumePoint(ResumeKind.MEMORY, 0)), Repetitions()

    def repeat(value: int, first: Any) -> Any:
        point = ResumePoint(
            ResumeKind.MEMORY,
            0,
            precautions=Precautions(extras=extras(VerifyPrecautions(first_result=first))),
        )
        context = GenerationContext(1, rank, rank, SIZE, point)
        gradients = {"weight": torch.tensor([float(value)])}
        return repetitions.compare(0, gradients, CheckSite(context, torch.device("cpu"), ""))

    with patch.object(gather, "_gather_by_doubling", wraps=gather._gather_by_doubling) as spy:
        for step, (case, value) in enumerate({"equal": 0, "unequal": rank == 2}.items()):
            mismatch = verifier.compare(step, {"weight": torch.tensor([float(value)])})
            found[case] = mismatch and mismatch.wrong_ranks, spy.called
            spy.reset_mock()
        first = repeat(rank, None)
        for case, value in {"repeated": rank, "swapped": [0, 2, 1, 3][rank]}.items():
            wrong = repeat(value, first)
            found[case] = wrong and wrong.ranks, spy.called
    dist.barrier()  # no rank may end while another one reads its message
    return found


def test_only_a_difference_needs_a_gather(tmp_path: Path) -> None:
    expected = {
        "equal": (None, False),
        "unequal": ((2,), True),
        "repeated": (None, False),
        "swapped": (((1, 2),), True),
    }
    assert run_ranks(tmp_path, SIZE, verify) == [expected] * SIZE
