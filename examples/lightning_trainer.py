"""Lightning's Trainer trains a small classifier, which survives the loss of a rank.

Start it on two ranks, and kill one of them on the way:

    resilient-run --standalone --nproc-per-node 2 \\
        --inject kill:rank=1,step=100 examples/lightning_trainer.py
"""

import lightning as L
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import resilient  # new

torch.manual_seed(0)
inputs = torch.randn(5_000, 20)
labels = (inputs.sum(1) > 0).long()
train_set = TensorDataset(inputs[:4000], labels[:4000])
test_set = TensorDataset(inputs[4000:], labels[4000:])


class Classifier(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Linear(20, 2)

    def training_step(self, batch, index):
        x, y = batch
        return F.cross_entropy(self.net(x), y)

    def validation_step(self, batch, index):
        x, y = batch
        accuracy = (self.net(x).argmax(1) == y).float().mean()
        self.log("accuracy", accuracy, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


@resilient.train  # new
def main(job: resilient.Job) -> None:
    trainer = L.Trainer(max_epochs=3, strategy="ddp", devices=job.world_size, logger=False)
    job.adapt(trainer)  # new
    trainer.fit(
        Classifier(),
        DataLoader(train_set, batch_size=16, shuffle=True),
        DataLoader(test_set, batch_size=100),
    )
    if job.rank == 0:
        print(f"accuracy {trainer.callback_metrics['accuracy']:.4f}")


if __name__ == "__main__":
    main()
