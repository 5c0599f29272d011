"""Trains with a trainer of the library TRL, and writes the final state.

The first argument of the script is the kind of training: `sft` or `dpo`.
"""

import argparse
import copy
from pathlib import Path

import torch
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("kind", choices=["sft", "dpo"])
ARGS = parser.parse_args()
WORDS = ["<pad>", "<eos>", "<unk>", *(f"w{number}" for number in range(60))]


def make_tokenizer() -> PreTrainedTokenizerFast:
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    special = {"pad_token": "<pad>", "eos_token": "<eos>", "unk_token": "<unk>"}
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special)


def make_text(draw: torch.Generator, length: int) -> str:
    return " ".join(WORDS[3 + i] for i in torch.randint(60, (length,), generator=draw).tolist())


@resilient.train
def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    draw = torch.Generator().manual_seed(0)
    config = GPT2Config(
        vocab_size=63, n_positions=128, n_embd=16, n_layer=1, n_head=2, bos_token_id=1,
        eos_token_id=1, loss_type="ForCausalLMLoss",
    )  # fmt: skip
    model = GPT2LMHeadModel(config)
    options = {
        "output_dir": str(ARGS.out / "checkpoints"), "per_device_train_batch_size": 4,
        "max_steps": 20, "logging_steps": 5, "save_strategy": "no",
        "use_cpu": job.device.type == "cpu",
        "report_to": [], "disable_tqdm": True, "bf16": False, "gradient_checkpointing": False,
    }  # fmt: skip
    if ARGS.kind == "sft":
        texts = [{"text": make_text(draw, 5 + i % 20)} for i in range(100)]
        trainer = SFTTrainer(
            model=model,
            args=SFTConfig(max_length=32, **options),
            train_dataset=Dataset.from_list(texts),
            processing_class=make_tokenizer(),
        )
    else:
        names = ("prompt", "chosen", "rejected")
        texts = [{name: make_text(draw, 5 + i % 8) for name in names} for i in range(100)]
        trainer = DPOTrainer(
            model=model,
            ref_model=copy.deepcopy(model),
            args=DPOConfig(**options),
            train_dataset=Dataset.from_list(texts),
            processing_class=make_tokenizer(),
        )
    job.adapt(trainer)
    trainer.train()
    log = [
        {
            name: value
            for name, value in entry.items()
            if "runtime" not in name and "per_" not in name
        }
        for entry in trainer.state.log_history
    ]
    state = {"model": dict(trainer.model.state_dict()), "log": log}
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
