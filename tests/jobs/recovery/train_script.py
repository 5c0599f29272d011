"""The training script of the recovery tests: small, and with everything that breaks exactness.

BatchNorm (buffers), dropout (each rank's own random numbers), AdamW, a scheduler, shuffling. It
writes what the checkers need: the sample indexes of every batch it was given, and at the end the
parameters.
"""

import argparse
import gc
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch._dynamo.utils import counters
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils._triton import has_triton

import resilient
from tests.support.waiting import is_last_step, wait_at_gate

NUM_SAMPLES, NUM_FEATURES, NUM_CLASSES = 512, 20, 5


class Samples(torch.utils.data.Dataset):
    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(7)
        self.inputs = torch.randn(NUM_SAMPLES, NUM_FEATURES, generator=draw)
        self.targets = self.inputs[:, :NUM_CLASSES].argmax(dim=1)

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int):
        return self.inputs[index], self.targets[index], index


def build_net() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(
        nn.Linear(NUM_FEATURES, 48),
        nn.BatchNorm1d(48),
        nn.ReLU(),
        nn.Dropout(0.0 if ARGS.no_dropout or ARGS.graph else 0.2),
        nn.Linear(48, NUM_CLASSES),
    )


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--gate", type=int, default=-1, help="in this step, wait for the file 'go'")
    parser.add_argument("--stay-at", type=int, default=-1, help="generation 0 stops in this step")
    parser.add_argument("--pause-s", type=float, default=0.0, help="in each step")
    parser.add_argument("--no-dropout", action="store_true")
    parser.add_argument("--no-batch-norm", action="store_true")
    parser.add_argument("--noise", action="store_true", help="in the last bits of the gradients")
    parser.add_argument("--compile", action="store_true", help="with torch.compile")
    parser.add_argument("--graph", action="store_true", help="forward and backward as CUDA graphs")
    parser.add_argument("--talks", action="store_true", help="much, in each step")
    parser.add_argument("--logged-loss", action="store_true", help="all_reduce after the step")
    parser.add_argument("--section-every", type=int, default=0)
    parser.add_argument("--num-workers", type=int, default=0)
    parser.add_argument("--late-kill-rank", type=int, default=-1, help="dies after its last step")
    parser.add_argument("--flip-at", type=int, default=-1, help="a bit of a weight, in that step")
    parser.add_argument("--flip-rank", type=int, default=-1, help="there alone")
    parser.add_argument("--default-replicas", action="store_true", help="of 16 samples each")
    return parser.parse_args()


def with_noise(gradient: torch.Tensor) -> torch.Tensor:
    """Change the last bit of each element at random, as the atomic additions of a GPU do. The bits
    come from no generator, so a repeated step gets other ones."""
    drawn = torch.frombuffer(bytearray(os.urandom(gradient.numel())), dtype=torch.uint8)
    flips = (drawn & 1).view(gradient.shape).to(gradient.device, torch.int32)
    return (gradient.view(torch.int32) ^ flips).view(gradient.dtype)


def note_entry(job: resilient.Job) -> None:
    """Write down what this process has compiled, and what it holds on its GPU."""
    stats = counters.get("stats", {})  # an index would add an entry, which a recovery loses
    entry = {"pid": os.getpid(), "num_compiled": stats.get("unique_graphs", 0)}
    if job.device.type == "cuda":
        if ARGS.graph:
            gc.collect()  # a graphed module is part of a reference cycle
        free_bytes, total_bytes = torch.cuda.mem_get_info()
        gpus = range(torch.cuda.device_count())
        entry |= {
            "backend": dist.get_backend_config(),
            "num_contexts": sum(map(torch._C._cuda_hasPrimaryContext, gpus)),
            "allocated_bytes": torch.cuda.memory_allocated(),
            "outside_bytes": total_bytes - free_bytes - torch.cuda.memory_reserved(),
        }
    with open(ARGS.out / f"entries-{job.rank}.jsonl", "a") as file:
        print(json.dumps(entry), file=file)


ARGS = parse()
SAMPLES = Samples()


@resilient.train
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    net = job.build(build_net)
    if ARGS.no_batch_norm and isinstance(net[1], nn.BatchNorm1d):
        net[1] = nn.Identity()
    call = net
    if ARGS.compile:
        call = torch.compile(net, backend="inductor" if has_triton() else "eager")
    if ARGS.graph:  # the wrapper is changed in place, and the net must stay as it was built
        sample = torch.zeros(48 // job.world_size, NUM_FEATURES, device=job.device)
        call = torch.cuda.make_graphed_callables(nn.Sequential(net), (sample,))
    model = DDP(call)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=7, gamma=0.9)
    loader = job.loader(
        SAMPLES,
        16 if ARGS.default_replicas else 4,
        shuffle=True,
        drop_last=True,
        num_replicas=None if ARGS.default_replicas else 12,
        num_workers=ARGS.num_workers,
    )
    torch.manual_seed(100 + job.rank)
    if ARGS.compile:
        job.mark_handled("counters")
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    note_entry(job)
    used = open(ARGS.out / f"samples-{os.getpid()}.txt", "a", buffering=1)
    for _ in job.epochs(max_steps=ARGS.steps or None):
        for inputs, targets, indexes in loader:
            step = job.step
            if (step, job.generation) == (ARGS.stay_at, 0):
                wait_at_gate(lambda: False)
            if ARGS.pause_s:
                time.sleep(ARGS.pause_s)
            numbers = " ".join(map(str, indexes.tolist()))
            used.write(f"{step} {job.generation} {job.rank} {numbers}\n")
            if step == ARGS.gate:
                wait_at_gate((ARGS.out / "go").exists)
            logits = model(inputs.to(job.device))
            if ARGS.noise:
                logits.register_hook(with_noise)
            loss = functional.cross_entropy(logits, targets.to(job.device))
            loss.backward()
            if ARGS.talks:
                print(step, "." * 200_000, flush=True)
            optimizer.step()
            if step == ARGS.flip_at and ARGS.flip_rank in (-1, job.rank):
                with torch.no_grad():
                    net[4].bias.view(torch.int32)[3] ^= 1
            if ARGS.logged_loss:
                shown = loss.detach().clone()
                dist.all_reduce(shown)
            scheduler.step()
            optimizer.zero_grad()
            if ARGS.section_every and (step + 1) % ARGS.section_every == 0:
                with job.section("evaluate", timeout_s=60):
                    shown = loss.detach().clone()
                    dist.all_reduce(shown)
            if not ARGS.steps and is_last_step(ARGS.out, step):
                break
        if not ARGS.steps and is_last_step(ARGS.out, job.step - 1):
            break
    used.close()
    marker = ARGS.out / "late-kill-done"
    if job.rank == ARGS.late_kill_rank and not marker.exists():
        marker.open("a").close()  # a recovery hides other new files
        wait_at_gate(lambda: list(ARGS.out.glob("returned-0-*")))
        os.kill(os.getpid(), 9)
    state = {"net": net.state_dict(), "optimizer": optimizer.state_dict(), "rank": job.rank}
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")
    (ARGS.out / f"returned-{job.rank}-{os.getpid()}").touch()


if __name__ == "__main__":
    main()
    with open(ARGS.out / "after-main.txt", "a") as after:
        after.write(f"{os.getpid()} {dist.is_initialized()}\n")
