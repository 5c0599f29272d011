"""`resilient export` writes the directory from which transformers and PEFT load a model."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from resilient.adapter import registry as adapters
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient_run.commands import tools
from tests.components.state.writing import (
    checkpoint_step,
    persist,
    with_disk,
)
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.slow]
TOKENS = torch.arange(8).view(2, 4)


def language_model(base: Path, family: str = "llama", **more: int):
    """Return a model that was loaded from this directory."""
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"vocab_size": 31, "hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = AutoConfig.for_model(family, tie_word_embeddings=True, **sizes, **heads, **more)
    AutoModelForCausalLM.from_config(config).save_pretrained(base)
    return AutoModelForCausalLM.from_pretrained(base)


def train_and_save(directory: Path, model: nn.Module, /, **objects: nn.Module) -> None:
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.1)
    state = with_disk(directory)
    state.context.find_models = adapters.find_models
    point = ResumePoint(ResumeKind.INITIAL, 0)
    state.protect(objects | {"optimizer": optimizer}, resume_point=point, rank=0, world_size=1)
    model(input_ids=TOKENS, labels=TOKENS).loss.backward()
    optimizer.step()
    checkpoint_step(state, 1)
    persist(state, directory)


def export(*arguments: object) -> int:
    return tools.main(["export", *map(str, arguments)])


def assert_same_logits(loaded: nn.Module, model: nn.Module) -> None:
    found, expected = (one.eval()(input_ids=TOKENS).logits for one in (loaded, model))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("family", ["llama", "mixtral"])
def test_a_model_inside_of_wrappers_loads(tmp_path, capsys, family):
    """The experts of Mixtral have other keys in memory than in its files."""
    from transformers import AutoModelForCausalLM

    model, teacher = (language_model(tmp_path / name, family) for name in ("base", "teacher"))
    task = nn.ModuleDict({"student": torch.compile(model, backend="eager"), "teacher": teacher})
    train_and_save(tmp_path / "disk", model, task=task)
    out = tmp_path / "tuned-0.5b"
    assert export(tmp_path / "disk", out) == 2
    assert "--object: task.student, task.teacher" in capsys.readouterr().err and not out.exists()
    assert export(tmp_path / "disk", out, "--object=task.student") == 0
    loaded, info = AutoModelForCausalLM.from_pretrained(out, output_loading_info=True)
    assert not any(info.values()) and loaded.lm_head.weight is loaded.model.embed_tokens.weight
    assert_same_logits(loaded, model)
    for name in "config.json", "generation_config.json":
        assert (out / name).read_text() == (tmp_path / "base" / name).read_text()


@pytest.mark.parametrize("kind", ["wrapper", "resized", "resized in another cache", "in place"])
def test_lora_has_the_files_of_peft(tmp_path, kind):
    from peft import LoraConfig, PeftModel, get_peft_model
    from transformers import AutoModelForCausalLM

    def base():
        model = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
        model.resize_token_embeddings(31 + ("resized" in kind), mean_resizing=False)
        return model

    language_model(tmp_path / "base")
    config = LoraConfig(
        target_modules=["q_proj", "v_proj"], modules_to_save=["norm"], use_dora=True
    )
    if kind == "in place":
        (model := base()).add_adapter(config)
    else:
        model = get_peft_model(base(), config)
    files = tmp_path / "base"
    place = files.rename(tmp_path / "cache") if "cache" in kind else files
    train_and_save(tmp_path / "disk", model, model=model)
    place.rename(files)
    out = tmp_path / "tuned"
    assert export(tmp_path / "disk", files) == 2 and not (files / "adapter_config.json").exists()
    assert export(tmp_path / "disk", out) == 0
    assert_same_logits(PeftModel.from_pretrained(base(), out), model)

    model.save_pretrained(own := tmp_path / "own")
    found, expected = (load_file(one / "adapter_model.safetensors") for one in (out, own))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    if kind != "in place":  # transformers leaves out what only PEFT reads
        found, expected = (
            json.loads((one / "adapter_config.json").read_text()) for one in (out, own)
        )
        assert found == expected | {"target_modules": sorted(expected["target_modules"])}


def test_lora_on_a_base_without_files_brings_its_embeddings(tmp_path):
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    config = language_model(tmp_path / "base").config
    config.name_or_path = ""
    base = AutoModelForCausalLM.from_config(config)
    base.resize_token_embeddings(40, mean_resizing=False)
    model = get_peft_model(base, LoraConfig(target_modules=["q_proj"]))
    train_and_save(tmp_path / "disk", model, model=model)
    assert export(tmp_path / "disk", tmp_path / "tuned") == 0
    tensors = load_file(tmp_path / "tuned/adapter_model.safetensors")
    (name,) = (key for key in tensors if "embed_tokens" in key)
    assert torch.equal(tensors[name], base.get_input_embeddings().weight)


@pytest.mark.parametrize(("layer", "code"), [("k_proj", 0), ("q_proj", 2)])
def test_an_adapter_lacks_nothing_of_a_hook_on_a_frozen_layer(tmp_path, layer, code):
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(language_model(tmp_path / "base"), LoraConfig(target_modules=["q_proj"]))
    (hooked,) = (module for name, module in model.named_modules() if name.endswith(layer))
    hooked.register_state_dict_post_hook(lambda *_: None)
    train_and_save(tmp_path / "disk", model, model=model)
    assert export(tmp_path / "disk", tmp_path / "tuned") == code
    assert (tmp_path / "tuned").exists() == (code == 0)


@pytest.mark.parametrize("is_persistent", [False, True])
def test_only_a_persistent_metric_makes_a_file_incomplete(tmp_path, is_persistent):
    from torchmetrics import MeanMetric

    task = nn.ModuleDict({"model": language_model(tmp_path / "base"), "mean": MeanMetric()})
    task["mean"].persistent(is_persistent)
    train_and_save(tmp_path / "disk", task["model"], task=task)
    assert export(tmp_path / "disk", tmp_path / "task.pt") == (2 if is_persistent else 0)
    if not is_persistent:
        torch.testing.assert_close(torch.load(tmp_path / "task.pt"), task.state_dict())
