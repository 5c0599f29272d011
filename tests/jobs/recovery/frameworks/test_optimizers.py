"""The optimizers of other packages compute what they compute under torchrun."""

from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS, finish, script_of
from tests.jobs.recovery.harness import final_state
from tests.support.torchrun import torchrun

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.slow]

SCRIPT = script_of("optimizers")
ON_ANY_MESH = (
    *("pytorch_optimizer.Lion", "timm.Lookahead"),
    *("torchao.optim.AdamW8bit", "tests.support.optimizers.ScaledAdam"),
)
LAYOUTS = {
    "DDP": (
        *ON_ANY_MESH,
        *("pytorch_optimizer.SOAP", "pytorch_optimizer.ScalableShampoo", "pytorch_optimizer.SPAM"),
        *("bitsandbytes.optim.AdamW8bit", "torchao.optim.AdamW4bit", "pytorch_optimizer.Lookahead"),
    ),
    "FSDP2": (*ON_ANY_MESH, "--fsdp"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_kills_and_a_new_start_change_no_bit(layout, launch, references, tmp_path):
    arguments = LAYOUTS[layout]

    def train_plainly(out: Path) -> None:
        torchrun(SCRIPT, f"--out={out}", "--plain", *arguments)

    expected = final_state(references(("torchrun", SCRIPT, arguments), train_plainly))
    directory = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    faults = [directory, "--inject=kill:rank=1,step=4", "--inject=kill:rank=0,step=8"]
    first = finish(launch, "optimizers", *arguments, "--stop=10", faults=faults, code=75)
    second = finish(launch, "optimizers", *arguments, faults=[directory])
    assert first.generations == 3 and second.plans()[0].resume_point.step >= 10, first.text()
    assert len(expected) >= len(ON_ANY_MESH)
    torch.testing.assert_close(final_state(second.out), expected, rtol=0, atol=0)
    for words in ("does not restore", "to verify the recovery", "differs between the ranks"):
        assert words not in first.stderr + second.stderr, first.text()
    assert ("only on the same mesh" in first.stderr) == (layout == "FSDP2"), first.text()
