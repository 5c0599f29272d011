"""Trains with plain torch on the CPU and on the GPUs, and checks that the bits are the same."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP


def train(device, wrap) -> torch.Tensor:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 16), nn.LayerNorm(16), nn.ReLU(), nn.Linear(16, 4)).to(device)
    model, draw = wrap(net), torch.Generator().manual_seed(dist.get_rank())
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    for _ in range(10):
        inputs = torch.randn(6, 8, generator=draw).to(device)
        nn.functional.cross_entropy(model(inputs), inputs[:, :4].argmax(1)).backward()
        optimizer.step()
        optimizer.zero_grad()
    whole = [getattr(param, "full_tensor", param.detach)() for param in net.parameters()]
    return torch.cat([param.detach().flatten().cpu() for param in whole])


gpu = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(gpu)
dist.init_process_group("nccl")
expected = train("cpu", lambda net: DDP(net, process_group=dist.new_group(backend="gloo")))
for name, wrap in (("DDP", DDP), ("FSDP2", fully_shard)):
    print(f"{name} has the bits of the CPU: {torch.equal(train(gpu, wrap), expected)}\n", end="")
dist.destroy_process_group()
