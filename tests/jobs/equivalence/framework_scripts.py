"""The rows of the table that need the packages of `make test-frameworks`."""

import random
import sys
import tempfile

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, default_collate

from tests.jobs.equivalence.parts import NUM_EPOCHS, Points, adam, fit, loss_of, net, update
from tests.jobs.equivalence.scripts import RANDOM, Noisy
from tests.jobs.equivalence.table import row

FIXED_SIZE = {"without": ("fewer", "resize")}


class InOrder(IterableDataset):
    def __init__(self, points, rank=0, world_size=1):
        self.points, self.indices = points, range(rank, len(points), world_size)

    def __iter__(self):
        return (self.points[index] for index in self.indices)


# ------------------------------------------------------------ Accelerate

ACCELERATE = ("accelerate",)


def fit_with_accelerate(job, model, data, *, accumulate=1, shuffle=False, is_length_early=True):
    """Train with a schedule whose length comes from the loader, before or after `prepare`.

    Args:
        data: a data set, or a function of the accelerator that returns a loader.
    """
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    optimizer = adam(model)
    arguments = [data(accelerator)] if callable(data) else [data, 4, shuffle]
    loader = job.loader(*arguments, accumulate=accumulate)
    early = len(loader)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    length = NUM_EPOCHS * (early if is_length_early else 2 * len(loader)) // accumulate
    scheduler = accelerator.prepare(lr_scheduler.LinearLR(optimizer, 1.0, 0.0, length))
    job.protect(model=model, optimizer=optimizer, loader=loader, scheduler=scheduler)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, batch))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=14", also_on=3, needs=ACCELERATE)
def accelerate_with_the_length_before_prepare(job):
    return fit_with_accelerate(job, net(), Points())


@row("rank=0,step=14,at=optimizer", needs=ACCELERATE)
def accelerate_with_the_length_after_prepare(job):
    return fit_with_accelerate(job, net(), Points(), is_length_early=False)


@row("rank=0,step=7,at=second-batch", needs=ACCELERATE)
def accelerate_with_accumulation(job):
    return fit_with_accelerate(job, net(), Points(), accumulate=2)


@row("rank=1,step=11", needs=ACCELERATE)
def accelerate_with_padding(job):
    return fit_with_accelerate(job, net(), Points(91))


@row("rank=1,step=16,at=after-step", needs=ACCELERATE, differs_on_fewer=RANDOM)
def accelerate_with_shuffling_and_dropout(job):
    return fit_with_accelerate(job, net(nn.Dropout(0.3)), Points(), shuffle=True)


@row("rank=1,step=6", needs=ACCELERATE, **FIXED_SIZE)
def accelerate_prepares_a_kept_loader(job):
    """Accelerate reads one batch ahead, which the noise and the dropout show."""
    random.seed(job.rank)
    loader = DataLoader(Noisy(83), 4, shuffle=True)
    return fit_with_accelerate(job, net(nn.Dropout(0.3)), lambda _: loader, accumulate=3)


@row("rank=0,step=23", needs=(*ACCELERATE, "torchdata.stateful_dataloader"), **FIXED_SIZE)
def accelerate_has_prepared_a_kept_loader(job):
    def prepared(accelerator):
        accelerator.dataloader_config.use_stateful_dataloader = True
        return accelerator.prepare(DataLoader(Points(), 4, shuffle=True))

    return fit_with_accelerate(job, net(), prepared)


@row("rank=0,step=8", needs=ACCELERATE, **FIXED_SIZE)
def accelerate_with_a_distributed_sampler(job):
    """Accelerate divides the share of each rank again, so the job keeps its size."""
    loader = DataLoader(data := Points(), 4, sampler=DistributedSampler(data))
    return fit_with_accelerate(job, net(), lambda _: loader)


# ------------------------------------------------------------ the Trainer of Hugging Face

TRAINER = ("transformers.trainer",)


class WithLoss(nn.Module):
    def __init__(self, *middle: nn.Module) -> None:
        super().__init__()
        self.net = net(*middle)

    def forward(self, batch):
        return {"loss": loss_of(self.net, batch) if self.training else torch.zeros(())}


def as_inputs(items):
    return {"batch": default_collate(items)}


def fit_with_trainer(job, model, data, held_out=None, rebuild=None, kind=None, **options):
    from transformers import Trainer, TrainingArguments

    with tempfile.TemporaryDirectory() as directory:
        arguments = TrainingArguments(
            directory,
            per_device_train_batch_size=4,
            num_train_epochs=NUM_EPOCHS,
            learning_rate=0.01,
            save_strategy="no",
            remove_unused_columns=False,
            report_to=[],
            disable_tqdm=True,
            use_cpu=True,
            **options,
        )
        trainer = (kind or Trainer)(model, arguments, as_inputs, data, held_out)
        if isinstance(data, DataLoader):
            trainer.get_train_dataloader = lambda: data
        job.adapt(trainer, rebuild=rebuild)
        trainer.train()
        torch.distributed.barrier()  # all ranks read the directory of rank 0 until their end
    return {"model": model, "optimizer": trainer.optimizer, "steps": trainer.state.global_step}


@row("rank=0,step=14", also_on=3, needs=TRAINER)
def trainer(job):
    return fit_with_trainer(job, WithLoss(), Points(), warmup_steps=4)


@row("rank=0,step=7 rank=1,step=12", needs=TRAINER)
def trainer_with_methods_of_its_own(job):
    from transformers import Trainer

    class Decaying(Trainer):
        def train(self):
            return super().train()

        def _maybe_log_save_evaluate(self, *args, **kwargs):
            self.optimizer.param_groups[0]["weight_decay"] += 0.01
            super()._maybe_log_save_evaluate(*args, **kwargs)

    return fit_with_trainer(job, WithLoss(), Points(), kind=Decaying)


@row("rank=1,step=5,at=second-batch", needs=TRAINER)
def trainer_with_accumulation_and_padding(job):
    """The last step of each epoch has fewer batches than the others."""
    return fit_with_trainer(job, WithLoss(), Points(83), gradient_accumulation_steps=3)


@row("rank=1,step=14,at=optimizer", needs=TRAINER, differs_on_fewer=RANDOM)
def trainer_with_dropout_and_buffers(job):
    """The loader of the evaluation draws a seed only before the kill, which the dropout shows."""
    model = WithLoss(nn.BatchNorm1d(8), nn.Dropout(0.3))
    workers = {"dataloader_num_workers": 1, "dataloader_persistent_workers": True}
    return fit_with_trainer(job, model, Noisy(), Points(8), eval_strategy="epoch", **workers)


@row("rank=0,step=15", needs=TRAINER)
def trainer_with_a_stream(job):
    return fit_with_trainer(job, WithLoss(), InOrder(Points()), rebuild=True, max_steps=20)


@row("rank=0,step=6 rank=1,step=8", needs=TRAINER, is_stopped=True, **FIXED_SIZE)
def trainer_with_a_kept_stream(job):
    """Rank 0 reads for all ranks. Accelerate pads the last batch, and the last step is short."""
    options = {"max_steps": 17, "gradient_accumulation_steps": 3}
    return fit_with_trainer(job, WithLoss(nn.Dropout(0.3)), InOrder(Noisy(83)), **options)


class Reshuffling(DataLoader):
    def set_epoch(self, epoch):
        self.sampler.seed += 1 + epoch

    def __iter__(self):
        for ids, inputs, labels in super().__iter__():
            yield {"batch": (ids, inputs + torch.rand(()), labels)}


@row("rank=1,step=14,at=after-step", needs=TRAINER, **FIXED_SIZE)
def trainer_with_a_kept_subclass(job):
    loader = Reshuffling(data := Points(), 4, sampler=DistributedSampler(data))
    return fit_with_trainer(job, WithLoss(nn.Dropout(0.3)), loader)


# ------------------------------------------------------------ Lightning

LIGHTNING = ("lightning",)


def fit_with_lightning(job, model, *loaders, thaws_in=0, strategy="ddp", **options):
    """Train with a schedule over all steps. The first layer is frozen before epoch `thaws_in`."""
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net, self.backbone = model, model[0]

        def on_train_epoch_start(self):
            if thaws_in:
                self.backbone.requires_grad_(self.current_epoch >= thaws_in)

        def training_step(self, batch, index):
            return loss_of(self.net, batch)

        def validation_step(self, batch, index):
            pass

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], 0.01)
            length = self.trainer.estimated_stepping_batches
            scheduler = lr_scheduler.CosineAnnealingLR(optimizer, length)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=job.world_size,
        strategy=strategy,
        max_epochs=NUM_EPOCHS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    job.adapt(trainer)
    trainer.fit(Module(), *loaders)
    return {"model": model, "optimizer": trainer.optimizers[0], "steps": trainer.global_step}


@row("rank=1,step=14", also_on=3, needs=LIGHTNING)
def lightning_with_padding(job):
    return fit_with_lightning(job, net(), DataLoader(Points(91), 4, shuffle=True))


@row("rank=0,step=5,at=second-batch", needs=LIGHTNING)
def lightning_with_accumulation_and_clipping(job):
    """The last step of each epoch has fewer batches than the others."""
    options = {"accumulate_grad_batches": 3, "gradient_clip_val": 0.3}
    return fit_with_lightning(job, net(), DataLoader(Points(88), 4), **options)


@row("rank=0,step=14,at=optimizer", needs=LIGHTNING, differs_on_fewer=RANDOM)
def lightning_with_dropout_and_buffers(job):
    """Lightning seeds the data worker. The loader of the validation draws its seed only once."""
    import lightning

    lightning.seed_everything(3, workers=True, verbose=False)
    model = net(nn.BatchNorm1d(8), nn.Dropout(0.3))
    loader = DataLoader(Noisy(), 4, shuffle=True, num_workers=1)
    held_out = DataLoader(Points(8), 4, num_workers=1, persistent_workers=True)
    return fit_with_lightning(job, model, loader, held_out)


@row("rank=1,step=16", needs=LIGHTNING)
def lightning_with_a_backbone_that_thaws(job):
    options = {"thaws_in": 1, "strategy": "ddp_find_unused_parameters_true"}
    return fit_with_lightning(job, net(), DataLoader(Points(), 4), **options)


@row("rank=1,step=8,at=second-batch rank=0,step=12", needs=LIGHTNING, is_stopped=True, **FIXED_SIZE)
def lightning_with_a_kept_stream(job):
    """Lightning reads one batch ahead to find the last one, whose step is short."""
    random.seed(job.rank)
    loader = DataLoader(InOrder(Noisy(84), job.rank, job.world_size), 4)
    model, held_out = net(nn.Dropout(0.3)), DataLoader(Points(8), 4)
    return fit_with_lightning(job, model, loader, held_out, accumulate_grad_batches=2)


@row("rank=0,step=14", needs=LIGHTNING, **FIXED_SIZE)
def lightning_with_kept_ready_batches(job):
    loader = DataLoader(list(DataLoader(Points(), 4)), None, shuffle=True, num_workers=1)
    return fit_with_lightning(job, net(nn.Dropout(0.3)), loader, limit_train_batches=10)


@row("rank=1,step=14", needs=LIGHTNING, **FIXED_SIZE)
def fabric_with_kept_loaders(job):
    """Fabric gets a loader before `job.loader`, one after it, and one that the job rebuilds."""
    import lightning

    fabric = lightning.Fabric(accelerator="cpu", strategy="ddp", devices=job.world_size)
    fabric.launch()
    random.seed(job.rank)
    data, keep = Points(), job.loader if sys.modules["resilient"] else lambda loader: loader
    first = keep(fabric.setup_dataloaders(DataLoader(data, 4, shuffle=True)))
    second, third = fabric.setup_dataloaders(
        keep(DataLoader(Noisy(), 4, shuffle=True)),
        keep(DataLoader(data, 4, sampler=DistributedSampler(data, seed=1))),
    )
    model = net(nn.Dropout(0.3))
    wrapped, optimizer = fabric.setup(model, adam(model))
    job.protect(model=wrapped, optimizer=optimizer, first=first, second=second, third=third)
    for _ in job.epochs(NUM_EPOCHS):
        for batches in zip(third, first, second, strict=False):
            fabric.backward(loss_of(wrapped, map(torch.cat, zip(*batches, strict=True))))
            update(optimizer)
    return {"model": model}


@row(needs=LIGHTNING, refusal="freezes parameters before DDP sees them")
def lightning_with_backbone_finetuning(job):
    """Under torchrun, the ranks silently train different backbones."""
    from lightning.pytorch.callbacks import BackboneFinetuning

    callbacks = [BackboneFinetuning(NUM_EPOCHS - 1)]
    return fit_with_lightning(job, net(), DataLoader(Points(), 4), callbacks=callbacks)


# ------------------------------------------------------------ streams of `datasets`

DATASETS = ("datasets", "torchdata.stateful_dataloader")


def stream_of_files(*lengths):
    """Return a stream of the numbers of `Points`, in files of these lengths."""
    import datasets

    def read(files):
        return ({"id": index} for file in files for index in file)

    files = [part.tolist() for part in torch.arange(sum(lengths)).split(lengths)]
    return datasets.IterableDataset.from_generator(read, gen_kwargs={"files": files})


def loss_of_numbers(model, batch):
    points = Points()
    return loss_of(model, default_collate([points[index] for index in batch["id"]]))


@row("rank=1,step=19", needs=DATASETS)
def stream_with_a_shuffle_buffer(job):
    """The kill comes after a state was saved, and this state lacks the buffer."""
    from torchdata.stateful_dataloader import StatefulDataLoader

    stream = stream_of_files(*[12] * 8).shuffle(seed=1, buffer_size=10)
    loader = job.loader(StatefulDataLoader(stream, 4), rebuild=True, state_every=5)
    return fit(job, DDP(net()), loader, loss=loss_of_numbers)


@row("rank=1,step=18", needs=DATASETS)
def stream_that_continues_from_its_state(job):
    """The saved position is in the middle of a file."""
    loader = job.loader(stream_of_files(*[6] * 16), 4, state_every=2)
    return fit(job, DDP(net()), loader, loss=loss_of_numbers)


@row(needs=DATASETS, refusal="and read it within job.epochs()")
def stream_that_the_script_protects(job):
    from datasets.distributed import split_dataset_by_node

    stream = split_dataset_by_node(stream_of_files(48, 48), job.rank, job.world_size)
    model = DDP(net())
    optimizer = adam(model)
    job.protect(model=model, optimizer=optimizer, stream=stream)
    for sample in stream:
        loss_of_numbers(model, {"id": [sample["id"]]}).backward()
        update(optimizer)
        job.commit()
    return {"model": model, "optimizer": optimizer}
