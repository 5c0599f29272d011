"""Keeps only its best model. The score of step 8 is the best one only before the first fault."""

import argparse

import torch
from torch import nn

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("framework", choices=["trainer", "lightning"])
parser.add_argument("--out")
args = parser.parse_args()
DATA = [{"inputs": torch.ones(2)}] * 16


def score_of(job: resilient.Job, step: int) -> float:
    return {4: 1.0, 8: 2.0 if job.generation else 0.5}.get(step, 2.0)


def with_trainer(job: resilient.Job) -> None:
    from transformers import Trainer, TrainingArguments

    class Model(nn.Linear):
        def forward(self, inputs, return_loss=True):
            return {"loss": super().forward(inputs).sum() * self.training + score_of(job, job.step)}

    intervals = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 14}
    arguments = TrainingArguments(
        args.out, per_device_train_batch_size=1, save_total_limit=1, load_best_model_at_end=True,
        use_cpu=True, report_to=[], **intervals,
    )  # fmt: skip
    trainer = Trainer(Model(2, 1), arguments, train_dataset=DATA, eval_dataset=DATA[:1])
    job.adapt(trainer)
    trainer.train()


def with_lightning(job: resilient.Job) -> None:
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Linear(2, 1)

        def training_step(self, batch, index):
            self.log("score", score_of(job, index + 1))
            return self.net(batch["inputs"]).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    saver = lightning.pytorch.callbacks.ModelCheckpoint(
        args.out, None, "score", every_n_train_steps=4
    )
    trainer = lightning.Trainer(
        max_epochs=1, strategy="ddp", accelerator="cpu", devices=1, logger=False, callbacks=[saver]
    )
    job.adapt(trainer)
    trainer.fit(Model(), torch.utils.data.DataLoader(DATA))


resilient.train(with_trainer if args.framework == "trainer" else with_lightning)()
