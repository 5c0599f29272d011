"""Hugging Face's Trainer trains a small language model, which survives the loss of a rank.

Start it on two ranks, and kill one of them on the way:

    resilient-run --standalone --nproc-per-node 2 \\
        --inject kill:rank=1,step=100 examples/hf_trainer.py
"""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import resilient  # new

torch.manual_seed(0)


class Repetitions(torch.utils.data.Dataset):
    """Random numbers, each of which comes twice."""

    def __init__(self, first: int, length: int) -> None:
        self.first, self.length = first, length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        draw = torch.Generator().manual_seed(self.first + index)
        ids = torch.randint(50, (8,), generator=draw).repeat_interleave(2)
        return {"input_ids": ids, "labels": ids}


@resilient.train  # new
def main(job: resilient.Job) -> None:
    config = GPT2Config(
        vocab_size=50, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0
    )
    trainer = Trainer(
        model=GPT2LMHeadModel(config),
        args=TrainingArguments("checkpoints", num_train_epochs=3, eval_strategy="epoch"),
        train_dataset=Repetitions(0, 1000),
        eval_dataset=Repetitions(1000, 100),
    )
    job.adapt(trainer)  # new
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    if job.rank == 0:
        print(f"loss after {trainer.state.global_step} steps: {loss:.4f}")


if __name__ == "__main__":
    main()
