"""`resilient check` compares the examples for the frameworks with the untouched frameworks."""

from __future__ import annotations

import pytest

from tests.jobs.recovery.checking import check_fixture  # noqa: F401
from tests.support.warm import ROOT


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "example"),
    [
        ("accelerate", "accelerate_loop.py"),
        ("transformers", "hf_trainer.py"),
        ("lightning", "lightning_trainer.py"),
    ],
)
def test_an_example_trains_as_with_the_untouched_framework(check, package, example):
    pytest.importorskip(package)
    code, rows, text = check("--nproc-per-node=2", "--steps=12", ROOT / "examples" / example)
    assert code == 0 and rows["plain torch"] == "equal bits", text
