"""Checks in each step that other libraries read from a version what the model had at its step."""

import argparse
import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.ext.services import publishing

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path)
parser.add_argument(
    "kind", choices=["mesh", "llama", "lora", "unequal", "drifting", "copied", "poisoned"]
)
ARGS = parser.parse_args()
publishing.FILE_BYTES = 100
KEEP, EVERY, NUM_STEPS = 2, 2, 9


def llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=9, num_hidden_layers=1, tie_word_embeddings=True, **sizes)
    return LlamaForCausalLM(config)


def build(job):
    """Return the model, and a function that computes its output."""
    torch.manual_seed(0)
    if ARGS.kind in ("llama", "lora"):
        model = llama()
        if ARGS.kind == "lora":
            from peft import LoraConfig, get_peft_model

            model = get_peft_model(model, LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
        fully_shard(model)
        return model, lambda one: one(torch.arange(9)[None]).logits
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    if ARGS.kind == "mesh":
        parallelize_module(model, job.mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        fully_shard(model, mesh=job.data_mesh)
        return model, lambda one: one(torch.ones(2, 4))
    model.register_buffer("mask", torch.tensor([-torch.inf]))
    model.register_buffer("drift", torch.zeros(1))
    if ARGS.kind == "unequal":
        model.append(nn.BatchNorm1d(3))
    return DDP(model, forward_sync_buffers=ARGS.kind != "drifting"), lambda one: one(
        torch.rand(2, 4) + job.rank
    )


def read(path):
    """Return a model with these files, without any help of the job."""
    if ARGS.kind == "llama":
        return type(llama()).from_pretrained(path)
    if ARGS.kind == "lora":
        from peft import PeftModel

        assert {one.name for one in path.iterdir()} == {
            "adapter_config.json",
            "adapter_model.safetensors",
        }
        return PeftModel.from_pretrained(llama(), path)
    files = json.loads((path / "model.safetensors.index.json").read_text())["weight_map"]
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    model.load_state_dict({name: load_file(path / file)[name] for name, file in files.items()})
    return model


@resilient.train(
    parallel=resilient.Parallel(tensor=(2,), shard_data=True) if ARGS.kind == "mesh" else None
)
def main(job):
    model, output_of = build(job)
    optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 0.5)
    published, directory, outputs = model, None, {}
    if ARGS.kind == "drifting":  # each rank stands for a node
        published, directory = model.state_dict(), ARGS.out / f"versions-{job.rank}"
    if ARGS.kind == "copied":
        published = {name: tensor.half() for name, tensor in model.state_dict().items()}
    versions = job.versions(published, keep=KEEP, every=EVERY, directory=directory)
    job.protect(model=model, optimizer=optimizer, outputs=outputs)
    while job.step < NUM_STEPS:
        output = output_of(model)
        outputs[job.step] = output.tolist()
        for step in job.step, job.step - EVERY:
            version = versions[step]
            assert version.step == max(0, step - step % EVERY)
            if ARGS.kind in ("mesh", "llama", "lora"):
                with torch.random.fork_rng([]):
                    found = output_of(read(version.path))
                torch.testing.assert_close(found, torch.tensor(outputs[version.step]))
        if job.step >= KEEP * EVERY:
            with pytest.raises(resilient.ConfigError, match=f"with keep={KEEP + 1} "):
                versions[job.step - KEEP * EVERY]
        if ARGS.kind == "drifting":
            names = [None] * job.world_size
            torch.distributed.all_gather_object(names, versions[job.step].name)
            assert len(set(names)) == 1 + (job.step >= 3 * EVERY)
            model.module.drift += job.rank * (job.step >= 2 * EVERY)
        optimizer.zero_grad()
        (output - 1).square().mean().backward()
        optimizer.step()
        if ARGS.kind == "mesh":
            with job.section("evaluation"):
                assert versions[job.step].step == job.step - job.step % EVERY
        job.commit()
    assert outputs[0] != outputs[NUM_STEPS - 1]


main()
