"""Trains with a framework that names its files by itself, and writes the final state.

The working directory is `--out`. `--die RANKS@STEP` kills these ranks once before this step. With
`RANK@-STEP`, the rank dies in the save after this step. `--stop-at` stops the job after a step.
"""

import argparse
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import script_parts
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=["lightning", "fabric", "accelerate", "trainer"])
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--directory", default="project", help="which the script gives the framework")
parser.add_argument("--die", action="append", default=[])
parser.add_argument("--stop-at", type=int)
script_parts.add_arguments(parser)
ARGS = parser.parse_args()
os.chdir(ARGS.out)
INPUTS = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, (INPUTS[:, 0] > 0).long())  # an epoch has 12 steps
NUM_EPOCHS = 3


def make_network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 2))


def inject(job: resilient.Job, step: int) -> None:
    for place in ARGS.die:
        ranks, _, its_step = place.partition("@")
        marker = Path(f"died-{job.rank}@{step}")
        if str(job.rank) in ranks and int(its_step) == step and not marker.exists():
            marker.open("a").close()  # a recovery hides other new files
            if len(ranks) > 1:
                torch.distributed.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
    if step + 1 == ARGS.stop_at:
        job.stop()


def with_lightning(job: resilient.Job) -> dict:
    class Net(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = make_network()

        def configure_model(self):
            if ARGS.fsdp:
                fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch, index):
            inject(job, self.global_step)
            loss = functional.cross_entropy(self.net(batch[0]), batch[1])
            self.log("loss", loss, sync_dist=True)
            return loss

        def validation_step(self, batch, index):
            self.log("distance", abs(self.global_step - 7.0))  # the best models are early ones

        def on_save_checkpoint(self, checkpoint):
            inject(job, -self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=1e-2)

    kind = L.pytorch.callbacks.ModelCheckpoint
    best = kind(monitor="distance", save_top_k=2, save_last=True)
    numbered = kind(
        ARGS.directory, "all/model", monitor="step", save_top_k=-1, every_n_train_steps=3
    )
    sharded = L.pytorch.strategies.ModelParallelStrategy(job.world_size, 1)
    trainer = L.Trainer(
        accelerator="cpu", devices=job.world_size, strategy=sharded if ARGS.fsdp else "ddp",
        logger=[L.pytorch.loggers.CSVLogger("."), L.pytorch.loggers.TensorBoardLogger(".")],
        callbacks=[best, numbered], max_epochs=NUM_EPOCHS, val_check_interval=3,
        log_every_n_steps=1, enable_progress_bar=False, enable_model_summary=False,
        num_sanity_val_steps=0,
    )  # fmt: skip
    job.adapt(trainer)
    model = Net()
    trainer.fit(model, DataLoader(DATA, 4, shuffle=True), DataLoader(DATA, 48))
    return {"model": model.state_dict(), "best": os.path.relpath(best.best_model_path)}


def with_fabric(job: resilient.Job) -> dict:
    sharded = L.fabric.strategies.ModelParallelStrategy(
        lambda model, mesh: fully_shard(model, mesh=mesh["data_parallel"]), job.world_size, 1
    )
    fabric = L.Fabric(
        accelerator="cpu", devices=job.world_size, strategy=sharded if ARGS.fsdp else "ddp",
        loggers=L.fabric.loggers.CSVLogger(".", version=0, flush_logs_every_n_steps=1),
    )  # fmt: skip
    fabric.launch()
    fabric.seed_everything(7, verbose=False)
    model = fabric.setup(make_network())
    optimizer = fabric.setup_optimizers(torch.optim.AdamW(model.parameters(), lr=1e-2))
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
    loader = fabric.setup_dataloaders(job.loader(DATA, 4, shuffle=True, accumulate=1))
    saver = SimpleNamespace(fabric=fabric, state={"model": model, "optimizer": optimizer})
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, saver=saver)
    for epoch in job.epochs(NUM_EPOCHS):
        assert saver.state["model"] is model and saver.state.get("epoch", -1) == epoch - 1
        saver.state["epoch"] = epoch
        for x, y in loader:
            inject(job, step := scheduler.last_epoch)
            loss = functional.cross_entropy(model(x), y)
            fabric.log("loss", loss, step)
            fabric.backward(loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    return {"model": model.state_dict()}


def with_accelerate(job: resilient.Job) -> dict:
    project = accelerate.utils.ProjectConfiguration(
        ARGS.directory, automatic_checkpoint_naming=True, total_limit=3
    )
    accelerator = accelerate.Accelerator(cpu=True, project_config=project, log_with="tensorboard")
    accelerator.init_trackers("run")
    model = make_network()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    loader, counts = job.loader(DATA, 4, shuffle=True, accumulate=1), resilient.State(step=0)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    if not ARGS.plain:
        job.every(3, accelerator.save_state)
    accelerator.register_save_state_pre_hook(lambda *_: inject(job, -counts.step))
    job.protect(model=model, optimizer=optimizer, loader=loader, counts=counts)
    for _ in job.epochs(NUM_EPOCHS):
        for x, y in loader:
            inject(job, counts.step)
            accelerator.backward(functional.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
            counts.step += 1
            if ARGS.plain and counts.step % 3 == 0:
                accelerator.save_state()
    return {"model": accelerator.unwrap_model(model).state_dict()}


def with_trainer(job: resilient.Job) -> dict:
    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = make_network()

        def forward(self, x, labels):
            if self.training:
                inject(job, trainer.state.global_step)
                return {"loss": functional.cross_entropy(self.net(x), labels)}
            return {"loss": torch.tensor(abs(trainer.state.global_step - 7.0))}

    assert (TRAINING.world_size, TRAINING.process_index) == (job.world_size, job.rank)
    data = [{"x": x, "labels": y} for x, y in DATA]
    trainer = transformers.Trainer(Net(), TRAINING, train_dataset=data, eval_dataset=data[:8])
    job.adapt(trainer)
    trainer.train()
    best = os.path.relpath(trainer.state.best_model_checkpoint)
    return {"model": trainer.model.state_dict(), "best": best}


if ARGS.kind == "trainer":
    import transformers

    # Each process has a name of its own, as if it had the time in it.
    is_first = "RANK" in os.environ and not any(Path().glob("died-*"))
    TRAINING = transformers.TrainingArguments(
        ARGS.directory if is_first or ARGS.plain else f"process-{os.getpid()}",
        use_cpu=True, per_device_train_batch_size=4, num_train_epochs=NUM_EPOCHS,
        eval_strategy="steps", eval_steps=3, save_steps=3, save_total_limit=3, logging_steps=1,
        metric_for_best_model="loss", report_to="tensorboard", disable_tqdm=True,
    )  # fmt: skip
elif ARGS.kind == "accelerate":
    import accelerate
else:
    import lightning as L


def main(job: resilient.Job) -> None:
    state = globals()[f"with_{ARGS.kind}"](job)
    torch.save(script_parts.whole(state), f"final-{job.rank}.pt")


script_parts.run(main, is_plain=ARGS.plain)
