"""The training that real_size.py measures: a transformer of the size of GPT-2, with AdamW.

The same functions run under resilient-run, and as a plain script under torchrun. The plain script
has its best case: it saves a checkpoint before the step of each kill, in a time that is not
counted, and reads it from the page cache. The sequences are short, because the cost of a recovery
depends on the state and not on the batch.

Each process appends a line to events.jsonl at each point that it passes; see `harness.Event`.
"""

import argparse
import itertools
import json
import os
import signal
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, StackDataset

import resilient
from bench.harness import Event, logged_events
from bench.workloads.transformer_model import Transformer
from resilient.core.devices.heap import keep_freed_memory

parser = argparse.ArgumentParser()
parser.add_argument("--kind", choices=("ddp", "fsdp", "trainer", "adapt"), required=True)
parser.add_argument("--plain", action="store_true", help="the script for torchrun")
parser.add_argument("--out", type=Path, required=True, help="a directory for this run")
parser.add_argument("--layers", type=int, required=True)
parser.add_argument("--pretrained", help="the model of the Trainer")
parser.add_argument("--kills", type=float, nargs="*", default=[], help="moments, in steps")
parser.add_argument("--steps", type=int, help="by default, a file end-N ends the job at step N")
parser.add_argument("--tokens", type=int, default=8, help="in a step of one rank")
parser.add_argument("--wait", type=float, default=0, help="seconds in each step, as for a GPU")
args = parser.parse_args()
HAS_TRAINER = args.kind in ("trainer", "adapt")
if HAS_TRAINER:
    from transformers import GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

WIDTH, NUM_TOKENS = 768, 8
BATCH_SIZE = args.tokens // NUM_TOKENS
NUM_WORDS = 50257 * min(args.layers, 12) // 12  # so a smaller model has the same proportions
tokens = torch.randint(
    NUM_WORDS, (4096 * BATCH_SIZE, NUM_TOKENS), generator=torch.Generator().manual_seed(0)
)


def log(point: str, step: int = -1, **more: int) -> None:
    if torch.cuda.is_initialized():
        more["gpu_bytes"] = torch.cuda.max_memory_allocated()
        torch.cuda.reset_peak_memory_stats()
    if emulator := sys.modules.get("gpu_emulator"):
        own = [
            its for pid, its in emulator.usages(os.environ["EMULATOR_DIR"]) if pid == os.getpid()
        ]
        more["host_bytes"] = sum(its.to_host_bytes + its.to_device_bytes for its in own)
    rank, times = int(os.environ["RANK"]), (time.monotonic(), time.process_time())
    with open(args.out / "events.jsonl", "a") as file:
        file.write(json.dumps(Event(point, step, rank, os.getpid(), *times, **more)) + "\n")


class Kills:
    """Kills the last rank at the next moment of --kills. 21.5 is the middle of step 21.

    Attributes:
        last_step: that of the previous kill, or 0.
        step: that of the next kill, or -1.
    """

    def __init__(self) -> None:
        num_done = len(list(args.out.glob("killed-*")))
        last, moment = [0, *args.kills, -1][num_done:][:2]
        self.last_step, self.step, self._share = int(last), int(moment), moment % 1

    def begin_step(self, step: int, save: Callable[[], None] = lambda: None) -> None:
        log("batch", step)
        if step != self.step:
            return
        if args.plain:
            save()
            dist.barrier()  # the checkpoint is complete
        if dist.get_rank() == dist.get_world_size() - 1:
            # A clock in a variable would be unprotected state.
            own = [its for its in logged_events(args.out) if its.pid == os.getpid()]
            *_, before, last, _ = (its.time_s for its in own if its.point == "batch")
            step_s = last - before
            log("armed", step)
            threading.Timer(self._share * step_s, self._kill).start()

    def _kill(self) -> None:
        (args.out / f"killed-{self.step}").touch()
        log("killed", self.step)
        os.kill(os.getpid(), signal.SIGKILL)


def log_digest(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Log a checksum of this rank's parameters and optimizer state."""
    digest = 0
    for param in model.parameters():
        for tensor in (param, *(value for _, value in sorted(optimizer.state[param].items()))):
            local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
            digest = zlib.crc32(local.detach().cpu().contiguous().numpy(), digest)
    log("ended", digest=digest, num_params=sum(param.numel() for param in model.parameters()))


# ---------------------------------------------------------------- DDP and FSDP2


def build(device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    log("entered")
    torch.manual_seed(0)
    model: nn.Module = Transformer(args.layers, WIDTH, NUM_WORDS)
    if args.kind == "fsdp":
        for module in (*model.blocks, model):
            fully_shard(module)
    else:
        # Plain DDP changes its buckets after the first step of each process. With more than two
        # ranks, this changes the order of the sums. The option keeps the buckets, and so the bits.
        keeps_buckets = dist.get_world_size() > 2
        model = DistributedDataParallel(model.to(device), find_unused_parameters=keeps_buckets)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    log("built")
    return model, optimizer


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterable[tuple[int, torch.Tensor]],
    device: torch.device,
) -> None:
    def save() -> None:
        if args.kind == "fsdp" or dist.get_rank() == 0:
            random = torch.cuda if device.type == "cuda" else torch
            state = model.state_dict(), optimizer.state_dict(), random.get_rng_state()
            checkpoint_path().unlink(missing_ok=True)  # the optimizer may still map the old file
            torch.save(state, checkpoint_path())

    kills = Kills()
    for step, words in batches:
        kills.begin_step(step, save)
        if step == args.steps or (args.out / f"end-{step}").exists():
            log_digest(model, optimizer)
            return
        time.sleep(args.wait)
        loss = model(words.to(device))
        log("forward", step)
        loss.backward()
        log("backward", step)
        optimizer.step()
        optimizer.zero_grad()
        log("stepped", step)


def checkpoint_path() -> Path:
    return args.out / f"checkpoint-{dist.get_rank() if args.kind == 'fsdp' else 0}.pt"


def run_managed(job) -> None:
    model, optimizer = build(job.device)
    loader = job.loader(tokens, batch_size=BATCH_SIZE)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    log("protected")
    for _ in job.epochs(1):
        train(model, optimizer, enumerate(loader, loader.num_done), job.device)
        return


def run_plain() -> None:
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group("gloo" if device.type == "cpu" else "nccl")
    model, optimizer = build(device)
    step = Kills().last_step
    loader = DataLoader(tokens, BATCH_SIZE, sampler=DistributedSampler(tokens, shuffle=False))
    batches = itertools.islice(enumerate(loader), step, None)
    if step:
        state = torch.load(checkpoint_path(), "cpu", mmap=True, weights_only=False)
        model.load_state_dict(state[0])
        optimizer.load_state_dict(state[1])
        (torch.cuda if device.type == "cuda" else torch).set_rng_state(state[2])
        del state
    log("protected")
    train(model, optimizer, batches, device)


# ---------------------------------------------------------------- the Trainer of Hugging Face


def run_trainer(job=None) -> None:
    options = TrainingArguments(
        str(args.out),
        per_device_train_batch_size=BATCH_SIZE,
        max_steps=args.steps + 1,
        save_strategy="no",
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
        ddp_find_unused_parameters=int(os.environ["WORLD_SIZE"]) > 2,  # see `build`
    )
    log("entered")
    kills = Kills()

    class Points(TrainerCallback):
        def on_train_begin(self, options, state, control, **_) -> None:
            log("protected")

        def on_step_begin(self, options, state, control, **_) -> None:
            kills.begin_step(state.global_step)

        def on_pre_optimizer_step(self, options, state, control, **_) -> None:
            log("backward", state.global_step)

        def on_step_end(self, options, state, control, **_) -> None:
            log("stepped", state.global_step - 1)
            control.should_save = args.plain and state.global_step == kills.step

    model = GPT2LMHeadModel.from_pretrained(args.pretrained, n_layer=args.layers)
    model.register_forward_hook(lambda *_: log("forward"))
    samples = StackDataset(input_ids=tokens, labels=tokens)
    trainer = Trainer(model, options, train_dataset=samples, callbacks=[Points()])
    log("built")
    if job is not None:
        job.adapt(trainer)
    trainer.train(resume_from_checkpoint=args.plain and kills.last_step > 0)
    log_digest(model, trainer.optimizer)


if args.plain:
    if not torch.cuda.is_available():
        keep_freed_memory()  # as resilient-run does
    (run_trainer if HAS_TRAINER else run_plain)()
    if not HAS_TRAINER:
        dist.destroy_process_group()  # after DDP is gone, which can hang if it outlives its group
elif args.kind == "adapt":
    run_trainer()
else:
    resilient.train(run_trainer if HAS_TRAINER else run_managed)()
