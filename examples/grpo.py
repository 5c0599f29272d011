"""GRPO teaches a pretrained GPT-2 to write friendly reviews, and survives the loss of a rank.

Start it on two ranks, and kill one of them on the way:

    resilient-run --standalone --nproc-per-node 2 --inject kill:rank=1,step=11 examples/grpo.py
"""

from datasets import Dataset
from transformers import pipeline
from trl import GRPOConfig, GRPOTrainer

import resilient  # new

JUDGE = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
THINGS = ["film", "book", "meal", "hotel", "concert", "trip", "game", "lecture"]
OPENINGS = ["The {} was", "I think that the {}", "After the {}, I", "To be honest, this {}"]
prompts = Dataset.from_dict({"prompt": [text.format(its) for text in OPENINGS for its in THINGS]})


@resilient.train  # new
def main(job: resilient.Job) -> None:
    judge = job.build(lambda: pipeline("text-classification", JUDGE, device=job.device))

    def friendliness(prompts: list[str], completions: list[str], **_: object) -> list[float]:
        verdicts = judge([its + rest for its, rest in zip(prompts, completions, strict=True)])
        return [float(verdict["label"] == "POSITIVE") for verdict in verdicts]

    options = GRPOConfig(
        "friendly",
        max_steps=24,
        learning_rate=5e-5,
        per_device_train_batch_size=16,
        max_completion_length=12,
        num_iterations=2,
        beta=0.02,
        disable_dropout=True,
        gradient_checkpointing=False,
        logging_steps=6,
        bf16=job.device.type == "cuda",
    )
    trainer = GRPOTrainer("distilbert/distilgpt2", friendliness, options, prompts)
    job.adapt(trainer)  # new
    trainer.train()
    if job.rank == 0:
        rewards = [entry["reward"] for entry in trainer.state.log_history if "reward" in entry]
        print("friendly reviews:", *(f"{reward:.0%}" for reward in rewards))


if __name__ == "__main__":
    main()
