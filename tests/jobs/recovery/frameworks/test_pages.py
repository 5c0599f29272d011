"""The program at the top of each framework's page is the example, and it loses a rank."""

import re
import shlex
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.jobs.recovery.harness import assert_few_steps_repeated
from tests.support.torchrun import torchrun
from tests.support.warm import ROOT

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device]

PAGES = {
    "huggingface-trainer": "hf_trainer",
    "accelerate": "accelerate_loop",
    "lightning": "lightning_trainer",
    "fabric": "fabric_loop",
}


def program_of(page: str, example: str) -> Path:
    """Return the example, and check that the page begins with it."""
    script = ROOT / "examples" / f"{example}.py"
    program = script.read_text().partition('"""\n\n')[2]
    text = (ROOT / "docs/frameworks" / f"{page}.md").read_text()
    assert re.findall(r"^```python\n(.*?)^```$", text, re.M | re.S)[0] == program
    return script


@pytest.mark.parametrize("page", PAGES)
def test_the_program_of_the_page_loses_a_rank(launch, page):
    script = program_of(page, PAGES[page])
    unbroken = launch(script=script, num_ranks=2).wait()
    assert unbroken.code == 0 and not unbroken.warnings, unbroken.text()
    assert re.search(r"^(loss after|accuracy|epoch 2:) ", unbroken.stdout, re.M), unbroken.text()
    run = launch("--inject=kill:rank=1,step=100", script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    assert_few_steps_repeated(run, 100)
    assert results(run.stdout) == results(unbroken.stdout)


@pytest.mark.cpu_only
def test_the_recipe_for_hydra_keeps_one_directory(launch, tmp_path):
    """The command of the page runs with a kill of rank 0, and continues from its checkpoint."""
    script = program_of("hydra", "hydra_loop")
    text = (ROOT / "docs/frameworks/hydra.md").read_text()
    (command,) = re.findall(r"^resilient-run (.*?[^\\])$", text, re.M | re.S)
    words = shlex.split(command.replace("\\\n", "").replace("runs/", f"{tmp_path}/runs/"))
    options, arguments = words[3 : words.index("train.py")], words[words.index("train.py") + 1 :]
    for faults in (["--inject=kill:rank=0,step=30"], []):
        run = launch(*options, *faults, script=script, arguments=arguments, num_ranks=2).wait()
        assert run.code == 0 and run.generations == 1 + len(faults), run.text()
    assert "continuing from step 60" in run.stderr, run.text()
    assert not list(tmp_path.rglob("outputs"))
    (directory,) = tmp_path.glob("runs/*")
    assert sorted(its.name for its in directory.glob("*.pt")) == [f"epoch-{i}.pt" for i in range(3)]


WITHOUT_RESILIENT = {
    r"import resilient.*|@resilient.*|job\.adapt.*": "",
    r"job: resilient\.Job, ": "",
}


@pytest.mark.cpu_only
def test_lora_has_the_bits_of_trl_alone_after_kills(launch, tmp_path):
    """The arguments are parsed before the train function is called, also by the spares."""
    from safetensors.torch import load_file

    script = program_of("trl", "sft_lora")
    plain = script.read_text()
    for pattern, replacement in WITHOUT_RESILIENT.items():
        plain = re.sub(pattern, replacement, plain)
    (tmp_path / "plain.py").write_text(plain)
    save_tiny_model(tmp_path / "model")
    given = (f"--model_name_or_path={tmp_path}/model", "--use_cpu", "--max_steps=12", "--bf16=no")
    torchrun(tmp_path / "plain.py", *given, f"--output_dir={tmp_path}/right")
    faults = ("--inject=kill:rank=0,step=4", "--inject=kill:rank=1,step=10")
    arguments = (*given, f"--output_dir={tmp_path}/got")
    run = launch(*faults, script=script, arguments=arguments, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    got, right = (
        load_file(tmp_path / its / "adapter_model.safetensors") for its in ("got", "right")
    )
    assert right and all(its.any() for its in right.values())
    torch.testing.assert_close(got, right, rtol=0, atol=0)


def save_tiny_model(directory: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    words = ["<eos>", "plus", "is", *map(str, range(23))]
    tokenizer = Tokenizer(models.WordLevel({its: i for i, its in enumerate(words)}, "<eos>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<eos>").save_pretrained(
        directory
    )
    sizes = {"vocab_size": len(words), "n_embd": 16, "n_layer": 1, "n_head": 2}
    GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)).save_pretrained(directory)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_the_reward_of_the_pretrained_model_rises(launch, emulated_gpus):
    """This downloads two models. On a GPU, transformers would download compiled kernels, too."""
    script = ROOT / "examples" / "grpo.py"
    if emulated_gpus:
        pytest.skip("the models do not fit into an emulated GPU, and a step takes minutes there")
    fault, env = "--inject=kill:rank=1,step=11", {"USE_HUB_KERNELS": "NO"}
    run = launch(fault, script=script, num_ranks=2, env=env).wait(800)
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    first, *_, last = map(int, re.findall(r"(\d+)%", run.stdout.partition("friendly reviews:")[2]))
    assert last > first + 10, run.stdout


def results(printed: str) -> list[str]:
    """Return the lines with results. One that a repeated step prints again counts once."""
    lines = dict.fromkeys(printed.splitlines())
    return [line for line in lines if line.startswith(("loss", "accuracy", "epoch"))]
