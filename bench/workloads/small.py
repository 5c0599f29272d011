"""The training that the benchmarks run. All modes have the same model, data and optimizer.

* "ddp" is a managed script for resilient-run, with the loop of an ordinary DDP script.
* "commit" is the same with a loop that draws its own batches, and calls `job.commit()`.
* "plain" is a DDP script for torchrun. If it must survive a fault, it writes checkpoints, and
  loads the newest one at the start.

Each rank appends its committed steps to its own file. The times come from CLOCK_MONOTONIC, which
all processes of a machine share.
"""

import argparse
import contextlib
import ctypes
import functools
import itertools
import math
import os
import shutil
import signal
import socket
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from bench.harness import STEPS_PER_TURN
from bench.workloads.resnet_model import resnet
from bench.workloads.transformer_model import Transformer

parser = argparse.ArgumentParser()
MODES = ("ddp", "commit", "plain", "trainer", "plain-trainer")
parser.add_argument("--mode", choices=MODES, required=True)
parser.add_argument("--out", type=Path, required=True, help="a directory for this run")
parser.add_argument("--steps", type=int, default=80)
parser.add_argument("--kill-step", type=int, help="SIGKILL rank 2 in this step, once")
parser.add_argument("--checkpoint-every", type=int, help="plain: save after these steps, and load")
parser.add_argument("--save-ms", type=float, default=0.0, help="what a larger save would take")
parser.add_argument("--pause-ms", type=float, default=0.0, help="what a longer step would take")
parser.add_argument("--pause-ms-per-sample", type=float, default=0.0, help="with --mode=ddp")
parser.add_argument("--global-batch", type=int, default=64)
parser.add_argument("--turn", type=int, help="0 or 1: take turns, see step_overhead.py")
parser.add_argument("--sharded", action="store_true", help="use FSDP2 instead of DDP")
parser.add_argument("--reads-machine", action="store_true", help="see broken_machines.py")
parser.add_argument("--timeout-s", type=float, default=1800, help="plain: of the collectives")
parser.add_argument("--transformer", action="store_true", help="27M parameters, 8 tokens a sample")
parser.add_argument("--resnet", action="store_true", help="its tensors, at 1/16 of its width")
args = parser.parse_args()
if args.sharded:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.fsdp import fully_shard

GLOBAL_BATCH = args.global_batch
NUM_FEATURES, NUM_CLASSES, WIDTH = 64, 10, 256
torch.set_num_threads(1)

generator = torch.Generator().manual_seed(1)
features = torch.randn(GLOBAL_BATCH * 32, NUM_FEATURES, generator=generator)
teacher = torch.randn(NUM_FEATURES, NUM_CLASSES, generator=generator)
data = TensorDataset(features, (features @ teacher).argmax(1))
NUM_WORDS = 7500
OPTIONS = {"lr": 1e-4, "fused": True} if args.transformer or args.resnet else {}
if args.transformer:
    words = torch.randint(NUM_WORDS, (GLOBAL_BATCH * 4096, 8), generator=generator)
    data = TensorDataset(words, words)
elif args.resnet:
    images = torch.randn(GLOBAL_BATCH * 1024, 3, 32, 32, generator=generator)
    data = TensorDataset(images, torch.randint(NUM_CLASSES, (len(images),), generator=generator))


def build() -> nn.Module:
    torch.manual_seed(0)
    if args.transformer:
        return Transformer(3, 768, NUM_WORDS)
    if args.resnet:
        return resnet(4)
    return nn.Sequential(
        nn.Linear(NUM_FEATURES, WIDTH),
        nn.ReLU(),
        nn.Linear(WIDTH, WIDTH),
        nn.ReLU(),
        nn.Linear(WIDTH, NUM_CLASSES),
    )


def build_parallel() -> nn.Module:
    model = build()
    for block in model.blocks if args.sharded and args.transformer else ():
        fully_shard(block)
    return fully_shard(model) if args.sharded else DistributedDataParallel(model)


def loss_of(model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return model(inputs) if args.transformer else F.cross_entropy(model(inputs), targets)


class Log:
    """A log with the lines "ns committed-steps generation processor-ns", without buffering."""

    def __init__(self, rank: int) -> None:
        self.waited_s = 0.0
        self._fd = os.open(
            args.out / f"steps-{rank}-{os.getpid()}.txt",
            os.O_WRONLY | os.O_CREAT | os.O_APPEND,
            0o644,
        )
        if args.turn is not None:
            # A byte in a named pipe passes the turn to the same rank of the other workload.
            self._mine, self._theirs = (
                os.open(args.out.with_name(f"turn-{turn}-{rank}"), os.O_RDWR)
                for turn in (args.turn, 1 - args.turn)
            )
            cores = sorted(os.sched_getaffinity(0))
            for thread in os.listdir("/proc/self/task"):
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), {cores[rank % len(cores)]})
                    # Otherwise a thread of gloo that wakes up can displace the thread whose lock it
                    # needs, and then spins for milliseconds.
                    if os.sched_getscheduler(int(thread)) == os.SCHED_OTHER:
                        os.sched_setscheduler(int(thread), os.SCHED_BATCH, os.sched_param(0))

    def committed(self, num_steps: int, generation: int) -> None:
        now_ns, processor_ns = time.monotonic_ns(), time.process_time_ns()
        os.write(self._fd, f"{now_ns} {num_steps} {generation} {processor_ns}\n".encode())
        if args.turn is not None and num_steps % STEPS_PER_TURN == 0:
            if args.turn or num_steps > STEPS_PER_TURN:  # both have run their first turn at once
                os.write(self._theirs, b".")
            if num_steps < args.steps:
                began_s = time.monotonic()
                os.read(self._mine, 1)
                self.waited_s += time.monotonic() - began_s

    def hide_waits(self) -> None:
        """Keep the other workload's turns from the job, which measures what its copies cost."""
        from resilient.core.loop import checkpoints
        from resilient.core.state.copies import memory_checkpoint

        times = {"monotonic": lambda: time.monotonic() - self.waited_s}
        memory_checkpoint.time = checkpoints.time = SimpleNamespace(**vars(time) | times)


@functools.cache
def pauses_of_turns_ms() -> list[float]:
    return list(map(float, args.out.with_name(f"pauses-{args.turn}").read_text().split()))


def pause(step: int, more_ms: float = 0.0) -> None:
    """Sleep for as long as a larger model would compute."""
    pause_ms = args.pause_ms if args.turn is None else pauses_of_turns_ms()[step // STEPS_PER_TURN]
    if pause_ms + more_ms:
        time.sleep((pause_ms + more_ms) / 1000)


def maybe_die(rank: int, step: int) -> None:
    """Inject the fault at the beginning of its step, so that no rank can finish this step."""
    if args.reads_machine:
        fault = (args.out / f"machine-{socket.gethostname()}").read_text()
        if fault == "crash":
            ctypes.string_at(0)
        while fault == "hang":
            time.sleep(1)
    if step != args.kill_step or rank != 2:
        return
    try:
        fd = os.open(args.out / "killed", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    except FileExistsError:
        return  # once
    os.write(fd, f"{time.monotonic_ns()}\n".encode())
    os.kill(os.getpid(), signal.SIGKILL)


def run_ddp() -> None:
    """The loop of an ordinary script, as in the README."""
    import resilient

    @resilient.train
    def main(job: resilient.Job) -> None:
        log = Log(job.rank)
        log.hide_waits()
        model = build_parallel()
        optimizer = torch.optim.AdamW(model.parameters(), **OPTIONS)
        loader = job.loader(data, GLOBAL_BATCH // job.world_size, shuffle=True, drop_last=True)
        stats = resilient.State(total=0.0, best=math.inf)
        job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
        for _ in job.epochs():
            for inputs, targets in loader:
                step = job.step
                if step:
                    log.committed(step, job.generation)
                if step >= args.steps:
                    return
                maybe_die(job.rank, step)
                loss = loss_of(model, inputs, targets)
                loss.backward()
                pause(step, args.pause_ms_per_sample * len(inputs))
                optimizer.step()
                optimizer.zero_grad()
                stats.total += loss.item()

    main()


def run_commit() -> None:
    """The loop of `run_plain`, with its own loader and `job.commit()`."""
    import resilient

    @resilient.train
    def main(job: resilient.Job) -> None:
        log = Log(job.rank)
        log.hide_waits()
        model = build_parallel()
        optimizer = torch.optim.AdamW(model.parameters(), **OPTIONS)
        sampler = DistributedSampler(data, seed=0, drop_last=True)
        loader = DataLoader(data, batch_size=GLOBAL_BATCH // job.world_size, sampler=sampler)
        stats = resilient.State(total=0.0)
        job.mark_handled("log", "sampler", "loader", "batches")
        job.protect(model=model, optimizer=optimizer, stats=stats)
        batches = None
        for step in range(job.step, args.steps):
            epoch, index = divmod(step, len(loader))
            if batches is None or not index:
                sampler.set_epoch(epoch)
                batches = itertools.islice(loader, index, None)
            if step:
                log.committed(step, job.generation)
            maybe_die(job.rank, step)
            loss = loss_of(model, *next(batches))
            loss.backward()
            pause(step)
            optimizer.step()
            optimizer.zero_grad()
            stats.total += loss.item()
            job.commit()
        log.committed(args.steps, job.generation)

    main()


def state_of(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, object]:
    if args.sharded:
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def save(path: Path, model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    """Write a checkpoint. For a sharded model, `path` only names the step of the shards."""
    if args.sharded:
        dcp.save(state_of(model, optimizer), checkpoint_id=f"{path}-{step}")
    if dist.get_rank() == 0:
        time.sleep(args.save_ms / 1000)
        state = {} if args.sharded else state_of(model, optimizer)
        torch.save({**state, "step": step}, f"{path}.new")
        os.replace(f"{path}.new", path)
        if args.sharded:
            shutil.rmtree(f"{path}-{step - args.checkpoint_every}", ignore_errors=True)


def load(path: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Load the checkpoint, and return its step."""
    saved = torch.load(path, weights_only=True)
    if args.sharded:
        state = state_of(model, optimizer)
        dcp.load(state, checkpoint_id=f"{path}-{saved['step']}")
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
    else:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    return saved["step"]


def run_plain() -> None:
    if args.transformer:
        from resilient.core.devices.heap import keep_freed_memory

        keep_freed_memory()  # as resilient-run does
    dist.init_process_group("gloo", timeout=timedelta(seconds=args.timeout_s))
    rank, world_size = dist.get_rank(), dist.get_world_size()
    generation = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
    log = Log(rank)
    model = build_parallel()
    optimizer = torch.optim.AdamW(model.parameters(), **OPTIONS)
    sampler = DistributedSampler(data, seed=0, drop_last=True)
    loader = DataLoader(data, batch_size=GLOBAL_BATCH // world_size, sampler=sampler)
    path, step, total = args.out / "checkpoint.pt", 0, 0.0
    if args.checkpoint_every and path.exists():
        step = load(path, model, optimizer)
    while step < args.steps:
        sampler.set_epoch(step // len(loader))
        for index, (inputs, targets) in enumerate(loader):
            if index < step % len(loader):
                continue  # of this epoch's batches, the ones before the checkpoint
            if step >= args.steps:
                break
            maybe_die(rank, step)
            loss = loss_of(model, inputs, targets)
            loss.backward()
            pause(step)
            optimizer.step()
            optimizer.zero_grad()
            step, total = step + 1, total + loss.item()
            if args.checkpoint_every and step % args.checkpoint_every == 0:
                save(path, model, optimizer, step)
            if not args.checkpoint_every or rank == 0:
                log.committed(step, generation)
    dist.barrier()


def run_trainer() -> None:
    """Train with the Trainer of Hugging Face. With "plain-trainer", the script is unmodified."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = build()

        def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": F.cross_entropy(self.layers(inputs), labels)}

    def main(job=None) -> None:
        options = TrainingArguments(
            str(args.out),
            max_steps=args.steps,
            use_cpu=True,
            disable_tqdm=True,
            ddp_find_unused_parameters=False,
            save_strategy="no",
        )
        log = Log(options.process_index)
        if job is not None:
            log.hide_waits()

        class Steps(TrainerCallback):
            def on_step_begin(self, options, state, control, **_) -> None:
                pause(state.global_step)

            def on_step_end(self, options, state, control, **_) -> None:
                log.committed(state.global_step, 0)

        samples = torch.utils.data.StackDataset(inputs=features, labels=data.tensors[1])
        trainer = Trainer(Model(), options, train_dataset=samples, callbacks=[Steps()])
        if job is not None:
            job.adapt(trainer)
        trainer.train()

    if args.mode == "trainer":
        import resilient

        main = resilient.train(main)
    main()


if __name__ == "__main__":
    loops = {"ddp": run_ddp, "commit": run_commit, "plain": run_plain}
    loops.get(args.mode, run_trainer)()
    if args.mode == "plain":
        dist.destroy_process_group()  # after DDP is gone, which can hang if it outlives its group
