"""The program at the top of each framework's page is the example, and it loses a rank."""

from __future__ import annotations

import re

import pytest

from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.support.warm import ROOT

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device]

PAGES = {
    "huggingface-trainer": "hf_trainer",
    "accelerate": "accelerate_loop",
    "lightning": "lightning_trainer",
}


@pytest.mark.parametrize("page", PAGES)
def test_the_program_of_the_page_loses_a_rank(launch, page):
    script = ROOT / "examples" / f"{PAGES[page]}.py"
    program = script.read_text().partition('"""\n\n')[2]
    text = (ROOT / "docs/guide" / f"{page}.md").read_text()
    assert re.findall(r"^```python\n(.*?)^```$", text, re.M | re.S)[0] == program
    unbroken = launch(script=script, num_ranks=2).wait()
    assert unbroken.code == 0, unbroken.text()
    assert re.search(r"^(loss after|accuracy|epoch 2:) ", unbroken.stdout, re.M), unbroken.text()
    run = launch("--inject=kill:rank=1,step=100", script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert results(run.stdout) == results(unbroken.stdout)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_the_reward_of_the_pretrained_model_rises(launch, emulated_gpus):
    """This downloads two models. On a GPU, transformers would download compiled kernels, too."""
    script = ROOT / "examples" / "grpo.py"
    if emulated_gpus:
        pytest.skip("the models do not fit into an emulated GPU, and a step takes minutes there")
    fault, env = "--inject=kill:rank=1,step=11", {"USE_HUB_KERNELS": "NO"}
    run = launch(fault, script=script, num_ranks=2, env=env).wait(800)
    assert run.code == 0 and run.generations == 2, run.text()
    first, *_, last = map(int, re.findall(r"(\d+)%", run.stdout.partition("friendly reviews:")[2]))
    assert last > first + 10, run.stdout


def results(printed: str) -> list[str]:
    return [line for line in printed.splitlines() if line.startswith(("loss", "accuracy", "epoch"))]
