"""Trains with a fused optimizer on a slow GPU, so that the host is ahead of it."""

import argparse
import ctypes
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient
from resilient.core.state.snapshot import local_of

parser = argparse.ArgumentParser()
parser.add_argument("layout", choices=["ddp", "fsdp"])
parser.add_argument("--out", type=Path)
parser.add_argument("--with-faults", action="store_true")
args = parser.parse_args()
libc = ctypes.CDLL(None)


@resilient.train
def main(job):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 2))
    net.register_buffer("small", torch.zeros(2))
    net.register_buffer("large", torch.zeros(1 << 19))
    net.to(job.device)
    model = fully_shard(net) if args.layout == "fsdp" else nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    counts = resilient.State(of_streams=torch.zeros(4, device=job.device))
    job.mark_handled("libc")  # it keeps each function that the steps look up
    job.protect(model=model, optimizer=optimizer, counts=counts)
    streams, usual = [torch.cuda.Stream() for _ in range(4)], torch.cuda.current_stream()
    is_faulty = args.with_faults and job.rank == 1
    for step in range(job.step, 30):
        if (verdict := job._call.steps.votes.verdict) and verdict.poll() is None:
            print(f"ahead at step {step}\n", end="")
        with torch.cuda.stream(streams[0]):  # these writes could overtake the last checkpoint
            counts.of_streams[0].add_(1)
        with streams[1]:
            counts.of_streams[1].add_(1)
        torch.accelerator.set_stream(streams[2])
        counts.of_streams[2].add_(1)
        torch.accelerator.set_stream(usual)
        if is_faulty and (step, job.generation) == (13, 0):
            raise ValueError("an error of the script")
        if is_faulty and step == 27:
            job.stop()
        loss = model(torch.randn(4, 8, device=job.device) + job.rank).square().mean()
        loss.backward()
        if args.with_faults:
            delay_us = ctypes.c_void_p(500_000 if step in (12, 20, 27) else 30_000)
            libc.cudaLaunchHostFunc(None, libc.usleep, delay_us)
        optimizer.step()
        optimizer.zero_grad()
        net.small += 1
        net.large += 1
        streams[3].wait_stream(usual)
        with streams[3]:  # a checkpoint could overtake this one
            late = ctypes.c_void_p(streams[3].cuda_stream)
            libc.cudaLaunchHostFunc(late, libc.usleep, ctypes.c_void_p(20_000 * args.with_faults))
            counts.of_streams[3].add_(1)
        job.log(loss=loss)
        job.commit()
    torch.cuda.synchronize()
    assert counts.of_streams.tolist() == [30] * 4, counts.of_streams
    state = {name: local_of(tensor) for name, tensor in net.state_dict().items()}
    torch.save(state, args.out / f"final-{job.rank}.pt")


main()
