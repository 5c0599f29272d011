"""An adapter of another package recovers Megatron-Core, with the bits of plain torchrun."""

from __future__ import annotations

import pytest

from tests.jobs.recovery.large.runs import FAULTS, MARKS, Case, first_steps, nightly

pytestmark = MARKS


@pytest.mark.parametrize(
    ("arguments", "num_ranks"), [("--expert=2", 2), nightly("--tensor=2 --pipeline=2", 4)]
)
def test_faults_change_no_bit(launcher, references, arguments, num_ranks):
    case = Case("megatron_script.py", arguments, num_ranks)
    case.assert_as_plain(references, run := case.run(launcher, FAULTS))
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
