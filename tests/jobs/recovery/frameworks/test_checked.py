"""`resilient check` compares the examples for the frameworks with the untouched frameworks."""

import pytest

from tests.jobs.recovery.commands.checking import check_fixture  # noqa: F401
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.support.warm import ROOT

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.slow]


@pytest.mark.parametrize("example", ["accelerate_loop.py", "hf_trainer.py", "lightning_trainer.py"])
def test_an_example_trains_as_with_the_untouched_framework(check, example):
    code, rows, text = check("--nproc-per-node=2", "--steps=12", ROOT / "examples" / example)
    assert code == 0 and rows["plain torch"] == rows["stopped, and"] == "bitwise identical", text
