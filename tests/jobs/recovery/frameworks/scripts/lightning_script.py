"""A script with Lightning's Trainer, which writes its final state and what was logged.

With `--die RANK@PLACE`, that rank is killed once at this place: `validation`, `end` (of an epoch)
or `finished` (a test after the training). `--options` are further arguments of `Trainer`, as JSON.
"""

import argparse
import copy
import json
import os
import signal
from pathlib import Path

import lightning as L
import script_parts
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import Logger
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

import resilient
from resilient.core.protocol.model import Version
from resilient.core.state.small_state.record_log import RecordLog

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--options", type=json.loads, default={})
parser.add_argument("--batch-size", type=int, default=8)
parser.add_argument("--default-mesh", action="store_true", help="which is tensor-parallel")
parser.add_argument("--manual", action="store_true")
parser.add_argument("--resume", type=Path)
parser.add_argument("--min-delta", type=float, default=0.0)
parser.add_argument("--no-stop", action="store_true", help="train all epochs")
parser.add_argument("--test-best", action="store_true", help="load the best weights at the end")
parser.add_argument("--no-dropout", action="store_true")
parser.add_argument("--save-every", type=int, metavar="STEPS", help="also save within the epochs")
parser.add_argument("--die", action="append", default=[])
parser.add_argument("--lose-node", action="store_true", help="a new process finds no small state")
script_parts.add_arguments(parser)
ARGS = parser.parse_args()

if ARGS.lose_node:
    RecordLog.offer = lambda *_: []
    find = RecordLog.find

    def find_older(log: RecordLog, version: Version) -> bytes | None:
        """Let a new process miss the newest records, as if they had not left their node."""
        is_lost = not log.in_process and log._node_store.records()[0].step == version.step
        return None if is_lost else find(log, version)

    RecordLog.find = find_older


def die_once(place: str) -> None:
    mark = f"{os.environ['RANK']}@{place}"
    marker = ARGS.out / f"died-{mark}"
    if mark in ARGS.die and not marker.exists():
        marker.open("a").close()  # a recovery hides other new files
        os.kill(os.getpid(), signal.SIGKILL)


class Rotating(script_parts.Stream):
    """Begins with another sample in each epoch."""

    def set_epoch(self, epoch: int) -> None:
        self.samples = TensorDataset(*(its.roll(epoch, 0) for its in self.samples.tensors))


class Files(TensorDataset):
    def __getitem__(self, index):
        assert index != ARGS.damaged
        return super().__getitem__(index)


class Data(L.LightningDataModule):
    num_batches = 0

    def on_before_batch_transfer(self, batch, index):
        if self.trainer.gradient_clip_val and self.trainer.training:  # a curriculum
            self.num_batches += 1
            scale = getattr(self.trainer.strategy, "scale", 1.0)
            return batch[0] * scale * (1 + self.num_batches / 100), batch[1]
        return batch

    def setup(self, stage: str) -> None:
        draw = torch.Generator().manual_seed(0)
        x = torch.randn(253, 8, generator=draw)
        y = (x[:, 0] > 0).long()
        self.train, self.val = TensorDataset(x[:203], y[:203]), TensorDataset(x[203:], y[203:])

    def train_dataloader(self):
        if ARGS.keep and not ARGS.stream:
            from torchdata.stateful_dataloader import StatefulDataLoader

            sampler = DistributedSampler(self.train, shuffle=False)
            return StatefulDataLoader(self.train, ARGS.batch_size, sampler=sampler)
        if ARGS.stream:
            kind = script_parts.Stream if ARGS.in_order else Rotating
            data = TensorDataset(*self.train[:192]) if ARGS.in_order else self.train
            return DataLoader(kind(data), ARGS.batch_size)
        if ARGS.in_order:  # these samples need no padding on any number of ranks
            return DataLoader(Files(*self.train[:192]), ARGS.batch_size)
        return DataLoader(self.train, ARGS.batch_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.val, 8)

    test_dataloader = val_dataloader


class Net(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = not ARGS.manual
        rate = 0.0 if ARGS.no_dropout else 0.1
        self.accuracy = MulticlassAccuracy(2)
        self.losses = []
        self.net = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(rate), nn.Linear(16, 2))

    def on_before_optimizer_step(self, optimizer):
        if self.global_step == ARGS.leave_out:
            self.zero_grad()

    def configure_model(self):
        if ARGS.fsdp and self.trainer.state.fn == "fit":
            for module in (self.net[0], self.net):
                fully_shard(module, mesh=self.device_mesh["data_parallel"])

    def _loss(self, batch):
        x, y = batch
        return functional.cross_entropy(self.net(x), y)

    def training_step(self, batch, index):
        script_parts.pass_gate(ARGS, self.global_step)
        if self.trainer.gradient_clip_val and index == 4:
            self.trainer.gradient_clip_val *= 0.1
            self.trainer.strategy.scale = 0.5
            self.trainer.fit_loop.max_epochs -= self.current_epoch == 0
        loss = self._loss(batch)
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.accuracy(self.net(batch[0]), batch[1])
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        self.losses.append(loss.item())
        if ARGS.manual:
            optimizer = self.optimizers()
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
            return None
        return loss

    def validation_step(self, batch, index):
        if not self.trainer.sanity_checking:
            die_once("validation")
        self.log("val_loss", self._loss(batch), sync_dist=True)

    def on_train_epoch_end(self):
        die_once("end")
        self.log("sum", sum(self.losses), sync_dist=True)
        self.losses.clear()

    def test_step(self, batch, index):
        die_once("finished")
        self.log("test_loss", self._loss(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        return [optimizer], [{"scheduler": scheduler, "interval": "epoch"}]


class Memory(Logger):
    """Keeps what is logged, the newest value for each step."""

    def __init__(self) -> None:
        super().__init__()
        self.log = {}

    name, version = "memory", 0

    def log_hyperparams(self, params, *args, **kwargs):
        pass

    def log_metrics(self, metrics, step=None):
        if os.environ["RANK"] == "0":
            with open(ARGS.out / "log.txt", "a") as file:
                print(json.dumps([step, metrics]), file=file)


def main(job: resilient.Job) -> None:
    L.seed_everything(0, verbose=False)
    model = Net()
    options = {
        "max_epochs": 4,
        "log_every_n_steps": 3,
        "val_check_interval": 1.0 if ARGS.stream else 0.5,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "use_distributed_sampler": not ARGS.in_order,  # it would shuffle
    }
    often = ModelCheckpoint(ARGS.out / "often", every_n_train_steps=ARGS.save_every, save_top_k=-1)
    checkpoint = ModelCheckpoint(str(ARGS.out / "checkpoints"), monitor="val_loss", save_top_k=-1)
    sizes = {"data_parallel_size": job.world_size, "tensor_parallel_size": 1}
    sharded = ModelParallelStrategy(**({} if ARGS.default_mesh else sizes))
    trainer = L.Trainer(
        accelerator=job.device.type,
        devices=job.world_size,
        strategy=sharded if ARGS.fsdp else "ddp",
        logger=Memory(),
        callbacks=[
            checkpoint,
            EarlyStopping("val_loss", ARGS.min_delta, patience=99 if ARGS.no_stop else 3),
            *[often] * bool(ARGS.save_every),
        ],
        **{**options, **ARGS.options},
    )
    job.adapt(trainer, rebuild=script_parts.rebuild(ARGS, ARGS.stream or ARGS.in_order))
    trainer.fit(model, datamodule=Data(), ckpt_path=ARGS.resume)
    if ARGS.no_stop and not (ARGS.stream or ARGS.resume or ARGS.plain):
        assert job._call.context.page.read().total_steps == job.step, "another total was shown"
    state = {
        "model": dict(model.state_dict()),
        "optimizer": trainer.optimizers[0].state_dict(),
        "steps": trainer.global_step,
        "epochs": trainer.current_epoch,
        "best": checkpoint.best_model_score.item(),
    }
    state = copy.deepcopy(script_parts.whole(state))
    best = "best" if ARGS.test_best else None
    (test,) = trainer.test(model, datamodule=Data(), ckpt_path=best, verbose=False)
    torch.save({**state, **test}, ARGS.out / f"final-{job.rank}.pt")


script_parts.run(main, is_plain=ARGS.plain)
