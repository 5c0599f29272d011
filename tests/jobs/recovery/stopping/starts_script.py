"""A training that is started several times, with other settings each time.

`--settings` has the `Settings` of one start, as JSON. With `--torchrun`, it is a list of them.
Plain torch then makes all these starts, and continues each from a state dict in the ordinary way.
"""

import argparse
import copy
import itertools
import json
import os
import signal
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import resilient
from resilient.core.torch_private.tensors import local_tensor
from tests.jobs.recovery.stopping import stops
from tests.support.waiting import must_leave, wait_at_gate

TASK_EVERY = 5


@dataclass
class Settings:
    """The settings of one start. Two ranks make 12 steps in an epoch with the defaults.

    Attributes:
        stop_at: the step after which the job stops.
        stop_in_evaluation: the job gets SIGINT in the code after the batches.
        kind, rate: the class of the optimizer, and its argument.
        new_rate: is set after the checkpoint is loaded.
        epoch_rate: each epoch begins with this rate, divided by its number.
        other_wrapper: use FSDP2 in place of DDP, or the other way round.
        counts: protect one more value.
        varies: use dropout, add noise in a data worker and in a prefetcher, and let evaluations
            change the rate.
    """

    epochs: int = 2
    stop_at: int = -1
    stop_in_evaluation: bool = False
    kind: str = "AdamW"
    rate: float = 0.01
    new_rate: float = 0.0
    epoch_rate: float = 0.0
    batch_size: int = 4
    accumulate: int = 1
    num_samples: int = 96
    width: int = 8
    other_wrapper: bool = False
    counts: bool = False
    varies: bool = False


def with_noise(samples: list[tuple[torch.Tensor]]) -> tuple[torch.Tensor]:
    return (torch.stack([x + 0.1 * torch.randn(4) for (x,) in samples]),)


class Prefetcher:
    def __init__(self, loader: DataLoader) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self):
        batches = itertools.chain((with_noise(list(zip(x))) for (x,) in self.loader), [None])
        return (batch for batch, _ in itertools.pairwise(batches))


class Training:
    def __init__(self, settings: Settings, device: torch.device) -> None:
        self.settings, self.device = settings, device
        torch.manual_seed(0)
        self.data = TensorDataset(torch.randn(96, 4)[: settings.num_samples])
        width, dropout = settings.width, nn.Dropout(0.2 * settings.varies)
        self.net = nn.Sequential(nn.Linear(4, width), dropout, nn.Linear(width, width)).to(device)
        self.is_sharded = ARGS.fsdp != settings.other_wrapper
        self.model = fully_shard(self.net) if self.is_sharded else DDP(self.net)
        self.best = copy.deepcopy(self.net.state_dict())  # as if the first weights were the best
        self.optimizer = getattr(torch.optim, settings.kind)(self.model.parameters(), settings.rate)
        torch.manual_seed(dist.get_rank())

    def make_loader(self) -> DataLoader | Prefetcher:
        self.sampler = DistributedSampler(self.data)
        options = {"num_workers": 1, "collate_fn": with_noise} if self.settings.varies else {}
        loader = DataLoader(self.data, self.settings.batch_size, sampler=self.sampler, **options)
        return Prefetcher(loader) if self.settings.varies else loader

    def set_rate(self, rate: float) -> None:
        if rate:
            self.optimizer.param_groups[0]["lr"] = rate

    def backward(self, x: torch.Tensor) -> None:
        loss = (self.model(x.to(self.device)) - 1).square().mean()
        (loss / self.settings.accumulate).backward()

    def step(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def evaluate(self) -> None:
        if self.settings.varies:
            with torch.no_grad():
                loss = self.model.eval()(self.data.tensors[0].to(self.device)).square().mean()
            self.model.train()
            dist.all_reduce(loss)
            self.set_rate(self.optimizer.param_groups[0]["lr"] * (1 - 0.01 * loss.tanh().item()))

    def state(self) -> dict:
        """Return copies of the parts of this rank."""
        moments = [its for state in self.optimizer.state.values() for its in state.values()]
        if self.is_sharded:
            self.net.reshard()
        tensors = [local_tensor(its).detach().clone() for its in (*self.net.parameters(), *moments)]
        return {"tensors": tensors, "rate": self.optimizer.param_groups[0]["lr"]}


def bytes_read() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


@resilient.train
def main(job: resilient.Job, bytes_before: int) -> None:
    settings = Settings(**ARGS.settings)
    its = Training(settings, job.device)
    loader = job.loader(its.make_loader(), accumulate=settings.accumulate, rebuild=True)
    counter = resilient.State(num_steps=0) if settings.counts else None
    job.every(TASK_EVERY, its.evaluate)
    job.protect(model=its.model, optimizer=its.optimizer, loader=loader, counter=counter)
    (ARGS.out / f"read-{job.rank}").write_text(str(bytes_read() - bytes_before))
    its.set_rate(settings.new_rate)
    for epoch in job.epochs(settings.epochs):
        its.sampler.set_epoch(epoch)
        its.set_rate(settings.epoch_rate / (epoch + 1))
        for (x,) in loader:
            stops.pass_step(ARGS.out, job.step)
            its.backward(x)
            if loader.step_due:
                if job.step + 1 == settings.stop_at:
                    job.stop()
                its.step()
        if settings.stop_in_evaluation:
            os.kill(os.getpid(), signal.SIGINT)
            wait_at_gate(lambda: must_leave(job))
            job._call.context.client.abort(job.generation)  # as if the time for the pause were over
            wait_at_gate(lambda: False)
        its.evaluate()
    torch.save(its.state(), ARGS.out / f"final-{job.rank}.pt")
    its.net.load_state_dict(its.best)


def start_with_torch(settings: Settings, saved: dict | None, out: Path) -> dict:
    """Make one start, and return what a script of plain torch would save at its end."""
    from torch.distributed.checkpoint import state_dict  # this import is slow

    its = Training(settings, torch.device("cpu"))
    whole = state_dict.StateDictOptions(full_state_dict=True)
    step, epoch, num_done = 0, 0, 0
    if saved is not None:
        state_dict.set_model_state_dict(its.net, saved["model"], options=whole)
        state_dict.set_optimizer_state_dict(
            its.net, its.optimizer, saved["optimizer"], options=whole
        )
        step, epoch, num_done = saved["position"]
    its.set_rate(settings.new_rate)
    loader = its.make_loader()
    while epoch < settings.epochs and step != settings.stop_at:
        its.sampler.set_epoch(epoch)
        its.set_rate(settings.epoch_rate / (epoch + 1))
        batches = itertools.islice(enumerate(loader, 1), num_done * settings.accumulate, None)
        for number, (x,) in batches:
            its.backward(x)
            if number % settings.accumulate:
                continue
            its.step()
            step, num_done = step + 1, num_done + 1
            if step % TASK_EVERY == 0:
                its.evaluate()
            if number == len(loader):
                its.evaluate()
                epoch, num_done = epoch + 1, 0
            if step == settings.stop_at:
                break
    out.mkdir(exist_ok=True)
    torch.save(its.state(), out / f"final-{dist.get_rank()}.pt")
    model, optimizer = state_dict.get_state_dict(its.net, its.optimizer, options=whole)
    return {"model": model, "optimizer": optimizer, "position": (step, epoch, num_done)}


def run_with_torch() -> None:
    dist.init_process_group("gloo")
    saved = None
    for number, settings in enumerate(ARGS.settings):
        saved = start_with_torch(Settings(**settings), saved, ARGS.out / str(number))
    dist.barrier()


parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--settings", type=json.loads, default={})
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--torchrun", action="store_true")
ARGS = parser.parse_args()
if __name__ == "__main__":
    run_with_torch() if ARGS.torchrun else main(bytes_read())
