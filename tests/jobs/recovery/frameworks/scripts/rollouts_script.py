"""Trains with TRL's GRPOTrainer or RLOOTrainer, with `resilient` or with plain TRL.

Each call of the reward function appends a JSON line to OUT/rollouts-PID.txt, with the generation of
the job, the step, the prompts and the completions. Each backward pass appends its rows to
OUT/trained-PID.txt in the same way.
"""

import argparse
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import trl
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast, Qwen2Config, Qwen2ForCausalLM

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("kind", choices=["GRPO", "RLOO"])
parser.add_argument("options", type=json.loads, help="of the configuration")
parser.add_argument("--plain", action="store_true")
parser.add_argument("--learning-reward", action="store_true")
parser.add_argument("--stream", action="store_true")
ARGS = parser.parse_args()
sys.modules["wandb"] = None  # nothing reports to it, but TRL would import it in each rank
WORDS = ["<pad>", "<eos>", *(f"w{number}" for number in range(22))]


def make_tokenizer() -> PreTrainedTokenizerFast:
    tokenizer = Tokenizer(models.WordLevel({its: n for n, its in enumerate(WORDS)}, "<pad>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<eos>")


def save_model() -> str:
    """Save a new model, and return its path. TRL loads the reference model from there, too."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 24, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    config = Qwen2Config(**sizes, num_attention_heads=2, num_key_value_heads=2)
    path = ARGS.out / f"model-{os.getpid()}"
    Qwen2ForCausalLM(config).save_pretrained(path)
    return str(path)


MODEL = save_model()  # once the process group exists, only rank 0 would save it


def main(job: resilient.Job) -> None:
    scores = torch.nn.Embedding.from_pretrained(torch.linspace(0, 1, len(WORDS))[:, None])

    def note(name: str, prompts: list, completions: list) -> None:
        with (ARGS.out / f"{name}-{os.getpid()}.txt").open("a") as file:
            line = job.generation, trainer.state.global_step, prompts, completions
            print(json.dumps(line), file=file)

    def reward(prompts: list[str], completion_ids: list[list[int]], **_: object) -> list[float]:
        note("rollouts", prompts, completion_ids)
        if ARGS.learning_reward:
            scores.weight.copy_(scores.weight.roll(1))
        return [scores(torch.tensor(ids)).mean().item() for ids in completion_ids]

    class Trainer(getattr(trl, f"{ARGS.kind}Trainer")):
        def compute_loss(self, model, inputs, *args, **kwargs):
            texts = [
                inputs[f"{name}_ids"] * inputs[f"{name}_mask"] for name in ("prompt", "completion")
            ]
            assert all(row[-1] for row in texts[0]), "a prompt must end at its completion"
            note("trained", *([row[row > 0].tolist() for row in its] for its in texts))
            return super().compute_loss(model, inputs, *args, **kwargs)

    options = {
        "use_cpu": job.device.type == "cpu", "bf16": False, "gradient_checkpointing": False,
        "learning_rate": 0.01, "max_steps": 8, "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2, "num_generations": 4, "max_completion_length": 6,
        "save_strategy": "no", "logging_steps": 4, "report_to": "none", "disable_tqdm": True,
    }  # fmt: skip
    prompts = [" ".join([WORDS[2 + n % 22]] * (1 + n // 22)) for n in range(24)]
    data = Dataset.from_dict({"prompt": prompts})
    trainer = Trainer(
        model=MODEL,
        reward_funcs=reward,
        args=getattr(trl, f"{ARGS.kind}Config")(str(ARGS.out), **options | ARGS.options),
        train_dataset=data.to_iterable_dataset() if ARGS.stream else data,
        processing_class=make_tokenizer(),
    )
    job.adapt(trainer, **({"scores": scores} if ARGS.learning_reward else {}))
    trainer.train()
    modules = {"model": trainer.model, "reference": trainer.ref_model or scores}
    state = {name: dict(module.state_dict()) for name, module in modules.items()}
    state["rewards"] = [its["reward"] for its in trainer.state.log_history if "reward" in its]
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


if ARGS.plain:
    os.environ["ACCELERATE_USE_CPU"] = "true"
    rank, device = int(os.environ["RANK"]), torch.device("cpu")
    main(SimpleNamespace(rank=rank, device=device, generation=0, adapt=lambda *_, **__: None))
else:
    resilient.train(main)()
